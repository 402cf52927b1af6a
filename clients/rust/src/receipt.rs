//! Receipts, which hold the eventual result of a published event.
//!
//! A thread waits with [`Receipt::wait`], and an async task with `.await`. Receipts are allocated in blocks of
//! [`BLOCK`]. Otherwise every receipt would cost an allocation and a cache miss on both threads.
//!
//! Invariant: a [`Settler`] sets its receipt's result exactly once. Dropping an unused settler yields
//! [`Error::Closed`].

use std::collections::HashSet;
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
    /// Bitmap of the receipts that have failed.
    failed: u64,
    /// Bitmap of the receipts whose outcome the program has got, or is blocked on.
    seen: u64,
    /// Wakers of waiting tasks, each with the index of its receipt.
    wakers: Vec<(usize, Waker)>,
}

impl Default for Results {
    fn default() -> Self {
        Self {
            outcome_indexes: [None; BLOCK],
            distinct: Vec::new(),
            awaited: 0,
            failed: 0,
            seen: 0,
            wakers: Vec::new(),
        }
    }
}

impl Block {
    fn lock(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn settle(&self, index: usize, outcome: Outcome) {
        let outcome = with_id(outcome, [0; 16]);
        let mut results = self.lock();
        results.failed |= u64::from(outcome.is_err()) << index;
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

/// A handle to the result of one published event, which can also be awaited as a future. If you drop it, the publisher
/// reports a failure instead.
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
        let mut results = self.awaited();
        // Set in advance, because a `flush` in another thread may wake before this one does.
        results.seen |= 1 << self.index;
        let waited = watch.wait_while(is_known, results, |results| self.is_open(results));
        let results = waited.inspect_err(|_| self.block.lock().seen &= !(1 << self.index))?;
        self.outcome(&results).unwrap_or(Err(Error::Closed))
    }

    /// Waits for the acknowledgement for at most `timeout`. Returns `None` if the timeout expires.
    pub fn wait_for(&self, timeout: Duration) -> Option<Outcome> {
        if timeout.is_zero() {
            return self.see(&mut self.block.lock());
        }
        self.see(&mut self.block.is_known.wait_while_for(self.awaited(), timeout, |results| self.is_open(results)))
    }

    /// Returns the outcome for the program.
    fn see(&self, results: &mut Results) -> Option<Outcome> {
        self.outcome(results).inspect(|_| results.seen |= 1 << self.index)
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
        if let Some(outcome) = self.see(&mut results) {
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
        let outcome = self.outcome(&self.block.lock());
        f.debug_struct("Receipt").field("id", &self.id).field("outcome", &outcome).finish()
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

/// The failures that the program has not got from their receipts.
#[derive(Debug, Default)]
pub(crate) struct UnseenFailures {
    /// Blocks with failures. One can appear several times.
    blocks: Vec<Arc<Block>>,
    /// The first error and the number of failures from blocks that were removed.
    collected: Option<(Error, u64)>,
}

impl UnseenFailures {
    /// Fails a receipt, and watches whether the program looks at it.
    pub fn fail(&mut self, settler: Settler, error: Error) {
        let is_listed = |block: &&Arc<Block>| self.blocks.iter().rev().take(4).any(|it| Arc::ptr_eq(it, block));
        if let Some(block) = settler.block.as_ref().filter(|block| !is_listed(block)).cloned() {
            if self.blocks.len() == self.blocks.capacity() {
                self.compact();
            }
            self.blocks.push(block);
        }
        settler.settle(Err(error));
    }

    /// Returns the first error and the number of failures, and forgets them.
    pub fn take(&mut self) -> Option<(Error, u64)> {
        std::mem::take(&mut self.blocks).iter().for_each(|block| self.collect(block));
        self.collected.take()
    }

    /// Frees the blocks whose receipts are all gone, so that memory is bounded in a program that never flushes.
    fn compact(&mut self) {
        let mut listed = HashSet::new();
        self.blocks.retain(|block| listed.insert(Arc::as_ptr(block)));
        let unused: Vec<_> = self.blocks.extract_if(.., |block| Arc::strong_count(block) == 1).collect();
        unused.iter().for_each(|block| self.collect(block));
        self.blocks.reserve(self.blocks.len());
    }

    fn collect(&mut self, block: &Block) {
        let mut results = block.lock();
        let unseen = std::mem::take(&mut results.failed) & !results.seen;
        let first = results.outcome_indexes.get(unseen.trailing_zeros() as usize).copied().flatten();
        if let Some(Err(error)) = first.map(|index| &results.distinct[usize::from(index)]) {
            self.collected.get_or_insert_with(|| (error.clone(), 0)).1 += u64::from(unseen.count_ones());
        }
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

    #[test]
    fn unseen_failures_are_counted_once_in_bounded_memory() {
        let mut receipts = Receipts::default();
        let mut unseen = UnseenFailures::default();
        for number in 0..100 * BLOCK {
            let (settler, receipt) = receipts.issue([0; 16]);
            unseen.fail(settler, Error::Lost(number.to_string()));
            if number.is_multiple_of(2) {
                receipt.wait().unwrap_err();
            }
            assert!(unseen.blocks.len() < 10);
        }
        assert_eq!(unseen.take(), Some((Error::Lost("1".into()), 50 * BLOCK as u64)));
        assert_eq!(unseen.take(), None);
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
