//! Passes slots between a pool and the kernel, which receives packets into them.
//!
//! Positions reported by the kernel are untrusted input. A slot is only taken back if the kernel owns it.

use super::FramePool;
use crate::memory::Slot;

impl FramePool {
    /// Marks the slot as handed to the kernel and returns its index.
    #[inline]
    pub fn into_kernel(&mut self, slot: Slot) -> u32 {
        self.check(slot.pool);
        self.in_kernel[slot.index as usize] = true;
        self.kernel_count += 1;
        self.in_flight -= 1;
        slot.reference.end();
        self.shared.leak_checker().given_to_kernel(slot.index);
        slot.index
    }

    /// Marks free slots as handed to the kernel, until `indices` is full or only `kept` slots are free. Returns the
    /// number of indices written.
    #[inline]
    pub fn free_into_kernel(&mut self, indices: &mut [u32], kept: usize) -> usize {
        if self.free.len() < kept + indices.len() {
            self.reclaim();
        }
        let count = self.free.len().saturating_sub(kept).min(indices.len());
        let (first, in_kernel) = (self.free.len() - count, &mut *self.in_kernel);
        for (place, index) in indices.iter_mut().zip(self.free[first..].iter().rev().copied()) {
            self.shared.leak_checker().acquired(index).end();
            self.shared.leak_checker().given_to_kernel(index);
            in_kernel[index as usize] = true;
            *place = index;
        }
        self.free.truncate(first);
        self.kernel_count += count as u32;
        count
    }

    /// Takes back the slot that contains byte `position` from the kernel. Returns `None` if the kernel does not own
    /// that slot.
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn from_kernel(&mut self, position: u64) -> Option<Slot> {
        let index = usize::try_from(position >> self.shared.slot_shift).ok()?;
        let held = self.in_kernel.get_mut(index)?;
        if !std::mem::take(held) {
            return None;
        }
        self.kernel_count -= 1;
        self.in_flight += 1;
        let reference = self.shared.leak_checker().acquired(index as u32);
        Some(Slot { index: index as u32, pool: self.id, reference })
    }
}
