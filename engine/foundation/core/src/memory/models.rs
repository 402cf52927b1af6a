//! Loom models of slot release, in which several threads drop references while the owner reclaims and reuses slots.
//!
//! Loom cannot track frame bytes, which are plain memory. The models read the slot's arrival time instead. It is stored
//! in a cell that loom does track, and follows the same access rules.

use loom::thread;

use super::*;
use crate::queue::spsc;

const SLOT_BYTES: usize = 64;

/// Checks every interleaving with up to three preemptions. That is one more than needed to cover every order of two
/// releases and a reuse.
fn model(run: impl Fn() + Sync + Send + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(3);
    builder.check(run);
}

fn pool(slots: usize) -> (FramePool, Frames) {
    let region = Region::map(slots * SLOT_BYTES).expect("some bytes");
    let pool = FramePool::new(0, region, &PoolSpec { slot_bytes: SLOT_BYTES, reliable: false });
    let frames = Frames::new(&[&pool]);
    (pool, frames)
}

fn events<const N: usize>(pool: &mut FramePool, arrival_ns: u64) -> Option<[Event; N]> {
    let slot = pool.acquire()?;
    let mut maker = pool.seal(slot, N as u32, arrival_ns, Peer::NONE);
    Some(std::array::from_fn(|_| maker.make(0, 8, Route::default())))
}

/// Yields until `attempt` succeeds.
///
/// Without this loop, loom would miss the interesting schedules. Loom only reorders an access with the most recent
/// access to the same atomic, and here that is the load at the start of `reclaim`.
fn wait_for<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    loop {
        match attempt() {
            Some(found) => return found,
            None => thread::yield_now(),
        }
    }
}

/// Reads the event and then releases it.
fn end(frames: &Frames, event: Event, arrival_ns: u64) {
    assert_eq!(frames.arrival_ns(&event), arrival_ns);
    assert_eq!(frames.peer(&event), Peer::NONE.socket_address());
    Releaser::new(frames.clone()).release(event);
}

/// Two threads release the two events in the only slot, and the owner reuses the slot as soon as it is returned.
#[test]
fn a_slot_is_reused_after_its_last_reader() {
    model(|| {
        let (mut pool, frames) = pool(1);
        let readers = events::<2>(&mut pool, 5).expect("free").map(|event| {
            let frames = frames.clone();
            thread::spawn(move || end(&frames, event, 5))
        });
        let [again] = wait_for(|| events(&mut pool, 6));
        end(&frames, again, 6);
        readers.into_iter().for_each(|reader| reader.join().unwrap());
        assert_eq!((pool.reclaim(), pool.free()), (1, 1));
    });
}

/// Two slots are pushed into the return ring while the owner drains it. Each is reclaimed exactly once.
#[test]
fn concurrently_returned_slots_are_each_reclaimed_once() {
    model(|| {
        let (mut pool, frames) = pool(2);
        let releasers = [5, 6].map(|arrival| {
            let [event] = events(&mut pool, arrival).expect("free");
            let frames = frames.clone();
            thread::spawn(move || end(&frames, event, arrival))
        });
        let [again] = wait_for(|| events(&mut pool, 7));
        end(&frames, again, 7);
        releasers.into_iter().for_each(|releaser| releaser.join().unwrap());
        pool.reclaim();
        assert_eq!(pool.free(), 2);
        let slots = [pool.acquire().unwrap(), pool.acquire().unwrap()];
        assert_ne!(slots[0].index(), slots[1].index());
        slots.into_iter().for_each(|slot| pool.give_back(slot));
    });
}

/// The owner adds events to an open slot and closes it, while earlier events are released. Whichever step comes last
/// returns the slot.
#[test]
fn an_open_slot_comes_back_after_owner_and_readers() {
    model(|| {
        let (mut pool, frames) = pool(1);
        let slot = pool.acquire().expect("free");
        let mut open = pool.open(slot, 5, Peer::NONE);
        let first = pool.seal_part(&mut open, 8, 1).make(0, 8, Route::default());
        let reader = {
            let frames = frames.clone();
            thread::spawn(move || end(&frames, first, 5))
        };
        let second = pool.seal_part(&mut open, 8, 1).make(8, 8, Route::default());
        end(&frames, second, 5);
        assert!(pool.acquire().is_none(), "the owner still holds a reference");
        pool.close(open);
        if let Some([event]) = events(&mut pool, 6) {
            end(&frames, event, 6);
        }
        reader.join().unwrap();
        pool.reclaim();
        assert_eq!(pool.free(), 1);
    });
}

/// A full round trip: the queue publishes the owner's unsynchronized writes, and the return ring hands the slot back.
#[test]
fn a_slot_round_trips_through_the_queue_and_return_ring() {
    model(|| {
        let (mut pool, frames) = pool(1);
        let (mut producer, mut consumer) = spsc::ring::<Event>(1);
        let reader = {
            let frames = frames.clone();
            thread::spawn(move || {
                let mut expected = 5;
                for _ in 0..2 {
                    if let Some(event) = consumer.take() {
                        consumer.release();
                        end(&frames, event, expected);
                        expected += 1;
                    }
                }
                consumer
            })
        };
        let mut sent = 0;
        for _ in 0..2 {
            if let Some([event]) = events(&mut pool, 5 + sent) {
                producer.push(event).expect("the slot was returned, so the ring must be empty");
                producer.publish();
                sent += 1;
            }
        }
        let mut consumer = reader.join().unwrap();
        while let Some(event) = consumer.take() {
            Releaser::new(frames.clone()).release(event);
        }
        pool.reclaim();
        assert_eq!(pool.free(), 1);
    });
}

/// Returns the only event of a packet. Its slot has no reference count.
fn packet(pool: &mut FramePool, arrival_ns: u64) -> Option<Event> {
    let slot = pool.acquire()?;
    let label = SlotLabel { arrival_ns, queued_us: 0, peer: Peer::NONE, input: 0 };
    Some(pool.seal_single(slot, label, 0, 8, Route::default()))
}

/// A worker returns three packets as one batch, while the owner reuses and returns the fourth slot. The batch may wrap
/// around the end of the ring, and overwrite entries that the owner has just read.
#[test]
fn a_batch_of_packets_is_returned_while_the_ring_wraps_around() {
    model(|| {
        let (mut pool, frames) = pool(4);
        let batch = [5, 5, 6].map(|arrival_ns| packet(&mut pool, arrival_ns).expect("free"));
        let worker = {
            let (frames, mut times) = (frames.clone(), Vec::new());
            thread::spawn(move || {
                frames.release_all(batch.into_iter(), |batch| times.push((batch.arrived_ns, batch.count)));
                assert_eq!(times, [(5, 2), (6, 1)]);
            })
        };
        for arrival_ns in 7..10 {
            end(&frames, wait_for(|| packet(&mut pool, arrival_ns)), arrival_ns);
        }
        worker.join().unwrap();
        let mut slots = Vec::from_iter(std::iter::from_fn(|| pool.acquire()));
        slots.sort_by_key(Slot::index);
        assert!(slots.iter().map(Slot::index).eq(0..4));
        slots.into_iter().for_each(|slot| pool.give_back(slot));
    });
}
