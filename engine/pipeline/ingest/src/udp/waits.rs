//! Measures how long a sample of datagrams waited in a socket, which includes the delay of wakeup coalescing.

use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::StampOrigin;

#[derive(Clone)]
pub(super) struct SocketWaits {
    clock: Clock,
    /// Offset from the engine's clock to UNIX time, in which the kernel stamps datagrams.
    to_unix: i64,
    /// Number of datagrams before the next sample.
    skip_count: u64,
}

impl SocketWaits {
    pub fn new(clock: Clock) -> Self {
        Self { to_unix: clock.to_unix_at_first(), clock, skip_count: 0 }
    }

    /// Returns the number of datagrams before the next one in the sample, and the interval between the later ones.
    #[inline]
    pub fn next_samples(&self) -> (usize, usize) {
        (self.skip_count as usize, StampOrigin::SOCKET_INTERVAL as usize)
    }

    /// Returns the next datagram's arrival time by the engine's clock, if it is in the sample.
    #[inline]
    pub fn sample(&mut self, unix_ns: impl FnOnce() -> Option<u64>) -> Option<Nanos> {
        if self.skip_count > 0 {
            self.skip_count -= 1;
            return None;
        }
        self.skip_count = StampOrigin::SOCKET_INTERVAL - 1;
        self.to_unix = self.clock.to_unix().unwrap_or(self.to_unix);
        unix_ns()?.checked_add_signed(-self.to_unix)
    }
}
