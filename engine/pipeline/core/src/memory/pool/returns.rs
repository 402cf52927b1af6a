//! Drops references to slots, and pushes the slots that become free onto their pool's return stack.

use crossbeam_utils::CachePadded;

use super::{NONE, PoolShared, SlotState};
use crate::clock::Nanos;
use crate::sync::Ordering;

/// A slot to which the caller holds references.
#[derive(Clone, Copy)]
pub(in crate::memory) struct HeldSlot<'a> {
    index: u32,
    state: &'a SlotState,
}

impl HeldSlot<'_> {
    #[inline(always)]
    pub fn arrival_ns(&self) -> Nanos {
        self.state.arrival_ns()
    }
}

/// A list of free slots. Dropping it returns all of them to the pool with one compare-and-swap.
pub(in crate::memory) struct Returns<'a> {
    pool: &'a PoolShared,
    /// Copies of the pool's fields, which the compiler would load again after every atomic operation.
    states: &'a [CachePadded<SlotState>],
    slot_shift: u32,
    head: u32,
    tail: u32,
}

impl<'a> Returns<'a> {
    #[inline(always)]
    pub fn new(pool: &'a PoolShared) -> Self {
        Self { pool, states: &pool.states, slot_shift: pool.slot_shift, head: NONE, tail: NONE }
    }

    /// Returns the slot that contains byte `position` of the pool.
    #[inline(always)]
    pub fn slot_at(&self, position: u32) -> HeldSlot<'a> {
        let index = position >> self.slot_shift;
        HeldSlot { index, state: &self.states[index as usize] }
    }

    /// Drops `count` references to a slot. Dropping the last reference adds the slot to the list.
    #[inline(always)]
    pub fn release(&mut self, HeldSlot { index: slot, state }: HeldSlot<'_>, count: u32) {
        // Acquire, here and below: lets the last releaser synchronize with all earlier ones.
        let mut before = state.references.load(Ordering::Acquire);
        if before == count {
            // No other thread holds a reference or can add one, which saves an atomic subtraction per datagram.
            state.references.store(0, Ordering::Relaxed);
        } else {
            // Release: orders this thread's reads of the frame before the owner reuses it.
            before = state.references.fetch_sub(count, Ordering::AcqRel);
        }
        debug_assert!(before >= count, "slot {slot} was released more times than it was referenced");
        if before == count {
            state.next.store(self.head, Ordering::Relaxed);
            self.tail = if self.head == NONE { slot } else { self.tail };
            self.head = slot;
        }
    }
}

impl Drop for Returns<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        if self.head != NONE {
            push(self.pool, self.head, self.tail);
        }
    }
}

#[inline(never)]
fn push(pool: &PoolShared, head: u32, tail: u32) {
    let mut top = pool.returned.load(Ordering::Relaxed);
    loop {
        pool.states[tail as usize].next.store(top, Ordering::Relaxed);
        // Release: pairs with the Acquire swap in `reclaim`. Publishes the links, and orders all reads of the frames
        // before their reuse.
        match pool.returned.compare_exchange_weak(top, head, Ordering::Release, Ordering::Relaxed) {
            Ok(_) => return,
            Err(now) => top = now,
        }
    }
}
