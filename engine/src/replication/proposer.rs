//! Hands the records of the lane's worker to raft, and tells the worker what became of them.
//!
//! - **Thread**: the cluster's. **In**: batches of records; the node's answers. **Out**: entries; an outcome for each record, in order.
//! - **Overload**: it has a bounded number of bytes with the node. The worker's feed then fills, and the worker stops.
//! - **Invariant**: an entry is proposed only in the term of the claims on its events. What is not logged for any other reason than its size is
//!   given back.

use std::collections::VecDeque;

use eventstream_cluster::Refused;
use eventstream_cluster::driver::{Proposed, Request};

use super::link::{Lane, NodeLink};
use super::promise::Answers;
use crate::memory::off_data_path;
use crate::runtime::agent::{Agent, Blocking, Cycle};
use crate::runtime::clock::Nanos;
use crate::runtime::waker::Waker;
use crate::storage::{LogConsumer, LogOutcome, Settled, entries_of};

/// The least size of an entry that each node has to take.
pub const ENTRY_BYTES_MIN: usize = 256 << 10;
/// Bytes of records that the node has not answered for. More would make each event wait longer and fill no disk better.
const UNANSWERED_BYTES: usize = 8 << 20;

/// Records of one entry.
struct Open {
    events: u32,
    bytes: usize,
    outcome: Option<LogOutcome>,
}

/// The agent.
pub struct Proposer {
    feed: LogConsumer,
    node: NodeLink,
    lane: Lane,
    /// The largest entry.
    entry_bytes_max: usize,
    /// In the order of their records, from `first` on.
    open: VecDeque<Open>,
    first: u64,
    unanswered_bytes: usize,
    answers: Answers<u64, Proposed>,
}

impl Proposer {
    /// `waker` is that of this agent's runner.
    pub fn new(feed: LogConsumer, node: NodeLink, lane: Lane, entry_bytes_max: usize, waker: Waker) -> Self {
        let (open, first, unanswered_bytes) = (VecDeque::new(), 0, 0);
        Self { feed, node, lane, entry_bytes_max, open, first, unanswered_bytes, answers: Answers::new(waker) }
    }

    /// Takes the node's answers, and tells the worker in the order of its records.
    fn settle(&mut self) -> usize {
        while let Ok((number, proposed)) = self.answers.receiver.try_recv() {
            let outcome = match proposed {
                Some(Proposed::Replicated(_)) => LogOutcome::Durable,
                Some(Proposed::Refused(Refused::TooLarge)) => LogOutcome::Refused,
                Some(Proposed::Refused(_) | Proposed::TermLost) | None => LogOutcome::GivenUp,
            };
            if let Some(open) = number.checked_sub(self.first).and_then(|at| self.open.get_mut(at as usize)) {
                open.outcome = Some(outcome);
            }
        }
        let mut count = 0;
        while let Some(Open { events, bytes, outcome: Some(kept) }) =
            self.open.pop_front_if(|open| open.outcome.is_some())
        {
            self.first += 1;
            self.unanswered_bytes -= bytes;
            let pushed = self.feed.settled.push(Settled { count: events, kept });
            debug_assert!(pushed.is_ok(), "no more is outstanding than the ring has room for");
            count += events as usize;
        }
        self.feed.settled.publish();
        count
    }

    /// Proposes what the worker has handed over.
    fn propose(&mut self) -> usize {
        let mut count = 0;
        while self.unanswered_bytes < UNANSWERED_BYTES
            && let Some(batch) = self.feed.full.take()
        {
            for (records, events) in entries_of(batch.records(), self.entry_bytes_max) {
                let promise = self.answers.promise(self.first + self.open.len() as u64);
                let (bytes, term) = (records.len(), self.lane.term());
                self.open.push_back(Open { events, bytes, outcome: None });
                self.unanswered_bytes += bytes;
                count += events as usize;
                let answer = Box::new(move |proposed| promise.keep(proposed));
                let request = Request::Propose { term, records: records.to_vec(), events, answer };
                // Without a node, or room for the request, the promise is dropped, and the events go back.
                let _ = self.node.get().map(|handle| handle.ask(request));
            }
            self.feed.give_back(batch);
        }
        self.feed.full.release();
        self.feed.empty.publish();
        count
    }
}

impl Agent for Proposer {
    fn name(&self) -> &str {
        "proposer"
    }

    fn duty_cycle(&mut self, _cycle: &Cycle) -> usize {
        off_data_path(|| self.settle() + self.propose())
    }

    fn housekeeping(&mut self, _now: Nanos) {}

    fn blocking(&self) -> Blocking {
        Blocking::Allowed
    }
}
