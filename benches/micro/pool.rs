//! Compares frame pool slots with heap allocation and with a pool built on crossbeam's queue.
//!
//! One operation is a slot's full life cycle: acquire it, seal it with one event, release the event, and reclaim the
//! slot. This is the worst case for a pool, since most slots hold many events. The memory is never touched, because
//! that would cost every candidate the same. Address checksums verify that the released slots match the acquired slots.
//! In the two-thread cases, all candidates use our SPSC ring.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use crossbeam::queue::ArrayQueue;
use crossbeam::utils::{Backoff, CachePadded};
use eventstream_core::memory::{Event, FramePool, Frames, Peer, PoolSpec, Region, Releaser, Route};
use eventstream_core::queue::spsc;

use crate::case::{Case, Made, Round, Run, Scale};
use crate::machine;
use crate::transfer::wait_until;

/// Number of packets that the engine reads from an AF_XDP ring per batch.
const BATCH: usize = 32;
/// Default size of an AF_XDP memory region.
const REGION_BYTES: usize = 8 << 20;
const NAMES: &[&str] = &["ours", "malloc", "ArrayQueue of boxes"];

/// The allocating side of a pool.
trait Acquire: Send {
    type Item: Send;
    fn acquire(&mut self, sum: &mut Sum) -> Option<Self::Item>;
}

/// The releasing side of a pool.
trait Release: Send {
    type Item: Send;
    fn release(&mut self, item: Self::Item, sum: &mut Sum);
    fn flush(&mut self) {}
}

/// An order-dependent checksum.
#[derive(Default, PartialEq, Debug)]
struct Sum(u64);

impl Sum {
    #[inline(always)]
    fn add(&mut self, number: u64) {
        self.0 = self.0.rotate_left(1) ^ number;
    }
}

struct Ours(FramePool);

impl Acquire for Ours {
    type Item = Event;

    #[inline]
    fn acquire(&mut self, sum: &mut Sum) -> Option<Event> {
        let slot = self.0.acquire()?;
        sum.add(self.0.position(&slot) as u64);
        Some(self.0.seal(slot, 1, 1, Peer::NONE).make(0, 64, Route::default()))
    }
}

struct OursReleased(Frames, Releaser);

impl Release for OursReleased {
    type Item = Event;

    #[inline]
    fn release(&mut self, event: Event, sum: &mut Sum) {
        sum.add(self.0.slot(&event).key());
        self.1.release(event);
    }

    #[inline]
    fn flush(&mut self) {
        self.1.flush();
    }
}

fn ours(slot_bytes: usize) -> (Ours, OursReleased) {
    let region = Region::map(slots(slot_bytes) * slot_bytes).expect("failed to map memory for a pool");
    let pool = FramePool::new(0, region, &PoolSpec { slot_bytes, reliable: false });
    let frames = Frames::new(&[&pool]);
    (Ours(pool), OursReleased(frames.clone(), Releaser::new(frames)))
}

/// A heap block handle, padded to the size of an event descriptor so that every candidate moves the same number of
/// bytes through the ring.
struct Block {
    address: usize,
    _rest: [u64; 2],
}

struct Malloc(usize);

impl Acquire for Malloc {
    type Item = Block;

    #[inline]
    fn acquire(&mut self, sum: &mut Sum) -> Option<Block> {
        // SAFETY: `malloc` accepts any size, and a null result is handled below.
        let pointer = black_box(unsafe { libc::malloc(self.0) });
        sum.add(pointer.addr() as u64);
        (!pointer.is_null()).then(|| Block { address: pointer.expose_provenance(), _rest: [0; 2] })
    }
}

struct Free;

impl Release for Free {
    type Item = Block;

    #[inline]
    fn release(&mut self, block: Block, sum: &mut Sum) {
        sum.add(block.address as u64);
        // SAFETY: The address came from `malloc`, and `block` is taken by value, so it is freed exactly once.
        unsafe { libc::free(std::ptr::with_exposed_provenance_mut(block.address)) };
    }
}

type Boxed = Box<[u8]>;

/// A pool that keeps its free blocks in a queue.
struct Listed(Arc<ArrayQueue<Boxed>>);

impl Acquire for Listed {
    type Item = Boxed;

    #[inline]
    fn acquire(&mut self, sum: &mut Sum) -> Option<Boxed> {
        let block = self.0.pop()?;
        sum.add(block.as_ptr().addr() as u64);
        Some(block)
    }
}

impl Release for Listed {
    type Item = Boxed;

    #[inline]
    fn release(&mut self, block: Boxed, sum: &mut Sum) {
        sum.add(block.as_ptr().addr() as u64);
        assert!(self.0.push(block).is_ok(), "the free list overflowed");
    }
}

fn listed(slot_bytes: usize) -> (Listed, Listed) {
    let list = Arc::new(ArrayQueue::new(slots(slot_bytes)));
    while list.push(vec![0; slot_bytes].into()).is_ok() {}
    (Listed(list.clone()), Listed(list))
}

/// Returns the engine's default slot count: 4096 slots of 2 KiB, or 256 slots of 64 KiB.
fn slots(slot_bytes: usize) -> usize {
    (REGION_BYTES / slot_bytes).max(256)
}

fn on_one_thread<A, R>((mut acquirer, mut releaser): (A, R), count: u64, at_once: usize) -> Run
where
    A: Acquire + 'static,
    R: Release<Item = A::Item> + 'static,
{
    let mut held = Vec::with_capacity(at_once);
    Box::new(move || {
        machine::pin_consumer();
        let (mut acquired, mut released) = (Sum::default(), Sum::default());
        let started = Instant::now();
        for _ in 0..count / at_once as u64 {
            held.extend((0..at_once).map_while(|_| acquirer.acquire(&mut acquired)));
            assert!(held.len() == at_once, "the pool leaked blocks");
            held.drain(..).for_each(|item| releaser.release(item, &mut released));
            releaser.flush();
        }
        let time = started.elapsed();
        assert_eq!(acquired, released);
        Round { operations: count, time }
    })
}

fn across_threads<A, R>((acquirer, releaser): (A, R), slots: usize, count: u64) -> Run
where
    A: Acquire + 'static,
    R: Release<Item = A::Item> + 'static,
{
    // The ring holds at most half of the slots, so the pool never runs out.
    let (producer, consumer) = spsc::ring::<A::Item>(slots / 2);
    // Pad both sides to avoid false sharing, as in `transfer`.
    let (mut acquirer, mut releaser) = (CachePadded::new((acquirer, producer)), CachePadded::new((releaser, consumer)));
    Box::new(move || {
        let ready = AtomicUsize::new(0);
        machine::pin_consumer();
        thread::scope(|scope| {
            let (acquirer, producer) = &mut *acquirer;
            let (releaser, consumer) = &mut *releaser;
            let ready = &ready;
            let other = scope.spawn(move || {
                machine::pin_producer(0);
                ready.store(1, Ordering::Relaxed);
                wait_until(|| ready.load(Ordering::Relaxed) == 2);
                acquire_and_send(acquirer, producer, count)
            });
            wait_until(|| ready.load(Ordering::Relaxed) == 1);
            let started = Instant::now();
            ready.store(2, Ordering::Relaxed);
            let released = receive_and_release(releaser, consumer, count);
            let time = started.elapsed();
            assert_eq!(other.join().expect("the acquiring thread panicked"), released);
            Round { operations: count, time }
        })
    })
}

#[inline(never)]
fn acquire_and_send<A: Acquire>(acquirer: &mut A, producer: &mut spsc::Producer<A::Item>, count: u64) -> Sum {
    let mut acquired = Sum::default();
    let backoff = Backoff::new();
    for sent in 0..count {
        let mut item = loop {
            match acquirer.acquire(&mut acquired) {
                Some(item) => break item,
                None => {
                    producer.publish();
                    backoff.snooze();
                }
            }
        };
        while let Err(refused) = producer.push(item) {
            producer.publish();
            backoff.snooze();
            item = refused;
        }
        backoff.reset();
        if sent % BATCH as u64 == BATCH as u64 - 1 {
            producer.publish();
        }
    }
    producer.publish();
    acquired
}

#[inline(never)]
fn receive_and_release<R: Release>(releaser: &mut R, consumer: &mut spsc::Consumer<R::Item>, count: u64) -> Sum {
    let mut released = Sum::default();
    let backoff = Backoff::new();
    let mut received = 0;
    while received < count {
        let ready = consumer.available(BATCH);
        if ready == 0 {
            backoff.snooze();
            continue;
        }
        backoff.reset();
        for item in (0..ready).map_while(|_| consumer.take()) {
            releaser.release(item, &mut released);
        }
        releaser.flush();
        consumer.release();
        received += ready as u64;
    }
    released
}

pub fn cases(scale: Scale) -> Vec<Case> {
    let count = scale.pick(800_000, 200_000, 20_000);
    let one = move |slot_bytes, at_once| move || single_thread(slot_bytes, count, at_once);
    let two = move |slot_bytes| move || two_threads(slot_bytes, count);
    vec![
        Case::new("pool_1t_2048", NAMES, one(2048, 1)),
        Case::new("pool_1t_2048_batch32", NAMES, one(2048, BATCH)),
        Case::new("pool_1t_65536", NAMES, one(65_536, 1)),
        Case::new("pool_1t_65536_batch32", NAMES, one(65_536, BATCH)),
        Case::new("pool_2t_2048_batch32", NAMES, two(2048)),
        Case::new("pool_2t_65536_batch32", NAMES, two(65_536)),
    ]
}

fn single_thread(slot_bytes: usize, count: u64, at_once: usize) -> Vec<Made> {
    vec![
        on_one_thread(ours(slot_bytes), count, at_once).into(),
        on_one_thread((Malloc(slot_bytes), Free), count, at_once).into(),
        on_one_thread(listed(slot_bytes), count, at_once).into(),
    ]
}

fn two_threads(slot_bytes: usize, count: u64) -> Vec<Made> {
    let slots = slots(slot_bytes);
    vec![
        across_threads(ours(slot_bytes), slots, count).into(),
        across_threads((Malloc(slot_bytes), Free), slots, count).into(),
        across_threads(listed(slot_bytes), slots, count).into(),
    ]
}
