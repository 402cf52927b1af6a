//! Makes connections, and decides when to try again and when to give up.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use crate::error::Failure;

const FIRST_DELAY: Duration = Duration::from_millis(50);
/// For an engine that is away.
pub(crate) const LONGEST_DELAY: Duration = Duration::from_secs(5);
/// For nodes of a cluster, of which another one soon serves.
pub(crate) const LONGEST_DELAY_OF_SEVERAL: Duration = Duration::from_millis(500);
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// TCP keepalive: detects an engine whose machine is gone and closes no connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;

/// Makes small frames go out at once, and a connection end when its other side is gone.
pub(crate) fn connect(address: &str, timeout: Duration) -> Result<TcpStream, Failure> {
    let told = |error: &dyn std::fmt::Display| Failure::Broken(format!("{address}: {error}"));
    let mut last = None;
    for candidate in address.to_socket_addrs().map_err(|error| told(&error))? {
        match TcpStream::connect_timeout(&candidate, timeout) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                keep_alive(&stream).map_err(|error| told(&error))?;
                return Ok(stream);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.map_or_else(|| told(&"the name has no address"), |error| told(&error)))
}

fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)
}

/// Eight random bytes, from the seeds that the standard library gets for its hash maps.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// The attempts since the last connection.
///
/// The delay doubles up to a limit, and half of it is random, so that the clients of an engine do not all reconnect at once.
#[derive(Debug)]
pub(crate) struct Attempts {
    give_up_after: Option<Duration>,
    longest_delay: Duration,
    delay: Duration,
    since: Option<Instant>,
}

impl Attempts {
    pub fn new(give_up_after: Option<Duration>, longest_delay: Duration) -> Self {
        Self { give_up_after, longest_delay, delay: Duration::ZERO, since: None }
    }

    /// Starts counting time when a connection is first needed.
    pub fn begin(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    /// The engine has answered, or no connection is needed any more.
    pub fn succeeded(&mut self) {
        (self.delay, self.since) = (Duration::ZERO, None);
    }

    /// The engine may be alive, but cannot serve now. The delay keeps growing, and the time until giving up starts again.
    pub fn postpone(&mut self) {
        self.since = None;
    }

    /// The delay before the next attempt after a failure. `None`: give up.
    pub fn next_delay(&mut self, now: Instant, random: u64) -> Option<Duration> {
        let since = *self.since.get_or_insert(now);
        self.delay = (self.delay * 2).clamp(FIRST_DELAY, self.longest_delay);
        let drawn = 0.5 + (random >> 11) as f64 / (1_u64 << 54) as f64;
        let delay = self.delay.mul_f64(drawn);
        let Some(limit) = self.give_up_after else { return Some(delay) };
        let left = (since + limit).saturating_duration_since(now);
        (!left.is_zero()).then(|| delay.min(left))
    }
}
