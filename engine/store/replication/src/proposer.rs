//! The proposer agent. It submits the replication worker's records to raft, and reports their outcomes to the worker.
//!
//! - **Thread**: the replication runner.
//! - **Input**: batches of records, and the node's responses.
//! - **Output**: raft entries, and an outcome for each record, in order.
//! - **Overload**: the number of bytes in flight at the node is bounded. At the limit, the worker's feed fills up and
//!   the worker pauses.
//! - **Invariant**: an entry is proposed only in the term in which its events were claimed. Events that fail to commit
//!   are returned to their node, unless they were too large. An event never commits without those emitted for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_cluster::Refused;
use eventstream_cluster::driver::{Proposed, Request};
use eventstream_core::acks::FROM_INPUT;
use eventstream_core::memory::off_data_path;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_storage::{LogConsumer, LogOutcome, Settled, entries_of};

use super::link::{NodeLink, PipelineState};
use super::promise::Answers;

/// The entry size that every node must accept. The size limit for entries is never lower than this.
pub const ENTRY_BYTES_MIN: usize = 256 << 10;
/// Maximum number of proposed bytes awaiting a response. A higher limit would add latency without improving disk
/// throughput.
const UNANSWERED_BYTES: usize = 8 << 20;

/// A proposed raft entry whose outcome has not been reported to the worker yet.
struct PendingEntry {
    events: u32,
    bytes: usize,
    outcome: Option<LogOutcome>,
}

/// The agent that proposes records to raft.
pub struct Proposer {
    feed: LogConsumer,
    /// The ack ordinal of each record in the feed. Retries and rejections make it differ from the order of admission.
    ordinals: spsc::Consumer<u32>,
    node: NodeLink,
    pipeline: PipelineState,
    /// Maximum size of a raft entry.
    entry_bytes_max: usize,
    /// The proposed entries, in record order. The front entry has the number `first`.
    open: VecDeque<PendingEntry>,
    first: u64,
    unanswered_bytes: usize,
    answers: Answers<u64, Proposed>,
    /// Present if the last entry ends with emitted events, whose input is in a later one. Relaxed, because the raft
    /// thread sets it itself, or receives the next request afterwards.
    is_output_refused: Option<Arc<AtomicBool>>,
}

impl Proposer {
    /// Creates the agent. `waker` wakes this agent's runner.
    pub fn new(
        feed: LogConsumer,
        ordinals: spsc::Consumer<u32>,
        node: NodeLink,
        pipeline: PipelineState,
        entry_bytes_max: usize,
        waker: Waker,
    ) -> Self {
        let (open, first, unanswered_bytes) = (VecDeque::new(), 0, 0);
        Self {
            feed,
            ordinals,
            node,
            pipeline,
            entry_bytes_max,
            open,
            first,
            unanswered_bytes,
            answers: Answers::new(waker),
            is_output_refused: None,
        }
    }

    /// Processes the node's responses, and reports the outcomes to the worker in record order.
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
        while let Some(PendingEntry { events, bytes, outcome: Some(kept) }) =
            self.open.pop_front_if(|open| open.outcome.is_some())
        {
            self.first += 1;
            self.unanswered_bytes -= bytes;
            let pushed = self.feed.settled.push(Settled { count: events, kept });
            debug_assert!(pushed.is_ok(), "the ring has capacity for all outstanding entries");
            count += events as usize;
        }
        self.feed.settled.publish();
        count
    }

    /// Proposes the records that the worker has submitted.
    fn propose(&mut self) -> usize {
        let mut count = 0;
        while self.unanswered_bytes < UNANSWERED_BYTES
            && let Some(batch) = self.feed.full.take()
        {
            for (records, events) in entries_of(batch.records(), self.entry_bytes_max) {
                self.propose_entry(records, events);
                count += events as usize;
            }
            self.feed.give_back(batch);
        }
        self.feed.full.release();
        self.ordinals.release();
        self.feed.empty.publish();
        count
    }

    fn propose_entry(&mut self, records: &[u8], events: u32) {
        let promise = self.answers.promise(self.first + self.open.len() as u64);
        let (bytes, term) = (records.len(), self.pipeline.term());
        self.open.push_back(PendingEntry { events, bytes, outcome: None });
        self.unanswered_bytes += bytes;
        let (sequences, mut last) = (self.pipeline.sequences(), 0);
        let ordinals = (0..events).filter_map(|_| self.ordinals.take()).inspect(|ordinal| last = *ordinal);
        let receipt = ordinals.filter_map(|ordinal| *sequences.get(ordinal as usize)?).collect();
        let is_refused = (last == FROM_INPUT).then(Arc::<AtomicBool>::default);
        let is_cancelled = std::mem::replace(&mut self.is_output_refused, is_refused.clone());
        let answer = Box::new(move |proposed| {
            if let (Proposed::Refused(_), Some(flag)) = (&proposed, is_refused) {
                flag.store(true, Ordering::Relaxed);
            }
            promise.keep(proposed);
        });
        let request = Request::Propose { term, records: records.to_vec(), events, receipt, is_cancelled, answer };
        // If the node has not started, the promise is dropped and the events are returned.
        if let Some(Err(Request::Propose { answer, .. })) = self.node.get().map(|handle| handle.ask(request)) {
            answer(Proposed::Refused(Refused::Busy));
        }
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
