//! Measures how long packets wait in the rx ring, from the timestamps that the XDP program adds to some of them.

use std::ops::Range;

use eventstream_core::memory::FramePool;
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_metrics::{Histogram, StampOrigin};
use eventstream_nic::{Received, StampReader};
use eventstream_steer::stamp::STAMP_BYTES;

use crate::Arrival;

const _: () = assert!(StampOrigin::XDP_INTERVAL == eventstream_steer::stamp::STAMP_INTERVAL);

pub(super) struct RxWaits {
    pub stamps: StampReader,
    pub histogram: Histogram,
    /// Time at which the current burst was taken from the rx ring.
    consumed_ns: Nanos,
    /// Whether the last check found no timestamp. Consecutive packets are then checked, instead of one per interval.
    is_searching: bool,
}

impl RxWaits {
    pub fn new(clock: Clock) -> Self {
        Self { stamps: StampReader::new(clock), histogram: Histogram::default(), consumed_ns: 0, is_searching: false }
    }

    /// Starts a burst of `count` packets, and prefetches the timestamps that will be read. `positions` returns the
    /// positions of the packets with the given indices.
    #[inline]
    pub fn start<P: Iterator<Item = usize>>(
        &mut self,
        pool: &FramePool,
        count: usize,
        positions: impl FnOnce(Range<usize>) -> P,
    ) {
        // The cycle's timestamp may be stale, because other sources and their later stages may have run since.
        self.consumed_ns = self.stamps.now();
        let checked = positions(self.stamps.packets_until_due()..count).take(if self.is_searching { count } else { 1 });
        checked.for_each(|position| pool.prefetcher().line(position.saturating_sub(STAMP_BYTES)));
    }

    /// Returns the arrival time of the next packet.
    #[inline(always)]
    pub fn arrival(&mut self, pool: &FramePool, Received { slot, offset, .. }: &Received) -> Arrival {
        let mut arrival = Arrival::from(self.consumed_ns);
        if self.stamps.is_due() {
            arrival.waited_ns = self.waited(&pool.bytes(slot)[..*offset], pool.former_arrival_ns(slot)).unwrap_or(0);
        }
        arrival
    }

    /// Returns how long a packet waited, if the bytes `before` it have a timestamp. The result is at most
    /// `consumed_ns`. `former_ns` is the arrival time of the slot's previous packet.
    #[cold]
    fn waited(&mut self, before: &[u8], former_ns: Nanos) -> Option<u32> {
        let waited = self.stamps.waited(before.last_chunk()?, former_ns, self.consumed_ns);
        self.is_searching = waited.is_none();
        let waited = waited?;
        self.histogram.record(waited, 1);
        Some(StampOrigin::Xdp.mark(waited)).filter(|waited| u64::from(*waited) <= self.consumed_ns)
    }
}
