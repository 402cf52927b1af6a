//! Records the outcome of a worker's events: counts it, settles the event's claim, and acknowledges it.
//!
//! - **Invariant**: these three always agree. Only an event that is stored or complete keeps its id claimed.

use eventstream_core::acks::{AckRequest, AckStatus};
use eventstream_core::dedup::{ClaimToken, Claimer, DedupTable};
use eventstream_core::frame::Class;
use eventstream_core::memory::{Event, Frames};
use eventstream_dispatch::DroppedEvents;
use eventstream_metrics::{Counter, Counters, LostReason};

use super::acks::{Acks, Duplicate, Original, returned_status};

/// Consecutive events that wait for their outcome. An event with a claim or an ack request has a ticket of its own.
pub(super) struct Ticket {
    pub count: u32,
    pub token: Option<ClaimToken>,
    pub request: Option<AckRequest>,
}

impl Ticket {
    pub const fn bare(count: u32) -> Self {
        Self { count, token: None, request: None }
    }

    pub const fn is_bare(&self) -> bool {
        self.token.is_none() && self.request.is_none()
    }

    /// Returns the fate of events that a restart leaves to the next run. A client that waits for an ack resends its own.
    pub const fn left_to_next_run(&self) -> Fate {
        if self.request.is_some() { Fate::Returned } else { Fate::HandedOver }
    }
}

/// The outcome of an event that is neither a duplicate nor a dead letter.
#[derive(Clone, Copy)]
pub(super) enum Fate {
    Processed(AckStatus),
    Discarded(AckStatus),
    /// The next run gets the event from a spool.
    HandedOver,
    /// The event's sender resends it to the next run or the next leader.
    Returned,
    Lost(LostReason),
}

pub(super) struct Outcomes {
    pub class: Class,
    pub counters: Counters,
    pub claimer: Option<Claimer>,
    pub acks: Acks,
    pub duplicates: Option<Box<DroppedEvents>>,
}

impl Outcomes {
    #[inline]
    pub fn ticket(&self, event: &Event, token: Option<ClaimToken>, frames: &Frames) -> Ticket {
        Ticket { count: event.count() as u32, token, request: self.acks.request(event, frames) }
    }

    #[inline]
    pub fn record(&mut self, Ticket { count, token, request }: Ticket, fate: Fate) {
        let (counter, status) = match fate {
            Fate::Processed(status) => (Counter::processed(self.class), status),
            Fate::Discarded(status) => (Counter::EVENTS_DISCARDED, status),
            Fate::HandedOver => (Counter::EVENTS_HANDED_OVER, AckStatus::RETURNED),
            Fate::Returned => (Counter::EVENTS_RETURNED, request.as_ref().map_or(AckStatus::RETURNED, returned_status)),
            Fate::Lost(reason) => (Counter::lost(reason), AckStatus::lost(reason)),
        };
        self.counters.add(counter, count.into());
        match fate {
            // A resend is treated as new.
            Fate::Returned | Fate::Lost(_) => self.settle(token, DedupTable::release),
            _ => self.settle(token, DedupTable::finish),
        }
        self.acks.acknowledge(request, status);
    }

    #[inline]
    pub fn settle(&self, token: Option<ClaimToken>, how: impl FnOnce(&DedupTable, ClaimToken)) {
        if let (Some(token), Some(claimer)) = (token, &self.claimer) {
            how(&claimer.table, token);
        }
    }

    /// Counts a duplicate, and acknowledges it once its original has an outcome.
    pub fn record_duplicate(&mut self, event: &Event, original: Original, frames: &Frames) {
        self.counters.add(Counter::DUPLICATE, 1);
        if let Some(duplicates) = &mut self.duplicates {
            duplicates.count(event, frames.input(event), frames, frames.arrival_ns(event));
        }
        if let Some(claimer) = &self.claimer
            && let Some(request) = self.acks.request(event, frames)
            && let Some(key) = claimer.key(event, frames)
        {
            let done = self.acks.success_of(frames.view(event).topic_bytes());
            self.acks.duplicate(Duplicate { key, original, request, done }, &claimer.table);
        }
    }
}
