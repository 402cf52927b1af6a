//! The admission agent. On the leader, it receives the events that nodes forward, drops duplicates, and passes the rest
//! to the replication worker. Duplicates are detected by *claiming* each event's ID in the deduplication table.
//! Events without an ID are looked up in the log's receipts, if their batch is [`resent`].
//!
//! - **Thread**: the replication runner.
//! - **Input**: batches from every node, including this one; responses to claims; acks from the worker.
//! - **Output**: events for the worker, and one response per batch.
//! - **Overload**: the number of batches in progress is bounded. Further batches wait on the nodes that sent them.
//! - **Invariants**: the events from each node reach the worker in order. All events in flight between this agent and
//!   raft were claimed in the same raft term. If a batch cannot be logged, the whole batch is returned to its sender,
//!   which resends it to the next leader.

mod failed;
mod late_copies;
mod numbers;
mod pushing;
mod resent;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Receiver;

use eventstream_cluster::admission::{BatchProgress, Stage, Verdict};
use eventstream_cluster::driver::Request;
use eventstream_cluster::format::Sequence;
use eventstream_cluster::transport::{Forwarded, ForwardedEvents};
use eventstream_cluster::{Claim, CommittedIds, Role};
use eventstream_core::acks::{Ack, AckStatus, Ended};
use eventstream_core::dedup::IdKey;
use eventstream_core::frame::{FLAG_ID, ParsedFrame, Parser};
use eventstream_core::memory::{Event, FramePool, off_data_path};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::agent::{Agent, AgentKind, Blocking, Cycle};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_metrics::{Counter, Counters};

use self::failed::FailedIds;
use self::late_copies::LateCopies;
use self::resent::ReceiptCheck;
use super::batch::{EXPIRED, EncodedStatus, OVER_LIMITS, encode_status};
use super::id_scope::IdScope;
use super::link::{NodeLink, PipelineState};
use super::promise::Answers;
use super::sources::EventSources;

const LOG_TARGET: &str = "eventstream::cluster::admission";

/// Maximum number of batches in progress. This leaves room for two of the largest batches, which occupy a slot each,
/// and for several more that are waiting for their duplicate check. Each event that waits for a retry adds one.
const OPEN_MAX: usize = 32;
/// Delay before an event is retried. A retry is needed if there was no capacity, or if an earlier event with the same
/// ID is still in flight.
const RETRY_NS: Nanos = 1_000_000;
/// The delay in the second case while no event completes. The earlier one may be waiting for its entry to fill.
const QUIET_RETRY_NS: Nanos = 50_000_000;

/// The parameters for creating an [`Admission`] agent.
pub struct AdmissionSpec {
    pub node: NodeLink,
    /// Delivers the queue of forwarded batches once the cluster node has started.
    pub forwarded: Receiver<ForwardedEvents>,
    pub pool: FramePool,
    pub parser: Parser,
    pub scope: IdScope,
    pub ids: Arc<CommittedIds>,
    /// The ring to the replication worker.
    pub ring: spsc::Producer<Event>,
    /// The ack rings from the worker and from the dead letter agent.
    pub acks: Vec<spsc::Consumer<Ack>>,
    /// Maximum number of events in flight at the worker. Each ack ring must have at least this capacity.
    pub places: u32,
    pub pipeline: PipelineState,
    /// The waker of this agent's runner.
    pub waker: Waker,
}

/// A batch whose response has not been sent yet.
struct OpenBatch {
    number: u64,
    /// The forwarded request, or `None` once the batch has been returned to its node.
    forwarded: Option<Forwarded>,
    frames: Vec<ParsedFrame>,
    /// The source of each event with an id. The claims and the log use the same users.
    sources: EventSources,
    /// The deduplication key of each event.
    ids: Vec<Option<IdKey>>,
    /// The numbers of the events without IDs.
    sequence: Option<Sequence>,
    receipt_check: ReceiptCheck,
    progress: BatchProgress,
    statuses: Vec<EncodedStatus>,
    /// Number of events that have not completed.
    left: usize,
    is_claiming: bool,
    /// The time of the last duplicate check. It is repeated for events that wait for an earlier one with the same ID.
    claimed_at: Nanos,
}

impl OpenBatch {
    /// Returns the indexes of the events without IDs.
    fn without_ids(&self) -> Vec<usize> {
        (0..self.frames.len()).filter(|event| !self.frames[*event].shape.has(FLAG_ID)).collect()
    }

    fn end(&mut self, event: usize, status: AckStatus) {
        self.progress.set(event, Stage::Ended);
        self.statuses[event] = encode_status(status);
        self.left -= 1;
    }
}

/// A pending request to claim event IDs. Contains the IDs, their batch, and the index of each event in that batch.
struct ClaimRequest {
    batch: u64,
    events: Vec<u32>,
    ids: Vec<IdKey>,
}

/// The agent that admits forwarded events on the leader.
pub struct Admission {
    spec: AdmissionSpec,
    failed: FailedIds,
    late_copies: LateCopies,
    forwarded: Option<ForwardedEvents>,
    /// The open batches, in order.
    open: VecDeque<OpenBatch>,
    last_number: u64,
    /// The batch number and event index of each event that the worker is processing, indexed by ordinal.
    places: Vec<(u64, u32)>,
    free: Vec<u32>,
    claims: Answers<ClaimRequest, Vec<Claim>>,
    receipts: Answers<u64, Option<Vec<bool>>>,
    /// The event IDs whose claims have yet to be released, grouped by the raft term in which they were claimed.
    releases: Vec<(u64, Vec<IdKey>)>,
    waiting_events: u64,
    waiting: Arc<AtomicU64>,
    counters: Counters,
    now: Nanos,
    /// The last time at which an event completed.
    completed_at: Nanos,
}

impl Admission {
    pub fn new(spec: AdmissionSpec) -> Self {
        spec.pool.keep_peer_per_event();
        let places = spec.places;
        Self {
            claims: Answers::new(spec.waker.clone()),
            receipts: Answers::new(spec.waker.clone()),
            failed: FailedIds::new(spec.ids.table.config()),
            late_copies: LateCopies::default(),
            releases: Vec::new(),
            waiting_events: 0,
            forwarded: None,
            open: VecDeque::new(),
            last_number: 0,
            places: vec![(0, 0); places as usize],
            free: (0..places).rev().collect(),
            waiting: Arc::default(),
            counters: Counters::default(),
            now: 0,
            completed_at: 0,
            spec,
        }
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the gauge of events that have not reached the worker yet.
    pub fn waiting_gauge(&self) -> Arc<AtomicU64> {
        self.waiting.clone()
    }

    /// Returns the index of a batch, which is out of range if the batch has completed.
    fn index_of(&self, number: u64) -> usize {
        self.open.binary_search_by_key(&number, |batch| batch.number).unwrap_or(usize::MAX)
    }

    /// Lets the worker run only while this node leads. An idle pipeline moves to the current term, for the ticks.
    fn follow_leadership(&self) {
        let Some(status) = self.spec.node.get().map(|handle| handle.status()) else { return };
        let (pipeline, is_leader) = (&self.spec.pipeline, status.role == Role::Leader);
        if is_leader && status.applied.term == status.term && self.free.len() == self.places.len() {
            pipeline.set_term(status.term.max(pipeline.term()));
        }
        // A claim can be more recent than the status.
        let is_elected = pipeline.term() > status.term && status.failure.is_none();
        let is_leading = is_elected || is_leader && pipeline.term() == status.term;
        pipeline.is_leading.store(is_leading && !status.awaits_layout, Ordering::Relaxed);
        pipeline.is_upgraded.store(status.is_upgraded, Ordering::Relaxed);
    }

    /// Starts processing newly arrived batches. Returns the number of events in them.
    fn receive_batches(&mut self) -> usize {
        self.forwarded = self.forwarded.take().or_else(|| self.spec.forwarded.try_recv().ok());
        let mut count = 0;
        while self.open.len() < OPEN_MAX + self.spec.pipeline.retrying_count.load(Ordering::Relaxed) as usize
            && !self.spec.pipeline.is_closed()
            && let Some(forwarded) = self.forwarded.as_mut().and_then(ForwardedEvents::try_recv)
        {
            let mut frames = Vec::new();
            if self.spec.parser.without_limits().datagram(&forwarded.events, &mut frames).is_err() {
                let bytes = forwarded.events.len();
                tracing::error!(
                    target: LOG_TARGET,
                    bytes,
                    "cannot parse the events that another node forwarded; these events are lost. This is a bug, \
                     please report it"
                );
                forwarded.answer(Vec::new().into());
                continue;
            }
            let status = self.spec.node.get().map(|handle| handle.status());
            let mut sources = EventSources::decode(&forwarded.sources);
            if !status.as_ref().is_some_and(|status| status.is_upgraded) {
                sources.clear_users();
            }
            let term =
                status.filter(|status| status.role == Role::Leader && !status.awaits_layout).map(|status| status.term);
            let events = frames.len();
            self.counters.add(Counter::EVENTS_FROM_NODES, events as u64);
            count += events;
            self.waiting_events += events as u64;
            let have_ids = frames.iter().map(|frame| frame.shape.has(FLAG_ID));
            let without_id = have_ids.clone().filter(|has_id| !has_id).count();
            let sequence = forwarded.sequence.filter(|sequence| sequence.count as usize == without_id);
            let receipt_check = sequence.filter(|_| forwarded.is_resent).map_or(ReceiptCheck::Done, ReceiptCheck::Due);
            let progress = BatchProgress::new(have_ids, term.unwrap_or_default());
            self.last_number += 1;
            let mut batch = OpenBatch {
                number: self.last_number,
                forwarded: Some(forwarded),
                frames,
                sources,
                ids: vec![None; events],
                sequence,
                receipt_check,
                progress,
                statuses: vec![EncodedStatus::default(); events],
                left: events,
                is_claiming: false,
                claimed_at: 0,
            };
            if term.is_some() {
                self.reject_large_events(&mut batch);
                self.receive_ids(&mut batch);
            }
            self.open.push_back(batch);
            if term.is_some() { self.claim(self.open.len() - 1) } else { self.return_batch(self.open.len() - 1) }
        }
        count
    }

    /// Returns the events that only another node's limits allow.
    fn reject_large_events(&mut self, batch: &mut OpenBatch) {
        let limits = self.spec.parser.limits();
        for event in 0..batch.frames.len() {
            let ParsedFrame { length, shape, .. } = batch.frames[event];
            if length > limits.frame_bytes || shape.topic_length() > limits.topic_bytes {
                batch.end(event, OVER_LIMITS);
                self.waiting_events -= 1;
                self.counters.add(Counter::EVENTS_RETURNED, 1);
                self.counters.add(Counter::NODE_EVENTS_ENDED, 1);
            }
        }
    }

    /// Claims the IDs of a batch's events in order to detect duplicates. Events without an ID are not checked.
    fn claim(&mut self, at: usize) {
        let (Some(batch), Some(handle)) = (self.open.get_mut(at), self.spec.node.get()) else { return };
        let mut claiming = ClaimRequest { batch: batch.number, events: Vec::new(), ids: Vec::new() };
        for (event, id) in batch.progress.at(Stage::Unclaimed).filter_map(|event| Some((event, batch.ids[event]?))) {
            claiming.events.push(event as u32);
            claiming.ids.push(id);
        }
        if claiming.ids.is_empty() {
            return;
        }
        let arrival = batch.forwarded.as_ref().map(|forwarded| forwarded.arrival);
        batch.is_claiming = true;
        let ids = claiming.ids.clone();
        let promise = self.claims.promise(claiming);
        // If the node's queue is full, the promise is dropped and yields `None`.
        let _ = handle.ask(Request::Claim { ids, arrival, answer: Box::new(move |claims| promise.keep(claims)) });
    }

    /// Processes the responses to claim requests.
    fn process_claims(&mut self) -> usize {
        let mut count = 0;
        while let Ok((ClaimRequest { batch: number, events, ids }, claims)) = self.claims.receiver.try_recv() {
            let at = self.index_of(number);
            let batch = self.open.get_mut(at).filter(|batch| batch.forwarded.is_some());
            let Some(batch) = batch else {
                // The batch was returned in the meantime, so release its new claims.
                for (claim, id) in claims.into_iter().flatten().zip(ids) {
                    if let Claim::New { term } = claim {
                        self.releases.push((term, vec![id]));
                    }
                }
                continue;
            };
            batch.is_claiming = false;
            batch.claimed_at = self.now;
            let arrival = batch.forwarded.as_ref().map(|forwarded| forwarded.arrival);
            let mut failed = Vec::new();
            let (mut duplicates, mut expired, mut is_leading) = (0, 0, true);
            for ((event, id), claim) in events.into_iter().zip(ids).zip(claims.into_iter().flatten()) {
                match batch.progress.claimed(event as usize, claim) {
                    Verdict::Continue
                        if claim != Claim::UnderWay && self.failed.has_original(&id, arrival, self.now) =>
                    {
                        batch.end(event as usize, AckStatus::FIRST_DEAD_LETTERED);
                        failed.push(id);
                        duplicates += 1;
                    }
                    Verdict::Continue => {}
                    Verdict::Duplicate => {
                        batch.end(event as usize, AckStatus::REPLICATED.of_duplicate());
                        duplicates += 1;
                    }
                    Verdict::Expired => {
                        batch.end(event as usize, EXPIRED);
                        expired += 1;
                    }
                    Verdict::Return { release } => {
                        self.releases.extend(release.map(|term| (term, vec![id])));
                        is_leading = false;
                    }
                }
                count += 1;
            }
            self.releases.extend((!failed.is_empty()).then(|| (batch.progress.term(), failed)));
            self.waiting_events -= duplicates + expired;
            self.counters.add(Counter::DUPLICATE, duplicates);
            self.counters.add(Counter::EVENTS_RETURNED, expired);
            self.counters.add(Counter::NODE_EVENTS_ENDED, duplicates + expired);
            if !is_leading {
                self.return_batch(at);
            }
        }
        count
    }

    /// Returns a batch to the node that sent it. Events that have already reached the worker are still processed.
    fn return_batch(&mut self, at: usize) {
        let Some(batch) = self.open.get_mut(at) else { return };
        let claimed = batch.progress.at(Stage::Admitted).filter_map(|event| batch.ids[event]).collect();
        self.releases.push((batch.progress.term(), claimed));
        let waiting: Vec<usize> =
            batch.progress.at(Stage::Unclaimed).chain(batch.progress.at(Stage::Admitted)).collect();
        waiting.iter().for_each(|event| batch.end(*event, AckStatus::RETURNED));
        batch.forwarded = None;
        self.waiting_events -= waiting.len() as u64;
        self.counters.add(Counter::EVENTS_RETURNED, waiting.len() as u64);
        self.counters.add(Counter::NODE_EVENTS_ENDED, waiting.len() as u64);
    }

    /// Processes the acks from the worker and the dead letter agent.
    fn process_acks(&mut self) -> usize {
        let mut count = 0;
        for link in 0..self.spec.acks.len() {
            while let Some(Ack { ordinal, told, .. }) = self.spec.acks[link].take() {
                (count, self.completed_at) = (count + 1, self.now);
                self.free.push(ordinal);
                let (number, event) = self.places[ordinal as usize];
                let at = self.index_of(number);
                let Some(batch) = self.open.get_mut(at) else { continue };
                batch.end(event as usize, told);
                let is_logged = told.ended() == Ended::Well && told != AckStatus::RETURNED;
                if let Some(id) = batch.ids[event as usize].filter(|_| !is_logged) {
                    if told.ended() == Ended::DeadLettered {
                        self.failed.insert(&id, self.now);
                    }
                    self.releases.push((batch.progress.term(), vec![id]));
                }
                if told == AckStatus::RETURNED && batch.forwarded.is_some() {
                    self.return_batch(at);
                }
            }
            self.spec.acks[link].release();
        }
        count
    }

    /// Responds to the batches whose events have all completed.
    fn answer(&mut self) {
        for batch in self.open.iter_mut().filter(|batch| batch.left == 0) {
            if let Some(forwarded) = batch.forwarded.take() {
                forwarded.answer(std::mem::take(&mut batch.statuses).into_flattened().into());
            }
        }
        self.open.retain(|batch| batch.left > 0);
    }

    /// Releases the claims of events that will not be logged.
    fn release(&mut self) {
        let Some(handle) = self.spec.node.get() else { return };
        while let Some((term, ids)) = self.releases.pop() {
            if let Err(Request::Release { term, ids }) = handle.ask(Request::Release { term, ids }) {
                self.releases.push((term, ids));
                return;
            }
        }
    }

    /// Returns the time at which a batch's duplicate check must be repeated, if it must.
    fn claim_due_at(&self, batch: &OpenBatch) -> Option<Nanos> {
        let waits =
            batch.forwarded.is_some() && !batch.is_claiming && batch.progress.at(Stage::Unclaimed).next().is_some();
        // The check may have been made just before the completion.
        let has_progressed = self.completed_at + RETRY_NS >= batch.claimed_at;
        waits.then_some(batch.claimed_at + if has_progressed { RETRY_NS } else { QUIET_RETRY_NS })
    }

    fn claim_again(&mut self) {
        for at in 0..self.open.len() {
            let batch = &self.open[at];
            if self.waiting_events > 0 && self.claim_due_at(batch).is_some_and(|due| due <= self.now) {
                self.claim(at);
            }
        }
    }
}

impl Agent for Admission {
    fn name(&self) -> &str {
        "admission"
    }

    fn kind(&self) -> AgentKind {
        AgentKind::Source
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        off_data_path(|| {
            let mut work = self.process_acks() + self.process_claims();
            self.claim_again();
            work += self.receive_batches() + self.process_receipts() + self.push();
            self.request_receipts();
            self.answer();
            self.release();
            self.follow_leadership();
            self.spec.pipeline.set_urgent(self.open.len() >= OPEN_MAX || self.spec.pipeline.is_closed());
            work
        })
    }

    fn housekeeping(&mut self, now: Nanos) {
        off_data_path(|| self.failed.maintain(now));
        self.spec.pool.reclaim();
        self.spec.pool.publish_gauges();
        self.waiting.store(self.waiting_events, Ordering::Release);
        self.counters.flush();
    }

    fn blocking(&self) -> Blocking {
        let waiting = self.open.iter().filter(|batch| self.waiting_events > 0 && batch.forwarded.is_some());
        let due_at = waiting.filter_map(|batch| {
            let is_held =
                batch.receipt_check != ReceiptCheck::Done || batch.progress.at(Stage::Admitted).next().is_some();
            if is_held { Some(self.now + RETRY_NS) } else { self.claim_due_at(batch) }
        });
        let release_at = (!self.releases.is_empty()).then_some(self.now + RETRY_NS);
        due_at.chain(release_at).min().map_or(Blocking::Allowed, Blocking::Until)
    }
}
