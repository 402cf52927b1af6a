//! Minimal receivers without a pipeline, used as baselines for the engine.
//!
//! ```text
//!   drop      XDP_DROP              receives and counts nothing
//!   xdp       rx ring ─► walk       AF_XDP, with the engine's steering program and rings
//!   recvmmsg  socket  ─► walk       64 datagrams per call
//!   gro       socket  ─► walk       the same, with UDP_GRO
//!   store     socket  ─► zstd -1    reads every millisecond, and never syncs
//!   recv-spin socket  ─► latency    one datagram per call, busy polling
//!   xdp-spin  rx ring ─► latency    busy polling
//!   disk      writes a file while a second thread syncs it periodically
//!   disk-each writes a file and syncs it after every batch of records
//! ```
//!
//! When no data is available, a receiver blocks in `poll`, because spinning would take CPU time from a NAPI thread on
//! the same CPU. The `-spin` modes never block, and have the priority of a data thread. Busy time excludes the time
//! spent polling or waiting without data.

mod disk;
mod latencies;
mod socket;
mod spin;
mod walk;
mod xdp;

use std::io;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::Serialize;

use latencies::LatencyHistogram;
pub use walk::Seen;

use crate::send::programs::Programs;
use crate::stop;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Way {
    /// Drop every packet of a veth in XDP, without counting it.
    Drop,
    /// Receive through AF_XDP and parse each datagram.
    Xdp,
    /// Receive from a UDP socket with recvmmsg.
    Recvmmsg,
    /// Receive from a UDP socket with UDP_GRO.
    Gro,
    /// Read a UDP socket every millisecond, and pipe the datagrams into `zstd -1`. Counts only datagrams.
    Store,
    /// Busy-poll a UDP socket, one datagram per call, and record latency.
    RecvSpin,
    /// Busy-poll an AF_XDP socket and record latency.
    XdpSpin,
    /// Write records to a file while a second thread syncs it every 5 ms.
    Disk,
    /// Write records to a file, sync after every batch, and record the latency.
    DiskEach,
}

/// Receives and counts events without processing them. Runs until SIGINT or SIGTERM.
#[derive(Debug, Parser)]
#[command(name = "walk", version)]
pub struct Cli {
    pub way: Way,
    /// Interface to receive from, on queue 0. Only used for XDP.
    #[arg(long, value_name = "IF", required_if_eq_any([("way", "drop"), ("way", "xdp"), ("way", "xdp-spin")]))]
    pub iface: Option<String>,
    #[arg(long, value_name = "PORT", default_value_t = 8082)]
    pub port: u16,
    /// File that `store` and the disk modes write to.
    #[arg(long, value_name = "PATH", required_if_eq_any([("way", "store"), ("way", "disk"), ("way", "disk-each")]))]
    pub file: Option<PathBuf>,
    /// Size of each record written by the disk modes.
    #[arg(long, value_name = "N", default_value_t = 96)]
    pub record_bytes: u32,
    /// Number of records per write in `disk-each` mode.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub records: u32,
    /// In `disk-each` mode, preallocate a new segment for each segment written.
    #[arg(long)]
    pub grow: bool,
    /// Run on this CPU only.
    #[arg(long, value_name = "N")]
    pub cpu: Option<usize>,
}

/// The result of a run, printed as a JSON object. Its keys are stable.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Report {
    /// Time from the first datagram to the last.
    pub seconds: f64,
    /// The portion of `seconds` spent receiving rather than waiting.
    pub busy_seconds: f64,
    /// Number of datagrams that the kernel dropped at the socket. With GRO, a coalesced group counts as one.
    pub dropped: u64,
    #[serde(flatten)]
    pub seen: Seen,
    /// Latency from send timestamp to arrival, or the duration of a write and its sync. Only some modes record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency_ns: Option<Latency>,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Latency {
    pub count: u64,
    pub p50: u64,
    pub p99: u64,
    pub p999: u64,
    pub max: u64,
}

/// Receives until a signal arrives. Calls `ready` once the receiver can accept traffic.
pub fn run(cli: &Cli, ready: impl FnOnce()) -> Result<Report, String> {
    stop::on_signals().map_err(|error| format!("cannot install signal handlers: {error}"))?;
    crate::run::pin(cli.cpu)?;
    if matches!(cli.way, Way::RecvSpin | Way::XdpSpin) {
        eventstream_core::runtime::raise_priority();
    }
    match (cli.way, &cli.iface) {
        (Way::Recvmmsg, _) => socket::receive(cli.port, false, ready),
        (Way::Gro, _) => socket::receive(cli.port, true, ready),
        (Way::Store, _) => socket::store(cli.port, cli.file.as_deref().ok_or("--file is required for store")?, ready),
        (Way::Disk | Way::DiskEach, _) => {
            let path = cli.file.as_deref().ok_or("--file is required for the disk modes")?;
            disk::keep(path, cli.record_bytes, (cli.way == Way::DiskEach).then_some(cli.records), cli.grow, ready)
        }
        (Way::RecvSpin, _) => spin::receive(cli.port, ready),
        (Way::XdpSpin, Some(iface)) => xdp::receive(iface, cli.port, xdp::Work::Age(LatencyHistogram::new()?), ready),
        (Way::Xdp, Some(iface)) => xdp::receive(iface, cli.port, xdp::Work::Walk, ready),
        (Way::Drop, Some(iface)) => discard(iface, ready),
        (_, None) => Err("--iface: XDP needs an interface".to_owned()),
    }
}

fn discard(iface: &str, ready: impl FnOnce()) -> Result<Report, String> {
    let _programs = Programs::discard(crate::run::veth("--iface", iface)?.name())?;
    ready();
    while !stop::is_requested() {
        let _ = poll(&mut [], Some(&stop::POLL_INTERVAL));
    }
    Ok(Report::default())
}

/// Tracks busy and idle time.
#[derive(Debug, Default)]
struct IdleTracker {
    first: Option<Instant>,
    /// Times of the first and latest empty poll in the current idle period. `None` while data is arriving.
    idle_period: Option<(Instant, Instant)>,
    /// Total idle time between the first and the last datagram.
    idle: Duration,
}

impl IdleTracker {
    /// Records a successful poll. Only the first call reads the clock, because an idle period ends at its last empty
    /// poll, whose time is already recorded.
    #[inline]
    fn found(&mut self) {
        if let Some((since, until)) = self.idle_period.take()
            && self.first.is_some()
        {
            self.idle += until - since;
        }
        if self.first.is_none() {
            self.first = Some(Instant::now());
        }
    }

    /// Records an empty poll.
    #[inline]
    fn record_empty_poll(&mut self) {
        let now = Instant::now();
        let (_, until) = self.idle_period.get_or_insert((now, now));
        *until = now;
        std::hint::spin_loop();
    }

    /// Extends the idle period after a blocking wait.
    fn waited(&mut self) {
        self.record_empty_poll();
    }

    fn seconds(&self) -> f64 {
        let last = self.idle_period.map_or_else(Instant::now, |(since, _)| since);
        self.first.map_or(0.0, |first| last.saturating_duration_since(first).as_secs_f64())
    }

    fn busy_seconds(&self) -> f64 {
        self.seconds() - self.idle.as_secs_f64()
    }
}

/// Blocks until `file` is readable or a short timeout expires.
fn wait_for(file: BorrowedFd<'_>) -> io::Result<()> {
    match poll(&mut [PollFd::from_borrowed_fd(file, PollFlags::IN)], Some(&stop::POLL_INTERVAL)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_counts_only_between_datagrams() {
        let pause = |tracker: &mut IdleTracker| {
            tracker.record_empty_poll();
            std::thread::sleep(Duration::from_millis(20));
            tracker.waited();
        };
        let mut tracker = IdleTracker::default();
        pause(&mut tracker);
        tracker.found();
        assert_eq!(tracker.idle, Duration::ZERO, "idle time before the first datagram should not count");
        pause(&mut tracker);
        tracker.found();
        let idle = tracker.idle;
        assert!(idle >= Duration::from_millis(20));
        pause(&mut tracker);
        assert_eq!(tracker.idle, idle, "idle time after the last datagram should not count");
        assert!(tracker.busy_seconds() >= 0.0 && tracker.busy_seconds() <= tracker.seconds() - 0.02);
    }

    #[test]
    fn af_xdp_needs_an_interface() {
        assert!(Cli::try_parse_from(["walk", "xdp"]).is_err());
        assert!(Cli::try_parse_from(["walk", "xdp-spin"]).is_err());
        assert!(Cli::try_parse_from(["walk", "xdp", "--iface", "e0"]).is_ok());
        assert!(Cli::try_parse_from(["walk", "recvmmsg", "--port", "5"]).is_ok());
    }
}
