//! Measures how long packets wait in the rx ring, from the timestamps that the XDP program adds to some of them.

use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::{Histogram, StampOrigin};
use eventstream_nic::StampReader;

use crate::Arrival;

const _: () = assert!(StampOrigin::XDP_INTERVAL == eventstream_steer::stamp::STAMP_INTERVAL);

pub(super) struct RxWaits {
    pub stamps: StampReader,
    pub histogram: Histogram,
    /// Time at which the current burst was taken from the rx ring.
    pub consumed_ns: Nanos,
    /// The arrival of the packet that the fast path has left to the general path. A timestamp can be read only once.
    pub declined: Option<Arrival>,
    /// Whether the last check found no timestamp. Consecutive packets are then checked, instead of one per interval.
    pub is_searching: bool,
}

impl RxWaits {
    pub fn new(clock: Clock) -> Self {
        Self {
            stamps: StampReader::new(clock),
            histogram: Histogram::default(),
            consumed_ns: 0,
            declined: None,
            is_searching: false,
        }
    }

    /// Returns the arrival time of the next packet. `slot` returns the bytes before the packet, and the arrival time of
    /// the slot's previous packet.
    #[inline(always)]
    pub fn arrival<'a>(&mut self, slot: impl FnOnce() -> (&'a [u8], Nanos)) -> Arrival {
        let waited = if self.stamps.is_due() { self.waited(slot()) } else { None };
        Arrival { consumed_ns: self.consumed_ns, waited_ns: waited.unwrap_or(0), queued_us: 0 }
    }

    /// Returns how long a packet waited, if it has a timestamp. The result is at most `consumed_ns`.
    #[cold]
    fn waited(&mut self, (before, former_ns): (&[u8], Nanos)) -> Option<u32> {
        let waited = self.stamps.waited(before.last_chunk()?, former_ns, self.consumed_ns);
        self.is_searching = waited.is_none();
        let waited = waited?;
        self.histogram.record(waited, 1);
        Some(StampOrigin::Xdp.mark(waited)).filter(|waited| u64::from(*waited) <= self.consumed_ns)
    }
}
