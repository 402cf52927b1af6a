//! TCP connection setup and reconnect backoff.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use crate::error::Failure;

const FIRST_DELAY: Duration = Duration::from_millis(50);
/// Maximum backoff when the client has a single address.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Maximum backoff when the client has several addresses. It is short because another node is likely to take over soon.
pub(crate) const CLUSTER_BACKOFF_MAX: Duration = Duration::from_millis(500);
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before TCP keepalive probes start. The probes detect a host that went down without closing its
/// connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;

/// Opens a TCP connection with `TCP_NODELAY` and keepalive enabled.
pub(crate) fn connect(address: &str, timeout: Duration) -> Result<TcpStream, Failure> {
    let to_error = |error: &dyn std::fmt::Display| Failure::Broken(format!("{address}: {error}"));
    let mut last = None;
    for candidate in address.to_socket_addrs().map_err(|error| to_error(&error))? {
        match TcpStream::connect_timeout(&candidate, timeout) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                keep_alive(&stream).map_err(|error| to_error(&error))?;
                return Ok(stream);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.map_or_else(|| to_error(&"the host name did not resolve to any address"), |error| to_error(&error)))
}

fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)
}

/// Returns a random number, derived from the standard library's hash map seeds.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// Backoff state for the connection attempts since the last success.
///
/// The delay doubles up to a limit. Half of it is random jitter, so that an engine's clients do not all reconnect at
/// once.
#[derive(Debug)]
pub(crate) struct Attempts {
    give_up_after: Option<Duration>,
    backoff_max: Duration,
    delay: Duration,
    since: Option<Instant>,
}

impl Attempts {
    pub fn new(give_up_after: Option<Duration>, backoff_max: Duration) -> Self {
        Self { give_up_after, backoff_max, delay: Duration::ZERO, since: None }
    }

    /// Starts the `give_up_after` timer, unless it is already running.
    pub fn begin(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    /// Resets the backoff, because the engine has responded or a connection is no longer needed.
    pub fn succeeded(&mut self) {
        (self.delay, self.since) = (Duration::ZERO, None);
    }

    /// Restarts the `give_up_after` timer but keeps the backoff. Used when the engine may be alive but temporarily
    /// unable to serve.
    pub fn postpone(&mut self) {
        self.since = None;
    }

    /// Returns the delay before the next attempt, or `None` if the client should give up.
    pub fn next_delay(&mut self, now: Instant, random: u64) -> Option<Duration> {
        let since = *self.since.get_or_insert(now);
        self.delay = (self.delay * 2).clamp(FIRST_DELAY, self.backoff_max);
        let drawn = 0.5 + (random >> 11) as f64 / (1_u64 << 54) as f64;
        let delay = self.delay.mul_f64(drawn);
        let Some(limit) = self.give_up_after else { return Some(delay) };
        let left = (since + limit).saturating_duration_since(now);
        (!left.is_zero()).then(|| delay.min(left))
    }
}
