//! Load shedding rules, which determine the events that are dead-lettered in each overload state.

use eventstream_core::frame::{FLAG_SUMMARY, Priority};
use eventstream_core::memory::Event;
use eventstream_core::runtime::State;
use eventstream_metrics::DeadLetterReason;

/// The load shedding rule of an overload state.
#[derive(Clone, Copy)]
pub(super) struct Shedding {
    below: Priority,
    pub(super) reason: DeadLetterReason,
}

impl Shedding {
    pub(super) const fn of(state: State) -> Option<Self> {
        match state {
            State::Dropping => Some(Self { below: Priority::Medium, reason: DeadLetterReason::ShedDropping }),
            State::Emergency => Some(Self { below: Priority::Critical, reason: DeadLetterReason::ShedEmergency }),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn hits(self, event: &Event) -> bool {
        event.shape().priority() < self.below && !event.shape().has(FLAG_SUMMARY)
    }
}
