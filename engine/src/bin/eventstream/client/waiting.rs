//! Says what a command waits for when the engine lets it wait, and ends it when its time is over.
//!
//! The commands wait in calls that nothing interrupts, so a thread beside them looks after the time.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eventstream::frame::{FrameHeader, Priority, encode};
use eventstream_client::Tls;

use crate::FAILED;

/// How long nothing is said: an engine answers in much less.
const SILENT: Duration = Duration::from_millis(900);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Interval of questions about the engine while the command goes on waiting.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long an engine may take to answer a greeting, and a host to connect.
const PATIENCE: Duration = Duration::from_millis(700);

/// Parses seconds such as `0.5`, or a duration such as `2m`.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse::<f64>().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let duration = seconds.or_else(|| eventstream::text::units::duration(text).ok());
    duration.ok_or_else(|| "a number of seconds, such as 5 or 0.5, or a duration, such as 500ms or 2m".to_owned())
}

pub struct Waiting(Arc<Shared>);

struct Shared {
    address: String,
    what: &'static str,
    timeout: Option<Duration>,
    tls: Option<Tls>,
    /// Odd while the command waits for the engine.
    steps: AtomicU64,
    has_deadline: AtomicBool,
}

/// Why the engine lets a command wait.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reason {
    NoEngine(String),
    /// It accepts connections, and reads nothing.
    Paused,
    Busy,
}

impl Waiting {
    /// For the engine at this address. The process ends when `timeout` is over.
    /// `what` the engine is to do.
    pub fn watched(address: &str, what: &'static str, timeout: Option<Duration>, tls: Option<Tls>) -> Self {
        let (steps, has_deadline) = (AtomicU64::new(0), AtomicBool::new(timeout.is_some()));
        let shared = Arc::new(Shared { address: address.to_owned(), what, timeout, tls, steps, has_deadline });
        let watched = shared.clone();
        std::thread::spawn(move || watched.watch());
        Self(shared)
    }

    pub fn address(&self) -> &str {
        &self.0.address
    }

    pub fn during<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.0.steps.fetch_add(1, Ordering::Relaxed);
        let result = wait();
        self.0.steps.fetch_add(1, Ordering::Relaxed);
        result
    }

    /// The same for a wait that the caller looks at now and then.
    pub fn set(&self, is_waiting: bool) {
        if is_waiting != (self.0.steps.load(Ordering::Relaxed) % 2 == 1) {
            self.0.steps.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// From here on the caller looks after the time itself.
    pub fn release_deadline(&self) {
        self.0.has_deadline.store(false, Ordering::Relaxed);
    }
}

impl Shared {
    fn watch(&self) {
        let started = Instant::now();
        let deadline = self.timeout.and_then(|timeout| started.checked_add(timeout));
        let (mut step, mut since, mut told) = (0, started, None);
        loop {
            let until_deadline = deadline.filter(|_| self.has_deadline.load(Ordering::Relaxed));
            let left = until_deadline.map_or(LOOK_EVERY, |deadline| deadline.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                let reason = told.unwrap_or_else(|| self.ask());
                let seconds = self.timeout.unwrap_or_default().as_secs_f64();
                eprintln!("eventstream: not done after {seconds} s: {}", self.say(&reason));
                std::process::exit(FAILED.into());
            }
            std::thread::sleep(left.min(LOOK_EVERY));
            let now = self.steps.load(Ordering::Relaxed);
            if now != step || now.is_multiple_of(2) {
                (step, since) = (now, Instant::now());
            } else if since.elapsed() >= if told.is_none() { SILENT } else { ASK_EVERY } {
                since = Instant::now();
                let reason = self.ask();
                if told.as_ref() != Some(&reason) && self.steps.load(Ordering::Relaxed) == step {
                    eprintln!("eventstream: waiting: {}", self.say(&reason));
                    told = Some(reason);
                }
            }
        }
    }

    fn say(&self, reason: &Reason) -> impl fmt::Display {
        let Self { address, what, .. } = self;
        match reason {
            Reason::NoEngine(why) => format!("no engine answers at {address}: {why}"),
            Reason::Paused => format!(
                "the engine at {address} is paused, or about to start: it accepts connections and reads nothing. `eventstream state get` \
                 on that host says which"
            ),
            Reason::Busy => format!(
                "{address} has yet to {what}: it may be busy, or have a full disk. `eventstream status` on that host says more"
            ),
        }
    }

    /// What the first engine says that answers.
    fn ask(&self) -> Reason {
        let mut reasons = self.address.split(',').map(|address| self.ask_at(address.trim())).peekable();
        let mut last = Reason::Busy;
        while let Some(reason) = reasons.next_if(|reason| matches!(reason, Reason::NoEngine(_))) {
            last = reason;
        }
        reasons.next().unwrap_or(last)
    }

    /// Greets an engine on a connection of its own.
    fn ask_at(&self, address: &str) -> Reason {
        if let Some(tls) = &self.tls {
            return match tls.greet(address, PATIENCE) {
                Ok(true) => Reason::Busy,
                Ok(false) => Reason::Paused,
                Err(error) => Reason::NoEngine(error.to_string()),
            };
        }
        let greeted = address.to_socket_addrs().and_then(|addresses| {
            let mut last = Err(std::io::Error::other("the name has no address"));
            for address in addresses {
                last = TcpStream::connect_timeout(&address, PATIENCE);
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
        let answered = stream.set_read_timeout(Some(PATIENCE)).and_then(|()| stream.write_all(&hello));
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
        Shared { address: address.to_owned(), what: "answer", timeout: None, tls: None, steps, has_deadline }.ask()
    }

    #[test]
    fn an_engine_that_is_not_there_and_one_that_does_not_read_are_told_apart() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert_eq!(reason(&address), Reason::Paused, "the kernel accepts for it");
        let answers = std::thread::spawn(move || {
            // The first connection is the one from above.
            for _ in 0..2 {
                let (mut stream, _) = listener.accept().unwrap();
                let _ = stream.read(&mut [0; 64]).and_then(|_| stream.write(b"x"));
            }
        });
        assert_eq!(reason(&address), Reason::Busy);
        answers.join().unwrap();
        assert!(matches!(reason(&address), Reason::NoEngine(_)));
    }

    #[test]
    fn times_are_seconds() {
        assert_eq!(parse_seconds("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_seconds("2m"), Ok(Duration::from_secs(120)));
        for wrong in ["", "-1", "1,5", "inf", "nan", "1e300", "5x"] {
            assert!(parse_seconds(wrong).is_err(), "{wrong}");
        }
    }
}
