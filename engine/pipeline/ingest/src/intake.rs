//! Turns the bytes in a slot into events in the dispatcher's queue. All backends use this module.
//!
//! - **Thread**: the ingest thread. **In**: filled slots. **Out**: events, in the order received.
//! - **Overload**: if a chunk of events does not fit in the queue, the remaining events wait here and the backend stops
//!   receiving.
//! - **Invariant**: a datagram is fully validated, and its events are counted, before the first event is published.

mod jumbo;
mod outbox;
mod payloads;
mod records;
mod shedding;
mod single_events;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::fault::{self, Stage};
use eventstream_core::frame::{FLAG_ACK, ParsedFrame, Parser, Shape};
use eventstream_core::memory::{Event, EventMaker, FramePool, OpenSlot, Peer, Route, Slot};
use eventstream_core::queue::mpsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_metrics::{Counter, Counters, MalformedReason};

use self::jumbo::Jumbo;
pub use self::outbox::OutboxReader;
use self::payloads::Split;
use self::shedding::Shedder;
pub(super) use self::single_events::UnicastDatagram;
use super::allowance::WaitRule;
use super::coalescing::RealtimeSampler;
use super::inputs::InputReader;
use super::pktgen::{self, HEAD_BYTES};

/// Maximum number of queue cells claimed at once. It is small enough to be fair to other producers, and large enough to
/// amortize the cost of a claim.
const CLAIM_EVENTS: usize = 256;

/// The arrival time of a datagram.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// Time at which the engine took the datagram from the rx ring or socket.
    pub consumed_ns: Nanos,
    /// Time that the packet waited there; zero unless it is in the latency sample.
    pub waited_ns: u32,
    /// The wait in a socket that the event log deducts from the time of the read.
    pub queued_us: u32,
}

impl From<Nanos> for Arrival {
    fn from(consumed_ns: Nanos) -> Self {
        Self { consumed_ns, waited_ns: 0, queued_us: 0 }
    }
}

/// The parts needed to construct an [`Intake`].
pub struct IntakeSpec {
    pub pool: FramePool,
    pub queue: mpsc::Producer<Event>,
    pub parser: Parser,
    /// Wakes the dispatcher's runner. `None` if the dispatcher shares this agent's runner.
    pub waker: Option<Waker>,
}

/// Parses received bytes and publishes their events to the dispatcher. Each ingest agent owns one.
pub struct Intake {
    pub pool: FramePool,
    pub counters: Counters,
    pub parser: Parser,
    queue: mpsc::Producer<Event>,
    waker: Option<Waker>,
    frames: Vec<ParsedFrame>,
    /// Temporary storage for the frames parsed from one datagram of a coalesced read, before they are appended to
    /// `frames`.
    segment: Vec<ParsedFrame>,
    /// The extra count of each of `frames`, if they include flow sets.
    extra_counts: Vec<u8>,
    /// Accepted events that did not fit in the queue, in reverse order.
    pending: Vec<Event>,
    pending_gauge: Arc<AtomicU64>,
    inputs: Option<Box<InputReader>>,
    /// A recorder for each of the agent's NIC queues, because only within a queue do packets keep their order.
    pub pktgen: Vec<pktgen::Recorder>,
    /// The fast path's pattern, while the datagrams come from pktgen.
    pub(super) pktgen_template: Option<pktgen::Template>,
    /// Index of the queue that is being read.
    pub(super) nic_queue: usize,
    /// The TTL or hop limit of the datagram that is being passed to an input. Only copies use it.
    pub(super) hop_limit: u8,
    /// Payloads that still have to be copied, and are waiting for a free slot.
    split: Option<Split>,
    /// Temporary storage for the payloads of `split`. Used when their slot must be freed so that the first copies can
    /// be made.
    scratch: Box<[u8]>,
    jumbo: Option<Box<Jumbo>>,
    shedder: Option<Box<Shedder>>,
    outbox: Option<Box<OutboxReader>>,
    pub(super) realtime: RealtimeSampler,
    pub wait_rule: WaitRule,
}

impl Intake {
    pub fn new(spec: IntakeSpec) -> Self {
        // A datagram never exceeds a slot, so these vectors never grow on the data path.
        let capacity = Parser::max_frames(spec.pool.slot_bytes()).max(CLAIM_EVENTS);
        Self {
            scratch: vec![0; spec.pool.slot_bytes()].into(),
            jumbo: None,
            shedder: None,
            outbox: None,
            realtime: RealtimeSampler::default(),
            wait_rule: WaitRule::default(),
            pool: spec.pool,
            counters: Counters::default(),
            parser: spec.parser,
            queue: spec.queue,
            waker: spec.waker,
            frames: Vec::with_capacity(capacity),
            segment: Vec::with_capacity(capacity),
            extra_counts: Vec::with_capacity(capacity),
            pending: Vec::with_capacity(capacity),
            pending_gauge: Arc::default(),
            inputs: None,
            pktgen: Vec::new(),
            pktgen_template: None,
            nic_queue: 0,
            hop_limit: 0,
            split: None,
        }
    }

    /// Returns the gauge of accepted events that are not queued yet. The ledger counts them as `in flight`.
    pub fn pending_gauge(&self) -> Arc<AtomicU64> {
        self.pending_gauge.clone()
    }

    /// Returns whether the backend must stop receiving.
    #[inline]
    pub fn is_blocked(&self) -> bool {
        !self.pending.is_empty() || self.split.is_some()
    }

    /// Ingests the datagram at `offset..offset + length` in `slot`, and returns the number of events.
    ///
    /// The caller must have counted the datagram as consumed or received. This method counts it as parsed or malformed.
    #[inline]
    pub fn datagram(&mut self, slot: Slot, offset: usize, length: usize, arrival_ns: Nanos, peer: Peer) -> usize {
        self.datagram_with_prefetch(slot, offset, length, arrival_ns.into(), peer, |_| {})
    }

    /// Like [`datagram`](Self::datagram), but calls `prefetch_next` between validation and publishing, so that the next
    /// datagram loads in the meantime.
    #[inline(always)]
    pub(crate) fn datagram_with_prefetch(
        &mut self,
        slot: Slot,
        offset: usize,
        length: usize,
        arrival: Arrival,
        peer: Peer,
        prefetch_next: impl FnOnce(&FramePool),
    ) -> usize {
        debug_assert!(!self.is_blocked());
        self.counters.add(Counter::BYTES_RECEIVED, length as u64);
        let bytes = self.pool.bytes(&slot).get(offset..offset + length).unwrap_or_default();
        if let Err(malformed) = self.parser.datagram(bytes, &mut self.frames) {
            return self.handle_unparsed(slot, offset, length, arrival, peer, malformed.reason);
        }
        prefetch_next(&self.pool);
        self.counters.add(Counter::DATAGRAMS_PARSED, 1);
        self.accept(slot, offset, arrival, (peer, 0))
    }

    /// Handles a datagram that failed to parse. A pktgen datagram becomes an event, and any other is counted as
    /// malformed.
    #[cold]
    fn handle_unparsed(
        &mut self,
        mut slot: Slot,
        offset: usize,
        length: usize,
        arrival: Arrival,
        peer: Peer,
        reason: MalformedReason,
    ) -> usize {
        let bytes = self.pool.bytes_mut(&mut slot);
        let head = bytes.get(offset..offset + length).and_then(pktgen::head_for);
        // The header goes in front of the datagram. A UMEM frame has headroom for it. In other slots, move the
        // datagram.
        let start = offset.saturating_sub(HEAD_BYTES);
        let end = start + HEAD_BYTES + length;
        if let Some((head, head_bytes)) = head.filter(|_| end <= bytes.len()) {
            if let Some(recorder) = self.pktgen.get_mut(self.nic_queue) {
                recorder.note(peer, &bytes[offset..], arrival.consumed_ns);
            }
            if start + HEAD_BYTES != offset {
                bytes.copy_within(offset..offset + length, start + HEAD_BYTES);
            }
            bytes[start..start + HEAD_BYTES].copy_from_slice(&head);
            let start = start + HEAD_BYTES - head_bytes;
            if self.parser.datagram(&bytes[start..end], &mut self.frames).is_ok() {
                self.pktgen_template = Some(pktgen::Template { head, payload_bytes: length, frame: self.frames[0] });
                self.counters.add(Counter::DATAGRAMS_PARSED, 1);
                return self.accept(slot, start, arrival, (peer, 0));
            }
        }
        if let Some(inputs) = &mut self.inputs {
            let datagram = self.pool.bytes(&slot).get(offset..offset + length).unwrap_or_default();
            inputs.note_unknown(peer, datagram, arrival.consumed_ns);
        }
        self.counters.add(Counter::datagram_malformed(reason), 1);
        self.pool.give_back(slot);
        0
    }

    /// Ingests the coalesced datagrams at the start of `slot`, and returns the number of events. Each datagram is
    /// `segment_bytes` long, except that the last may be shorter. They are validated separately, and the events of the
    /// valid ones share the slot.
    ///
    /// `length` must fit in the slot. The caller must have counted `length / segment_bytes` datagrams, rounded up, as
    /// received.
    pub fn segments(
        &mut self,
        slot: Slot,
        length: usize,
        segment_bytes: usize,
        arrival: impl Into<Arrival>,
        peer: Peer,
    ) -> usize {
        let arrival = arrival.into();
        debug_assert!(length <= self.pool.slot_bytes());
        if segment_bytes == 0 || segment_bytes >= length {
            return self.datagram_with_prefetch(slot, 0, length, arrival, peer, |_| {});
        }
        debug_assert!(!self.is_blocked());
        self.counters.add(Counter::BYTES_RECEIVED, length as u64);
        self.frames.clear();
        let bytes = self.pool.bytes(&slot).get(..length).unwrap_or_default();
        let mut parsed = 0;
        for (index, segment) in bytes.chunks(segment_bytes).enumerate() {
            match self.parser.datagram(segment, &mut self.segment) {
                Ok(()) => {
                    parsed += 1;
                    let start = (index * segment_bytes) as u32;
                    let in_slot = |frame: &ParsedFrame| ParsedFrame { offset: start + frame.offset, ..*frame };
                    self.frames.extend(self.segment.iter().map(in_slot));
                }
                Err(malformed) => {
                    if let Some(recorder) = self.pktgen.get_mut(self.nic_queue) {
                        recorder.note(peer, segment, arrival.consumed_ns);
                    }
                    self.counters.add(Counter::datagram_malformed(malformed.reason), 1);
                }
            }
        }
        self.counters.add(Counter::DATAGRAMS_PARSED, parsed);
        if self.frames.is_empty() {
            self.pool.give_back(slot);
            return 0;
        }
        self.accept(slot, 0, arrival, (peer, 0))
    }

    /// Publishes the validated `frames` as events, and returns the number of events. Frame offsets are relative to
    /// `offset` in the slot. `origin` is the sender and the [`input_number`].
    #[inline]
    fn accept(&mut self, slot: Slot, offset: usize, arrival: Arrival, origin: (Peer, u8)) -> usize {
        let Arrival { consumed_ns, waited_ns, queued_us } = arrival;
        let Self { pool, counters, queue, frames, pending, realtime, .. } = self;
        let count = frames.len();
        if realtime.is_sampling() {
            realtime.sample(&pool.bytes(&slot)[offset..], frames);
        }
        counters.add(Counter::EVENTS_ACCEPTED, (count as u64).wrapping_add(miscount()));
        pool.set_queued_us(&slot, queued_us);
        let maker = pool.seal_from(slot, count as u32, consumed_ns.saturating_sub(waited_ns.into()), origin);
        let origin = FrameOrigin { at: offset as u32, connection: 0, arrival_delta_ns: waited_ns };
        let flags = origin.publish(frames, maker, queue, counters, pending);
        if flags.has(FLAG_ACK) {
            std::hint::cold_path();
            let ack_requests = frames.iter().filter(|frame| frame.shape.has(FLAG_ACK));
            counters.add(Counter::ACK_FLAG_IGNORED, ack_requests.count() as u64);
        }
        count
    }

    /// Publishes the TCP frames contained in the next `bytes` bytes of an open slot.
    ///
    /// Frame offsets are relative to the end of the data that has already been published from the slot. The caller is
    /// responsible for counting the frames and events.
    #[inline]
    pub fn stream(&mut self, open: &mut OpenSlot, bytes: usize, frames: &[ParsedFrame], connection: u32, now: Nanos) {
        debug_assert!(self.pending.is_empty());
        let Self { pool, queue, counters, pending, .. } = self;
        publish(pool, queue, counters, pending, Part { open, bytes, frames, connection, now });
    }

    /// Like [`stream`](Self::stream), but for a slot from a separate pool. Used for frames that exceed the normal slot
    /// size.
    pub fn stream_from(
        &mut self,
        pool: &mut FramePool,
        open: &mut OpenSlot,
        bytes: usize,
        frames: &[ParsedFrame],
        connection: u32,
        now: Nanos,
    ) {
        debug_assert!(self.pending.is_empty());
        let Self { queue, counters, pending, .. } = self;
        publish(pool, queue, counters, pending, Part { open, bytes, frames, connection, now });
    }

    /// Publishes as many deferred events as fit in the queue, and returns the number published.
    #[inline]
    pub fn push_pending(&mut self) -> usize {
        if self.is_blocked() { self.push_pending_slow() } else { 0 }
    }

    /// Reclaims the slots and queue cells of recently completed events, so that they are reused while still in the CPU
    /// cache. Queue cells are only reclaimed if the dispatcher runs on this thread.
    ///
    /// Call this often. Returned slots form a linked list, and walking it only once per millisecond would cost a cache
    /// miss per slot.
    #[inline]
    pub(super) fn reuse_memory(&mut self) {
        self.pool.reclaim();
        if self.waker.is_none() {
            self.queue.rewind();
        }
    }

    #[cold]
    fn push_pending_slow(&mut self) -> usize {
        let mut pushed = self.queue_pending();
        if self.pending.is_empty() {
            pushed += self.resume_split();
        }
        self.wake();
        pushed
    }

    fn queue_pending(&mut self) -> usize {
        let mut pushed = 0;
        while !self.pending.is_empty() {
            let count = self.pending.len().min(CLAIM_EVENTS);
            let Some(mut claim) = self.queue.claim(count) else { break };
            for event in self.pending.drain(self.pending.len() - count..).rev() {
                claim.write(event);
            }
            pushed += count;
        }
        pushed
    }

    /// Returns any held slot to the pool at shutdown.
    pub(super) fn end(&mut self) {
        if self.has_jumbo_split() {
            self.in_jumbo_pool(Self::end);
        }
        if let Some(slot) = self.split.take().and_then(Split::slot) {
            self.pool.give_back(slot);
        }
    }

    /// Wakes the dispatcher if it is parked. Call this once per batch, after publishing.
    #[inline]
    pub fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake();
        }
    }

    /// Lets the decoders' windows detect a stall of this agent.
    pub(super) fn note_progress(&self, now: Nanos) {
        self.inputs.iter().for_each(|inputs| inputs.note_progress(now, self.is_blocked()));
        super::framing::stream::note_decoder_progress(now, self.is_blocked());
    }

    /// Publishes counters and gauges.
    pub fn flush_counters(&mut self) {
        self.pending_gauge.store(self.pending.len() as u64, Ordering::Release);
        self.counters.flush();
        match &mut self.inputs {
            // An unfinished split refers to its input by its index in the current table.
            Some(inputs) if self.split.is_some() => inputs.publish(),
            Some(inputs) => inputs.housekeeping(),
            None => {}
        }
        super::framing::stream::decoder_housekeeping();
    }
}

/// Returns the number that identifies the input at `index` to the dispatcher. The native port has the number 0.
#[inline(always)]
const fn input_number(index: usize) -> u8 {
    index as u8 + 1
}

/// A newly filled range of an open slot, and the frames that it contains.
struct Part<'a> {
    open: &'a mut OpenSlot,
    bytes: usize,
    frames: &'a [ParsedFrame],
    connection: u32,
    now: Nanos,
}

#[inline]
fn publish(
    pool: &mut FramePool,
    queue: &mut mpsc::Producer<Event>,
    counters: &mut Counters,
    pending: &mut Vec<Event>,
    part: Part<'_>,
) {
    let Part { open, bytes, frames, connection, now } = part;
    let base = open.sealed() as u32;
    // An open slot is closed long before this saturates at 4.3 s.
    let delta = now.saturating_sub(pool.arrival_ns(open)).min(u64::from(u32::MAX)) as u32;
    let maker = pool.seal_part(open, bytes, frames.len() as u32);
    FrameOrigin { at: base, connection, arrival_delta_ns: delta }.publish(frames, maker, queue, counters, pending);
}

/// Metadata shared by the events of frames that arrived together.
#[derive(Clone, Copy)]
struct FrameOrigin {
    /// Position in the slot that the frames' offsets are relative to.
    at: u32,
    connection: u32,
    arrival_delta_ns: u32,
}

impl FrameOrigin {
    /// Publishes `frames` as events, in chunks. Events that do not fit in the queue go to `pending`. Returns the union
    /// of the frames' flags.
    #[inline(always)]
    fn publish(
        self,
        frames: &[ParsedFrame],
        mut maker: EventMaker<'_>,
        queue: &mut mpsc::Producer<Event>,
        counters: &mut Counters,
        pending: &mut Vec<Event>,
    ) -> Shape {
        let (mut rest, mut flags) = (frames, 0);
        while !rest.is_empty() {
            let (chunk, after) = rest.split_at(rest.len().min(CLAIM_EVENTS));
            let Some(claim) = queue.claim(chunk.len()) else {
                counters.add(Counter::MPSC_BACKPRESSURED, 1);
                flags = rest.iter().fold(flags, |flags, frame| flags | frame.shape.bits());
                self.defer(rest, maker, pending);
                break;
            };
            claim.fill_from(chunk, |frame| {
                flags |= frame.shape.bits();
                self.make(frame, &mut maker)
            });
            rest = after;
        }
        Shape::from_bits(flags)
    }

    #[inline(always)]
    fn make(self, frame: &ParsedFrame, maker: &mut EventMaker<'_>) -> Event {
        let Self { at, connection, arrival_delta_ns } = self;
        let route = Route { shape: frame.shape, topic: frame.topic_hash, connection, arrival_delta_ns };
        maker.make(at + frame.offset, frame.length, route)
    }

    /// Creates the events that do not fit in the queue, and adds them to `pending`.
    ///
    /// `maker` is passed by value so that it can stay in registers on the caller's fast path.
    #[cold]
    fn defer(self, rest: &[ParsedFrame], mut maker: EventMaker<'_>, pending: &mut Vec<Event>) {
        pending.extend(rest.iter().map(|frame| self.make(frame, &mut maker)));
        pending.reverse();
    }
}

/// Returns the amount by which fault injection skews the count of accepted events. Always zero in normal builds.
#[inline(always)]
pub fn miscount() -> u64 {
    u64::from(fault::doubles(Stage::Ingest)).wrapping_sub(u64::from(fault::drops(Stage::Ingest)))
}
