//! Receipts, which hold the eventual result of a published event.
//!
//! A thread waits with [`Receipt::wait`], and an async task with `.await`. Receipts are allocated in blocks of
//! [`BLOCK`]. Otherwise every receipt would cost an allocation and a cache miss on both threads.
//!
//! Invariant: a [`Settler`] sets its receipt's result exactly once. Dropping an unused settler yields
//! [`Error::Closed`].

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::error::Error;
use crate::own_engine::StallWatch;
use crate::signal::Signal;
use crate::types::Acknowledgement;

type Outcome = Result<Acknowledgement, Error>;

/// Number of receipts that share a [`Block`].
const BLOCK: usize = u64::BITS as usize;

#[derive(Debug, Default)]
struct Block {
    results: Mutex<Results>,
    is_known: Signal,
    watch: Arc<StallWatch>,
}

#[derive(Debug)]
struct Results {
    /// For each completed receipt, the index of its outcome in `distinct`.
    outcome_indexes: [Option<u8>; BLOCK],
    /// The distinct outcomes, with their ids cleared. There is usually only one.
    distinct: Vec<Outcome>,
    /// Bitmap of the receipts that a thread has waited on.
    awaited: u64,
    /// Wakers of waiting tasks, each with the index of its receipt.
    wakers: Vec<(usize, Waker)>,
}

impl Default for Results {
    fn default() -> Self {
        Self { outcome_indexes: [None; BLOCK], distinct: Vec::new(), awaited: 0, wakers: Vec::new() }
    }
}

impl Block {
    fn lock(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn settle(&self, index: usize, outcome: Outcome) {
        let outcome = with_id(outcome, [0; 16]);
        let mut results = self.lock();
        let outcome_index = results.distinct.iter().position(|known| *known == outcome).unwrap_or_else(|| {
            results.distinct.push(outcome);
            results.distinct.len() - 1
        });
        results.outcome_indexes[index] = Some(outcome_index as u8);
        if results.awaited >> index & 1 == 0 && results.wakers.is_empty() {
            return;
        }
        let wakers: Vec<_> = results.wakers.extract_if(.., |(of, _)| *of == index).collect();
        self.is_known.wake(results);
        wakers.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

fn with_id(outcome: Outcome, id: [u8; 16]) -> Outcome {
    outcome.map(|acknowledgement| Acknowledgement { id, ..acknowledgement })
}

/// A handle to the result of one published event, which can also be awaited as a future. Drop it if you do not need the
/// result.
#[derive(Clone)]
pub struct Receipt {
    id: [u8; 16],
    block: Arc<Block>,
    index: usize,
}

impl Receipt {
    /// Returns the event id.
    pub fn id(&self) -> [u8; 16] {
        self.id
    }

    /// Waits for the acknowledgement.
    pub fn wait(&self) -> Outcome {
        let Block { watch, is_known, .. } = &*self.block;
        let results = watch.wait_while(is_known, self.awaited(), |results| self.is_open(results))?;
        self.outcome(&results).unwrap_or(Err(Error::Closed))
    }

    /// Waits for the acknowledgement for at most `timeout`. Returns `None` if the timeout expires.
    pub fn wait_for(&self, timeout: Duration) -> Option<Outcome> {
        if timeout.is_zero() {
            return self.outcome(&self.block.lock());
        }
        self.outcome(&self.block.is_known.wait_while_for(self.awaited(), timeout, |results| self.is_open(results)))
    }

    /// Locks the results and records that a thread is waiting on this receipt.
    fn awaited(&self) -> MutexGuard<'_, Results> {
        let mut results = self.block.lock();
        results.awaited |= 1 << self.index;
        results
    }

    fn is_open(&self, results: &Results) -> bool {
        results.outcome_indexes[self.index].is_none()
    }

    fn outcome(&self, results: &Results) -> Option<Outcome> {
        Some(with_id(results.distinct[usize::from(results.outcome_indexes[self.index]?)].clone(), self.id))
    }
}

impl Future for Receipt {
    type Output = Outcome;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        let mut results = self.block.lock();
        if let Some(outcome) = self.outcome(&results) {
            return Poll::Ready(outcome);
        }
        if !results.wakers.iter().any(|(of, waker)| *of == self.index && waker.will_wake(context.waker())) {
            results.wakers.push((self.index, context.waker().clone()));
        }
        Poll::Pending
    }
}

impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receipt").field("id", &self.id).field("outcome", &self.wait_for(Duration::ZERO)).finish()
    }
}

/// The sending half of a [`Receipt`], which sets its result.
#[derive(Debug)]
pub(crate) struct Settler {
    /// `None` once the result has been set.
    block: Option<Arc<Block>>,
    index: usize,
}

impl Settler {
    pub fn settle(mut self, outcome: Outcome) {
        self.set(outcome);
    }

    fn set(&mut self, outcome: Outcome) {
        if let Some(block) = self.block.take() {
            block.settle(self.index, outcome);
        }
    }
}

impl Drop for Settler {
    fn drop(&mut self) {
        self.set(Err(Error::Closed));
    }
}

/// Allocates the receipts for one publisher.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    block: Arc<Block>,
    used: usize,
}

impl Receipts {
    pub fn new(watch: Arc<StallWatch>) -> Self {
        Self { block: Arc::new(Block { results: Mutex::default(), is_known: Signal::default(), watch }), used: 0 }
    }

    pub fn issue(&mut self, id: [u8; 16]) -> (Settler, Receipt) {
        if self.used == BLOCK {
            *self = Self::new(self.block.watch.clone());
        }
        let index = self.used;
        self.used += 1;
        (Settler { block: Some(self.block.clone()), index }, Receipt { id, block: self.block.clone(), index })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::Wake;

    use super::*;
    use crate::types::Status;

    #[derive(Default)]
    struct Wakes(AtomicU32);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn each_task_that_waits_is_woken_once() {
        let mut receipts = Receipts::default();
        let ((settler, receipt), (neighbour, _)) = (receipts.issue([7; 16]), receipts.issue([8; 16]));
        let tasks = [Arc::<Wakes>::default(), Arc::default()];
        let poll = |task: &Arc<Wakes>| {
            let waker = Waker::from(task.clone());
            Pin::new(&mut receipt.clone()).poll(&mut Context::from_waker(&waker))
        };
        for task in [&tasks[0], &tasks[0], &tasks[1]] {
            assert!(poll(task).is_pending());
        }
        drop(neighbour);
        assert_eq!(tasks.each_ref().map(|task| task.0.load(Ordering::Relaxed)), [0, 0]);
        let answer = Acknowledgement { id: [7; 16], status: Status::Durable, reason: None, is_duplicate: false };
        settler.settle(Ok(answer.clone()));
        assert_eq!(tasks.each_ref().map(|task| task.0.load(Ordering::Relaxed)), [1, 1]);
        assert_eq!((poll(&tasks[0]), receipt.wait()), (Poll::Ready(Ok(answer.clone())), Ok(answer)));
    }

    fn outcome_of(number: usize) -> Outcome {
        let (status, reason) = (Status::ALL[number % 5], number.is_multiple_of(3).then(|| number.to_string().into()));
        let answer = Acknowledgement { id: [number as u8; 16], status, reason, is_duplicate: number % 4 == 1 };
        if number % 7 == 6 { Err(Error::Unreachable(number.to_string())) } else { Ok(answer) }
    }

    #[test]
    fn threads_that_wait_for_neighbours_each_get_their_own_outcome() {
        let mut issuer = Receipts::default();
        let (settlers, receipts): (Vec<_>, Vec<_>) =
            (0..BLOCK + 9).map(|number| issuer.issue([number as u8; 16])).unzip();
        std::thread::scope(|scope| {
            for (number, receipt) in receipts.iter().enumerate() {
                scope.spawn(move || assert_eq!(receipt.wait(), outcome_of(number)));
                while receipt.block.lock().awaited >> receipt.index & 1 == 0 {
                    std::thread::yield_now();
                }
            }
            for (number, settler) in settlers.into_iter().enumerate().rev() {
                assert_eq!(receipts[number].wait_for(Duration::ZERO), None);
                settler.settle(outcome_of(number));
            }
        });
    }
}
