//! The output to a log. A handled event completes when the log writer reports its outcome.
//!
//! - **Overload**: emitted events that do not fit in the feed wait in an overflow queue, with the rest of their burst. A
//!   bounded number of discarded inputs waits for the log. Beyond it, the worker treats the log as full.
//! - **Invariant**: a discarded input is acknowledged, and its id counts as done, only once everything that the worker
//!   has emitted before is stored. That includes the output of the other events in its window.

use std::collections::VecDeque;
use std::sync::Arc;

use eventstream_core::acks::{AckRequest, AckStatus, FROM_TICK};
use eventstream_core::dedup::ClaimToken;
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::user::UserTag;
use eventstream_dispatch::trace::Probe;
use eventstream_metrics::{Counter, LostReason};
use eventstream_storage::format::rows::event_count;
use eventstream_storage::{FeedProgress, LogOutcome, LogProducer, OUTSTANDING_MAX, feed_bytes};

use crate::burst::BURST;
use crate::context::OUTBOX_BYTES;
use crate::frame_queue::FrameQueue;
use crate::outcomes::{Fate, Outcomes, Ticket};

/// The tag of an input in the overflow queue. An emitted event is tagged with its origin.
const INPUT: u32 = 0;

/// Consecutive events that are waiting for the log writer.
struct Unsettled {
    ticket: Ticket,
    /// Whether a tick has emitted these events, so that nobody resends them.
    is_tick: bool,
}

pub(crate) struct Log {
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
    ordinals: Option<spsc::Producer<u32>>,
    overflow: Overflow,
    /// Discarded inputs, each with the number of frames that must have left the feed before it completes, and the
    /// status with which its stream acknowledges an event.
    discards: VecDeque<(u64, Ticket, AckStatus)>,
    /// Whether the log writer has given up any frame, which it does only at the end of a run.
    has_given_up: bool,
}

/// Emitted events for which the feed had no capacity, and the rest of their burst.
#[derive(Default)]
struct Overflow {
    frames: FrameQueue,
    count: usize,
    /// The user, the time and the ticket of each input among the frames.
    inputs: VecDeque<(UserTag, Nanos, Ticket)>,
}

impl Overflow {
    #[cold]
    fn push(&mut self, tag: u32, body: &[u8]) {
        self.frames.push(tag, [body]);
        self.count += 1;
    }
}

impl Log {
    pub fn new(producer: LogProducer, ordinals: Option<spsc::Producer<u32>>) -> Self {
        Self {
            progress: producer.progress(),
            producer,
            unsettled: VecDeque::with_capacity(OUTSTANDING_MAX + BURST),
            count: 0,
            now: 0,
            requested_ns: 0,
            ordinals,
            overflow: Overflow::default(),
            discards: VecDeque::new(),
            has_given_up: false,
        }
    }

    /// Allocates space for a full outbox and a burst of inputs, which is never larger than the feed.
    pub fn allow_emitting(&mut self, frame_bytes: usize) {
        let frames = FrameQueue::with_capacity(OUTBOX_BYTES + feed_bytes(frame_bytes));
        self.overflow = Overflow { frames, count: 0, inputs: VecDeque::with_capacity(BURST) };
        self.discards.reserve_exact(OUTSTANDING_MAX + BURST);
    }

    #[inline]
    pub fn has_overflow(&self) -> bool {
        self.overflow.count > 0
    }

    pub fn len(&self) -> usize {
        self.count + self.overflow.count
    }

    /// Returns the number of events that wait for the log, including discarded ones.
    pub fn held(&self) -> usize {
        self.len() + self.discards.len()
    }

    /// Returns how many of these events the log producer has capacity for.
    pub fn fits<'a>(&mut self, events: impl Iterator<Item = &'a Event>) -> usize {
        if self.discards.len() >= OUTSTANDING_MAX {
            self.report_if_full();
            return 0;
        }
        self.producer.fits(events.map(Event::length))
    }

    #[inline]
    pub fn has_room(&mut self) -> bool {
        !self.has_overflow() && self.discards.len() < OUTSTANDING_MAX && self.producer.has_room()
    }

    /// Tells the dispatchers that the worker is waiting for the log, unless an event of any size fits.
    pub fn report_if_full(&mut self) {
        if !self.has_room() {
            self.producer.fits(std::iter::once(u32::MAX));
        }
    }

    /// Appends a run of inputs, and takes their `tokens`.
    #[inline(never)]
    pub fn append_run<'a>(
        &mut self,
        events: impl Iterator<Item = &'a Event>,
        tokens: &mut [Option<ClaimToken>],
        frames: &Frames,
        outcomes: &Outcomes,
    ) {
        if tokens.is_empty() && !outcomes.acks.are_wanted() && !self.has_overflow() {
            let before = self.progress.appended();
            events.for_each(|event| {
                self.producer.append(frames.bytes(event), frames.user(event), frames.received_ns(event), None);
            });
            return self.push(Ticket::bare((self.progress.appended() - before) as u32), false);
        }
        let mut tokens = tokens.iter_mut();
        for event in events {
            let body = frames.bytes(event);
            let token = tokens.next().and_then(Option::take);
            let ticket =
                Ticket { count: event_count(body) as u32, token, request: outcomes.acks.request(event, frames) };
            if self.has_overflow() {
                self.overflow.push(INPUT, body);
                self.overflow.inputs.push_back((frames.user(event), frames.received_ns(event), ticket));
            } else {
                self.append(body, frames.user(event), frames.received_ns(event), ticket);
            }
        }
    }

    /// Appends an emitted event. It leaves the feed's spare batch to the inputs that [`fits`](Self::fits) has counted.
    #[inline]
    pub fn append_emitted(&mut self, body: &[u8], origin: u32) {
        if !self.has_room() {
            // Only outcomes make space.
            self.producer.await_appended();
            return self.overflow.push(origin, body);
        }
        self.producer.append(body, UserTag::NONE, Nanos::MAX, None);
        self.report_ordinal(origin);
        self.push(Ticket::bare(1), origin == FROM_TICK);
    }

    /// Moves events from the overflow queue to the feed while they fit, and returns their number.
    #[cold]
    fn append_overflow(&mut self) -> usize {
        let mut overflow = std::mem::take(&mut self.overflow);
        let mut count = 0;
        while let Some((tag, body)) = overflow.frames.take_if(|_| self.has_room()) {
            match overflow.inputs.pop_front_if(|_| tag == INPUT) {
                Some((user, received_ns, ticket)) => self.append(body, user, received_ns, ticket),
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
    fn append(&mut self, body: &[u8], user: UserTag, received_ns: Nanos, ticket: Ticket) {
        if let Some(request) = &ticket.request {
            self.report_ordinal(request.ordinal());
            self.progress.set_awaited(self.progress.appended(), true);
        }
        self.producer.append(body, user, received_ns, ticket.request.as_ref().and_then(AckRequest::replayed));
        if ticket.request.is_some() {
            self.requested_ns = self.now;
            self.producer.await_appended();
        }
        self.push(ticket, false);
    }

    #[inline(always)]
    fn push(&mut self, ticket: Ticket, is_tick: bool) {
        self.count += ticket.count as usize;
        if self.unsettled.is_empty() {
            // This rewinds the ring, so that only the part that is needed becomes resident.
            self.unsettled.clear();
        }
        match self.unsettled.back_mut().filter(|last| last.ticket.is_bare() && last.is_tick == is_tick) {
            Some(last) if ticket.is_bare() => last.ticket.count += ticket.count,
            _ => self.unsettled.push_back(Unsettled { ticket, is_tick }),
        }
    }

    /// Completes a discarded input once the events that have been appended so far have an outcome.
    pub fn discard(&mut self, ticket: Ticket, status: AckStatus, outcomes: &mut Outcomes) {
        if self.len() == 0 {
            return self.complete_discard(ticket, status, outcomes);
        }
        if self.discards.is_empty() {
            // This rewinds the ring, as in `push`.
            self.discards.clear();
        }
        if ticket.request.is_some() {
            self.producer.await_appended();
        }
        self.discards.push_back((self.progress.settled() + self.len() as u64, ticket, status));
    }

    /// Computes the checksums of the appended events. Call this after each burst.
    pub fn checksum_bodies(&mut self) {
        self.producer.checksum_bodies();
    }

    pub fn publish(&mut self, now: Nanos, is_awaited: bool) {
        self.now = now;
        if is_awaited && self.count > 0 {
            self.producer.await_appended();
        }
        self.producer.publish_when_due(now);
    }

    /// Returns whether a client has asked for an ack in the last millisecond.
    pub fn has_waiting_clients(&self) -> bool {
        self.now < self.requested_ns + 1_000_000
    }

    /// Returns the time by which the worker must run again.
    pub fn due_ns(&self) -> Option<Nanos> {
        self.producer.due_ns(self.now)
    }

    /// Completes the events whose outcome the log writer has reported, and refills the feed. Returns the work done.
    pub fn settle(&mut self, outcomes: &mut Outcomes, mut probe: Option<&mut Probe>) -> usize {
        let mut count = 0;
        while let Some(settled) = self.producer.take_settled() {
            self.has_given_up |= matches!(settled.kept, LogOutcome::GivenUp);
            let mut left = settled.count;
            while left > 0
                && let Some(next) = self.take(left)
            {
                left -= next.ticket.count;
                let fate = self.fate(settled.kept, &next);
                outcomes.record(next.ticket, fate);
            }
            while let Some((_, ticket, status)) = self.discards.pop_front_if(|next| next.0 <= self.progress.settled()) {
                self.complete_discard(ticket, status, outcomes);
            }
            count += settled.count as usize;
            if let Some(probe) = &mut probe {
                outcomes.counters.add(Counter::TRACES_LOST, probe.settle(settled.count, settled.kept));
            }
        }
        if count > 0 {
            self.producer.release();
        }
        count + if self.has_overflow() { self.append_overflow() } else { 0 }
    }

    /// Removes up to `count` events from the oldest entry.
    #[inline(always)]
    fn take(&mut self, count: u32) -> Option<Unsettled> {
        let Unsettled { ticket, is_tick } = self.unsettled.front_mut()?;
        self.count -= ticket.count.min(count) as usize;
        if count < ticket.count {
            ticket.count -= count;
            return Some(Unsettled { ticket: Ticket::bare(count), is_tick: *is_tick });
        }
        if ticket.request.is_some() {
            self.progress.set_awaited(self.progress.appended() - self.count as u64 - 1, false);
        }
        self.unsettled.pop_front()
    }

    #[inline(always)]
    fn fate(&self, outcome: LogOutcome, events: &Unsettled) -> Fate {
        let is_replicated = self.ordinals.is_some();
        match outcome {
            LogOutcome::Durable if is_replicated => Fate::Processed(AckStatus::REPLICATED),
            LogOutcome::Durable => Fate::Processed(AckStatus::DURABLE),
            LogOutcome::Written => Fate::Processed(AckStatus::WRITTEN),
            LogOutcome::Refused => Fate::Lost(LostReason::LogRefused),
            LogOutcome::GivenUp if is_replicated && events.is_tick => Fate::Lost(LostReason::LogRefused),
            // The nodes that forwarded the events resend them to the next leader.
            LogOutcome::GivenUp if is_replicated => Fate::Returned,
            LogOutcome::GivenUp if self.progress.is_spooled() => events.ticket.left_to_next_run(),
            LogOutcome::GivenUp => Fate::Lost(LostReason::LogDisk),
        }
    }

    fn complete_discard(&self, ticket: Ticket, status: AckStatus, outcomes: &mut Outcomes) {
        let fate = match self.has_given_up {
            true if !self.progress.is_spooled() => Fate::Lost(LostReason::LogDisk),
            // Outputs that go to the next run are not stored yet, which matters only for an ack.
            true if ticket.request.is_some() => Fate::Returned,
            _ => Fate::Discarded(status),
        };
        outcomes.record(ticket, fate);
    }
}
