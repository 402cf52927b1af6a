//! Locates upcoming packets, so that they can be prefetched into the cache.
//!
//! - **Invariant**: the positions are only hints. They are prefetched but never read, so a wrong one only costs time.

use std::ops::Range;

use eventstream_core::memory::{CACHE_LINE_BYTES, FramePool, Prefetcher};

use super::{Batch, XskQueue};
use crate::{Descriptor, Rings};

/// Prefetch distance for whole packets. Distances of one and four were each 1 % slower. Eight was 7 % slower, because
/// the data was evicted from the L1 cache before use.
pub const PREFETCH_AHEAD: usize = 2;
/// Prefetch distance for the heads of packets. Prefetching a whole burst at once stalls the core, and made `bench core`
/// 6 % slower. Distances from 2 to 8 were within 2 % of each other, and the longest leaves the most time for a load
/// from DRAM.
pub(super) const HEADS_AHEAD: usize = 8;
/// Size of a packet's head, which contains a datagram's headers and its first frame.
pub const PREFETCHED_BYTES: usize = 2 * CACHE_LINE_BYTES;

/// Prefetches ahead of the packet that the agent is reading.
#[derive(Clone, Copy)]
pub(super) struct Lookahead {
    pub prefetcher: Prefetcher,
    pub warmed_bytes: usize,
}

impl Lookahead {
    /// Does the prefetching that goes with the packet at `index`, which has `length` bytes.
    #[inline(always)]
    pub fn advance(self, rings: &mut impl Rings, index: usize, length: usize) {
        if let Some(descriptor) = rings.peek(index + HEADS_AHEAD) {
            prefetch_head(self.prefetcher, descriptor.address as usize);
        }
        // Neighbors tend to have similar sizes, so a flood of short packets need not read another descriptor.
        if length > PREFETCHED_BYTES {
            self.prefetch_tail(rings, index + PREFETCH_AHEAD);
        }
        self.warm_frame(rings);
    }

    /// Prefetches the part of a packet after its head. Parsing follows a chain of length fields, so it would otherwise
    /// stall on a cache miss for each frame, which costs a third of the pipeline's time.
    #[inline(always)]
    pub fn prefetch_tail(self, rings: &impl Rings, index: usize) {
        if let Some(Descriptor { address, length, .. }) = rings.peek(index) {
            // The casts bound the work for an invalid descriptor.
            let start = address as u32 as usize;
            self.prefetcher.lines(start + PREFETCHED_BYTES..start + usize::from(length as u16));
        }
    }

    /// Prefetches a frame that the kernel fills soon, for a packet of the size that was just polled.
    ///
    /// A frame leaves the cache while it waits in a deep fill ring, and the kernel's copy would stall on each one. This
    /// does nothing unless that copy runs on our CPU: a NIC or another core would have to take the lines back.
    #[inline(always)]
    fn warm_frame(self, rings: &mut impl Rings) {
        if self.warmed_bytes > 0
            && let Some(position) = rings.next_unfilled()
        {
            let start = position as usize;
            // A constant size needs no loop, whose setup would cost a short packet more than its prefetches.
            self.prefetcher.warm(start..start + PREFETCHED_BYTES);
            if self.warmed_bytes > PREFETCHED_BYTES {
                self.prefetcher.warm(start + PREFETCHED_BYTES..start + self.warmed_bytes);
            }
        }
    }
}

impl<R: Rings> XskQueue<R> {
    /// Returns the byte range in the region of the packet at `index` in the batch. Indices past the batch continue into
    /// the rx ring. The range is empty if there is no such packet.
    #[inline(always)]
    pub fn ahead(&self, pool: &FramePool, batch: &Batch, index: usize) -> Range<usize> {
        let (start, length) = match batch.get(index) {
            Some(received) => (pool.position(&received.slot) + received.offset, received.length),
            None => self.rings().peek(self.polled_count + index - batch.len()).map_or((0, 0), |descriptor| {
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

    /// Prefetches the heads of the [polled](Self::poll) packets with the given indices.
    #[inline]
    pub(super) fn prefetch_heads(&self, indices: Range<usize>) {
        self.addresses(indices).for_each(|position| prefetch_head(self.prefetcher, position));
    }

    /// Notes for which sockets the kernel copies packets on this CPU. Call this periodically.
    pub fn follow_receiving_cpus(&mut self) {
        self.sockets.iter_mut().for_each(|socket| socket.is_filled_here = socket.rings.is_filled_here());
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
            prefetch_head(self.prefetcher, position as usize);
        }
    }
}

/// Prefetches a packet's head, which the kernel may have written on another core, and the state of its slot.
#[inline(always)]
fn prefetch_head(prefetcher: Prefetcher, position: usize) {
    prefetcher.slot_state(position);
    prefetcher.line(position);
    prefetcher.line(position.wrapping_add(CACHE_LINE_BYTES));
}
