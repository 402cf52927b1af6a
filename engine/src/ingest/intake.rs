//! Turns bytes in a slot into events in the dispatcher's queue, for every backend.
//!
//! - **Thread**: the ingest agent's. **In**: filled slots. **Out**: events, in the order of their bytes.
//! - **Overload**: when the queue has no room for a chunk, the rest waits here and the backend stops taking in.
//! - **Invariant**: a datagram is validated whole and its events counted before the first is published.

mod payloads;
mod throttle;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use self::payloads::Split;
pub use self::throttle::LaneOf;
use self::throttle::Throttle;
use super::inputs::InputReader;
use super::pktgen::{self, HEAD_BYTES};
use crate::fault::{self, Stage};
use crate::frame::{FLAG_ACK, ParsedFrame, Parser, Shape};
use crate::memory::{Event, EventMaker, FramePool, OpenSlot, Peer, Route, Slot};
use crate::metrics::{Counter, Counters, MalformedReason};
use crate::queue::mpsc;
use crate::runtime::clock::Nanos;
use crate::runtime::waker::Waker;

/// Cells claimed at once. Small enough that other producers get their turn, large enough that a claim costs
/// nothing per event.
const CLAIM_EVENTS: usize = 256;

/// When a datagram arrived.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// When the engine took it off the kernel's ring or socket.
    pub consumed_ns: Nanos,
    /// Time that the packet waited in the rx ring; zero if unknown.
    pub waited_ns: u32,
}

/// What an intake is made of.
pub struct IntakeSpec {
    pub pool: FramePool,
    pub queue: mpsc::Producer<Event>,
    pub parser: Parser,
    /// Wakes the dispatcher's runner; `None` when it is this agent's own.
    pub waker: Option<Waker>,
}

/// Owned by one ingest agent.
pub struct Intake {
    pub pool: FramePool,
    pub counters: Counters,
    pub parser: Parser,
    queue: mpsc::Producer<Event>,
    waker: Option<Waker>,
    frames: Vec<ParsedFrame>,
    /// Frames of one datagram among several in a slot, until they join `frames`.
    segment: Vec<ParsedFrame>,
    /// Accepted events the queue had no room for, next one last.
    pending: Vec<Event>,
    pending_gauge: Arc<AtomicU64>,
    inputs: Option<Box<InputReader>>,
    pktgen: pktgen::Sequences,
    /// Payloads that wait for slots to be copied to.
    split: Option<Split>,
    /// Holds the payloads of `split` when their own slot is needed for the first copies.
    scratch: Box<[u8]>,
    throttle: Option<Throttle>,
}

impl Intake {
    pub fn new(spec: IntakeSpec) -> Self {
        // A slot bounds a datagram, so none of these ever grows on the data path.
        let most = Parser::max_frames(spec.pool.slot_bytes()).max(CLAIM_EVENTS);
        Self {
            scratch: vec![0; spec.pool.slot_bytes()].into(),
            throttle: None,
            pool: spec.pool,
            counters: Counters::default(),
            parser: spec.parser,
            queue: spec.queue,
            waker: spec.waker,
            frames: Vec::with_capacity(most),
            segment: Vec::with_capacity(most),
            pending: Vec::with_capacity(most),
            pending_gauge: Arc::default(),
            inputs: None,
            pktgen: pktgen::Sequences::default(),
            split: None,
        }
    }

    /// Accepted events that are in no queue yet; part of the ledger's `in flight`.
    pub fn pending_gauge(&self) -> Arc<AtomicU64> {
        self.pending_gauge.clone()
    }

    /// Whether the backend must stop taking in.
    #[inline]
    pub fn is_blocked(&self) -> bool {
        !self.pending.is_empty() || self.split.is_some()
    }

    /// Takes in one datagram that lies at `offset..offset + length` of `slot`; the slot is the intake's from here on.
    /// Returns the number of events.
    ///
    /// The caller has counted the datagram as consumed or received; here it becomes parsed or malformed.
    #[inline]
    pub fn datagram(&mut self, slot: Slot, offset: usize, length: usize, arrival_ns: Nanos, peer: Peer) -> usize {
        let arrival = Arrival { consumed_ns: arrival_ns, waited_ns: 0 };
        self.datagram_with_prefetch(slot, offset, length, arrival, peer, |_| {})
    }

    /// The same, and calls `prefetch_next` between the datagram's validation and the publication of its events, so that memory for the
    /// next datagram is loaded meanwhile.
    #[inline]
    pub fn datagram_with_prefetch(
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
            return self.no_frame(slot, offset, length, arrival, peer, malformed.reason);
        }
        prefetch_next(&self.pool);
        self.counters.add(Counter::DATAGRAMS_PARSED, 1);
        self.accept(slot, offset, arrival, peer)
    }

    #[deprecated(note = "use `datagram_with_prefetch`")]
    pub fn datagram_while(
        &mut self,
        slot: Slot,
        offset: usize,
        length: usize,
        arrival: Arrival,
        peer: Peer,
        meanwhile: impl FnOnce(&FramePool),
    ) -> usize {
        self.datagram_with_prefetch(slot, offset, length, arrival, peer, meanwhile)
    }

    /// Takes in a datagram that does not parse: a pktgen datagram becomes an event, any other is counted as malformed.
    #[cold]
    fn no_frame(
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
        // The head goes before the datagram. A UMEM frame has room there; in other slots the datagram moves.
        let start = offset.saturating_sub(HEAD_BYTES);
        let end = start + HEAD_BYTES + length;
        if let Some(head) = head.filter(|_| end <= bytes.len()) {
            let missing = self.pktgen.missing_before(peer, &bytes[offset..]);
            self.counters.add(Counter::PKTGEN_MISSING, missing);
            if start + HEAD_BYTES != offset {
                bytes.copy_within(offset..offset + length, start + HEAD_BYTES);
            }
            bytes[start..start + HEAD_BYTES].copy_from_slice(&head);
            if self.parser.datagram(&bytes[start..end], &mut self.frames).is_ok() {
                self.counters.add(Counter::DATAGRAMS_PARSED, 1);
                return self.accept(slot, start, arrival, peer);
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

    /// Takes in a run of datagrams of one sender that the kernel has put behind one another at the start of `slot`:
    /// each `segment_bytes` long, the last one perhaps shorter. Each is parsed or malformed on its own, as if it had
    /// come alone; the events of the good ones share the slot. Returns the number of events.
    ///
    /// The caller has counted `length / segment_bytes` datagrams, rounded up, as received; `length` is within the slot.
    pub fn segments(
        &mut self,
        slot: Slot,
        length: usize,
        segment_bytes: usize,
        arrival_ns: Nanos,
        peer: Peer,
    ) -> usize {
        debug_assert!(length <= self.pool.slot_bytes());
        if segment_bytes == 0 || segment_bytes >= length {
            return self.datagram(slot, 0, length, arrival_ns, peer);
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
                Err(malformed) => self.counters.add(Counter::datagram_malformed(malformed.reason), 1),
            }
        }
        self.counters.add(Counter::DATAGRAMS_PARSED, parsed);
        if self.frames.is_empty() {
            self.pool.give_back(slot);
            return 0;
        }
        self.accept(slot, 0, Arrival { consumed_ns: arrival_ns, waited_ns: 0 }, peer)
    }

    /// Makes events of the validated `frames`, whose offsets count from `offset` in the slot, and publishes them. Returns their number.
    #[inline]
    fn accept(&mut self, slot: Slot, offset: usize, arrival: Arrival, peer: Peer) -> usize {
        let Arrival { consumed_ns, waited_ns } = arrival;
        let Self { pool, counters, queue, frames, pending, .. } = self;
        let count = frames.len();
        counters.add(Counter::EVENTS_ACCEPTED, (count as u64).wrapping_add(miscount()));
        let maker = pool.seal(slot, count as u32, consumed_ns.saturating_sub(waited_ns.into()), peer);
        let placed = Placed { at: offset as u32, connection: 0, arrival_delta_ns: waited_ns };
        let flags = placed.publish(frames, maker, queue, counters, pending);
        if flags.has(FLAG_ACK) {
            std::hint::cold_path();
            let asking = frames.iter().filter(|frame| frame.shape.has(FLAG_ACK));
            counters.add(Counter::ACK_FLAG_IGNORED, asking.count() as u64);
        }
        count
    }

    /// Publishes frames of a stream that lie in the next `bytes` of an open slot: `frames` have offsets relative to the
    /// slot's sealed end. For TCP: the caller counts frames and events.
    #[inline]
    pub fn stream(&mut self, open: &mut OpenSlot, bytes: usize, frames: &[ParsedFrame], connection: u32, now: Nanos) {
        debug_assert!(self.pending.is_empty());
        let Self { pool, queue, counters, pending, .. } = self;
        publish(pool, queue, counters, pending, Part { open, bytes, frames, connection, now });
    }

    /// The same for a slot of another pool than the intake's own: one for frames above a slot.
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

    /// Publishes deferred events as far as the queue has room. Returns their number.
    #[inline]
    pub fn push_pending(&mut self) -> usize {
        if self.is_blocked() { self.push_pending_slow() } else { 0 }
    }

    /// Makes the next events use the slots and queue cells of the last ones, if those have ended: they are still in the cache. The
    /// cells only if the dispatcher shares this thread.
    ///
    /// Returned slots are a linked list. Followed only once a millisecond, it would cost a cache miss for each slot.
    #[inline]
    pub(super) fn reuse_memory(&mut self) {
        self.pool.reclaim();
        if self.waker.is_none() {
            self.queue.rewind();
        }
    }

    #[cold]
    fn push_pending_slow(&mut self) -> usize {
        let mut pushed = 0;
        while !self.pending.is_empty() {
            let count = self.pending.len().min(CLAIM_EVENTS);
            let Some(mut claim) = self.queue.claim(count) else { break };
            for event in self.pending.drain(self.pending.len() - count..).rev() {
                claim.write(event);
            }
            pushed += count;
        }
        if self.pending.is_empty() {
            pushed += self.resume_split();
        }
        self.wake();
        pushed
    }

    /// Gives back what waits here, when nothing goes on any more.
    pub(super) fn end(&mut self) {
        if let Some(slot) = self.split.take().and_then(Split::slot) {
            self.pool.give_back(slot);
        }
    }

    /// Wakes the dispatcher if it sleeps; once a batch, after publishing.
    #[inline]
    pub fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake();
        }
    }

    /// Publishes counters and gauges.
    pub fn flush_counters(&mut self) {
        self.pending_gauge.store(self.pending.len() as u64, Ordering::Release);
        self.counters.flush();
        self.publish_kernel_drops();
        if let Some(inputs) = &mut self.inputs {
            inputs.housekeeping();
        }
    }
}

/// The next bytes of an open slot and the frames in them.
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
    // An open slot is closed long before this saturates (4.3 s).
    let delta = now.saturating_sub(pool.arrival_ns(open)).min(u64::from(u32::MAX)) as u32;
    let maker = pool.seal_part(open, bytes, frames.len() as u32);
    Placed { at: base, connection, arrival_delta_ns: delta }.publish(frames, maker, queue, counters, pending);
}

/// What the events of frames that arrived together have in common.
#[derive(Clone, Copy)]
struct Placed {
    /// Where in the slot the frames' offsets count from.
    at: u32,
    connection: u32,
    arrival_delta_ns: u32,
}

impl Placed {
    /// Makes events of `frames` and publishes them in chunks; what the queue has no room for waits in `pending`. Returns a shape with
    /// every flag that any of them has.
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

    /// Makes the events for which the queue has no room, and defers their publication. The maker comes by value: if its address were
    /// taken, the compiler would keep it in memory instead of registers, also on the fast path.
    #[cold]
    fn defer(self, rest: &[ParsedFrame], mut maker: EventMaker<'_>, pending: &mut Vec<Event>) {
        pending.extend(rest.iter().map(|frame| self.make(frame, &mut maker)));
        pending.reverse();
    }
}

/// What a build with fault injection adds to the count of accepted events; zero in every other build.
#[inline(always)]
pub(crate) fn miscount() -> u64 {
    u64::from(fault::doubles(Stage::Ingest)).wrapping_sub(u64::from(fault::drops(Stage::Ingest)))
}
