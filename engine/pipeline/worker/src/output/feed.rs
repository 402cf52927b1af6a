//! A worker's end of one feed, with the events that wait for their outcomes.
//!
//! - **Overload**: emitted events that do not fit in the feed wait in an overflow queue. The caller appends no input
//!   until they have left.

use std::collections::VecDeque;
use std::sync::Arc;

use eventstream_core::acks::{AckRequest, AckStatus, DISCARDED, FROM_TICK};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::user::UserTag;
use eventstream_dispatch::trace::Probe;
use eventstream_metrics::{Counter, LostReason};
use eventstream_storage::{FeedProgress, LogOutcome, LogProducer, OUTSTANDING_MAX};

use crate::burst::BURST;
use crate::context::OUTBOX_BYTES;
use crate::frame_queue::FrameQueue;
use crate::outcomes::{Fate, Outcomes, Ticket};

/// The agent that reads a feed.
pub(super) enum Target {
    Disk,
    /// The proposer. The ring tells it the ack ordinal of each input, and the origin of each emitted event.
    Raft(spsc::Producer<u32>),
    /// The forwarding agent, which counts the outcomes itself.
    Forwarding,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Stored,
    /// A tick has emitted the events, so nobody resends them.
    OfTick,
    /// A replicated input of which only the id is logged.
    Discarded,
}

/// The facts about an input that are not in its frame.
pub(super) struct Input {
    pub user: UserTag,
    pub received_ns: Nanos,
    pub ticket: Ticket,
    pub kind: Kind,
}

pub(super) struct Feed {
    pub producer: LogProducer,
    pub progress: Arc<FeedProgress>,
    target: Target,
    /// Runs of events that wait for their outcomes, in the order in which they were appended.
    unsettled: VecDeque<(Ticket, Kind)>,
    /// Total number of events in `unsettled`.
    count: usize,
    /// The emitted frames for which there was no capacity, tagged with their origins.
    overflow: FrameQueue,
    overflow_count: usize,
    /// Whether the reader has given up any frame. The log writer does that only at the end of a run.
    pub has_given_up: bool,
}

impl Feed {
    pub fn new(producer: LogProducer, target: Target) -> Self {
        Self {
            progress: producer.progress(),
            producer,
            target,
            unsettled: VecDeque::with_capacity(OUTSTANDING_MAX + BURST),
            count: 0,
            overflow: FrameQueue::default(),
            overflow_count: 0,
            has_given_up: false,
        }
    }

    pub fn allow_emitting(&mut self) {
        self.overflow = FrameQueue::with_capacity(OUTBOX_BYTES);
    }

    pub fn is_raft(&self) -> bool {
        matches!(self.target, Target::Raft(_))
    }

    #[inline]
    pub fn has_overflow(&self) -> bool {
        self.overflow_count > 0
    }

    pub fn len(&self) -> usize {
        self.count + self.overflow_count
    }

    /// Returns the number of events that will have left the feed once all present ones have.
    #[inline]
    pub fn end(&self) -> u64 {
        self.progress.settled() + self.len() as u64
    }

    #[inline]
    pub fn has_room(&mut self) -> bool {
        !self.has_overflow() && self.producer.has_room()
    }

    /// Appends an emitted event. It leaves the spare batch to the inputs that [`LogProducer::fits`] has counted.
    #[inline]
    pub fn append_emitted(&mut self, body: &[u8], origin: u32) {
        if !self.has_room() {
            // Only outcomes make space.
            self.producer.await_appended();
            self.overflow_count += 1;
            return self.overflow.push(origin, [body]);
        }
        self.producer.append(body, UserTag::NONE, Nanos::MAX, None);
        self.report_ordinal(origin);
        self.push(Ticket::bare(1), if origin == FROM_TICK { Kind::OfTick } else { Kind::Stored });
    }

    /// Moves events from the overflow queue to the feed while they fit, and returns their number.
    #[cold]
    fn append_overflow(&mut self) -> usize {
        let (mut overflow, waiting) = (std::mem::take(&mut self.overflow), std::mem::take(&mut self.overflow_count));
        let mut count = 0;
        while let Some((origin, body)) = overflow.take_if(|_| self.has_room()) {
            self.append_emitted(body, origin);
            count += 1;
        }
        if overflow.is_empty() {
            overflow.truncate(0);
        }
        // An input may wait for these.
        if count > 0 {
            self.producer.await_appended();
        }
        (self.overflow, self.overflow_count) = (overflow, waiting - count);
        count
    }

    #[inline]
    fn report_ordinal(&mut self, ordinal: u32) {
        if let Target::Raft(ordinals) = &mut self.target {
            let pushed = ordinals.push(ordinal);
            debug_assert!(pushed.is_ok(), "the ring can hold all events in flight");
            ordinals.publish();
        }
    }

    #[inline(always)]
    pub fn append(&mut self, body: &[u8], Input { user, received_ns, ticket, kind }: Input) {
        if let Some(request) = &ticket.request {
            self.report_ordinal(request.ordinal() | if kind == Kind::Discarded { DISCARDED } else { 0 });
            self.progress.set_awaited(self.progress.appended(), true);
        }
        self.producer.append(body, user, received_ns, ticket.request.as_ref().and_then(AckRequest::replayed));
        if ticket.request.is_some() {
            self.producer.await_appended();
        }
        self.push(ticket, kind);
    }

    /// Registers events that have been appended to the producer.
    #[inline(always)]
    pub fn push(&mut self, ticket: Ticket, kind: Kind) {
        self.count += ticket.count as usize;
        if self.unsettled.is_empty() {
            // This rewinds the ring, so that only the part that is needed becomes resident.
            self.unsettled.clear();
        }
        match self.unsettled.back_mut().filter(|last| last.0.is_bare() && last.1 == kind) {
            Some((last, _)) if ticket.is_bare() => last.count += ticket.count,
            _ => self.unsettled.push_back((ticket, kind)),
        }
    }

    pub fn publish(&mut self, now: Nanos, is_awaited: bool) {
        if is_awaited && self.count > 0 {
            self.producer.await_appended();
        }
        self.producer.publish_when_due(now);
    }

    /// Completes the events whose outcome the reader has reported, and refills the feed. Returns the work done.
    pub fn settle(&mut self, outcomes: &mut Outcomes, mut probe: Option<&mut Probe>) -> usize {
        let mut count = 0;
        while let Some(settled) = self.producer.take_settled() {
            self.has_given_up |= matches!(settled.kept, LogOutcome::GivenUp);
            let mut left = settled.count;
            while left > 0
                && let Some((ticket, kind)) = self.take(left)
            {
                left -= ticket.count;
                if !matches!(self.target, Target::Forwarding) {
                    let fate = self.fate(settled.kept, &ticket, kind);
                    outcomes.record(ticket, fate);
                }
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

    /// Removes up to `count` events from the oldest run.
    #[inline(always)]
    fn take(&mut self, count: u32) -> Option<(Ticket, Kind)> {
        let (ticket, kind) = self.unsettled.front_mut()?;
        self.count -= ticket.count.min(count) as usize;
        if count < ticket.count {
            ticket.count -= count;
            return Some((Ticket::bare(count), *kind));
        }
        if ticket.request.is_some() {
            self.progress.set_awaited(self.progress.appended() - self.count as u64 - 1, false);
        }
        self.unsettled.pop_front()
    }

    #[inline(always)]
    fn fate(&self, outcome: LogOutcome, ticket: &Ticket, kind: Kind) -> Fate {
        let is_replicated = self.is_raft();
        match outcome {
            LogOutcome::Durable if kind == Kind::Discarded => Fate::Discarded(AckStatus::REPLICATED),
            LogOutcome::Durable if is_replicated => Fate::Processed(AckStatus::REPLICATED),
            LogOutcome::Durable => Fate::Processed(AckStatus::DURABLE),
            LogOutcome::Written => Fate::Processed(AckStatus::WRITTEN),
            LogOutcome::Refused => Fate::Lost(LostReason::LogRefused),
            LogOutcome::GivenUp if is_replicated && kind == Kind::OfTick => Fate::Lost(LostReason::LogRefused),
            // The nodes that forwarded the events resend them to the next leader.
            LogOutcome::GivenUp if is_replicated => Fate::Returned,
            LogOutcome::GivenUp if self.progress.is_spooled() => ticket.left_to_next_run(),
            LogOutcome::GivenUp => Fate::Lost(LostReason::LogDisk),
        }
    }
}
