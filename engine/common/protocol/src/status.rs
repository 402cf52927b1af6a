//! Ack status codes.

use std::borrow::Cow;

/// Status flag that marks the event as a duplicate. The remaining bits hold the original event's status.
pub const STATUS_DUPLICATE: u8 = 0x80;

/// The outcome of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Status {
    /// The event has been written to the event log and synced to disk.
    Durable = 1,
    /// The event has been written to the event log but not synced, because the sync policy is `never`.
    Written = 2,
    /// The handler has processed the event, which is not logged.
    Processed = 3,
    /// The event is in the dead letter queue.
    DeadLettered = 4,
    /// The event was lost, and can be published again.
    Lost = 5,
}

impl Status {
    /// All statuses, ordered by code.
    pub const ALL: [Self; 5] = [Self::Durable, Self::Written, Self::Processed, Self::DeadLettered, Self::Lost];

    /// Returns the status with this code, or `None` if the code is unknown.
    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|status| *status as u8 == number)
    }

    /// Returns the name that the commands and the gateway print.
    pub const fn as_str(self) -> &'static str {
        ["durable", "written", "processed", "dead_lettered", "lost"][self as usize - 1]
    }

    fn reasons(self) -> &'static [&'static str] {
        match self {
            Self::Durable => &["replicated"],
            Self::Written | Self::Processed => &[],
            Self::DeadLettered => &[
                "rejected",
                "retries_exhausted",
                "retry_overflow",
                "handler_panic",
                "link_full",
                "shed_dropping",
                "shed_emergency",
                "consumer",
                "no_quorum",
            ],
            Self::Lost => &[
                "shed_over_budget",
                "dead_letter_link_full",
                "forgotten",
                "log_refused",
                "dead_letter_disk",
                "log_disk",
                "not_allowed",
            ],
        }
    }

    /// Returns the name of a reason code. An unknown code is formatted as `reason N`. Returns `None` for code 0.
    pub fn reason(self, code: u8) -> Option<Cow<'static, str>> {
        let known = usize::from(code).checked_sub(1)?;
        let newer = || Cow::Owned(format!("reason {code}"));
        Some(self.reasons().get(known).map_or_else(newer, |name| Cow::Borrowed(*name)))
    }
}
