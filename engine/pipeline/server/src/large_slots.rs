//! The pool of large slots, for frames that do not fit in a regular slot. It tracks which class uses each slot.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Input**: a call to [`LargeSlots::take`] once a large frame's header has arrived.
//! - **Output**: a slot, which the caller fills and then publishes or returns.
//! - **Overload**: [`LargeSlots::take`] returns `None`, and [`duty`](super::duty) queues the connections that need a
//!   slot.
//! - **Invariant**: if the pool has at least three slots, one is reserved for each class. A slow class therefore cannot
//!   starve the others.

use eventstream_core::frame::Class;
use eventstream_core::memory::{FramePool, OpenSlot, Peer, Slot};
use eventstream_core::runtime::clock::Nanos;

#[derive(Clone, Copy, Debug)]
enum SlotState {
    Free,
    Filling(Class),
    /// The frame was published as an event. The slot may have been released since.
    Published(Class),
}

pub(super) struct LargeSlots {
    pool: FramePool,
    /// The state of each slot, indexed by slot.
    states: Box<[SlotState]>,
}

impl LargeSlots {
    pub(super) fn new(pool: FramePool) -> Self {
        Self { states: vec![SlotState::Free; pool.slots()].into(), pool }
    }

    pub(super) fn pool(&self) -> &FramePool {
        &self.pool
    }

    /// Returns whether a slot is currently available for a frame of `class`.
    pub(super) fn may_take(&mut self, class: Class) -> bool {
        self.pool.reclaim();
        if self.pool.slots() < Class::ALL.len() {
            return self.pool.free() > 0;
        }
        let mut has_one = [false; Class::ALL.len()];
        for (index, used) in self.states.iter_mut().enumerate() {
            match *used {
                SlotState::Published(_) if !self.pool.is_referenced(index as u32) => *used = SlotState::Free,
                SlotState::Filling(class) | SlotState::Published(class) => has_one[class as usize] = true,
                SlotState::Free => {}
            }
        }
        let kept = if has_one[class as usize] { has_one.iter().filter(|has_one| !**has_one).count() } else { 0 };
        self.pool.free() > kept
    }

    pub(super) fn take(&mut self, class: Class) -> Option<Slot> {
        let slot = self.may_take(class).then(|| self.pool.acquire()).flatten()?;
        self.states[slot.index() as usize] = SlotState::Filling(class);
        Some(slot)
    }

    pub(super) fn bytes<'a>(&'a self, slot: &'a Slot) -> &'a [u8] {
        self.pool.bytes(slot)
    }

    pub(super) fn bytes_mut<'a>(&'a self, slot: &'a mut Slot) -> &'a mut [u8] {
        self.pool.bytes_mut(slot)
    }

    /// Returns an unpublished slot to the pool.
    pub(super) fn give_back(&mut self, slot: Slot) {
        self.states[slot.index() as usize] = SlotState::Free;
        self.pool.give_back(slot);
    }

    /// Opens a filled slot and calls `publish` to create its events.
    pub(super) fn publish(&mut self, slot: Slot, now: Nanos, publish: impl FnOnce(&mut FramePool, &mut OpenSlot)) {
        let used = &mut self.states[slot.index() as usize];
        if let SlotState::Filling(class) = *used {
            *used = SlotState::Published(class);
        }
        let mut open = self.pool.open(slot, now, Peer::NONE);
        publish(&mut self.pool, &mut open);
        self.pool.close(open);
    }

    pub(super) fn housekeeping(&mut self) {
        self.pool.reclaim();
        self.pool.publish_gauges();
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::memory::{Frames, PoolSpec, Region, Releaser, Route};

    use super::*;

    fn slots(count: usize) -> LargeSlots {
        let spec = PoolSpec { slot_bytes: 64, reliable: true };
        LargeSlots::new(FramePool::new(0, Region::map(count * 64).unwrap(), &spec))
    }

    #[test]
    fn reserves_a_slot_for_each_class_that_has_none() {
        let mut large = slots(8);
        let mut take = |class, count| {
            let taken: Vec<Slot> = std::iter::from_fn(|| large.take(class)).collect();
            assert_eq!(taken.len(), count, "{class}");
            taken
        };
        let mut taken = take(Class::Batch, 6);
        taken.extend(take(Class::Realtime, 1));
        taken.extend(take(Class::Transactional, 1));
        taken.extend(take(Class::Transactional, 0));
        // Return the realtime class's only slot. It is now free, but reserved for that class.
        large.give_back(taken.remove(6));
        assert!(large.take(Class::Batch).is_none() && large.take(Class::Transactional).is_none());
        taken.push(large.take(Class::Realtime).unwrap());
        taken.into_iter().for_each(|slot| large.give_back(slot));
        assert_eq!(large.pool().free(), 8);
    }

    #[test]
    fn a_published_frame_holds_its_slot_until_the_event_completes() {
        let mut large = slots(3);
        let frames = Frames::new(&[large.pool()]);
        let slot = large.take(Class::Batch).unwrap();
        let mut event = None;
        large.publish(slot, 1, |pool, open| event = Some(pool.seal_part(open, 4, 1).make(0, 4, Route::default())));
        assert!(!large.may_take(Class::Batch));
        Releaser::new(frames).release(event.unwrap());
        assert!(large.may_take(Class::Batch));
    }

    #[test]
    fn reserves_nothing_with_fewer_slots_than_classes() {
        let mut large = slots(2);
        let taken: Vec<Slot> = std::iter::from_fn(|| large.take(Class::Batch)).collect();
        assert_eq!(taken.len(), 2);
        taken.into_iter().for_each(|slot| large.give_back(slot));
    }
}
