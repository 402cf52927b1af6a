//! Borrows the backlog's memory from the engine's limit, and returns that of unused slots to it and to the kernel.

use std::sync::Arc;

use eventstream_core::memory::{FramePool, Slot};
use eventstream_core::runtime::clock::Nanos;

use super::SharedBacklog;

/// Time for which a slot must stay unused. A level that swings would otherwise fault the same pages in repeatedly.
const UNUSED_NS: Nanos = 1_000_000_000;
/// Maximum number of slots per tick. Each takes a system call of some 10 µs.
const SLOTS_PER_TICK: usize = 8;

/// Positions in the pool's free list. The list is a stack, so the slots at its bottom have been unused longest.
pub(super) struct Pages {
    pub shared: Arc<SharedBacklog>,
    /// The slots below this position use no memory.
    returned: usize,
    /// The slots below this position have been unused for long enough.
    unused: usize,
    /// The lowest height of the list since `since_ns`.
    lowest: usize,
    since_ns: Nanos,
}

impl Pages {
    pub fn new(pool: &FramePool, shared: Arc<SharedBacklog>) -> Self {
        Self { shared, returned: pool.free(), unused: pool.free(), lowest: pool.free(), since_ns: 0 }
    }

    /// Returns the position below which the slots are neither reserved nor borrowed.
    #[inline]
    fn unowned(&self, pool: &FramePool) -> usize {
        self.returned.min(pool.slots() - self.shared.reserved_slots)
    }

    /// Returns the number of slots that the backlog could acquire now.
    #[inline]
    pub fn free_slots(&self, pool: &FramePool) -> usize {
        pool.free() - self.unowned(pool) + self.shared.lendable_slots()
    }

    pub fn acquire(&mut self, pool: &mut FramePool) -> Option<Slot> {
        if pool.free() == self.unowned(pool) && pool.reclaim() == 0 && !self.shared.borrow_slot() {
            return None;
        }
        let (slot, free) = (pool.acquire(), pool.free());
        (self.returned, self.unused, self.lowest) =
            (self.returned.min(free), self.unused.min(free), self.lowest.min(free));
        slot
    }

    /// Returns whether the next tick has memory to return.
    pub fn is_due(&self) -> bool {
        self.returned < self.unused
    }

    pub fn tick(&mut self, pool: &mut FramePool, now: Nanos) {
        if now >= self.since_ns + UNUSED_NS {
            (self.unused, self.lowest, self.since_ns) = (self.lowest, pool.free(), now);
        }
        let end = self.unused.min(self.returned + SLOTS_PER_TICK).max(self.returned);
        let unowned = self.unowned(pool);
        pool.discard_free(std::mem::replace(&mut self.returned, end)..end);
        self.shared.return_slots(self.unowned(pool) - unowned);
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::memory::{PoolSpec, Region};

    use super::*;

    #[test]
    fn one_backlog_can_use_all_but_the_reserves_of_the_others_until_it_is_idle() {
        let shared = SharedBacklog::new(256, 4);
        let [mut first, mut second] = [0, 1].map(|index| {
            let spec = PoolSpec { slot_bytes: 4096, reliable: false };
            let pool = FramePool::new(index, Region::reserve(256 * 4096).unwrap(), &spec);
            (Pages::new(&pool, shared.clone()), pool)
        });
        let fill_and_empty = |(pages, pool): &mut (Pages, FramePool)| {
            let (free, slots) = (pages.free_slots(pool), Vec::from_iter(std::iter::from_fn(|| pages.acquire(pool))));
            assert_eq!((slots.len(), pages.free_slots(pool)), (free, 0));
            slots.into_iter().for_each(|slot| pool.give_back(slot));
            free
        };
        // Each of the four reserves has four slots.
        assert_eq!([fill_and_empty(&mut first), fill_and_empty(&mut second)], [244, 4]);
        (0..40).for_each(|step| first.0.tick(&mut first.1, step * UNUSED_NS));
        assert_eq!([fill_and_empty(&mut second), fill_and_empty(&mut first)], [244, 4]);
    }
}
