//! Locates upcoming packets, so that they can be prefetched into the cache.
//!
//! - **Invariant**: the positions are only hints. They are prefetched but never read, so a wrong one only costs time.

use std::ops::Range;

use eventstream_core::memory::{CACHE_LINE_BYTES, FramePool, Prefetcher};

use super::{Batch, XskQueue};
use crate::Rings;

/// Prefetch distance, in packets. Distances of one and four were each 1 % slower. Eight was 7 % slower, because the
/// data was evicted from the L1 cache before use.
pub const PREFETCH_AHEAD: usize = 2;
/// Number of bytes at the start of each packet that [`XskQueue::poll`] prefetches.
pub const PREFETCHED_BYTES: usize = 2 * CACHE_LINE_BYTES;

impl<R: Rings> XskQueue<R> {
    /// Returns the byte range in the region of the packet at `index` in the batch. Indices past the batch continue into
    /// the rx ring. The range is empty if there is no such packet.
    #[inline(always)]
    pub fn ahead(&self, pool: &FramePool, batch: &Batch, index: usize) -> Range<usize> {
        let (start, length) = match batch.get(index) {
            Some(received) => (pool.position(&received.slot) + received.offset, received.length),
            None => self.rings().waiting(index - batch.len()).map_or((0, 0), |descriptor| {
                (descriptor.address as u32 as usize, pool.slot_bytes().min(descriptor.length as usize))
            }),
        };
        start..start + length
    }

    /// Returns the positions in the region of the [polled](Self::poll) packets with the given indices.
    #[inline(always)]
    pub fn addresses(&self, indices: Range<usize>) -> impl Iterator<Item = usize> {
        let rings = self.rings();
        indices.map(move |index| rings.descriptor(index).address as usize)
    }

    /// Prefetches the start of the [polled](Self::poll) packets with the given indices.
    #[inline]
    pub fn prefetch(&self, indices: Range<usize>) {
        self.addresses(indices).for_each(|position| prefetch_packet(self.prefetcher, position));
    }

    /// Notes for which sockets [`warm_frames`](Self::warm_frames) is useful. Call this periodically.
    pub fn follow_receiving_cpus(&mut self) {
        self.sockets.iter_mut().for_each(|socket| socket.is_filled_here = socket.rings.is_filled_here());
    }

    /// Prefetches `count` of the frames that the kernel fills next, for packets of the size that was just polled.
    ///
    /// A frame leaves the cache while it waits in a deep fill ring, and the kernel's copy would stall on each one. This
    /// does nothing unless that copy runs on our CPU: a NIC or another core would have to take the lines back.
    #[inline(always)]
    pub fn warm_frames(&mut self, count: usize) {
        if self.warmed_bytes > 0 {
            let rings = &mut self.sockets[self.current].rings;
            for position in (0..count).map_while(|_| rings.next_unfilled()) {
                self.prefetcher.warm(position as usize..position as usize + self.warmed_bytes);
            }
        }
    }

    /// Returns whether [`receive`](Self::receive) may find a packet. This is cheaper than calling `receive`, and also
    /// prefetches the next packet.
    #[inline]
    pub fn has_packets(&self) -> bool {
        self.prefetch_next();
        self.sockets.iter().any(|socket| socket.rings.has_packets())
    }

    /// Prefetches the packet that is likely to arrive next while the rx ring is empty.
    ///
    /// The kernel writes a packet and its descriptor well before it advances the ring's index. Without prefetching,
    /// reading the index, the descriptor and the packet would cause three consecutive cache misses.
    #[inline]
    pub(super) fn prefetch_next(&self) {
        for position in self.rings().likely_next().into_iter().flatten() {
            prefetch_packet(self.prefetcher, position as usize);
        }
    }
}

/// Prefetches a slot's state, and the two cache lines that contain a datagram's headers and first frame. The kernel may
/// have written them on another core.
#[inline(always)]
fn prefetch_packet(prefetcher: Prefetcher, position: usize) {
    prefetcher.slot_state(position);
    prefetcher.line(position);
    prefetcher.line(position.wrapping_add(CACHE_LINE_BYTES));
}
