//! The forwarding agent. It sends the events of replicated topics to the cluster's leader, and acknowledges them to
//! publishers when the leader responds.
//!
//! - **Thread**: the replication runner.
//! - **Input**: one ring from each dispatcher, the feeds of [emitted](super::emitted) events, and the leader's responses.
//! - **Output**: batches for the leader, and acks.
//! - **Overload**: stops reading the rings while the unacknowledged events exceed `cluster.buffer_bytes`.
//! - **Invariant**: every event that is read either gets a response from a leader or is dead-lettered locally. An event
//!   is dead-lettered if no leader responds during shutdown, or if it waited too long for the leader to check its id.

mod abandoning;

use std::collections::VecDeque;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use eventstream_cluster::transport::Arrival;
use eventstream_core::acks::{self, AckRequest, AckSender, AckStatus, Ended, REPLAY};
use eventstream_core::dead_letter::DeadLetterSender;
use eventstream_core::dedup::Claimer;
use eventstream_core::frame::{Class, FLAG_ID, Parser};
use eventstream_core::memory::{Event, FramePool, Frames, Peer, Releaser, off_data_path};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::rest::BLOCK_MAX_NS;
use eventstream_core::runtime::waker::Waker;
use eventstream_core::runtime::{State, StateCell};
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::format::rows::FramePrinter;
use eventstream_storage::{LogConsumer, LogOutcome};

use super::batch::{BATCH_BYTES, EXPIRED, OVER_LIMITS, decode_status, frame_bytes, frames_of, push_frame};
use super::emitted::{EmittedFeeds, Origin};
use super::input_clock::{Date, InputClock};
use super::link::{NodeLink, PipelineState};
use super::pacing::FORWARDING;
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
/// The statuses with which a leader rejects an event, and the explanations in the dead letters.
const REJECTIONS: [(AckStatus, &str); 2] = [
    (
        EXPIRED,
        "timed out waiting for the cluster's leader to check the event's id; the event may already be in the stream",
    ),
    (OVER_LIMITS, "the event exceeds the limits of the cluster's leader; raise them on all nodes, and replay it"),
];

/// The parameters for creating a [`Forwarding`] agent.
pub struct ForwardingSpec {
    /// The input rings, one per dispatcher.
    pub rings: Vec<spsc::Consumer<Event>>,
    /// The feeds from the workers of an application.
    pub emitted: Vec<LogConsumer>,
    /// Whether the leader runs an application, which may ask for an event's sender.
    pub needs_senders: bool,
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
    /// The reason why the leader has rejected these events.
    rejection: Option<&'static str>,
    /// Present if a worker has emitted these events.
    origin: Option<Origin>,
    /// Whether a publisher waits for one of them.
    is_awaited: bool,
}

impl Batch<Vec<u8>> {
    fn push(&mut self, body: &[u8], source: EventSource, request: Option<AckRequest>) {
        self.sources.push(self.requests.len(), source);
        self.is_awaited |= request.is_some();
        self.requests.push(request);
        self.without_id += u32::from(body[0] & FLAG_ID == 0);
        push_frame(&mut self.frames, body);
    }

    fn close(self) -> Batch {
        let Self { frames, sources, requests, without_id, date, is_replay, rejection, origin, is_awaited } = self;
        Batch { frames: frames.into(), sources, requests, without_id, date, is_replay, rejection, origin, is_awaited }
    }
}

/// The agent that forwards replicated events to the leader.
pub struct Forwarding {
    spec: ForwardingSpec,
    emitted: EmittedFeeds,
    releaser: Releaser,
    printer: FramePrinter,
    filling: Batch<Vec<u8>>,
    /// The time from which `filling` is sent even if many batches are outstanding.
    close_at: Nanos,
    /// The time at which the previous batch was closed.
    closed_at: Nanos,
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
    pub fn new(mut spec: ForwardingSpec) -> Self {
        spec.pool.keep_user_per_event();
        Self {
            emitted: EmittedFeeds::new(std::mem::take(&mut spec.emitted)),
            releaser: Releaser::new(spec.frames.clone()),
            answers: Answers::new(spec.waker.clone()),
            spec,
            filling: Batch::default(),
            close_at: 0,
            closed_at: 0,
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
            self.closed_at = self.now;
        }
        if self.filling.requests.is_empty() {
            self.filling.date = date;
            self.filling.is_replay = is_replay;
            self.close_at = self.now + BATCH_SPAN_NS;
        }
        let (frames, receiver) = (&self.spec.frames, self.spec.receiver);
        let is_replayed = acks::is_replay(event.connection());
        let mut source = self.filling.sources.last();
        if event.shape().has(FLAG_ID) {
            let is_shared = |gaps: &Claimer| Some(gaps.table.ids().has_unreplicated(&gaps.key(event, frames)?));
            let has_unreplicated = self.spec.gaps.as_ref().and_then(is_shared) == Some(true);
            let receiver = frames.is_datagram(event).then_some(receiver);
            source = EventSource { user: frames.user(event), receiver, is_replayed, has_unreplicated, ..source };
        }
        if self.spec.needs_senders {
            // Each node counts its connections from the same number.
            let connection = event.connection().wrapping_add(u32::from(receiver.get()).wrapping_mul(0x9e37_79b9));
            let is_tcp = event.connection() != 0 && !is_replayed;
            source.sender = if is_tcp { Peer::of_connection(connection) } else { frames.sender(event) };
        }
        self.filling.push(body, source, self.spec.acks.request(event, frames));
        self.held_bytes += bytes;
        self.held_events += 1;
    }

    /// Queues the events that workers have emitted. They are sent at once, because inputs may wait for them.
    fn read_emitted(&mut self, date: Date) -> usize {
        let (mut batch, source) =
            (Batch::<Vec<u8>>::default(), EventSource { sender: Peer::HANDLER, ..EventSource::default() });
        let count = self.emitted.take(|origin, body| {
            if batch.origin != Some(origin) || batch.frames.len() + frame_bytes(body.len()) > BATCH_BYTES {
                let next = Batch { date, origin: Some(origin), is_awaited: true, ..Batch::default() };
                let full = std::mem::replace(&mut batch, next);
                self.queued.extend(full.origin.map(|_| full.close()));
            }
            batch.push(body, source, None);
            self.held_bytes += frame_bytes(body.len());
        });
        self.queued.extend(batch.origin.map(|_| batch.close()));
        self.held_events += count as u64;
        count
    }

    fn close_batch(&mut self) {
        if !self.filling.requests.is_empty() {
            self.queued.push_back(std::mem::take(&mut self.filling).close());
            self.closed_at = self.now;
        }
    }

    /// Returns the time at which the batch that is being filled is sent, unless it becomes full first.
    fn due_at(&self) -> Option<Nanos> {
        // A batch that a later one has overtaken is waiting for a retry, and is no sign of load. Nor is one that waits
        // for the leader to fill an entry.
        let recent = self.sent.iter().rev().take(SMALL_BATCHES).map_while(Option::as_ref);
        let outstanding = recent.filter(|batch| batch.is_awaited || !self.spec.node.has_leader()).count();
        let due_at = if !self.filling.is_awaited && self.spec.state.get() != State::Draining {
            FORWARDING.due_at(self.closed_at, self.spec.node.is_followed()).min(self.close_at)
        } else {
            0
        };
        let is_congested = outstanding + self.queued.len() >= SMALL_BATCHES;
        (!self.filling.requests.is_empty()).then_some(if is_congested { self.close_at } else { due_at })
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
        let rejecting =
            |(_, text)| Batch::<Vec<u8>> { rejection: Some(text), origin: batch.origin, ..Batch::default() };
        let mut rejected = REJECTIONS.map(rejecting);
        for (event, (request, frame)) in batch.requests.into_iter().zip(frames_of(&batch.frames)).enumerate() {
            let status = decode_status(answer, event);
            if let Some(index) = REJECTIONS.iter().position(|(rejection, _)| *rejection == status) {
                rejected[index].push(&frame[frame_bytes(0)..], batch.sources.get(event), request);
            } else if let Some(request) = request {
                let has_moved =
                    request.replayed().is_some() && status.ended() == Ended::DeadLettered && !status.is_duplicate();
                let status = if has_moved { AckStatus::DEAD_LETTERED_BY_LEADER } else { status };
                self.spec.acks.acknowledge(request, status);
            }
        }
        let (mut forwarded, mut bytes) = (events, batch.frames.len());
        for rejected in rejected.into_iter().filter(|rejected| !rejected.requests.is_empty()) {
            (forwarded, bytes) = (forwarded - rejected.requests.len(), bytes - rejected.frames.len());
            self.abandoned.push_back((rejected.close(), 0));
        }
        self.counters.add(Counter::EVENTS_FORWARDED, forwarded as u64);
        self.forget(bytes, forwarded);
        batch.origin.into_iter().for_each(|origin| self.emitted.end(origin, forwarded, LogOutcome::Durable));
        events
    }

    fn forget(&mut self, bytes: usize, events: usize) {
        self.held_bytes -= bytes;
        self.held_events -= events as u64;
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
            work += self.read_rings(date) + self.read_emitted(now);
            if self.due_at().is_some_and(|due_at| due_at <= self.now) {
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
        self.held.store(self.held_events - self.emitted.open_count(), Ordering::Release);
        self.counters.flush();
    }

    fn blocking(&self) -> Blocking {
        let waits = !self.queued.is_empty() || !self.abandoned.is_empty();
        let retry = waits.then_some(self.now + RETRY_NS);
        // The input clock would take a rest for a stall.
        Blocking::Until(retry.into_iter().chain(self.due_at()).fold(self.now + BLOCK_MAX_NS, Nanos::min))
    }
}
