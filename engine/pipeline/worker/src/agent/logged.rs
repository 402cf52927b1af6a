//! Event completion for logged classes. A handled event completes when the log writer reports its outcome.

use std::collections::VecDeque;
use std::sync::Arc;

use eventstream_core::acks::{AckRequest, AckStatus};
pub(super) use eventstream_core::acks::{FROM_INPUT, FROM_TICK};
use eventstream_core::dedup::ClaimToken;
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, LostReason};
use eventstream_storage::format::rows::event_count;
use eventstream_storage::{FeedProgress, LogOutcome, LogProducer, OUTSTANDING_MAX, feed_bytes};

use super::Worker;
use super::discarding::Discard;
use crate::burst::{BURST, Verdict};
use crate::context::OUTBOX_BYTES;
use crate::frame_queue::FrameQueue;
use crate::handler::Handler;

/// The tag of an input in the overflow queue. An emitted event is tagged with its origin.
const INPUT: u32 = 0;

/// A group of consecutive events that are waiting for the log writer. An event with a deduplication claim or an ack
/// request is always in a group of its own.
pub(super) struct Unsettled {
    pub count: u32,
    pub token: Option<ClaimToken>,
    pub request: Option<AckRequest>,
    /// Whether a tick has emitted these events, so that nobody resends them.
    pub is_tick: bool,
}

impl Unsettled {
    const fn is_bare(&self) -> bool {
        self.token.is_none() && self.request.is_none()
    }
}

pub(super) struct Logged {
    producer: LogProducer,
    progress: Arc<FeedProgress>,
    /// Events waiting for the log writer, in the order in which they were appended.
    unsettled: VecDeque<Unsettled>,
    /// Total number of events in `unsettled`.
    count: usize,
    /// Start time of the last duty cycle.
    now: Nanos,
    /// Time at which the last event that requested an ack was appended.
    requested_ns: Nanos,
    /// The ring that reports the ack ordinal of each appended record. Only the replication worker has one, and all of
    /// its inputs request an ack. For an emitted event, it reports the origin.
    pub(super) ordinals: Option<spsc::Producer<u32>>,
    overflow: Overflow,
    /// Discarded inputs, each with the number of frames that must have left the feed before it completes.
    pub(super) discards: VecDeque<(u64, Discard)>,
    /// Whether the log writer has given up any frame, which it does only at the end of a run.
    pub(super) has_given_up: bool,
}

/// Emitted events for which the feed had no capacity, and the rest of their burst.
#[derive(Default)]
struct Overflow {
    frames: FrameQueue,
    count: usize,
    /// The time, the claim and the ack request of each input among the frames.
    inputs: VecDeque<(Nanos, Option<ClaimToken>, Option<AckRequest>)>,
}

impl Overflow {
    #[cold]
    fn push(&mut self, tag: u32, body: &[u8]) {
        self.frames.push(tag, [body]);
        self.count += 1;
    }
}

impl Logged {
    pub(super) fn new(producer: LogProducer) -> Self {
        let unsettled = VecDeque::with_capacity(OUTSTANDING_MAX + BURST);
        let (progress, overflow) = (producer.progress(), Overflow::default());
        Self {
            progress,
            producer,
            unsettled,
            count: 0,
            now: 0,
            requested_ns: 0,
            ordinals: None,
            overflow,
            discards: VecDeque::new(),
            has_given_up: false,
        }
    }

    /// Allocates space for a full outbox and a burst of inputs, which is never larger than the feed.
    pub(super) fn allow_emitting(&mut self, frame_bytes: usize) {
        let frames = FrameQueue::with_capacity(OUTBOX_BYTES + feed_bytes(frame_bytes));
        self.overflow = Overflow { frames, count: 0, inputs: VecDeque::with_capacity(BURST) };
        self.discards.reserve_exact(OUTSTANDING_MAX + BURST);
    }

    pub(super) fn push_discard(&mut self, discard: Discard) {
        if self.discards.is_empty() {
            // This rewinds the ring, so that only the part that is needed becomes resident.
            self.discards.clear();
        }
        if discard.request.is_some() {
            self.producer.await_appended();
        }
        self.discards.push_back((self.progress.settled() + self.len() as u64, discard));
    }

    pub(super) fn take_discard(&mut self) -> Option<Discard> {
        self.discards.pop_front_if(|(after, _)| *after <= self.progress.settled()).map(|(_, discard)| discard)
    }

    pub(super) fn is_spooled(&self) -> bool {
        self.progress.is_spooled()
    }

    #[inline]
    pub(super) fn has_overflow(&self) -> bool {
        self.overflow.count > 0
    }

    pub(super) fn len(&self) -> usize {
        self.count + self.overflow.count
    }

    /// Returns how many of these events the log producer has capacity for.
    pub(super) fn fits<'a>(&mut self, events: impl Iterator<Item = &'a Event>) -> usize {
        if self.discards.len() >= OUTSTANDING_MAX {
            self.report_if_full();
            return 0;
        }
        self.producer.fits(events.map(Event::length))
    }

    #[inline]
    pub(super) fn has_room(&mut self) -> bool {
        !self.has_overflow() && self.discards.len() < OUTSTANDING_MAX && self.producer.has_room()
    }

    /// Tells the dispatchers that the worker is waiting for the log, unless an event of any size fits.
    pub(super) fn report_if_full(&mut self) {
        if !self.has_room() {
            self.producer.fits(std::iter::once(u32::MAX));
        }
    }

    /// Appends an emitted event. It leaves the feed's spare batch to the inputs that [`fits`](Self::fits) has counted.
    #[inline]
    pub(super) fn append_emitted(&mut self, body: &[u8], origin: u32) {
        if !self.has_room() {
            // Only outcomes make space.
            self.producer.await_appended();
            return self.overflow.push(origin, body);
        }
        self.producer.append(body, Nanos::MAX, None);
        self.report_ordinal(origin);
        self.push(Unsettled { count: 1, token: None, request: None, is_tick: origin == FROM_TICK });
    }

    /// Appends an event that may follow emitted ones.
    #[inline(always)]
    pub(super) fn append_input(
        &mut self,
        frames: &Frames,
        event: &Event,
        token: Option<ClaimToken>,
        request: Option<AckRequest>,
    ) {
        let body = frames.bytes(event);
        let received_ns = frames.received_ns(event);
        if !self.has_overflow() {
            return self.append(body, received_ns, token, request);
        }
        self.overflow.push(INPUT, body);
        self.overflow.inputs.push_back((received_ns, token, request));
    }

    /// Moves events from the overflow queue to the feed while they fit, and returns their number.
    #[cold]
    fn append_overflow(&mut self) -> usize {
        let (mut overflow, mut count) = (std::mem::take(&mut self.overflow), 0);
        while let Some((tag, body)) = overflow.frames.take_if(|_| self.has_room()) {
            match overflow.inputs.pop_front_if(|_| tag == INPUT) {
                Some((received_ns, token, request)) => self.append(body, received_ns, token, request),
                None => self.append_emitted(body, tag),
            }
            count += 1;
        }
        if overflow.frames.is_empty() {
            overflow.frames.truncate(0);
        }
        // A discarded input may wait for these.
        if count > 0 {
            self.producer.await_appended();
        }
        self.overflow = Overflow { count: overflow.count - count, ..overflow };
        count
    }

    #[inline]
    fn report_ordinal(&mut self, ordinal: u32) {
        if let Some(ordinals) = &mut self.ordinals {
            let pushed = ordinals.push(ordinal);
            debug_assert!(pushed.is_ok(), "the ring can hold all events in flight");
            ordinals.publish();
        }
    }

    #[inline(always)]
    fn append(&mut self, body: &[u8], received_ns: Nanos, token: Option<ClaimToken>, request: Option<AckRequest>) {
        if let Some(request) = &request {
            self.report_ordinal(request.ordinal());
            self.progress.set_awaited(self.progress.appended(), true);
        }
        self.producer.append(body, received_ns, request.as_ref().and_then(AckRequest::replayed));
        if request.is_some() {
            self.requested_ns = self.now;
            self.producer.await_appended();
        }
        self.push(Unsettled { count: event_count(body) as u32, token, request, is_tick: false });
    }

    /// Appends events that have neither a deduplication claim nor an ack request.
    #[inline(never)]
    fn append_bare<'a>(&mut self, frames: &Frames, events: impl Iterator<Item = &'a Event>) {
        let before = self.progress.appended();
        events.for_each(|event| self.producer.append(frames.bytes(event), frames.received_ns(event), None));
        let count = (self.progress.appended() - before) as u32;
        self.push(Unsettled { count, token: None, request: None, is_tick: false });
    }

    #[inline(always)]
    fn push(&mut self, new: Unsettled) {
        self.count += new.count as usize;
        if self.unsettled.is_empty() {
            // This rewinds the ring, as for the discards.
            self.unsettled.clear();
        }
        match self.unsettled.back_mut() {
            Some(last) if last.is_bare() && new.is_bare() && last.is_tick == new.is_tick => last.count += new.count,
            _ => self.unsettled.push_back(new),
        }
    }

    /// Computes the checksums of the appended events. Call this after each burst.
    pub(super) fn checksum_bodies(&mut self) {
        self.producer.checksum_bodies();
    }

    pub(super) fn publish(&mut self, now: Nanos, is_awaited: bool) {
        self.now = now;
        if is_awaited && self.count > 0 {
            self.producer.await_appended();
        }
        self.producer.publish_when_due(now);
    }

    /// Returns whether a client has asked for an ack in the last millisecond.
    pub(super) fn has_waiting_clients(&self) -> bool {
        self.now < self.requested_ns + 1_000_000
    }

    /// Returns the time by which the worker must run again.
    pub(super) fn due_ns(&self) -> Option<Nanos> {
        self.producer.due_ns(self.now)
    }

    /// Removes up to `count` events from the oldest entry.
    #[inline(always)]
    fn take(&mut self, count: u32) -> Option<Unsettled> {
        let next = self.unsettled.front_mut()?;
        let taken = next.count.min(count);
        self.count -= taken as usize;
        if taken == next.count {
            if next.request.is_some() {
                self.progress.set_awaited(self.progress.appended() - self.count as u64 - 1, false);
            }
            return self.unsettled.pop_front();
        }
        next.count -= taken;
        Some(Unsettled { count: taken, token: None, request: None, is_tick: next.is_tick })
    }
}

impl<H: Handler> Worker<H> {
    /// Completes the events whose outcome the log writer has reported, and refills the feed. Returns the work done.
    pub(super) fn settle_logged(&mut self) -> usize {
        let mut count = 0;
        while let Some(settled) = self.logged.as_mut().and_then(|logged| logged.producer.take_settled()) {
            let mut left = settled.count;
            while let Some(next) = self.logged.as_mut().filter(|_| left > 0).and_then(|logged| logged.take(left)) {
                left -= next.count;
                match settled.kept {
                    LogOutcome::Durable if self.replicated.is_some() => {
                        self.record_success(next.count, next.token, next.request, AckStatus::REPLICATED);
                    }
                    LogOutcome::GivenUp if self.replicated.is_some() => self.returned(next),
                    LogOutcome::Durable => {
                        self.record_success(next.count, next.token, next.request, AckStatus::DURABLE)
                    }
                    LogOutcome::Written => {
                        self.record_success(next.count, next.token, next.request, AckStatus::WRITTEN)
                    }
                    LogOutcome::Refused => self.lost(next, LostReason::LogRefused),
                    LogOutcome::GivenUp => self.given_up(next),
                }
            }
            self.settle_discards();
            count += settled.count as usize;
            if let Some(probe) = &mut self.probe {
                self.counters.add(Counter::TRACES_LOST, probe.settle(settled.count, settled.kept));
            }
        }
        if count > 0
            && let Some(logged) = &mut self.logged
        {
            logged.producer.release();
        }
        count + self.logged.as_mut().filter(|logged| logged.has_overflow()).map_or(0, Logged::append_overflow)
    }

    /// Sends events that this node could not log back to the nodes that forwarded them. Those nodes resend the events
    /// to the next leader.
    #[cold]
    fn returned(&mut self, ended: Unsettled) {
        if ended.is_tick {
            return self.lost(ended, LostReason::LogRefused);
        }
        self.counters.add(Counter::EVENTS_RETURNED, ended.count.into());
        if let Some(request) = ended.request {
            self.acks.acknowledge(request, AckStatus::RETURNED);
        }
    }

    /// Completes events that the log writer could not write before a shutdown or a restart.
    #[cold]
    pub(super) fn given_up(&mut self, ended: Unsettled) {
        self.logged.iter_mut().for_each(|logged| logged.has_given_up = true);
        if !self.logged.as_ref().is_some_and(Logged::is_spooled) {
            return self.lost(ended, LostReason::LogDisk);
        }
        let Some(request) = ended.request else {
            self.counters.add(Counter::EVENTS_HANDED_OVER, ended.count.into());
            return self.settle(ended.token, true);
        };
        // A publisher sends the event to the next run, and a replayed dead letter stays in its queue.
        self.counters.add(Counter::EVENTS_RETURNED, ended.count.into());
        if let (Some(token), Some(claimer)) = (ended.token, &self.spec.claimer) {
            claimer.release(token);
        }
        let status = request.replayed().map_or(AckStatus::RETURNED, |_| AckStatus::lost(LostReason::LogDisk));
        self.acks.acknowledge(request, status);
    }

    #[cold]
    fn lost(&mut self, ended: Unsettled, reason: LostReason) {
        self.counters.add(Counter::lost(reason), ended.count.into());
        if let (Some(token), Some(claimer)) = (ended.token, &self.spec.claimer) {
            claimer.release(token); // a resend is treated as new
        }
        if let Some(request) = ended.request {
            self.acks.acknowledge(request, AckStatus::lost(reason));
        }
    }

    /// Finishes a burst in which every event succeeded or was a duplicate, by passing the handled events to the log
    /// writer.
    pub(super) fn finish_logged(&mut self, ring: usize, count: usize, started: Nanos) {
        if self.burst.may_request_ack && self.burst.duplicates > 0 {
            self.acknowledge_burst(ring, count, false);
        }
        if let Some(broadcaster) = &mut self.broadcaster {
            for (_, frame) in self.outbox.get_mut().frames.since(0) {
                broadcaster.write(frame, started, &mut self.counters);
            }
            broadcaster.write_burst(&self.spec.rings[ring], &self.burst, &self.spec.frames, &mut self.counters);
        }
        let Self { spec, burst, acks, logged, waits, outbox, counters, .. } = self;
        let emitted = &mut outbox.get_mut().frames;
        let has_emitted = !emitted.is_empty();
        let Some(logged) = logged else { return };
        // The few claims that were deferred form a second sorted run, which a stable sort only merges.
        burst.tokens.sort_by_key(|(index, _)| *index);
        let events = spec.rings[ring].peek(0..count);
        if burst.tokens.is_empty() && !burst.may_request_ack && burst.duplicates == 0 && !has_emitted {
            logged.append_bare(&spec.frames, events);
        } else {
            let mut tokens = burst.tokens.drain(..).peekable();
            for (index, event) in
                events.enumerate().filter(|(index, _)| matches!(burst.verdicts[*index], Verdict::Done))
            {
                let token = tokens.next_if(|(of, _)| *of as usize == index).map(|(_, token)| token);
                let request = if burst.may_request_ack { acks.request(event, &spec.frames) } else { None };
                while has_emitted && let Some((_, frame)) = emitted.take_if(|input| input as usize == index) {
                    counters.add(Counter::EVENTS_EMITTED, 1);
                    logged.append_emitted(frame, FROM_INPUT);
                }
                logged.append_input(&spec.frames, event, token, request);
            }
            emitted.truncate(0);
        }
        logged.checksum_bodies();
        super::release(&mut spec.rings[ring], count, &spec.frames, waits, started);
        self.counters.add(Counter::DUPLICATE, self.burst.duplicates);
    }
}
