//! Tells a supervisor such as systemd how the engine is, over the socket that `NOTIFY_SOCKET` names: see sd_notify(3).
//!
//! - **Thread**: the control plane's. A supervisor that does not read misses messages; nothing waits for it.
//! - **Invariant**: the watchdog is fed only if every data thread has turned since it was last fed.

use std::env;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use eventstream::admin::StatusLine;
use eventstream::engine::Control;
use sd_notify::NotifyState::{self, Custom, Ready, Status, Stopping, Watchdog};

/// How often it is told how the engine is. More often if its watchdog wants that.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// What the end of an engine takes beyond `drain.timeout_ms`, at most: the event log's last sync, and printing the ledger.
const AFTER_DRAIN: Duration = Duration::from_secs(40);

pub struct Supervisor {
    socket: UnixDatagram,
    /// The longest time between two feeds, if the supervisor watches.
    watchdog: Option<Duration>,
    line: StatusLine,
    threads: Threads,
    /// The last message did not arrive, and that was logged.
    is_deaf: bool,
}

impl Supervisor {
    /// `None` without `NOTIFY_SOCKET`. A socket that cannot be reached is logged, and costs only the messages.
    pub fn of_environment() -> Option<Self> {
        let address = env::var("NOTIFY_SOCKET").ok()?;
        let watchdog = env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok()).map(Duration::from_micros);
        match connect(&address) {
            Ok(socket) => {
                Some(Self { socket, watchdog, line: StatusLine::default(), threads: Threads::new(), is_deaf: false })
            }
            Err(error) => {
                tracing::warn!(%address, %error, "cannot reach the socket in NOTIFY_SOCKET; the supervisor does not learn that the engine is ready");
                None
            }
        }
    }

    pub fn interval(&self) -> Duration {
        self.watchdog.map_or(INTERVAL, |watchdog| (watchdog / 2).clamp(Duration::from_millis(1), INTERVAL))
    }

    /// Says that the engine is ready, and how it is. It says so each time, so that a lost message costs nothing.
    pub fn tell(&mut self, control: &Control) {
        let line = self.line.next(&control.report());
        let mut status = line.split_whitespace().collect::<Vec<_>>().join(" ");
        let standing = self.threads.standing(&control.data_thread_rounds());
        if !standing.is_empty() {
            status += &format!("; standing still: {}", standing.join(", "));
        }
        if let Some(watchdog) = self.watchdog
            && self.threads.stand_since(watchdog / 2)
        {
            tracing::error!(threads = ?standing, "data threads stand still; the supervisor restarts the engine unless they turn again");
        }
        self.send([Ready, Status(&status)].into_iter().chain(standing.is_empty().then_some(Watchdog)));
    }

    /// Says that the engine ends, and how long that may take.
    pub fn tell_end(&mut self, drain_timeout: Duration) {
        // The crate's own variant for this holds only 71 minutes.
        let extend = format!("EXTEND_TIMEOUT_USEC={}", (drain_timeout + AFTER_DRAIN).as_micros());
        self.send([Stopping, Status("draining"), Custom(&extend), Watchdog]);
    }

    /// Feeds the watchdog while the engine drains, which has a time limit of its own.
    pub fn tell_draining(&mut self) {
        self.send([Watchdog]);
    }

    /// Not `sd_notify::notify`, which blocks while the supervisor does not read, and cannot reach abstract sockets.
    fn send<'a>(&mut self, states: impl IntoIterator<Item = NotifyState<'a>>) {
        let lines: Vec<String> = states.into_iter().map(|state| state.to_string()).collect();
        let sent = self.socket.send(lines.join("\n").as_bytes());
        if let Err(error) = &sent
            && !self.is_deaf
        {
            tracing::warn!(%error, "cannot tell the supervisor how the engine is; it may restart the engine");
        }
        self.is_deaf = sent.is_err();
    }
}

/// The address is a path, or a name without one behind an `@`.
fn connect(address: &str) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    match address.strip_prefix('@') {
        Some(name) => socket.connect_addr(&SocketAddr::from_abstract_name(name)?)?,
        None => socket.connect(address)?,
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// How far the data threads were when the watchdog was last fed.
struct Threads {
    rounds: Vec<u64>,
    fed_at: Instant,
    /// That they stand still was logged.
    is_logged: bool,
}

impl Threads {
    fn new() -> Self {
        Self { rounds: Vec::new(), fed_at: Instant::now(), is_logged: false }
    }

    /// Names the threads that have not turned since the watchdog was last fed. If there are none, it is fed now.
    fn standing<'a>(&mut self, threads: &[(&'a str, u64)]) -> Vec<&'a str> {
        let stands = |(index, (_, rounds)): &(usize, &(&str, u64))| self.rounds.get(*index) == Some(rounds);
        let standing: Vec<&str> = threads.iter().enumerate().filter(stands).map(|(_, (name, _))| *name).collect();
        if standing.is_empty() {
            let rounds = threads.iter().map(|(_, rounds)| *rounds).collect();
            *self = Self { rounds, fed_at: Instant::now(), is_logged: false };
        }
        standing
    }

    /// Whether the watchdog has not been fed for this time; true once, until it is fed again.
    fn stand_since(&mut self, time: Duration) -> bool {
        self.fed_at.elapsed() >= time && !std::mem::replace(&mut self.is_logged, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_is_fed_once_all_threads_have_turned() {
        let mut threads = Threads::new();
        let mut standing = |data, work| threads.standing(&[("data", data), ("work", work)]).join(" ");
        assert_eq!(standing(1, 1), "", "nothing is known of them yet");
        assert_eq!(standing(1, 1), "data work");
        assert_eq!(standing(2, 1), "work");
        assert_eq!(standing(2, 2), "", "each has turned, if not at the same time");
        assert_eq!(standing(3, 2), "work");
    }

    #[test]
    fn standing_threads_are_logged_once_until_they_turn_again() {
        let mut threads = Threads::new();
        let mut look = |rounds| {
            threads.standing(&[("data", rounds)]);
            threads.stand_since(Duration::ZERO)
        };
        assert_eq!([look(1), look(1), look(1)], [true, false, false]);
        assert_eq!([look(2), look(2)], [true, false]);
    }
}
