//! Statuses in acks.

use std::borrow::Cow;

/// Bit in a status byte: the event is a duplicate, and the status is that of its first copy.
pub const STATUS_DUPLICATE: u8 = 0x80;

/// The outcome of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Status {
    /// It is in the event log, and synced.
    Durable = 1,
    /// It is in the event log, whose sync policy is `never`.
    Written = 2,
    /// Its handler has returned; it is not logged.
    Processed = 3,
    /// It is in the dead letter queue.
    DeadLettered = 4,
    /// It is lost, and may be published again.
    Lost = 5,
}

impl Status {
    /// All statuses, in the order of their codes.
    pub const ALL: [Self; 5] = [Self::Durable, Self::Written, Self::Processed, Self::DeadLettered, Self::Lost];

    /// Returns the status with this code, or `None` if this version does not know it.
    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|status| *status as u8 == number)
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

    /// Returns the name of a reason code, or its number if this version does not know it. Code 0 means no reason.
    pub fn reason(self, code: u8) -> Option<Cow<'static, str>> {
        let known = usize::from(code).checked_sub(1)?;
        let newer = || Cow::Owned(format!("reason {code}"));
        Some(self.reasons().get(known).map_or_else(newer, |name| Cow::Borrowed(*name)))
    }
}
