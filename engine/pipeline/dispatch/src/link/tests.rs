//! Tests of the pins, credits and stall detection of a link.

use eventstream_core::frame::Shape;
use eventstream_core::memory::{FramePool, Peer, PoolSpec, Region, Releaser, Route};

use super::*;
use crate::topic_word;

const STALL_NS: Nanos = 1000;

/// Test fixture: a link, the worker's end of its ring, and two frame pools.
struct Setup {
    pools: [FramePool; 2],
    frames: Frames,
    link: Link,
    ring: spsc::Consumer<Event>,
    releaser: Releaser,
    /// Credits returned by `refresh` so far, indexed by pool.
    settled: [u64; 2],
}

impl Setup {
    fn new(depth: usize, reserved: u64) -> Self {
        let pools = [0, 1].map(|index| {
            let spec = PoolSpec { slot_bytes: 64, reliable: index == 0 };
            FramePool::new(index, Region::map(64 * 64).unwrap(), &spec)
        });
        let frames = Frames::new(&[&pools[0], &pools[1]]);
        let (producer, ring) = spsc::ring(depth);
        let (class, reserved_critical) = (Class::Batch, reserved / 4);
        let spec =
            LinkSpec { producer, class, reserved, reserved_critical, stall_ns: STALL_NS, waker: None, waits: None };
        let (link, releaser) = (Link::new(spec, &frames), Releaser::new(frames.clone()));
        Self { pools, frames, link, ring, releaser, settled: [0; 2] }
    }

    /// Pushes `count` events that share one slot.
    fn push(&mut self, pool: usize, count: u32) {
        let slot = self.pools[pool].acquire().unwrap();
        let mut maker = self.pools[pool].seal(slot, count, 0, Peer::NONE);
        for _ in 0..count {
            let event = maker.make(0, 4, Route::default());
            let slot = self.frames.slot(&event);
            if self.link.is_new_slot(&slot) {
                self.link.pin_slot(&slot);
            }
            assert!(self.link.push(AdmissionPriority::of(&slot, &event), || event, 0));
        }
        drop(maker);
        self.link.publish();
    }

    /// Passes a batch of events to `push_picks`. Each slot is given as a (pool, event count) pair. Returns the
    /// number of events that the link accepted.
    fn offer(&mut self, slots: &[(usize, u32)], pin_limit: u32) -> u64 {
        let (mut producer, mut queue) = spsc::ring(RUN);
        for &(pool, count) in slots {
            let slot = self.pools[pool].acquire().unwrap();
            let mut maker = self.pools[pool].seal(slot, count, 0, Peer::NONE);
            producer.push_each(count as usize, |_| maker.make(0, 4, Route::default()));
        }
        producer.publish();
        let count = queue.available(RUN);
        let mut events = queue.take_picks(count);
        self.link.push_picks(&mut events, &std::array::from_fn(|at| at as u32), &self.frames, &[pin_limit; 2]);
        events.for_each(|(_, event)| self.releaser.release(event));
        self.link.publish()
    }

    /// Like `offer`, for `push_run`. Each slot is given as its pool and the priority of each event.
    fn offer_run(&mut self, slots: &[(usize, &[Priority])], pin_limit: u32) -> u64 {
        let (mut producer, mut queue) = spsc::ring(RUN);
        for &(pool, priorities) in slots {
            let slot = self.pools[pool].acquire().unwrap();
            let mut maker = self.pools[pool].seal(slot, priorities.len() as u32, 0, Peer::NONE);
            let route = |at: usize| Route { shape: Shape::new(priorities[at] as u8, 0), topic: 7, ..Route::default() };
            producer.push_each(priorities.len(), |at| maker.make(0, 4, route(at)));
        }
        producer.publish();
        let count = queue.available(RUN);
        let moved = self.link.push_run(&mut queue, count, topic_word::DEDUP, &self.frames, &[pin_limit; 2]);
        queue.take_each(count, |event| self.releaser.release(event));
        assert_eq!(self.link.publish(), moved as u64);
        moved as u64
    }

    /// Completes `count` events, as the worker would.
    fn end(&mut self, count: usize) {
        assert_eq!(self.ring.available(count), count);
        (0..count).for_each(|_| self.releaser.release(self.ring.take().unwrap()));
        self.releaser.flush();
        self.ring.release();
    }

    fn refresh(&mut self, now: Nanos) {
        self.link.refresh(now, |pool, count| self.settled[usize::from(pool)] += count);
    }

    fn pins(&self) -> [u32; 2] {
        [0, 1].map(|pool| self.link.pins(pool))
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        while let Some(event) = self.ring.take() {
            self.releaser.release(event);
        }
    }
}

#[test]
fn a_slot_is_pinned_until_its_last_event_completes() {
    let mut setup = Setup::new(64, 0);
    setup.push(0, 3);
    setup.push(0, 1);
    setup.push(1, 2);
    assert_eq!(setup.pins(), [2, 1]);
    for (ended, pins, settled) in [(2, [2, 1], [2, 0]), (1, [1, 1], [3, 0]), (2, [0, 1], [4, 1]), (1, [0, 0], [4, 2])] {
        setup.end(ended);
        setup.refresh(1);
        assert_eq!((setup.pins(), setup.settled), (pins, settled));
    }
}

#[test]
fn a_run_stops_at_the_pin_limit_a_pool_change_or_reserved_capacity() {
    let mut setup = Setup::new(16, 4);
    assert_eq!((setup.offer(&[(0, 2), (0, 1), (0, 3), (0, 1)], 3), setup.pins()), (6, [3, 0]));
    assert_eq!((setup.offer(&[(0, 1)], 3), setup.offer(&[(1, 1)], 0), setup.pins()), (0, 0, [3, 0]));
    assert_eq!((setup.offer(&[(1, 2), (0, 1), (1, 1)], 9), setup.pins()), (2, [3, 1]));
    assert_eq!((setup.offer(&[(1, 2), (1, 2), (1, 2)], 9), setup.pins()), (3, [3, 3]));
    assert_eq!((setup.offer(&[(0, 1)], 9), setup.pins()), (0, [3, 3]));
    let count = setup.ring.available(16);
    assert!(setup.ring.peek(0..count).map(Event::topic).eq([0, 1, 2, 3, 4, 5, 0, 1, 0, 1, 2]));
}

#[test]
fn a_run_of_one_priority_keeps_the_limits_and_passes_the_end_of_the_ring() {
    use Priority::{Critical, Low};
    // Datagrams may use 11 of the 16 cells.
    let mut setup = Setup::new(16, 4);
    let moved = setup.offer_run(&[(0, &[Low; 2]), (0, &[Low, Critical, Low])], 9);
    assert_eq!((moved, setup.pins()), (3, [2, 0]), "another priority in a slot");
    let moved = setup.offer_run(&[(0, &[Critical]), (0, &[Low])], 9);
    assert_eq!((moved, setup.pins()), (1, [3, 0]), "another priority in the next slot");
    assert_eq!((setup.offer_run(&[(0, &[Low; 2]), (0, &[Low])], 4), setup.pins()), (2, [4, 0]), "the pin limit");
    assert_eq!((setup.offer_run(&[(0, &[Low])], 4), setup.pins()), (0, [4, 0]), "no pin is left");
    assert_eq!((setup.offer_run(&[(1, &[Low]), (0, &[Low])], 9), setup.pins()), (1, [4, 1]), "another pool");
    assert_eq!((setup.offer_run(&[(1, &[Low; 9])], 9), setup.pins()), (4, [4, 2]), "reserved capacity");
    setup.end(11);
    setup.refresh(1);
    assert_eq!((setup.settled, setup.pins()), ([6, 5], [0, 0]));
    assert_eq!((setup.offer_run(&[(0, &[Low; 4]), (0, &[Low; 4])], 9), setup.pins()), (8, [2, 0]), "cells 11 to 18");
    let count = setup.ring.available(16);
    assert!(setup.ring.peek(0..count).map(Event::topic).eq([topic_word::DEDUP | 7; 8]));
}

#[test]
fn the_slots_of_a_run_are_unpinned_together_and_its_credits_return_one_by_one() {
    let mut setup = Setup::new(64, 0);
    assert_eq!(setup.offer(&[(0, 2), (0, 1), (0, 3)], 9), 6);
    for (ended, pins, settled) in [(3, 3, 3), (2, 1, 5), (1, 0, 6)] {
        setup.end(ended);
        setup.refresh(1);
        assert_eq!((setup.link.pins(0), setup.settled[0], setup.link.held(0)), (pins, settled, 6 - settled));
    }
}

#[test]
fn a_stalled_workers_credits_are_returned_once() {
    let mut setup = Setup::new(64, 0);
    setup.refresh(1);
    setup.push(0, 10);
    setup.push(1, 3);
    setup.end(4);
    setup.refresh(10);
    assert_eq!(setup.settled, [4, 0]);
    setup.refresh(10 + STALL_NS);
    assert!(!setup.link.is_stalled());
    setup.refresh(11 + STALL_NS);
    assert!(setup.link.is_stalled());
    assert_eq!(setup.settled, [10, 3], "the stalled worker's credits are returned early");
    setup.push(0, 2);
    setup.refresh(12 + STALL_NS);
    setup.refresh(13 + STALL_NS);
    assert_eq!(setup.settled, [12, 3], "later events also return their credits, exactly once");
    setup.end(7);
    setup.refresh(14 + STALL_NS);
    assert!(!setup.link.is_stalled());
    setup.push(0, 5);
    setup.end(4);
    setup.refresh(15 + STALL_NS);
    assert_eq!(setup.settled, [12, 3], "credits that were returned early are not returned again");
    setup.end(5);
    setup.refresh(16 + STALL_NS);
    assert_eq!((setup.settled, setup.pins()), ([17, 3], [0, 0]));
}

#[test]
fn an_idle_worker_is_not_a_stalled_one() {
    let mut setup = Setup::new(64, 0);
    setup.refresh(1);
    setup.refresh(100 * STALL_NS);
    setup.push(0, 1);
    setup.refresh(101 * STALL_NS);
    assert!(!setup.link.is_stalled());
}

#[test]
fn each_admission_priority_has_its_reserve() {
    let mut setup = Setup::new(8, 4);
    let room = |setup: &Setup| {
        [AdmissionPriority::Lossy, AdmissionPriority::Critical, AdmissionPriority::Reliable]
            .map(|priority| setup.link.has_room(priority))
    };
    setup.push(1, 3);
    assert_eq!(room(&setup), [false, true, true]);
    setup.push(0, 1);
    assert_eq!(room(&setup), [false, false, true]);
    setup.push(0, 4);
    assert_eq!(room(&setup), [false, false, false]);
    setup.end(6);
    setup.refresh(1);
    assert_eq!(room(&setup), [true, true, true]);
}
