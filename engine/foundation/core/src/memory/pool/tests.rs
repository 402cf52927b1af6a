use proptest::prelude::*;

use super::*;
use crate::memory::{Frames, Releaser, Route};

fn pool(slots: usize) -> FramePool {
    let spec = PoolSpec { slot_bytes: 256, reliable: false };
    FramePool::new(0, Region::map(slots * 256).unwrap(), &spec)
}

#[test]
fn a_slot_comes_back_with_its_last_event() {
    let mut pool = pool(2);
    let frames = Frames::new(&[&pool]);
    let mut slot = pool.acquire().unwrap();
    pool.bytes_mut(&mut slot)[..8].copy_from_slice(b"abcdefgh");
    let mut maker = pool.seal(slot, 2, 5, Peer::NONE);
    let first = maker.make(0, 4, Route::default());
    let second = maker.make(4, 4, Route::default());
    drop(maker);
    assert_eq!((frames.bytes(&first), frames.bytes(&second)), (&b"abcd"[..], &b"efgh"[..]));
    assert_eq!(frames.arrival_ns(&second), 5);
    let held = pool.acquire().unwrap();
    assert!(pool.acquire().is_none());
    let mut releaser = Releaser::new(frames.clone());
    releaser.release(first);
    releaser.flush();
    assert!(pool.acquire().is_none());
    releaser.release(second);
    releaser.flush();
    pool.give_back(held);
    assert_eq!(pool.reclaim(), 1);
    assert_eq!(pool.free(), 2);
    pool.publish_gauges();
    assert_eq!(pool.gauges().in_flight.load(Ordering::Relaxed), 0);
}

#[test]
fn a_slot_is_taken_back_only_while_the_kernel_owns_it() {
    let mut pool = pool(3);
    let (frames, slot_bytes) = (Frames::new(&[&pool]), pool.slot_bytes() as u64);
    let mut indices = [9; 3];
    assert_eq!((pool.free_into_kernel(&mut indices, 1), indices), (2, [0, 1, 9]));
    let mut slot = pool.from_kernel(slot_bytes + 8).expect("the kernel owns the second slot");
    pool.bytes_mut(&mut slot)[8] = 7;
    let label = SlotLabel { arrival_ns: 5, queued_us: 0, peer: Peer::NONE, input: 0 };
    let event = pool.seal_single(slot, label, 8, 1, Route::default());
    for position in [slot_bytes, 2 * slot_bytes, 3 * slot_bytes, u64::MAX] {
        assert!(pool.from_kernel(position).is_none(), "{position}");
    }
    assert_eq!((frames.bytes(&event), frames.arrival_ns(&event), pool.kernel()), (&[7][..], 5, 1));
    Releaser::new(frames).release(event);
    assert_eq!((pool.reclaim(), pool.leave_kernel(0..3), pool.free()), (1, 1, 3));
}

#[test]
fn events_released_together_are_batched_by_slot_and_arrival() {
    let mut pool = pool(2);
    let frames = Frames::new(&[&pool]);
    let mut events = Vec::new();
    for (arrival_ns, deltas) in [(100, &[0, 0, 7][..]), (200, &[7, 7])] {
        let slot = pool.acquire().unwrap();
        let mut maker = pool.seal(slot, deltas.len() as u32, arrival_ns, Peer::NONE);
        events.extend(
            deltas.iter().map(|&arrival_delta_ns| maker.make(0, 4, Route { arrival_delta_ns, ..Route::default() })),
        );
    }
    let (last, mut batches) = (events.pop(), Vec::new());
    frames.release_all(events.into_iter(), |batch| batches.push((batch.arrived_ns, batch.count)));
    assert_eq!((&batches[..], pool.reclaim()), (&[(100, 2), (107, 1), (207, 1)][..], 1));
    frames.release_all(last.into_iter(), drop);
    assert_eq!(pool.reclaim(), 1);
}

#[test]
#[should_panic(expected = "event outside its region")]
fn an_event_is_not_read_through_frames_without_its_pool() {
    let mut pool = pool(1);
    pool.gauges().defer_leak_check();
    let slot = pool.acquire().unwrap();
    let event = pool.seal(slot, 1, 0, Peer::NONE).make(0, 4, Route::default());
    Frames::new(&[]).bytes(&event);
}

fn event_in(pool: &mut FramePool, slot: Slot) -> crate::memory::Event {
    pool.seal(slot, 1, 0, Peer::NONE).make(8, 4, Route::default())
}

#[test]
fn addresses_are_reused_unless_an_event_outlives_its_pool() {
    // No other test uses this index. The first pool keeps the bank assigned to it.
    let spec = PoolSpec { slot_bytes: 256, reliable: false };
    let new = || FramePool::new(200, Region::map(256).unwrap(), &spec);
    let _first = new();
    let base = new().shared.base;
    let mut pool = new();
    assert_eq!(pool.shared.base, base);
    pool.gauges().defer_leak_check();
    let slot = pool.acquire().unwrap();
    let event = event_in(&mut pool, slot);
    drop(pool);
    assert_ne!(new().shared.base, base);
    assert_eq!(event.pool(), 200);

    let whole_bank = BaseAddress::reserve(200, 1 << 32, 256);
    assert_ne!(whole_bank.bank, base.bank);
    whole_bank.free();
}

#[test]
fn a_slot_is_not_reached_through_another_pool_or_slot() {
    let misuses: &[fn(&mut FramePool, &mut FramePool, Slot)] = &[
        |_, other, mut slot| other.bytes_mut(&mut slot)[0] = 1,
        |_, other, slot| other.give_back(slot),
        |_, other, slot| drop(other.seal(slot, 0, 0, Peer::NONE)),
        |_, other, slot| _ = other.into_kernel(slot),
        |own, other, slot| other.spare_mut(&mut own.open(slot, 0, Peer::NONE))[0] = 1,
        |own, other, slot| _ = Frames::new(&[other]).bytes(&event_in(own, slot)),
        |own, other, slot| _ = Frames::new(&[other]).ordinal(&event_in(own, slot)),
        |own, other, slot| _ = Frames::new(&[other]).sender(&event_in(own, slot)),
        |own, other, slot| _ = Frames::new(&[other]).arrival_ns(&event_in(own, slot)),
        |own, other, slot| Frames::new(&[other]).release_all([event_in(own, slot)].into_iter(), |_| {}),
        |own, other, slot| Releaser::new(Frames::new(&[other])).release(event_in(own, slot)),
        |own, _, slot| drop(own.seal(slot, 1, 0, Peer::NONE).make(256, 0, Route::default())),
    ];
    for (index, misuse) in misuses.iter().enumerate() {
        let [mut own, mut other] = [1, 1].map(pool);
        own.gauges().defer_leak_check();
        let slot = own.acquire().unwrap();
        let aliased = other.acquire().unwrap();
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| misuse(&mut own, &mut other, slot)));
        assert!(result.is_err(), "misuse {index}");
        other.give_back(aliased);
    }
}

#[test]
fn only_frames_that_the_kernel_had_are_accepted_back() {
    let mut pool = pool(2);
    let slot = pool.acquire().unwrap();
    let index = pool.into_kernel(slot);
    assert!(pool.from_kernel(u64::MAX).is_none());
    assert!(pool.from_kernel(u64::from(1 - index) * 256).is_none());
    let slot = pool.from_kernel(u64::from(index) * 256 + 77).unwrap();
    assert!(pool.from_kernel(u64::from(index) * 256).is_none(), "the same slot was returned twice");
    pool.give_back(slot);
}

#[test]
fn an_open_slot_stays_until_closed() {
    let mut pool = pool(1);
    let frames = Frames::new(&[&pool]);
    let slot = pool.acquire().unwrap();
    let mut open = pool.open(slot, 3, Peer::NONE);
    pool.spare_mut(&mut open)[..4].copy_from_slice(b"wxyz");
    let event = pool.seal_part(&mut open, 4, 1).make(0, 4, Route::default());
    pool.spare_mut(&mut open)[0] = b'!';
    assert_eq!(frames.bytes(&event), b"wxyz");
    let mut releaser = Releaser::new(frames.clone());
    releaser.release(event);
    releaser.flush();
    assert_eq!(pool.reclaim(), 0);
    pool.close(open);
    assert_eq!(pool.reclaim(), 1);
}

/// The expected state of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ownership {
    Pool,
    Kernel,
    Held,
    /// The slot has this many unreleased events.
    Events(u32),
}

proptest! {
    /// Slot states match a reference model, and the three gauges add up to the number of slots.
    #[test]
    fn agrees_with_an_oracle(steps in prop::collection::vec((0u8..7, 0usize..8, 1u32..4), 0..300)) {
        const SLOTS: usize = 4;
        let mut pool = pool(SLOTS);
        let gauges = pool.gauges();
        gauges.defer_leak_check(); // a failing step leaks slots; report that failure instead of the leak
        let frames = Frames::new(&[&pool]);
        let mut releaser = Releaser::new(frames.clone());
        let mut places = [Ownership::Pool; SLOTS];
        let (mut held, mut events) = (Vec::new(), Vec::new());
        for (step, which, count) in steps {
            match step {
                0 | 1 => match pool.acquire() {
                    Some(slot) => {
                        prop_assert_eq!(places[slot.index() as usize], Ownership::Pool);
                        places[slot.index() as usize] = Ownership::Held;
                        held.push(slot);
                    }
                    None => prop_assert!(!places.contains(&Ownership::Pool)),
                },
                2 if !held.is_empty() => {
                    let slot = held.swap_remove(which % held.len());
                    places[slot.index() as usize] = Ownership::Pool;
                    pool.give_back(slot);
                }
                3 if !held.is_empty() => {
                    let slot = held.swap_remove(which % held.len());
                    places[slot.index() as usize] = Ownership::Kernel;
                    pool.into_kernel(slot);
                }
                4 => {
                    let index = which % SLOTS;
                    let back = pool.from_kernel(index as u64 * 256 + u64::from(count));
                    prop_assert_eq!(back.is_some(), places[index] == Ownership::Kernel);
                    if let Some(slot) = back {
                        places[index] = Ownership::Held;
                        held.push(slot);
                    }
                }
                5 if !held.is_empty() => {
                    let slot = held.swap_remove(which % held.len());
                    places[slot.index() as usize] = Ownership::Events(count);
                    let mut maker = pool.seal(slot, count, 0, Peer::NONE);
                    events.extend((0..count).map(|_| maker.make(0, 8, Route::default())));
                }
                6 if !events.is_empty() => {
                    let event = events.swap_remove(which % events.len());
                    let place = &mut places[frames.slot(&event).key() as usize / 256];
                    let Ownership::Events(left) = *place else { panic!("an event of a slot in {place:?}") };
                    *place = if left == 1 { Ownership::Pool } else { Ownership::Events(left - 1) };
                    releaser.release(event);
                    releaser.flush();
                }
                _ => {
                    pool.reclaim();
                    let free = places.iter().filter(|place| **place == Ownership::Pool).count();
                    prop_assert_eq!(pool.free(), free);
                }
            }
            pool.publish_gauges();
            let kernel = places.iter().filter(|place| **place == Ownership::Kernel).count();
            prop_assert_eq!(pool.kernel(), kernel);
        }
        events.into_iter().for_each(|event| releaser.release(event));
        held.into_iter().for_each(|slot| pool.give_back(slot));
        drop((releaser, frames, pool));
        prop_assert!(gauges.lost().is_empty(), "{:?}", gauges.lost());
    }
}
