//! Drops references to slots, and pushes the slots that become free onto their pool's return stack.

use crossbeam_utils::CachePadded;

use super::{NONE, PoolShared, SlotState};
use crate::sync::Ordering;

/// A list of free slots. Dropping it returns all of them to the pool with one compare-and-swap.
pub(in crate::memory) struct Returns<'a> {
    pub pool: &'a PoolShared,
    /// A copy of the pool's field, which the compiler would load again after every atomic operation.
    states: &'a [CachePadded<SlotState>],
    head: u32,
    tail: u32,
}

impl<'a> Returns<'a> {
    #[inline(always)]
    pub fn new(pool: &'a PoolShared) -> Self {
        Self { pool, states: &pool.states, head: NONE, tail: NONE }
    }

    /// Calls `read` with a slot's state, and then drops `count` references to the slot. Dropping the last reference adds
    /// the slot to the list.
    #[inline(always)]
    pub fn release(&mut self, slot: u32, count: u32, read: impl FnOnce(&SlotState)) {
        let state = &self.states[slot as usize];
        read(state);
        // Release: orders this thread's reads of the frame before the owner reuses it. Acquire: lets the last releaser
        // synchronize with all earlier ones.
        let before = state.references.fetch_sub(count, Ordering::AcqRel);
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
