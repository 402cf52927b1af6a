//! Finds the packets that come next, so that their bytes are in the cache when they are read.
//!
//! - **Invariant**: all that is found here is a hint. It is prefetched and never read, so a wrong position costs only time.

use std::ops::Range;

use eventstream_core::memory::{CACHE_LINE_BYTES, FramePool};

use super::{Batch, XskQueue};
use crate::Rings;

/// Distance in packets between the one that is parsed and the one that is prefetched. One and four each cost 1 % more; with eight
/// the bytes had left the first-level cache again, which cost 7 %.
pub const PREFETCH_AHEAD: usize = 2;

impl<R: Rings> XskQueue<R> {
    /// The positions in the region of the packet at `index` of the batch, or behind its end in the rx ring. Empty if there is none.
    #[inline(always)]
    pub fn ahead(&self, pool: &FramePool, batch: &Batch, index: usize) -> Range<usize> {
        let (start, length) = match batch.get(index) {
            Some(received) => (pool.position(&received.slot) + received.offset, received.length),
            None => self.rings.waiting(index - batch.len()).map_or((0, 0), |descriptor| {
                (descriptor.address as u32 as usize, pool.slot_bytes().min(descriptor.length as usize))
            }),
        };
        start..start + length
    }

    /// Whether [`receive`](Self::receive) may find something. Cheaper than that call, and it prefetches as that does.
    #[inline]
    pub fn has_packets(&self, pool: &FramePool) -> bool {
        self.prefetch_next(pool);
        self.rings.has_packets()
    }

    /// Prefetches the beginning of the packet that the empty rx ring is likely to name next. The kernel writes a packet and its descriptor
    /// well before it moves the ring's index. Without this, the index, the descriptor and the packet are three cache misses in a row.
    #[inline]
    pub(super) fn prefetch_next(&self, pool: &FramePool) {
        for position in self.rings.likely_next().into_iter().flatten() {
            pool.prefetch_state_at(position as usize);
            prefetch_headers(pool, position as usize);
        }
    }
}

/// Prefetches both lines of a datagram's headers and first frame: the kernel wrote them, possibly on another core.
#[inline(always)]
pub(super) fn prefetch_headers(pool: &FramePool, position: usize) {
    pool.prefetch(position);
    pool.prefetch(position.wrapping_add(CACHE_LINE_BYTES));
}
