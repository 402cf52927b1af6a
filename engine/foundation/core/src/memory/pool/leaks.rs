//! Tests that debug builds detect leaked slots, with no false positives.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;
use crate::memory::{Event, Frames, Releaser, Route};

fn pool(slots: usize) -> (FramePool, Frames) {
    let pool = FramePool::new(0, Region::map(slots * 64).unwrap(), &PoolSpec { slot_bytes: 64, reliable: false });
    pool.name("udp-3");
    let frames = Frames::new(&[&pool]);
    (pool, frames)
}

/// Runs `run`, which must panic, and returns the panic message.
fn failure(run: impl FnOnce()) -> String {
    let failure = catch_unwind(AssertUnwindSafe(run)).expect_err("the leak should be detected");
    failure.downcast_ref::<String>().expect("the panic message is a string").clone()
}

fn events<const N: usize>(pool: &mut FramePool) -> [Event; N] {
    let slot = pool.acquire().unwrap();
    let mut maker = pool.seal(slot, N as u32, 5, Peer::NONE);
    std::array::from_fn(|_| maker.make(0, 8, Route::default()))
}

fn assert_contains(message: &str, all: &[&str]) {
    all.iter().for_each(|part| assert!(message.contains(part), "{part:?} is not in {message:?}"));
}

#[test]
fn dropping_a_token_panics() {
    let (mut pool, _frames) = pool(2);
    pool.gauges().defer_leak_check();
    drop(pool.acquire());
    assert_eq!(pool.gauges().lost().len(), 1, "a deferred leak is reported without a panic");

    let (mut pool, frames) = self::pool(2);
    let acquired = format!("acquired at {}:{}", file!(), line!() + 1);
    let slot = pool.acquire().unwrap();
    let message = failure(|| drop(slot));
    assert_contains(&message, &["dropped", "pool udp-3, slot 0", &acquired, "neither returned nor used"]);
    let message = failure(|| {
        let slot = pool.acquire().unwrap();
        drop(pool.open(slot, 7, Peer::NONE));
    });
    assert_contains(&message, &["dropped", "slot 1", "open with 0 events since 7 ns"]);
    let message = failure(|| drop((pool, frames)));
    assert_contains(&message, &["never released", "slot 0", "slot 1"]);
}

#[test]
fn dropping_an_event_panics() {
    let (mut pool, frames) = pool(1);
    let [first, second] = events(&mut pool);
    Releaser::new(frames.clone()).release(first);
    let message = failure(|| drop(second));
    assert_contains(&message, &["dropped", "pool udp-3, slot 0", "sealed with 2 events since 5 ns, 1 references left"]);
    pool.gauges().defer_leak_check();
}

/// A value that is held forever or forgotten is never dropped, so it is reported when the pool is dropped.
#[test]
fn a_held_token_is_reported_on_pool_drop() {
    let (mut pool, frames) = pool(3);
    pool.acquire().map(|slot| pool.into_kernel(slot)).unwrap();
    let _kept = pool.acquire().unwrap();
    let _kept_too = pool.from_kernel(0).unwrap();
    let message = failure(|| drop((pool, frames)));
    assert_contains(&message, &["slot 0", "slot 1", "neither returned nor used"]);
    assert!(!message.contains("slot 2"), "{message}");
}

#[test]
fn a_held_event_is_reported_on_pool_drop() {
    let (mut pool, frames) = pool(2);
    let [_kept, ended] = events(&mut pool);
    let [ended_too] = events(&mut pool);
    let mut releaser = Releaser::new(frames.clone());
    releaser.release(ended);
    releaser.release(ended_too);
    let message = failure(|| drop((pool, frames, releaser)));
    assert_contains(&message, &["slot 0", "sealed with 2 events since 5 ns, 1 references left, held by 1 events"]);
    assert!(!message.contains("slot 1"), "{message}");
}

#[test]
fn a_held_open_slot_is_reported_on_pool_drop() {
    let (mut pool, frames) = pool(1);
    let slot = pool.acquire().unwrap();
    let mut kept = pool.open(slot, 7, Peer::NONE);
    let event = pool.seal_part(&mut kept, 8, 1).make(0, 8, Route::default());
    Releaser::new(frames.clone()).release(event);
    let message = failure(|| drop((pool, frames)));
    assert_contains(&message, &["slot 0", "open with 1 events since 7 ns, 1 references left"]);
}

#[test]
fn a_leaked_reference_is_reported_on_pool_drop() {
    let (mut pool, frames) = pool(1);
    let slot = pool.acquire().unwrap();
    let mut maker = pool.seal(slot, 2, 5, Peer::NONE);
    let event = maker.make(0, 8, Route::default());
    std::mem::forget(maker);
    Releaser::new(frames.clone()).release(event);
    assert!(pool.gauges().lost().is_empty(), "only tokens and events are tracked while the pool is in use");
    let message = failure(|| drop((pool, frames)));
    assert_contains(&message, &["slot 0", "1 references left, held by 0 events"]);
}

#[test]
fn a_slot_missing_from_the_return_ring_is_reported() {
    let (mut pool, frames) = pool(1);
    let [event] = events(&mut pool);
    Releaser::new(frames.clone()).release(event);
    pool.shared.reclaimed.fetch_add(1, Ordering::Relaxed);
    let message = failure(|| drop((pool, frames)));
    assert_contains(&message, &["slot 0", "all released, but the slot did not return"]);
}

/// No leak is reported if every slot is free, owned by the kernel, or in the return ring when the pool is dropped.
#[test]
fn no_leak_is_reported_when_all_slots_are_accounted_for() {
    let (mut pool, frames) = pool(8);
    let gauges = pool.gauges();
    let slots: Vec<Slot> = (0..4).map(|_| pool.acquire().unwrap()).collect();
    let in_kernel: Vec<u32> = slots.into_iter().map(|slot| pool.into_kernel(slot)).collect();
    let received = pool.from_kernel(u64::from(in_kernel[0]) * 64).unwrap();
    let mut maker = pool.seal(received, 2, 5, Peer::NONE);
    let received = [0, 8].map(|offset| maker.make(offset, 8, Route::default()));
    drop(maker);
    let slot = pool.acquire().unwrap();
    let mut open = pool.open(slot, 6, Peer::NONE);
    let streamed = pool.seal_part(&mut open, 8, 1).make(0, 8, Route::default());
    assert_eq!(gauges.lost().len(), 2, "two slots are in flight");
    let release = |events: Vec<Event>| {
        let mut releaser = Releaser::new(frames.clone());
        std::thread::spawn(move || events.into_iter().for_each(|event| releaser.release(event))).join().unwrap();
    };
    release(received.into());
    assert_eq!(pool.reclaim(), 1);
    pool.close(open);
    release(vec![streamed]);
    let slot = pool.acquire().unwrap();
    drop(pool.seal(slot, 0, 7, Peer::NONE));
    let slot = pool.acquire().unwrap();
    pool.give_back(slot);
    assert_eq!((pool.kernel(), pool.free(), gauges.lost().len()), (3, 4, 0));
    drop((pool, frames));
    assert_eq!(gauges.lost().len(), 0);
}
