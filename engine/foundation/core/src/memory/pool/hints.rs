//! Tells the CPU which of a pool's memory is needed soon, and the kernel which is no longer needed.

use std::ops::Range;

use super::{FramePool, SlotState};
use crate::memory::prefetch::{CACHE_LINE_BYTES, prefetch_at, prefetch_to_l2};
use crate::memory::slot::Slot;

/// Prefetches a pool's memory by its position in the region. Any position is allowed, and the pool may even be gone,
/// because a prefetch never faults.
#[derive(Clone, Copy, Debug)]
pub struct Prefetcher {
    region_address: usize,
    states_address: usize,
    slot_shift: u32,
}

impl Prefetcher {
    #[inline(always)]
    pub fn line(self, position: usize) {
        prefetch_at(self.address(position));
    }

    #[inline(always)]
    pub fn lines(self, positions: Range<usize>) {
        self.addresses(positions).for_each(prefetch_at);
    }

    /// Like [`lines`](Self::lines), for bytes that are only needed after the current burst.
    #[inline(always)]
    pub fn warm(self, positions: Range<usize>) {
        self.addresses(positions).for_each(prefetch_to_l2);
    }

    /// Prefetches the state of the slot that contains `position`.
    #[inline(always)]
    pub fn slot_state(self, position: usize) {
        let offset = (position >> self.slot_shift).wrapping_mul(size_of::<SlotState>());
        prefetch_at(std::ptr::without_provenance(self.states_address.wrapping_add(offset)));
    }

    #[inline(always)]
    fn address(self, position: usize) -> *const u8 {
        std::ptr::without_provenance(self.region_address.wrapping_add(position))
    }

    /// Returns an address for each cache line of a range.
    #[inline(always)]
    fn addresses(self, positions: Range<usize>) -> impl Iterator<Item = *const u8> {
        let first = self.address(positions.start);
        (0..positions.len().div_ceil(CACHE_LINE_BYTES)).map(move |line| first.wrapping_add(line * CACHE_LINE_BYTES))
    }
}

impl FramePool {
    #[inline]
    pub fn prefetcher(&self) -> Prefetcher {
        Prefetcher {
            region_address: self.region_address(),
            states_address: self.shared.states.as_ptr().addr(),
            slot_shift: self.shared.slot_shift,
        }
    }

    /// Prefetches a range of bytes in a slot.
    #[inline]
    pub fn prefetch_range(&self, slot: &Slot, offset: usize, length: usize) {
        let start = self.position(slot) + offset;
        self.prefetcher().lines(start..start + length);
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
