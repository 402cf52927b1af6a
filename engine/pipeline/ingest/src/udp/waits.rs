//! Measures how long datagrams waited in a socket, which includes the delay of wakeup coalescing. The latency metrics need
//! a sample of them, and the event log needs all.

use eventstream_core::runtime::clock::{Clock, Nanos, UnixOffset};
use eventstream_metrics::StampOrigin;

use crate::Arrival;

/// How much later than the start of its duty cycle a datagram may have arrived, and still get that time. Stored times
/// are rounded to this.
const EARLY_MAX_NS: Nanos = 1_000_000;

/// The kernel's timestamp of a datagram, by the engine's clock.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    time_ns: Nanos,
    is_sampled: bool,
}

impl Stamp {
    /// Returns whether the datagram can be ingested at `now`. If the thread was stalled between the start of its duty
    /// cycle and the read, the datagram is newer than the cycle, and waits for the next one.
    #[inline]
    pub fn is_due(self, now: Nanos) -> bool {
        self.time_ns <= now + EARLY_MAX_NS
    }

    /// Returns the arrival of a datagram that is ingested at `now`.
    #[inline]
    pub fn arrival(self, now: Nanos) -> Arrival {
        let wait_ns = now.saturating_sub(self.time_ns);
        let waited_ns = if self.is_sampled { StampOrigin::Socket.mark(wait_ns) } else { 0 };
        Arrival { consumed_ns: now, waited_ns, queued_us: (wait_ns / 1000).try_into().unwrap_or(u32::MAX) }
    }
}

#[derive(Clone)]
pub(super) struct SocketWaits {
    clock: Clock,
    /// The kernel stamps datagrams in UNIX time.
    offset: UnixOffset,
    times_all: bool,
    /// Number of datagrams before the next sample.
    skip_count: u64,
    /// When the socket was last empty. No datagram is older, even if the wall clock has jumped since its timestamp.
    pub empty_ns: Nanos,
    /// When the socket was last read. No datagram is newer.
    read_ns: Nanos,
}

impl SocketWaits {
    pub fn new(clock: Clock, times_all: bool) -> Self {
        Self { offset: UnixOffset::new(clock.clone()), clock, times_all, skip_count: 0, empty_ns: 0, read_ns: 0 }
    }

    /// Returns the number of datagrams before the next one that needs its timestamp, and the interval between the later
    /// ones.
    #[inline]
    pub fn next_stamps(&self) -> (usize, usize) {
        if self.times_all { (0, 1) } else { (self.skip_count as usize, StampOrigin::SOCKET_INTERVAL as usize) }
    }

    /// Returns the next datagram's timestamp, if it is needed.
    #[inline]
    pub fn stamp(&mut self, is_first_of_read: bool, unix_ns: impl FnOnce() -> Option<u64>) -> Option<Stamp> {
        let is_sampled = self.skip_count == 0;
        self.skip_count = if is_sampled { StampOrigin::SOCKET_INTERVAL } else { self.skip_count } - 1;
        if !is_sampled && !self.times_all {
            return None;
        }
        if is_first_of_read || !self.times_all {
            self.offset.update();
            self.read_ns = self.clock.now();
        }
        Some(Stamp { time_ns: self.offset.to_clock(unix_ns()?).min(self.read_ns).max(self.empty_ns), is_sampled })
    }
}
