//! Turns the bytes in a slot into events in the dispatcher's queue. [`Intake::accept`] is the way in for datagrams, and
//! [`Intake::stream`] for TCP.
//!
//! - **Thread**: the ingest thread. **In**: filled slots. **Out**: events, in the order received.
//! - **Overload**: if a slot's events do not fit in the queue, the rest wait here and the backend stops receiving.
//! - **Invariant**: a datagram is fully validated, and its events are counted, before the first event is published.

mod datagram;
mod outbox;
mod outlet;
mod payloads;
mod records;
mod shedding;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::fault::{self, Stage};
use eventstream_core::frame::{FLAG_ACK, ParsedFrame, Parser, Shape};
use eventstream_core::memory::{Event, FramePool, OpenSlot, Route, Slot};
use eventstream_core::queue::mpsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_metrics::{Counter, Counters};

use self::datagram::Origin;
pub use self::datagram::{Arrival, Datagram};
pub use self::outbox::OutboxReader;
use self::outlet::{CLAIM_EVENTS, Outlet};
use self::payloads::Inputs;
use super::allowance::WaitRule;
use super::coalescing::RealtimeSampler;
use super::inputs::{FRAME_PORT_INDEX, InputReader};
use super::pktgen;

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
    /// The pool for datagrams and decoded records that are too large for the slots of `pool`.
    pub(crate) jumbo_pool: Option<FramePool>,
    pub counters: Counters,
    pub parser: Parser,
    /// The frames of the slot that is being published.
    frames: Vec<ParsedFrame>,
    outlet: Outlet,
    pub(crate) inputs: Option<Box<Inputs>>,
    /// A recorder for each of the agent's NIC queues, because only within a queue do packets keep their order.
    pub pktgen: Vec<pktgen::Recorder>,
    pub(crate) realtime: RealtimeSampler,
    pub wait_rule: WaitRule,
}

impl Intake {
    pub fn new(spec: IntakeSpec) -> Self {
        let IntakeSpec { pool, queue, parser, waker } = spec;
        // A datagram never exceeds a slot, so the vectors never grow on the data path.
        let capacity = Parser::max_frames(pool.slot_bytes()).max(CLAIM_EVENTS);
        Self {
            pool,
            jumbo_pool: None,
            counters: Counters::default(),
            parser,
            frames: Vec::with_capacity(capacity),
            outlet: Outlet { queue, waker, pending: Vec::with_capacity(capacity), pending_gauge: Arc::default() },
            inputs: None,
            pktgen: Vec::new(),
            realtime: RealtimeSampler::default(),
            wait_rule: WaitRule::default(),
        }
    }

    /// Adds the pool for jumbo datagrams, and enlarges the buffers that must hold one.
    pub fn with_jumbo_pool(mut self, pool: FramePool) -> Self {
        let capacity = Parser::max_frames(pool.slot_bytes());
        self.frames.reserve(capacity);
        self.outlet.pending.reserve(capacity);
        Self { jumbo_pool: Some(pool), ..self }
    }

    /// Sets the reader for the configured inputs. Call this after [`with_jumbo_pool`](Self::with_jumbo_pool).
    pub fn with_inputs(self, reader: InputReader) -> Self {
        let slot_bytes = self.pool.slot_bytes().max(self.jumbo_pool.as_ref().map_or(0, FramePool::slot_bytes));
        Self { inputs: Some(Box::new(Inputs::new(reader, slot_bytes))), ..self }
    }

    /// Returns the gauge of accepted events that are not queued yet. The ledger counts them as `in flight`.
    pub fn pending_gauge(&self) -> Arc<AtomicU64> {
        self.outlet.pending_gauge.clone()
    }

    /// Returns whether the backend must stop receiving.
    #[inline]
    pub fn is_blocked(&self) -> bool {
        !self.outlet.pending.is_empty() || self.inputs.as_ref().is_some_and(|inputs| inputs.is_splitting())
    }

    /// Turns a burst of datagrams into events, until the burst ends or the intake [is blocked](Self::is_blocked).
    ///
    /// `burst` returns the source's next datagram. It is given the pool, and the number of events so far. It is inlined
    /// here, so a datagram goes from the NIC's ring to the dispatcher's queue in registers.
    #[inline(always)]
    pub fn accept(&mut self, mut burst: impl FnMut(&mut FramePool, usize) -> Option<Datagram>) {
        let mut event_count = 0;
        while !self.is_blocked()
            && let Some(datagram) = self.accept_in_place(&mut burst, &mut event_count)
        {
            event_count += self.count_events(|intake| intake.accept_unusual(datagram));
        }
        if event_count > 0 {
            self.wake();
        }
    }

    /// Like [`accept`](Self::accept), for a burst of one. The intake must not be blocked.
    pub fn accept_one(&mut self, datagram: Datagram) {
        let mut datagram = Some(datagram);
        self.accept(|_, _| datagram.take());
    }

    /// Parses each datagram where it is, and writes its events straight into the queue. Returns the first datagram that
    /// needs more than that.
    #[inline(always)]
    fn accept_in_place(
        &mut self,
        burst: &mut impl FnMut(&mut FramePool, usize) -> Option<Datagram>,
        event_count: &mut usize,
    ) -> Option<Datagram> {
        let Self { pool, counters, parser, frames, outlet, inputs, pktgen, realtime, .. } = self;
        let mut queue = outlet.queue.writer(CLAIM_EVENTS);
        let mut byte_count = 0;
        let mut parsed_count = 0;
        let unusual = loop {
            let Some(mut datagram) = burst(pool, *event_count + queue.count()) else { break None };
            byte_count += datagram.payload.len();
            if datagram.segment_bytes > 0 || !queue.fits(1) {
                break Some(datagram);
            }
            let mut reader = inputs.as_mut().map(|inputs| &mut inputs.reader);
            let is_native = reader.as_ref().is_none_or(|reader| reader.frame_port() == datagram.port);
            // A slot with a single event needs neither a list of frames nor a reference count.
            let single = if let Some(reader) = reader.as_mut().filter(|_| !is_native) {
                reader.add_cached_header(pool, &mut datagram).map(|(frame, index)| (frame, Some(index)))
            } else {
                let frame = parser.single_frame(pktgen::add_header(pktgen, pool, &mut datagram));
                let at = datagram.payload.start as u32;
                let frame = frame.filter(|frame| !frame.shape.has(FLAG_ACK));
                frame.map(|frame| (ParsedFrame { offset: at + frame.offset, ..frame }, None))
            };
            let (peer, now) = (datagram.peer, datagram.arrival.consumed_ns);
            let frame_count = if let Some((frame, input)) = single {
                if realtime.is_sampling() {
                    std::hint::cold_path();
                    realtime.sample(pool.bytes(&datagram.slot), &[frame]);
                }
                let origin = datagram.origin(input);
                let route = origin.route(&frame);
                queue.write(pool.seal_single(datagram.slot, origin.label(), frame.offset, frame.length, route));
                1
            } else if is_native && parser.datagram(datagram.bytes(pool), frames).is_ok() && queue.fits(frames.len()) {
                observe(datagram.bytes(pool), frames, realtime, counters);
                let origin = datagram.origin(None);
                let at = datagram.payload.start as u32;
                let mut maker = pool.seal_labeled(datagram.slot, frames.len() as u32, origin.label());
                queue.write_all(
                    frames.iter().map(|frame| maker.make(at + frame.offset, frame.length, origin.route(frame))),
                );
                frames.len()
            } else {
                break Some(datagram);
            };
            if let Some(reader) = reader.filter(|_| is_native) {
                reader.count_frames(&peer, frame_count, now);
            }
            parsed_count += 1;
        };
        counters.add(Counter::BYTES_RECEIVED, byte_count as u64);
        if parsed_count > 0 {
            counters.add(Counter::DATAGRAMS_PARSED, parsed_count);
            counters.add(Counter::EVENTS_ACCEPTED, (queue.count() as u64).wrapping_add(miscount()));
            *event_count += queue.count();
        }
        unusual
    }

    /// Handles a datagram that an input must copy or decode, that is coalesced or malformed, or whose events may have
    /// to wait.
    #[inline(never)]
    pub(crate) fn accept_unusual(&mut self, mut datagram: Datagram) {
        if let Some(inputs) = self.inputs.as_mut().filter(|inputs| inputs.reader.frame_port() != datagram.port)
            && let Some(input) = inputs.reader.find(datagram.destination())
        {
            self.in_inputs(|inputs, intake| inputs.accept(intake, input, datagram));
            return;
        }
        let is_coalesced = datagram.segment_bytes > 0;
        if !is_coalesced {
            pktgen::add_header(&mut self.pktgen, &self.pool, &mut datagram);
        }
        let (peer, now) = (datagram.peer, datagram.arrival.consumed_ns);
        let bytes = datagram.bytes(&self.pool);
        // Coalesced datagrams are validated separately, and the events of the valid ones share the slot.
        let step = if is_coalesced { datagram.segment_bytes } else { bytes.len().max(1) };
        self.frames.clear();
        for start in (0..bytes.len().max(1)).step_by(step) {
            let end = bytes.len().min(start + step);
            let Err(malformed) = self.parser.append_datagram(&bytes[..end], start, &mut self.frames) else {
                self.counters.add(Counter::DATAGRAMS_PARSED, 1);
                continue;
            };
            self.counters.add(Counter::datagram_malformed(malformed.reason), 1);
            self.inputs.iter().for_each(|inputs| inputs.reader.count_invalid(FRAME_PORT_INDEX, &peer, now));
            if !is_coalesced {
                self.inputs.iter_mut().for_each(|inputs| inputs.reader.note_unknown(peer, bytes, now));
            } else if let Some(recorder) = self.pktgen.get_mut(datagram.queue) {
                recorder.note(peer, &bytes[start..end], now);
            }
        }
        self.inputs.iter_mut().for_each(|inputs| inputs.reader.count_frames(&peer, self.frames.len(), now));
        let origin = datagram.origin(None);
        self.publish(datagram.slot, datagram.payload.start, origin, &[]);
    }

    /// Publishes the validated `frames` as events, or frees the slot if there are none. Their offsets are relative to
    /// `at` in the slot. If they include flow sets, `extra_counts` has the extra count of each frame.
    #[inline(always)]
    fn publish(&mut self, slot: Slot, at: usize, origin: Origin, extra_counts: &[u8]) {
        let Self { pool, counters, frames, outlet, realtime, .. } = self;
        if frames.is_empty() {
            return pool.give_back(slot);
        }
        observe(&pool.bytes(&slot)[at..], frames, realtime, counters);
        let extra_count: u64 = extra_counts.iter().copied().map(u64::from).sum();
        if extra_count > 0 {
            outlet.queue.add_extra(extra_count);
        }
        counters.add(Counter::EVENTS_ACCEPTED, (frames.len() as u64 + extra_count).wrapping_add(miscount()));
        let mut maker = pool.seal_labeled(slot, frames.len() as u32, origin.label());
        let mut extra_counts = extra_counts.iter();
        outlet.push(frames, counters, move |frame| {
            let connection = extra_counts.next().map_or(0, |extra| Route::SET_CONNECTION + u32::from(*extra));
            maker.make(at as u32 + frame.offset, frame.length, Route { connection, ..origin.route(frame) })
        });
    }

    /// Publishes the TCP frames contained in the next `bytes` bytes of an open slot. The slot belongs to `large_pool`,
    /// if that is given.
    ///
    /// Frame offsets are relative to the end of the data that has already been published from the slot. The caller is
    /// responsible for counting the frames and events.
    #[inline]
    pub fn stream(
        &mut self,
        large_pool: Option<&mut FramePool>,
        open: &mut OpenSlot,
        bytes: usize,
        frames: &[ParsedFrame],
        connection: u32,
        now: Nanos,
    ) {
        let pool = large_pool.unwrap_or(&mut self.pool);
        let at = open.sealed() as u32;
        // An open slot is closed long before this saturates at 4.3 s.
        let arrival_delta_ns = now.saturating_sub(pool.arrival_ns(open)).min(u64::from(u32::MAX)) as u32;
        let mut maker = pool.seal_part(open, bytes, frames.len() as u32);
        self.outlet.push(frames, &mut self.counters, move |frame| {
            let route = Route { shape: frame.shape, topic: frame.topic_hash, connection, arrival_delta_ns };
            maker.make(at + frame.offset, frame.length, route)
        });
    }

    /// Resumes the work that has blocked the intake, and returns the number of events that it could publish.
    #[inline]
    pub fn push_pending(&mut self) -> usize {
        if self.is_blocked() { self.resume() } else { 0 }
    }

    #[cold]
    fn resume(&mut self) -> usize {
        let mut count = self.outlet.push_pending();
        if self.outlet.pending.is_empty() {
            count += self.count_events(|intake| _ = intake.in_inputs(Inputs::resume));
        }
        self.wake();
        count
    }

    /// Returns the number of events that `accept` has accepted.
    #[inline(always)]
    fn count_events(&mut self, accept: impl FnOnce(&mut Self)) -> usize {
        let before = self.counters.get(Counter::EVENTS_ACCEPTED);
        accept(self);
        self.counters.get(Counter::EVENTS_ACCEPTED).saturating_sub(before) as usize
    }

    /// Lends the rest of the intake to the inputs, if there are any.
    #[inline(always)]
    fn in_inputs<T>(&mut self, work: impl FnOnce(&mut Inputs, &mut Self) -> T) -> Option<T> {
        let mut inputs = self.inputs.take()?;
        let result = work(&mut inputs, self);
        self.inputs = Some(inputs);
        Some(result)
    }

    /// Calls `work` with the jumbo pool in place of [`pool`](Self::pool), so that no other code deals with two pools.
    /// Returns `None` if there is no jumbo pool.
    pub(crate) fn in_jumbo_pool<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let own = std::mem::replace(&mut self.pool, self.jumbo_pool.take()?);
        let result = work(self);
        self.jumbo_pool = Some(std::mem::replace(&mut self.pool, own));
        Some(result)
    }

    /// Reclaims the slots and queue cells of recently completed events, so that they are reused while still in the CPU
    /// cache. Queue cells are only reclaimed if the dispatcher runs on this thread.
    #[inline]
    pub(crate) fn reuse_memory(&mut self) {
        self.pool.reclaim();
        if self.outlet.waker.is_none() {
            self.outlet.queue.rewind();
        }
    }

    /// Wakes the dispatcher if it is parked. Call this once per batch, after publishing.
    #[inline]
    pub fn wake(&self) {
        if let Some(waker) = &self.outlet.waker {
            waker.wake();
        }
    }

    /// `is_receiving` is whether the engine's state lets the agent receive datagrams.
    pub(crate) fn housekeeping(&mut self, now: Nanos, is_receiving: bool) {
        self.pool.reclaim();
        self.in_inputs(|inputs, intake| inputs.housekeeping(intake, now));
        self.pool.publish_gauges();
        if let Some(pool) = &mut self.jumbo_pool {
            pool.reclaim();
            pool.publish_gauges();
        }
        self.flush_counters();
        let is_reading = is_receiving && !self.is_blocked();
        self.pktgen.iter_mut().for_each(|recorder| recorder.housekeeping(now, is_reading));
    }

    /// Publishes counters and gauges.
    pub fn flush_counters(&mut self) {
        self.outlet.pending_gauge.store(self.outlet.pending.len() as u64, Ordering::Release);
        self.counters.flush();
        self.inputs.iter_mut().for_each(|inputs| inputs.flush_counters());
    }

    /// Returns any held slot to its pool, and publishes the last counts. Called once, at shutdown.
    pub(crate) fn close(&mut self) {
        self.in_inputs(Inputs::close);
        self.pktgen.drain(..).for_each(pktgen::Recorder::close);
    }
}

/// Samples the classes of a slot's frames, and counts their requests for an ack, which a datagram cannot get.
#[inline(always)]
fn observe(bytes: &[u8], frames: &[ParsedFrame], realtime: &mut RealtimeSampler, counters: &mut Counters) {
    if realtime.is_sampling() {
        realtime.sample(bytes, frames);
    }
    if Shape::from_bits(frames.iter().fold(0, |all, frame| all | frame.shape.bits())).has(FLAG_ACK) {
        std::hint::cold_path();
        let requests = frames.iter().filter(|frame| frame.shape.has(FLAG_ACK));
        counters.add(Counter::ACK_FLAG_IGNORED, requests.count() as u64);
    }
}

/// Returns the amount by which fault injection skews the count of accepted events. Always zero in normal builds.
#[inline(always)]
pub fn miscount() -> u64 {
    u64::from(fault::doubles(Stage::Ingest)).wrapping_sub(u64::from(fault::drops(Stage::Ingest)))
}
