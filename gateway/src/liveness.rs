//! Detects a TCP connection whose packets vanish without a reset, as after a firewall's failover.
//!
//! A peer that merely does not read still answers the kernel's probes, and is waited for. `TCP_USER_TIMEOUT` cannot make
//! that distinction: it also ends a connection whose window stays closed.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use eventstream_tcp_info::{limit_retry_interval, unanswered};
use socket2::{SockRef, TcpKeepalive};

/// Number of probes in a row that must be unanswered, so that a lost packet or two do not end a connection.
const PROBES_MIN: u8 = 3;
/// Upper bound on the time between probes, which also keep the state in firewalls.
const PROBE_INTERVAL_MAX_S: u64 = 30;
/// The kernel's own upper bound on the time between retransmissions.
const DEFAULT_RETRY_INTERVAL: Duration = Duration::from_secs(120);

pub struct Liveness {
    limit: Duration,
    /// While data is unacknowledged: the acknowledged bytes and whether the window is open, and since when they are so.
    waiting: Option<((u64, bool), Instant)>,
}

impl Liveness {
    /// Makes the kernel probe the peer often enough for a verdict after `limit`. If the connection is idle, the kernel
    /// then ends it without a [`check`](Self::check).
    pub fn new(socket: &impl AsFd, limit: Duration) -> io::Result<Self> {
        let interval_s = (limit.as_secs() / (u64::from(PROBES_MIN) + 1)).clamp(1, PROBE_INTERVAL_MAX_S);
        let interval = Duration::from_secs(interval_s);
        let probe_count = (limit.as_secs() / interval_s).clamp(PROBES_MIN.into(), i8::MAX as u64) as u32;
        let keepalive = TcpKeepalive::new().with_time(interval).with_interval(interval).with_retries(probe_count);
        SockRef::from(socket).set_tcp_keepalive(&keepalive)?;
        limit_retry_interval(socket, interval);
        Ok(Self { limit, waiting: None })
    }

    /// Fails if the peer's host has not answered for the limit, counted from the first check that saw data waiting.
    /// Otherwise, returns how long ago the connection last proved to work, which is zero if it has nothing to prove.
    pub fn check(&mut self, socket: &impl AsFd) -> io::Result<Duration> {
        let state = unanswered(socket).ok_or_else(io::Error::last_os_error)?;
        let progress = (state.acked_bytes, state.is_window_open);
        let unchanged = self.waiting.filter(|(known, _)| *known == progress);
        self.waiting = state.has_data.then(|| unchanged.unwrap_or((progress, Instant::now())));
        let waited = self.waiting.map_or(Duration::ZERO, |(_, since)| since.elapsed());
        let silence = if state.probe_count >= PROBES_MIN {
            state.since_last_ack
        } else if state.is_window_open {
            waited
        } else {
            // The peer has withdrawn its window. The kernel ends the connection if its retransmissions get no answer.
            Duration::ZERO
        };
        if silence >= self.limit {
            // A normal close would keep retransmitting, and could deliver old data after newer data.
            SockRef::from(socket).set_linger(Some(Duration::ZERO))?;
            let what = format!("the connection is dead: no packet was acknowledged for {} s", silence.as_secs());
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, what));
        }
        Ok(if state.has_data || state.probe_count > 0 { waited.max(state.since_last_ack) } else { Duration::ZERO })
    }

    /// Call this before closing the socket. The kernel discards the unsent data of a closed socket once the time between
    /// its probes has reached the upper bound.
    pub fn end(socket: &impl AsFd) {
        limit_retry_interval(socket, DEFAULT_RETRY_INTERVAL);
    }
}
