//! Transfers descriptors through a queue, from pinned producers to one pinned consumer.
//!
//! When the queue is full or empty, every candidate waits with crossbeam's `Backoff`, which spins and then yields to
//! the scheduler.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use crossbeam::utils::{Backoff, CachePadded};

use crate::case::{Round, Run};
use crate::descriptor::{Descriptor, Order};
use crate::machine;

/// The producer side of a queue.
pub trait Sender: Send {
    /// Sends as many of the descriptors `first..first + count` as fit, and returns the number sent.
    fn send(&mut self, producer: u32, first: u32, count: u32) -> u32;
}

/// The consumer side of a queue.
pub trait Receiver {
    /// Dequeues up to `limit` descriptors and passes each to `see`. Returns the number dequeued.
    fn receive(&mut self, limit: u32, see: impl FnMut(&Descriptor)) -> u32;
}

/// The total count and batch sizes of a transfer.
#[derive(Clone, Copy)]
pub struct Load {
    /// Number of descriptors per round, across all producers.
    pub total: u32,
    pub send: u32,
    pub receive: u32,
}

/// Creates a candidate with `P` producers. The queue handles are reused for all rounds.
///
/// Each handle gets its own cache lines, as it would if its thread owned it. Handles cache each other's position, so
/// false sharing between them would cost several times as much as the queue operations.
pub fn candidate<const P: usize, S, R>(senders: [S; P], receiver: R, load: Load) -> Run
where
    S: Sender + 'static,
    R: Receiver + 'static,
{
    let (mut senders, mut receiver) = (senders.map(CachePadded::new), CachePadded::new(receiver));
    Box::new(move || transfer(&mut senders, &mut *receiver, load))
}

fn transfer<const P: usize, S, R>(senders: &mut [CachePadded<S>; P], receiver: &mut R, load: Load) -> Round
where
    S: Sender,
    R: Receiver,
{
    let each = load.total / P as u32;
    let (ready, go) = (AtomicUsize::new(0), AtomicBool::new(false));
    machine::pin_consumer();
    thread::scope(|scope| {
        for (index, sender) in senders.iter_mut().enumerate() {
            let (ready, go) = (&ready, &go);
            scope.spawn(move || {
                machine::pin_producer(index);
                ready.fetch_add(1, Ordering::Relaxed);
                wait_until(|| go.load(Ordering::Relaxed));
                produce(&mut **sender, index as u32, each, load.send);
            });
        }
        wait_until(|| ready.load(Ordering::Relaxed) == P);
        let started = Instant::now();
        go.store(true, Ordering::Relaxed);
        let order = consume::<P, R>(receiver, each * P as u32, load.receive);
        let time = started.elapsed();
        order.check(each);
        Round { operations: u64::from(each) * P as u64, time }
    })
}

pub fn wait_until(ready: impl Fn() -> bool) {
    let backoff = Backoff::new();
    while !ready() {
        backoff.snooze();
    }
}

#[inline(never)]
fn produce<S: Sender>(sender: &mut S, producer: u32, count: u32, at_once: u32) {
    let mut sent = 0;
    let backoff = Backoff::new();
    while sent < count {
        match sender.send(producer, sent, at_once.min(count - sent)) {
            0 => backoff.snooze(),
            more => {
                sent += more;
                backoff.reset();
            }
        }
    }
}

#[inline(never)]
fn consume<const P: usize, R: Receiver>(receiver: &mut R, count: u32, at_once: u32) -> Order<P> {
    let mut order = Order::new();
    let mut received = 0;
    let backoff = Backoff::new();
    while received < count {
        match receiver.receive(at_once, |descriptor| order.see(descriptor)) {
            0 => backoff.snooze(),
            more => {
                received += more;
                backoff.reset();
            }
        }
    }
    order
}
