//! The forwarding agent. It sends the events of replicated topics to the cluster's leader, and acknowledges them to
//! publishers when the leader responds.
//!
//! - **Thread**: the replication runner.
//! - **Input**: one ring from each dispatcher, and the leader's responses.
//! - **Output**: batches for the leader, and acks.
//! - **Overload**: stops reading the rings while the unacknowledged events exceed `cluster.buffer_bytes`.
//! - **Invariant**: every event that is read either gets a response from a leader or is dead-lettered locally. An event
//!   is dead-lettered if no leader responds during shutdown, or if it waited too long for the leader to check its id.

use std::collections::VecDeque;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eventstream_cluster::driver::Request;
use eventstream_cluster::transport::Arrival;
use eventstream_core::acks::{self, AckRequest, AckSender, AckStatus, Ended, REPLAY};
use eventstream_core::dead_letter::{DeadLetterSender, Sent};
use eventstream_core::dedup::Claimer;
use eventstream_core::frame::{Class, FLAG_ACK, FLAG_ID, ParsedFrame, Parser, Shape};
use eventstream_core::memory::{Event, FramePool, Frames, Peer, Releaser, Route, TaggedFrame, off_data_path};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::rest::BLOCK_MAX_NS;
use eventstream_core::runtime::waker::Waker;
use eventstream_core::runtime::{State, StateCell};
use eventstream_metrics::{Counter, Counters, DeadLetterReason};
use eventstream_storage::format::rows::FramePrinter;

use super::batch::{BATCH_BYTES, EXPIRED, body_of, decode_status, frame_bytes, frames_of, push_frame};
use super::input_clock::{Date, InputClock};
use super::link::{NodeLink, PipelineState};
use super::promise::Answers;
use super::sources::{EventSource, EventSources};

/// Maximum number of events read from one ring per duty cycle.
const BURST: usize = 1024;
/// Limit on outstanding batches for sending a batch early. Once this many batches are outstanding in a row, a batch is
/// sent only when it is full or old.
const SMALL_BATCHES: usize = 8;
/// Delay before resubmitting a batch when the node's queue was full or the node had not started.
const RETRY_NS: Nanos = 1_000_000;
/// Maximum age difference between the events in a batch. Every event in a batch is assigned the arrival time of the
/// first event.
const BATCH_SPAN_NS: Nanos = 100_000_000;
/// The explanation stored in the dead letter of an expired event.
const EXPIRED_TEXT: &str =
    "timed out waiting for the cluster's leader to check the event's id; the event may already be in the stream";

/// The parameters for creating a [`Forwarding`] agent.
pub struct ForwardingSpec {
    /// The input rings, one per dispatcher.
    pub rings: Vec<spsc::Consumer<Event>>,
    pub frames: Frames,
    pub node: NodeLink,
    pub pipeline: PipelineState,
    pub acks: AckSender,
    pub dead_letters: DeadLetterSender,
    /// The frame pool for events that are dead-lettered.
    pub pool: FramePool,
    pub parser: Parser,
    /// The table in which the dispatchers follow the numbers of frames, if gaps are tracked.
    pub gaps: Option<Claimer>,
    /// A number that tells this node from the others.
    pub receiver: NonZeroU16,
    /// Set while the agent has stopped reading the rings because its buffer is full.
    pub waits: Arc<AtomicBool>,
    pub buffer_bytes: usize,
    pub state: StateCell,
    /// How long a drain waits for a leader. It waits 2.5 times as long for a known one to make progress.
    pub drain_wait_ns: Nanos,
    /// The waker of this agent's runner.
    pub waker: Waker,
}

/// A batch of events. Its frames are a vector while it is being filled.
#[derive(Default)]
struct Batch<F = Bytes> {
    frames: F,
    sources: EventSources,
    /// The ack request of each event, if it has one.
    requests: Vec<Option<AckRequest>>,
    /// Number of events that have no id.
    without_id: u32,
    /// The arrival time of the batch's first event.
    date: Date,
    /// Whether the events are replays of dead letters that failed, which the leader must handle despite their ids.
    is_replay: bool,
    /// Whether the leader rejected these events as too old.
    is_expired: bool,
}

impl Batch<Vec<u8>> {
    fn close(self) -> Batch {
        let Self { frames, sources, requests, without_id, date, is_replay, is_expired } = self;
        Batch { frames: frames.into(), sources, requests, without_id, date, is_replay, is_expired }
    }
}

/// The agent that forwards replicated events to the leader.
pub struct Forwarding {
    spec: ForwardingSpec,
    releaser: Releaser,
    printer: FramePrinter,
    filling: Batch<Vec<u8>>,
    /// The time from which `filling` is sent even if many batches are outstanding.
    close_at: Nanos,
    /// Batches that the node has not accepted yet, oldest first.
    queued: VecDeque<Batch>,
    input_clock: InputClock,
    log_time_ns: u64,
    /// The sent batches, in order. The front batch has the number `first`. An entry becomes `None` when its response
    /// arrives.
    sent: VecDeque<Option<Batch>>,
    first: u64,
    /// Batches to dead-letter, each with the index of the next event to process.
    abandoned: VecDeque<(Batch, usize)>,
    answers: Answers<u64, Bytes>,
    /// Total size of all events that this agent holds.
    held_bytes: usize,
    held_events: u64,
    held: Arc<AtomicU64>,
    drain_began_at: Option<Nanos>,
    /// The last time at which a leader responded or committed, or nothing waited for one.
    progress_at: Nanos,
    committed: Option<u64>,
    counters: Counters,
    now: Nanos,
}

impl Forwarding {
    pub fn new(spec: ForwardingSpec) -> Self {
        spec.pool.keep_user_per_event();
        Self {
            releaser: Releaser::new(spec.frames.clone()),
            answers: Answers::new(spec.waker.clone()),
            spec,
            filling: Batch::default(),
            close_at: 0,
            queued: VecDeque::new(),
            input_clock: InputClock::default(),
            log_time_ns: 0,
            sent: VecDeque::new(),
            first: 0,
            abandoned: VecDeque::new(),
            held_bytes: 0,
            printer: FramePrinter::default(),
            held_events: 0,
            held: Arc::default(),
            drain_began_at: None,
            progress_at: 0,
            committed: None,
            counters: Counters::default(),
            now: 0,
        }
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the gauge that counts the events awaiting a response from the leader.
    pub fn held_gauge(&self) -> Arc<AtomicU64> {
        self.held.clone()
    }

    /// Copies events from the rings into batches until the buffer is full. Their slots are released immediately.
    fn read_rings(&mut self, date: Date) -> usize {
        let mut count = 0;
        for ring in 0..self.spec.rings.len() {
            for _ in 0..self.spec.rings[ring].available(BURST) {
                if self.held_bytes >= self.spec.buffer_bytes {
                    break;
                }
                count += 1 + self.spec.rings[ring].take_extra(1, Event::extra_count) as usize;
                let Some(event) = self.spec.rings[ring].take() else { break };
                (0..event.count()).for_each(|index| self.add_to_batch(&event, index as usize, date));
                self.releaser.release(event);
            }
            self.releaser.flush();
            self.spec.rings[ring].release();
            if count > 0 && self.held_bytes >= self.spec.buffer_bytes {
                // The next dispatcher gets the next free space, so that a flood on one shard starves no other.
                self.spec.rings.rotate_left(ring + 1);
                break;
            }
        }
        self.counters.add(Counter::taken(Class::Transactional), count as u64);
        self.spec.waits.store(self.held_bytes >= self.spec.buffer_bytes, Ordering::Relaxed);
        count
    }

    /// Copies one event of a frame.
    fn add_to_batch(&mut self, event: &Event, index: usize, date: Date) {
        let body = self.printer.event(self.spec.frames.bytes(event), index);
        let bytes = frame_bytes(body.len());
        let date = date.no_later_than(self.spec.frames.arrival_ns(event) + BATCH_SPAN_NS);
        let is_replay = event.connection() == REPLAY;
        let is_over = is_replay != self.filling.is_replay
            || self.filling.frames.len() + bytes > BATCH_BYTES
            || date.clock_ns.abs_diff(self.filling.date.clock_ns) > BATCH_SPAN_NS;
        if is_over && !self.filling.requests.is_empty() {
            self.queued.push_back(std::mem::take(&mut self.filling).close());
        }
        if self.filling.requests.is_empty() {
            self.filling.date = date;
            self.filling.is_replay = is_replay;
            self.close_at = self.now + BATCH_SPAN_NS;
        }
        if event.shape().has(FLAG_ID) {
            let frames = &self.spec.frames;
            let is_shared = |gaps: &Claimer| Some(gaps.table.ids().has_unreplicated(&gaps.key(event, frames)?));
            let has_unreplicated = self.spec.gaps.as_ref().and_then(is_shared) == Some(true);
            let receiver = frames.is_datagram(event).then_some(self.spec.receiver);
            let is_replayed = acks::is_replay(event.connection());
            let source = EventSource { user: frames.user(event), receiver, is_replayed, has_unreplicated };
            self.filling.sources.push(self.filling.requests.len(), source);
        }
        self.filling.requests.push(self.spec.acks.request(event, &self.spec.frames));
        self.filling.without_id += u32::from(!event.shape().has(FLAG_ID));
        push_frame(&mut self.filling.frames, body);
        self.held_bytes += bytes;
        self.held_events += 1;
    }

    fn close_batch(&mut self) {
        if !self.filling.requests.is_empty() {
            self.queued.push_back(std::mem::take(&mut self.filling).close());
        }
    }

    /// Submits queued batches to the node until its queue is full.
    fn submit(&mut self) {
        while let Some(handle) = self.spec.node.get()
            && let Some(batch) = self.queued.pop_front()
        {
            let promise = self.answers.promise(self.first + self.sent.len() as u64);
            let (now, waited) = (Instant::now(), Duration::from_nanos(self.now.saturating_sub(batch.date.clock_ns)));
            let at = now.checked_sub(waited).unwrap_or(now);
            let arrival = Arrival { at, log_time_ns: batch.date.log_time_ns, is_first_delivery: !batch.is_replay };
            let answer = Box::new(move |answer| promise.keep(answer));
            let sources = batch.sources.encode();
            if handle.forwarder().forward(batch.frames.clone(), sources, batch.without_id, arrival, answer).is_err() {
                return self.queued.push_front(batch);
            }
            self.sent.push_back(Some(batch));
        }
    }

    /// Processes the leader's responses. Returns the number of events that completed.
    fn process_responses(&mut self) -> usize {
        let mut count = 0;
        while let Ok((number, answer)) = self.answers.receiver.try_recv() {
            // A batch that the node refused has no entry in `sent`, so its dropped promise is ignored here before the
            // batch is resubmitted.
            let place = number.checked_sub(self.first).and_then(|at| self.sent.get_mut(at as usize));
            let Some(batch) = place.and_then(Option::take) else { continue };
            match answer {
                Some(answer) => count += self.end(batch, &answer),
                None => self.abandoned.push_back((batch, 0)),
            }
        }
        while self.sent.pop_front_if(|sent| sent.is_none()).is_some() {
            self.first += 1;
        }
        count
    }

    fn end(&mut self, batch: Batch, answer: &[u8]) -> usize {
        let events = batch.requests.len();
        let mut expired = Batch::<Vec<u8>> { is_expired: true, ..Batch::default() };
        for (event, (request, frame)) in batch.requests.into_iter().zip(frames_of(&batch.frames)).enumerate() {
            let status = decode_status(answer, event);
            if status == EXPIRED {
                expired.frames.extend_from_slice(frame);
                expired.sources.push(expired.requests.len(), batch.sources.get(event));
                expired.requests.push(request);
            } else if let Some(request) = request {
                let has_moved =
                    request.replayed().is_some() && status.ended() == Ended::DeadLettered && !status.is_duplicate();
                let status = if has_moved { AckStatus::DEAD_LETTERED_BY_LEADER } else { status };
                self.spec.acks.acknowledge(request, status);
            }
        }
        let forwarded = events - expired.requests.len();
        self.counters.add(Counter::EVENTS_FORWARDED, forwarded as u64);
        self.forget(batch.frames.len() - expired.frames.len(), forwarded);
        if forwarded < events {
            self.abandoned.push_back((expired.close(), 0));
        }
        events
    }

    fn forget(&mut self, bytes: usize, events: usize) {
        self.held_bytes -= bytes;
        self.held_events -= events as u64;
    }

    /// During a drain, requests a leadership transfer, and abandons the events that no leader confirms in time.
    fn drain(&mut self) {
        let ForwardingSpec { state, node, drain_wait_ns, .. } = &self.spec;
        if state.get() != State::Draining {
            // TCP senders that wait for a quorum can only be read once the earlier events are out of the way.
            if state.is_overdue() && !node.has_leader() {
                self.abandon_all();
            }
            return;
        }
        self.spec.pipeline.set_closed(self.held_events == 0);
        let began_at = *self.drain_began_at.get_or_insert_with(|| {
            // If the node's queue is full, it transfers leadership when it stops instead.
            let _ = node.get().map(|handle| handle.ask(Request::HandOver));
            self.now
        });
        // A leader may still commit what it has received, which a replay of the dead letters would then repeat.
        let timeout_ns = if node.has_leader() { drain_wait_ns * 5 / 2 } else { *drain_wait_ns };
        if self.now >= began_at.max(self.progress_at) + timeout_ns || node.is_cut_off() {
            self.abandon_all();
        } else if state.is_overdue() && self.now >= began_at + drain_wait_ns {
            self.abandon_unsent();
        }
    }

    fn abandon_all(&mut self) {
        self.abandoned.extend(self.sent.iter_mut().filter_map(Option::take).map(|batch| (batch, 0)));
        self.abandon_unsent();
    }

    fn abandon_unsent(&mut self) {
        self.spec.dead_letters.lift_budget();
        self.close_batch();
        self.abandoned.extend(self.queued.drain(..).map(|batch| (batch, 0)));
    }

    /// Dead-letters the events for which no response from a leader is expected any more.
    fn dead_letter_abandoned(&mut self) -> usize {
        let mut count = 0;
        while let Some((mut batch, from)) = self.abandoned.pop_front() {
            let dead_lettered_count = self.dead_letter_from(&mut batch, from);
            count += dead_lettered_count;
            if from + dead_lettered_count < batch.requests.len() {
                self.abandoned.push_front((batch, from + dead_lettered_count));
                break;
            }
            self.forget(batch.frames.len(), 0);
        }
        self.spec.dead_letters.publish();
        count
    }

    /// Dead-letters as many events from `batch` as fit, starting at index `from`. Returns the number of events
    /// dead-lettered.
    fn dead_letter_from(&mut self, batch: &mut Batch, from: usize) -> usize {
        let count = self.spec.dead_letters.fits(batch.requests.len() - from, self.now);
        let slot = if count > 0 { self.spec.pool.acquire() } else { None };
        let Some(mut slot) = slot else { return 0 };
        let (mut frames, requests) = (Vec::new(), &mut batch.requests[from..from + count]);
        // This cannot fail, because the frames were already parsed at ingest.
        let _ = self.spec.parser.datagram(&batch.frames, &mut frames);
        let frames = &mut frames[from..from + count];
        let bytes = self.spec.pool.bytes_mut(&mut slot);
        let mut position = 0;
        for (index, (frame, request)) in (from..).zip(frames.iter_mut().zip(&*requests)) {
            let ordinal = request.as_ref().map_or(0, AckRequest::ordinal);
            let user = batch.sources.get(index).user;
            let tagged = TaggedFrame { body: body_of(&batch.frames, frame), user, ordinal };
            frame.offset = tagged.write(bytes, &mut position);
        }
        let mut maker = self.spec.pool.seal(slot, count as u32, self.now, Peer::NONE);
        let make = |(frame, request): (&ParsedFrame, &Option<AckRequest>)| {
            let flag = if request.is_some() { FLAG_ACK } else { 0 };
            let shape = Shape::new(frame.shape.head() & !FLAG_ACK | flag, frame.shape.topic_length());
            let connection = request.as_ref().map_or(0, AckRequest::connection);
            let route = Route { shape, topic: frame.topic_hash, connection, arrival_delta_ns: 0 };
            maker.make(frame.offset, frame.length, route)
        };
        let events: Vec<Event> = frames.iter().zip(&*requests).map(make).collect();
        drop(maker);
        for (event, request) in events.into_iter().zip(requests) {
            let Self { spec, counters, releaser, .. } = self;
            let reason = if batch.is_expired {
                spec.dead_letters.explain(EXPIRED_TEXT);
                DeadLetterReason::Rejected
            } else {
                spec.dead_letters.explain_no_quorum();
                DeadLetterReason::LinkFull
            };
            let letter = (Class::Transactional, reason, None);
            let status = match spec.dead_letters.send(event, letter, self.now, counters, releaser) {
                // The dead letter agent acknowledges the event after writing it.
                Sent::Later => continue,
                Sent::Kept(_) if batch.is_expired => AckStatus::dead_lettered(reason),
                Sent::Kept(_) => AckStatus::NO_QUORUM,
                Sent::Lost(reason, _) => AckStatus::lost(reason),
            };
            if let Some(request) = request.take() {
                spec.acks.acknowledge(request, status);
            }
        }
        self.releaser.flush();
        self.forget(0, count);
        count
    }
}

impl Agent for Forwarding {
    fn name(&self) -> &str {
        "forwarding"
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        off_data_path(|| {
            let mut work = self.process_responses();
            if work > 0 || self.held_events == 0 {
                self.progress_at = self.now;
            }
            let now = Date { clock_ns: self.now, log_time_ns: self.log_time_ns };
            let date = self.input_clock.cycle(now, self.spec.waits.load(Ordering::Relaxed), work > 0);
            work += self.read_rings(date);
            // A batch that a later one has overtaken is waiting for a retry, and is no sign of load.
            let outstanding = self.sent.iter().rev().take(SMALL_BATCHES).take_while(|sent| sent.is_some()).count();
            if outstanding + self.queued.len() < SMALL_BATCHES || self.now >= self.close_at {
                self.close_batch();
            }
            self.drain();
            self.submit();
            work += self.dead_letter_abandoned();
            self.spec.acks.publish();
            work
        })
    }

    fn housekeeping(&mut self, _now: Nanos) {
        self.spec.node.look();
        self.spec.node.set_unconfirmed(self.held_events > 0);
        if self.drain_began_at.is_some() {
            let committed = self.spec.node.progress();
            if std::mem::replace(&mut self.committed, committed) != committed {
                self.progress_at = self.now;
            }
        }
        self.log_time_ns = self.spec.node.get().map_or(0, |handle| handle.status().applied.time_ns);
        self.spec.pool.reclaim();
        self.spec.pool.publish_gauges();
        self.held.store(self.held_events, Ordering::Release);
        self.counters.flush();
    }

    fn blocking(&self) -> Blocking {
        let waits = !self.queued.is_empty() || !self.abandoned.is_empty();
        let retry = waits.then_some(self.now + RETRY_NS);
        // The input clock would take a rest for a stall.
        Blocking::Until(retry.unwrap_or(self.now + BLOCK_MAX_NS))
    }
}
