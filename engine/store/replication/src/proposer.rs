//! The proposer agent. It submits the replication worker's records to raft, and reports their outcomes to the worker.
//!
//! - **Thread**: the replication runner.
//! - **Input**: batches of records, and the node's responses.
//! - **Output**: raft entries, and an outcome for each record, in order. If nobody [waits](super::pacing), an entry
//!   grows to a full block, which is compressed.
//! - **Overload**: the number of bytes in flight at the node is bounded. At the limit, the worker's feed fills up and
//!   the worker pauses.
//! - **Invariant**: an entry is proposed only in the term in which its events were claimed. Events that fail to commit
//!   are returned to their node, unless they were too large. An event never commits without those emitted for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_cluster::driver::{Proposed, Request};
use eventstream_cluster::format::Sequence;
use eventstream_cluster::{Events, Refused};
use eventstream_core::acks::{DISCARDED, FROM_INPUT, FROM_TICK};
use eventstream_core::clock::unix_now;
use eventstream_core::memory::off_data_path;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_storage::log::{RunBuilder, encoded_records};
use eventstream_storage::{LogConsumer, LogOutcome, Settled};

use super::encoder::Encoder;
use super::layout::Layout;
use super::link::{NodeLink, PipelineState};
use super::pacing::PROPOSING;
use super::promise::Answers;

/// The entry size that every node of 0.6.0 accepts, whatever its limits.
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

/// The records of the next entry.
#[derive(Default)]
struct NextEntry {
    runs: RunBuilder,
    /// The records, if the log is not upgraded yet.
    plain: Vec<u8>,
    count: u32,
    bytes: usize,
    receipt: Vec<Sequence>,
    is_awaited: bool,
    /// Whether the last record is an emitted event, whose input is in a later entry.
    ends_with_output: bool,
}

/// The parameters for creating a [`Proposer`].
pub struct ProposerSpec {
    pub feed: LogConsumer,
    /// The ack ordinal of each record in the feed. Retries and rejections make it differ from the order of admission.
    pub ordinals: spsc::Consumer<u32>,
    pub node: NodeLink,
    pub pipeline: PipelineState,
    /// Maximum size of an entry with plain records.
    pub entry_bytes_max: usize,
    pub compresses: bool,
    /// The waker of this agent's runner.
    pub waker: Waker,
}

/// The agent that proposes records to raft.
pub struct Proposer {
    spec: ProposerSpec,
    encoder: Encoder,
    /// The cluster's layout and its encoding. `None` until the log is upgraded.
    layout: Option<(Layout, Option<Vec<u8>>)>,
    next: NextEntry,
    proposed_at: Nanos,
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
    pub fn new(spec: ProposerSpec) -> std::io::Result<Self> {
        Ok(Self {
            encoder: Encoder::start(spec.node.clone())?,
            layout: None,
            next: NextEntry::default(),
            proposed_at: 0,
            open: VecDeque::new(),
            first: 0,
            unanswered_bytes: 0,
            answers: Answers::new(spec.waker.clone()),
            is_output_refused: None,
            spec,
        })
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
            let pushed = self.spec.feed.settled.push(Settled { count: events, kept });
            debug_assert!(pushed.is_ok(), "the ring has capacity for all outstanding entries");
            count += events as usize;
        }
        self.spec.feed.settled.publish();
        count
    }

    /// Adopts the cluster's layout.
    fn follow_layout(&mut self) {
        let Some(status) = self.spec.node.get().map(|handle| handle.status()).filter(|it| it.is_upgraded) else {
            return;
        };
        if self.layout.as_ref().is_none_or(|(_, encoded)| *encoded != status.layout) {
            self.layout = Some((Layout::decode(status.layout.as_deref().unwrap_or_default()), status.layout.clone()));
        }
    }

    /// Adds the records that the worker has submitted to entries, and proposes those that are due.
    fn propose(&mut self, now: Nanos) -> usize {
        let mut count = 0;
        while self.unanswered_bytes < UNANSWERED_BYTES
            && let Some(batch) = self.spec.feed.full.take()
        {
            if self.next.count == 0 {
                self.follow_layout();
            }
            count += self.add_records(batch.records(), now);
            self.spec.feed.give_back(batch);
        }
        if self.due_at().is_some_and(|due_at| due_at <= now) {
            self.propose_entry(now);
        }
        self.spec.feed.full.release();
        self.spec.ordinals.release();
        self.spec.feed.empty.publish();
        count
    }

    fn add_records(&mut self, records: &[u8], now: Nanos) -> usize {
        let (pipeline, time_ns) = (self.spec.pipeline.clone(), unix_now());
        let admitted = pipeline.admitted();
        let add = |record: &[u8]| {
            let is_full = match self.layout {
                Some(_) => self.next.runs.is_full(),
                None => self.next.count > 0 && self.next.bytes + record.len() > self.spec.entry_bytes_max,
            };
            if is_full {
                self.propose_entry(now);
            }
            let (next, ordinal) = (&mut self.next, self.spec.ordinals.take().unwrap_or_default());
            let is_stored = ordinal >= FROM_TICK || ordinal & DISCARDED == 0;
            let input = admitted.get((ordinal & !DISCARDED) as usize).copied().unwrap_or_default();
            match &self.layout {
                Some((layout, _)) => {
                    next.runs.push(record, time_ns, |topic| is_stored.then(|| layout.stream_of(topic)))
                }
                None => next.plain.extend_from_slice(record),
            }
            next.receipt.extend(input.sequence);
            next.is_awaited |= input.is_awaited;
            next.ends_with_output = ordinal == FROM_INPUT;
            (next.count, next.bytes) = (next.count + 1, next.bytes + record.len());
        };
        encoded_records(records).map(add).count()
    }

    /// Returns the time at which the next entry is proposed, unless it becomes full first.
    fn due_at(&self) -> Option<Nanos> {
        // The input of a last output waits for its commit.
        let is_urgent = self.next.is_awaited
            || self.next.ends_with_output
            || self.layout.is_none()
            || self.spec.pipeline.is_urgent();
        (self.next.count > 0)
            .then(|| if is_urgent { 0 } else { PROPOSING.due_at(self.proposed_at, self.spec.node.is_followed()) })
    }

    fn propose_entry(&mut self, now: Nanos) {
        let NextEntry { runs, plain, count, bytes, receipt, is_awaited, ends_with_output } =
            std::mem::take(&mut self.next);
        let promise = self.answers.promise(self.first + self.open.len() as u64);
        self.open.push_back(PendingEntry { events: count, bytes, outcome: None });
        (self.unanswered_bytes, self.proposed_at) = (self.unanswered_bytes + bytes, now);
        let is_refused = ends_with_output.then(Arc::<AtomicBool>::default);
        let is_cancelled = std::mem::replace(&mut self.is_output_refused, is_refused.clone());
        let answer = Box::new(move |proposed| {
            if let (Proposed::Refused(_), Some(flag)) = (&proposed, is_refused) {
                flag.store(true, Ordering::Relaxed);
            }
            promise.keep(proposed);
        });
        let compresses = self.spec.compresses && !is_awaited && runs.suits_blocks();
        let events = if self.layout.is_some() { Events::Runs(runs.runs.into()) } else { Events::Plain(plain, count) };
        let (term, receipt) = (self.spec.pipeline.term(), receipt.into_iter().collect());
        self.encoder.propose(Request::Propose { term, events, receipt, is_cancelled, answer }, compresses);
    }
}

impl Agent for Proposer {
    fn name(&self) -> &str {
        "proposer"
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        off_data_path(|| self.settle() + self.propose(cycle.now))
    }

    fn housekeeping(&mut self, _now: Nanos) {}

    fn blocking(&self) -> Blocking {
        self.due_at().map_or(Blocking::Allowed, Blocking::Until)
    }
}
