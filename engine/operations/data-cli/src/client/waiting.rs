//! Reports why a command is waiting for the engine, and exits the process when the timeout expires.
//!
//! The commands block in calls that cannot be interrupted, so a separate thread tracks the time.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eventstream_client::Tls;
use eventstream_core::frame::{FrameHeader, Priority, encode};

use crate::FAILED;

/// Delay before the first progress message. A healthy engine responds much sooner.
const FIRST_MESSAGE_DELAY: Duration = Duration::from_millis(900);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between probes of the engine while the command is still waiting.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a probe to connect, and for the engine to respond to the probe's hello frame.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// Parses seconds such as `0.5`, or a duration such as `2m`.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse::<f64>().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let duration = seconds.or_else(|| eventstream_text::units::duration(text).ok());
    duration
        .ok_or_else(|| "expected a number of seconds, such as 5 or 0.5, or a duration, such as 500ms or 2m".to_owned())
}

pub struct WaitMonitor {
    pub address: String,
    what: &'static str,
    timeout: Option<Duration>,
    tls: Option<Tls>,
    /// Incremented at the start and end of each wait, so the value is odd while the command is waiting.
    steps: AtomicU64,
    has_deadline: AtomicBool,
}

/// The reason why a command is waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reason {
    NoEngine(String),
    /// The engine accepts connections but does not read from them.
    Paused,
    Busy,
}

impl WaitMonitor {
    /// Starts a thread that monitors waits for the engine at `address`, and exits the process after `timeout`. `what`
    /// describes the expected action, for use in messages.
    pub fn watched(address: &str, what: &'static str, timeout: Option<Duration>, tls: Option<Tls>) -> Arc<Self> {
        let (steps, has_deadline) = (AtomicU64::new(0), AtomicBool::new(timeout.is_some()));
        let shared = Arc::new(Self { address: address.to_owned(), what, timeout, tls, steps, has_deadline });
        let watched = shared.clone();
        std::thread::spawn(move || watched.watch());
        shared
    }

    pub fn during<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.steps.fetch_add(1, Ordering::Relaxed);
        let result = wait();
        self.steps.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// Sets whether the command is currently waiting. Use this instead of `during` when polling rather than blocking.
    pub fn set(&self, is_waiting: bool) {
        if is_waiting != (self.steps.load(Ordering::Relaxed) % 2 == 1) {
            self.steps.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Disables the timeout. The caller must enforce it from now on.
    pub(crate) fn release_deadline(&self) {
        self.has_deadline.store(false, Ordering::Relaxed);
    }

    fn watch(&self) {
        let started = Instant::now();
        let deadline = self.timeout.and_then(|timeout| started.checked_add(timeout));
        let (mut step, mut since, mut reported) = (0, started, None);
        loop {
            let until_deadline = deadline.filter(|_| self.has_deadline.load(Ordering::Relaxed));
            let left =
                until_deadline.map_or(POLL_INTERVAL, |deadline| deadline.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                let reason = reported.unwrap_or_else(|| self.probe());
                let seconds = self.timeout.unwrap_or_default().as_secs_f64();
                eprintln!("eventstream: timed out after {seconds} s: {}", self.describe(&reason));
                std::process::exit(FAILED.into());
            }
            std::thread::sleep(left.min(POLL_INTERVAL));
            let now = self.steps.load(Ordering::Relaxed);
            if now != step || now.is_multiple_of(2) {
                (step, since) = (now, Instant::now());
            } else if since.elapsed() >= if reported.is_none() { FIRST_MESSAGE_DELAY } else { PROBE_INTERVAL } {
                since = Instant::now();
                let reason = self.probe();
                if reported.as_ref() != Some(&reason) && self.steps.load(Ordering::Relaxed) == step {
                    eprintln!("eventstream: waiting: {}", self.describe(&reason));
                    reported = Some(reason);
                }
            }
        }
    }

    fn describe(&self, reason: &Reason) -> impl fmt::Display {
        let Self { address, what, .. } = self;
        match reason {
            Reason::NoEngine(why) => format!("cannot reach an engine at {address}: {why}"),
            Reason::Paused => format!(
                "the engine at {address} is paused or still starting: it accepts connections but does not read \
                 from them. Run `eventstream state get` on that host to check"
            ),
            Reason::Busy if address.contains(',') => format!(
                "{address} has yet to {what}: the cluster may be busy, or have no leader. Run \
                 `eventstream cluster status` on one of its nodes for details"
            ),
            Reason::Busy => format!(
                "{address} has yet to {what}: the engine may be busy, its disk may be full, or its \
                 cluster may have no leader. Run `eventstream status` on that host for details. In a cluster, only the \
                 leader serves groups and durable subscriptions, so list all nodes in --address"
            ),
        }
    }

    /// Probes each address in turn, and returns the result for the most responsive engine.
    fn probe(&self) -> Reason {
        if !self.address.contains(',') {
            return self.probe_address(self.address.trim());
        }
        let mut causes = Vec::new();
        for address in self.address.split(',').map(str::trim) {
            match self.probe_address(address) {
                Reason::Busy => return Reason::Busy,
                Reason::Paused => causes.push(format!("{address}: the engine is paused, frozen or still starting")),
                Reason::NoEngine(why) => causes.push(format!("{address}: {why}")),
            }
        }
        Reason::NoEngine(causes.join("; "))
    }

    /// Probes an engine by sending a hello on a separate connection.
    fn probe_address(&self, address: &str) -> Reason {
        if let Some(tls) = &self.tls {
            return match tls.greet(address, PROBE_TIMEOUT) {
                Ok(true) => Reason::Busy,
                Ok(false) => Reason::Paused,
                Err(error) => Reason::NoEngine(error.to_string()),
            };
        }
        let greeted = address.to_socket_addrs().and_then(|addresses| {
            let mut last = Err(std::io::Error::other("the host name does not resolve to an address"));
            for address in addresses {
                last = TcpStream::connect_timeout(&address, PROBE_TIMEOUT);
                if last.is_ok() {
                    break;
                }
            }
            last
        });
        let mut stream = match greeted {
            Ok(stream) => stream,
            Err(error) => return Reason::NoEngine(error.to_string()),
        };
        let mut hello = Vec::new();
        encode(
            &mut hello,
            &FrameHeader::new(Priority::Critical),
            b"$esc/hello",
            br#"{"version":1,"client":"eventstream"}"#,
        );
        let answered = stream.set_read_timeout(Some(PROBE_TIMEOUT)).and_then(|()| stream.write_all(&hello));
        match answered.and_then(|()| stream.read(&mut [0; 64])) {
            Ok(_) => Reason::Busy,
            Err(_) => Reason::Paused,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn reason(address: &str) -> Reason {
        let (steps, has_deadline) = (AtomicU64::new(0), AtomicBool::new(false));
        WaitMonitor { address: address.to_owned(), what: "answer", timeout: None, tls: None, steps, has_deadline }
            .probe()
    }

    #[test]
    fn an_unreachable_engine_is_distinguished_from_a_paused_one() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert_eq!(reason(&address), Reason::Paused, "the kernel accepts the connection");
        let answers = std::thread::spawn(move || {
            // The first connection is left over from the probe above.
            for _ in 0..2 {
                let (mut stream, _) = listener.accept().unwrap();
                let _ = stream.read(&mut [0; 64]).and_then(|_| stream.write(b"x"));
            }
        });
        assert_eq!(reason(&address), Reason::Busy);
        answers.join().unwrap();
        assert!(matches!(reason(&address), Reason::NoEngine(_)));
        let several = reason(&format!("{address}, {address}"));
        assert!(matches!(&several, Reason::NoEngine(why) if why.matches(&address).count() == 2), "{several:?}");
    }

    #[test]
    fn timeouts_are_seconds_or_durations() {
        assert_eq!(parse_seconds("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_seconds("2m"), Ok(Duration::from_secs(120)));
        for wrong in ["", "-1", "1,5", "inf", "nan", "1e300", "5x"] {
            assert!(parse_seconds(wrong).is_err(), "{wrong}");
        }
    }
}
