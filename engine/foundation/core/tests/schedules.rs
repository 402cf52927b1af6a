//! Scenarios that are too large for loom, run under random schedules with shuttle.
//!
//! Shuttle runs one thread at a time, only switches threads at atomic operations, and treats all of them as
//! sequentially consistent. It therefore finds bad interleavings but not memory ordering bugs. A failing run prints its
//! seed, and `SCHEDULE_SEED=n` reproduces it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use eventstream_core::dedup::{Claim, ClaimToken, DedupConfig, DedupTable, Delivery, EventId, IdKey};
use eventstream_core::memory::{Event, FramePool, Frames, Peer, PoolSpec, Region, Releaser, Route};
use eventstream_core::queue::{mpsc, spsc};
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::thread;

/// Number of schedules per scenario for each scheduler.
const SCHEDULES: usize = 5_000;
/// Bug depth for the PCT scheduler: the number of unlikely preemptions that it searches for.
const DEPTH: usize = 4;

fn explore(scenario: impl Fn() + Send + Sync + 'static) {
    use std::hash::BuildHasher;
    let seed = match std::env::var("SCHEDULE_SEED") {
        Ok(text) => text.parse().expect("SCHEDULE_SEED is a number"),
        Err(_) => std::hash::RandomState::new().hash_one(0),
    };
    println!("repeat with SCHEDULE_SEED={seed}");
    let mut config = shuttle::Config::new();
    // Shuttle warns that it treats all atomics as sequentially consistent. Loom covers the weaker orderings.
    config.silence_warnings = true;
    let scenario = Arc::new(scenario);
    let again = scenario.clone();
    shuttle::Runner::new(RandomScheduler::new_from_seed(seed, SCHEDULES), config.clone()).run(move || scenario());
    shuttle::Runner::new(PctScheduler::new_from_seed(seed, DEPTH, SCHEDULES), config).run(move || again());
}

#[test]
fn three_producers_and_a_consumer_through_every_wrap() {
    const CLAIMS: u32 = 8;
    explore(|| {
        let (producers, mut consumer) = mpsc::queue::<(u32, u32, u32)>(4, 3);
        let depth = consumer.depth();
        let writers: Vec<_> = (0..3u32)
            .zip(producers)
            .map(|(writer, mut producer)| {
                thread::spawn(move || {
                    for claim in 0..CLAIMS {
                        let count = 1 + (claim + writer) % 3;
                        let mut cells = loop {
                            match producer.claim(count as usize) {
                                Some(cells) => break cells,
                                None => thread::yield_now(),
                            }
                        };
                        (0..count).for_each(|index| cells.write((writer, claim, index)));
                    }
                })
            })
            .collect();
        let (mut next_claim, mut inside) = ([0; 3], None);
        while next_claim != [CLAIMS; 3] {
            assert!(depth.len() <= depth.capacity());
            let taken = consumer.take_each(3, |value| {
                let (writer, claim, index) = value.take();
                // The values of a claim are adjacent, and each producer's claims are in order.
                assert_eq!(inside.unwrap_or((writer, next_claim[writer as usize], 0)), (writer, claim, index));
                let last = index == (claim + writer) % 3;
                next_claim[writer as usize] += u32::from(last);
                inside = (!last).then_some((writer, claim, index + 1));
            });
            consumer.release();
            if taken == 0 {
                thread::yield_now();
            }
        }
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        assert!(depth.is_empty());
    });
}

fn pool(slots: usize) -> (FramePool, Frames) {
    let spec = PoolSpec { slot_bytes: 64, reliable: false };
    let pool = FramePool::new(0, Region::map(slots * 64).expect("some bytes"), &spec);
    let frames = Frames::new(&[&pool]);
    (pool, frames)
}

/// Each slot's events are distributed to three threads. The owner writes the next round number into each slot that is
/// returned.
#[test]
fn three_releasers_return_slots_to_an_owner_that_reuses_them() {
    const ROUNDS: u8 = 10;
    explore(|| {
        let (mut pool, frames) = pool(2);
        let (mut rings, releasers): (Vec<_>, Vec<_>) = (0..3)
            .map(|_| {
                let (producer, mut consumer) = spsc::ring::<Event>(2);
                let frames = frames.clone();
                let thread = thread::spawn(move || {
                    let mut releaser = Releaser::new(frames.clone());
                    let mut ended = 0;
                    while ended < ROUNDS {
                        match consumer.take() {
                            Some(event) => {
                                assert_eq!(frames.bytes(&event), [ended; 8]);
                                assert_eq!(frames.arrival_ns(&event), u64::from(ended));
                                releaser.release(event);
                                ended += 1;
                            }
                            None => {
                                consumer.release();
                                releaser.flush();
                                thread::yield_now();
                            }
                        }
                    }
                });
                (producer, thread)
            })
            .unzip();
        for round in 0..ROUNDS {
            let mut slot = loop {
                match pool.acquire() {
                    Some(slot) => break slot,
                    None => thread::yield_now(),
                }
            };
            pool.bytes_mut(&mut slot)[..8].fill(round);
            let mut maker = pool.seal(slot, 3, round.into(), Peer::NONE);
            for ring in &mut rings {
                let mut event = maker.make(0, 8, Route::default());
                while let Err(refused) = ring.push(event) {
                    event = refused;
                    thread::yield_now();
                }
                ring.publish();
            }
        }
        releasers.into_iter().for_each(|releaser| releaser.join().unwrap());
        pool.reclaim();
        assert_eq!(pool.free(), 2);
    });
}

const TICK: u64 = 1024;
const WINDOW: u64 = 8 * TICK;

fn table() -> Arc<DedupTable> {
    DedupTable::new(DedupConfig { stripes: 2, ..DedupConfig::unlimited(WINDOW) })
}

fn key(producer: u64, number: u64) -> IdKey {
    IdKey::global(EventId::from_parts(producer, number).0)
}

/// Three threads claim ids while the upkeep expires them, and they compete for four slots. Claims complete in every
/// possible way, sometimes on another thread. Each id must have a single token holder.
#[test]
fn three_claimers_with_expiry_and_upkeep() {
    const IDS: u64 = 7;
    explore(|| {
        let table = table();
        let held = Arc::new(Mutex::new(HashMap::<u64, ClaimToken>::new()));
        let spawn = |thread: u64| {
            let (table, held) = (table.clone(), held.clone());
            thread::spawn(move || {
                for step in 0..12 {
                    let n = (step * 3 + thread) % IDS;
                    if let Claim::Won(token) = table.claim(key(n % 3, n), Delivery::Replay(b""), step * TICK) {
                        assert!(held.lock().unwrap().insert(n, token).is_none(), "two holders of {n}");
                    }
                    let oldest = held.lock().unwrap().keys().min().copied().filter(|_| step % 2 == thread % 2);
                    match oldest.and_then(|n| held.lock().unwrap().remove(&n)) {
                        None => {}
                        Some(token) if step % 3 == 0 => table.release(token),
                        Some(token) if step % 3 == 1 => table.dead_letter(token),
                        Some(token) => table.finish(token),
                    }
                }
            })
        };
        let threads = [0, 1, 2].map(spawn);
        (0..4).for_each(|step| _ = table.maintain(3 * step * TICK));
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    });
}

/// An end-to-end scenario with two sources and their pools, one queue, one dispatcher, and two workers that claim the
/// same ids. Every event completes once, every id is handled once, and every slot is returned.
#[test]
fn events_from_two_sources_complete_exactly_once() {
    const EVENTS: u32 = 12;
    explore(|| {
        let spec = PoolSpec { slot_bytes: 64, reliable: false };
        let pools = [0, 1].map(|index| FramePool::new(index, Region::map(128).expect("some bytes"), &spec));
        let frames = Frames::new(&[&pools[0], &pools[1]]);
        let (mut producers, mut arrivals) = mpsc::queue::<Event>(4, 2);
        let sources = pools.map(|mut pool| {
            let mut producer = producers.remove(0);
            thread::spawn(move || {
                for n in (0..EVENTS).step_by(2) {
                    let slot = loop {
                        match pool.acquire() {
                            Some(slot) => break slot,
                            None => thread::yield_now(),
                        }
                    };
                    let mut claim = loop {
                        match producer.claim(2) {
                            Some(claim) => break claim,
                            None => thread::yield_now(),
                        }
                    };
                    let mut maker = pool.seal(slot, 2, 0, Peer::NONE);
                    // Both sources send the same numbers, stored in the topic field.
                    (n..n + 2).for_each(|topic| claim.write(maker.make(0, 8, Route { topic, ..Route::default() })));
                }
                pool
            })
        });
        let (mut links, workers): (Vec<_>, Vec<_>) = std::iter::repeat_n(table(), 2)
            .map(|table| {
                let (link, mut events) = spsc::ring::<Event>(2);
                let mut releaser = Releaser::new(frames.clone());
                let worker = thread::spawn(move || {
                    let mut handled = Vec::new();
                    for _ in 0..EVENTS {
                        let event = loop {
                            match events.take() {
                                Some(event) => break event,
                                None => {
                                    events.release();
                                    releaser.flush();
                                    thread::yield_now();
                                }
                            }
                        };
                        if let Claim::Won(token) = table.claim(key(2, event.topic().into()), Delivery::Other, 0) {
                            handled.push(event.topic());
                            table.finish(token);
                        }
                        releaser.release(event);
                    }
                    handled
                });
                (link, worker)
            })
            .unzip();
        for n in 0..2 * EVENTS {
            let mut event = loop {
                match arrivals.take() {
                    Some(event) => break event,
                    None => thread::yield_now(),
                }
            };
            arrivals.release();
            let link = &mut links[n as usize % 2];
            while let Err(refused) = link.push(event) {
                event = refused;
                thread::yield_now();
            }
            link.publish();
        }
        let mut handled: Vec<u32> = workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect();
        handled.sort_unstable();
        assert_eq!(handled, (0..EVENTS).collect::<Vec<_>>());
        for mut pool in sources.map(|source| source.join().unwrap()) {
            pool.reclaim();
            assert_eq!(pool.free(), 2);
        }
    });
}
