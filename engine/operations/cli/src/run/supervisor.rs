//! Reports the engine's status to a supervisor such as systemd, through the socket in `NOTIFY_SOCKET`. See
//! sd_notify(3).
//!
//! - **Thread**: the control plane. Sending never blocks, so messages are dropped if the supervisor does not read them.
//! - **Invariant**: the watchdog is fed only if every data thread has made progress since it was last fed.

use std::env;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use eventstream_admin::StatusLine;
use eventstream_control::engine::Control;
use eventstream_handover::store::connect;
use sd_notify::NotifyState::{self, Custom, Ready, Status, Stopping, Watchdog};

const LOG_TARGET: &str = "eventstream::run::supervisor";

/// Interval between status notifications. A shorter interval is used if the watchdog requires it.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that shutdown may take in addition to `drain.timeout_ms`. This covers the final log sync and printing
/// the ledger.
const AFTER_DRAIN: Duration = Duration::from_secs(40);

pub struct Supervisor {
    socket: UnixDatagram,
    /// The watchdog timeout, if the supervisor has enabled the watchdog.
    watchdog: Option<Duration>,
    /// The time that the shutdown may take.
    stop_timeout: Duration,
    line: StatusLine,
    threads: Threads,
    /// Whether the last send failed. Used to log the failure only once.
    has_send_failed: bool,
}

impl Supervisor {
    /// Connects to the socket in `NOTIFY_SOCKET`. Returns `None` if the variable is not set. If the socket is
    /// unreachable, logs a warning and returns `None`.
    pub fn from_env() -> Option<Self> {
        let address = env::var("NOTIFY_SOCKET").ok()?;
        let watchdog = env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok()).map(Duration::from_micros);
        match connect(&address).and_then(|socket| socket.set_nonblocking(true).map(|()| socket)) {
            Ok(socket) => Some(Self {
                socket,
                watchdog,
                stop_timeout: AFTER_DRAIN,
                line: StatusLine::default(),
                threads: Threads::new(),
                has_send_failed: false,
            }),
            Err(error) => {
                tracing::warn!(
                    target: LOG_TARGET,
                    %address,
                    %error,
                    "cannot connect to the socket given by NOTIFY_SOCKET; \
                     the supervisor will not be notified that the engine is ready"
                );
                None
            }
        }
    }

    pub fn interval(&self) -> Duration {
        self.watchdog.map_or(INTERVAL, |watchdog| (watchdog / 2).clamp(Duration::from_millis(1), INTERVAL))
    }

    /// Sends the engine's status. Every message repeats `READY=1`, so a lost message does no harm.
    pub(crate) fn notify_status(&mut self, control: &Control) {
        let line = self.line.next(&control.report());
        let mut status = line.split_whitespace().collect::<Vec<_>>().join(" ");
        let stalled = self.threads.stalled(&control.data_thread_rounds());
        if !stalled.is_empty() {
            status += &format!("; stalled threads: {}", stalled.join(", "));
        }
        if let Some(watchdog) = self.watchdog
            && self.threads.stalled_for(watchdog / 2)
        {
            tracing::error!(target: LOG_TARGET, threads = ?stalled, "data threads are stalled; the supervisor will restart the engine unless they resume");
        }
        self.send([Ready, Status(&status)].into_iter().chain(stalled.is_empty().then_some(Watchdog)));
    }

    /// Notifies the supervisor that the engine is shutting down, and extends its timeout to cover the drain.
    pub(crate) fn notify_stopping(&mut self, drain_timeout: Duration) {
        self.stop_timeout = drain_timeout + AFTER_DRAIN;
        // The crate's variant for this message is limited to 71 minutes.
        let extend = format!("EXTEND_TIMEOUT_USEC={}", self.stop_timeout.as_micros());
        self.send([Stopping, Status("draining"), Custom(&extend), Watchdog]);
    }

    /// Shows the reason for a failed start as the service's status.
    pub(crate) fn notify_failure(&mut self, error: &str) {
        // The status is one line, and systemd ignores a message of more than 4 KiB.
        self.send([Status(&format!("failed: {:.500}", error.replace('\n', " ")))]);
    }

    /// Feeds the watchdog during the drain. Extends the supervisor's timeout if the shutdown `needs_more_time`, because
    /// it waits for the disk or makes progress.
    pub(crate) fn notify_draining(&mut self, needs_more_time: bool) {
        let extend = format!("EXTEND_TIMEOUT_USEC={}", self.stop_timeout.as_micros());
        self.send(needs_more_time.then_some(Custom(&extend)).into_iter().chain([Watchdog]));
    }

    /// Sends a notification. `sd_notify::notify` is unsuitable, because it can block and does not support abstract
    /// sockets.
    fn send<'a>(&mut self, states: impl IntoIterator<Item = NotifyState<'a>>) {
        let lines: Vec<String> = states.into_iter().map(|state| state.to_string()).collect();
        let sent = self.socket.send(lines.join("\n").as_bytes());
        if let Err(error) = &sent
            && !self.has_send_failed
        {
            tracing::warn!(target: LOG_TARGET, %error, "cannot send the status to the supervisor; it may restart the engine");
        }
        self.has_send_failed = sent.is_err();
    }
}

/// The data threads' loop counts at the time the watchdog was last fed.
struct Threads {
    rounds: Vec<u64>,
    fed_at: Instant,
    /// Whether the current stall has been logged.
    is_logged: bool,
}

impl Threads {
    fn new() -> Self {
        Self { rounds: Vec::new(), fed_at: Instant::now(), is_logged: false }
    }

    /// Returns the threads that have made no progress since the watchdog was last fed. If all threads have made
    /// progress, records the current time as the last feed.
    fn stalled<'a>(&mut self, threads: &[(&'a str, u64)]) -> Vec<&'a str> {
        let is_stalled = |(index, (_, rounds)): &(usize, &(&str, u64))| self.rounds.get(*index) == Some(rounds);
        let stalled: Vec<&str> = threads.iter().enumerate().filter(is_stalled).map(|(_, (name, _))| *name).collect();
        if stalled.is_empty() {
            let rounds = threads.iter().map(|(_, rounds)| *rounds).collect();
            *self = Self { rounds, fed_at: Instant::now(), is_logged: false };
        }
        stalled
    }

    /// Returns whether at least `time` has passed since the watchdog was last fed. Returns true only once per stall.
    fn stalled_for(&mut self, time: Duration) -> bool {
        self.fed_at.elapsed() >= time && !std::mem::replace(&mut self.is_logged, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_is_fed_once_all_threads_make_progress() {
        let mut threads = Threads::new();
        let mut stalled = |data, work| threads.stalled(&[("data", data), ("work", work)]).join(" ");
        assert_eq!(stalled(1, 1), "", "there is no earlier sample");
        assert_eq!(stalled(1, 1), "data work");
        assert_eq!(stalled(2, 1), "work");
        assert_eq!(stalled(2, 2), "", "both threads made progress, at different times");
        assert_eq!(stalled(3, 2), "work");
    }

    #[test]
    fn a_stall_is_logged_once() {
        let mut threads = Threads::new();
        let mut poll = |rounds| {
            threads.stalled(&[("data", rounds)]);
            threads.stalled_for(Duration::ZERO)
        };
        assert_eq!([poll(1), poll(1), poll(1)], [true, false, false]);
        assert_eq!([poll(2), poll(2)], [true, false]);
    }
}
