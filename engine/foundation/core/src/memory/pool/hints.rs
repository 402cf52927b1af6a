//! Tells the CPU which of a pool's memory is needed soon, and the kernel which is no longer needed.

use std::ops::Range;

use super::FramePool;
use crate::memory::prefetch::{prefetch, prefetch_to_l2};
use crate::memory::slot::Slot;

impl FramePool {
    #[inline]
    pub fn prefetch(&self, position: usize) {
        self.shared.region.prefetch(position);
    }

    /// Prefetches a range of bytes in a slot.
    #[inline]
    pub fn prefetch_range(&self, slot: &Slot, offset: usize, length: usize) {
        let start = self.position(slot) + offset;
        self.prefetch_positions(start..start + length);
    }

    /// Prefetches a range of offsets in the region. The range may be out of bounds.
    #[inline(always)]
    pub fn prefetch_positions(&self, positions: Range<usize>) {
        self.shared.region.prefetch_lines(positions);
    }

    /// Like [`prefetch_positions`](Self::prefetch_positions), for bytes that are only needed after the current burst.
    #[inline(always)]
    pub fn warm_positions(&self, positions: Range<usize>) {
        self.shared.region.lines(positions).for_each(prefetch_to_l2);
    }

    /// Prefetches the state of the slot that contains `position`, if there is one.
    #[inline(always)]
    pub fn prefetch_state_at(&self, position: usize) {
        self.shared.states.get(position >> self.shared.slot_shift).into_iter().for_each(prefetch);
    }

    /// Returns the memory of the free slots at `positions` in the free list to the kernel. The list is a stack, and
    /// position 0 is its bottom. Does nothing for slots that are smaller than a page.
    pub fn discard_free(&mut self, positions: Range<usize>) {
        for index in self.free.get(positions).unwrap_or_default() {
            // SAFETY: a free slot has no token and no events, and the kernel does not own it.
            unsafe { self.shared.region.discard((*index as usize) << self.shared.slot_shift, self.slot_bytes()) };
        }
    }
}
