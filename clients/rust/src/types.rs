//! Types of events, notices and acknowledgements.

use std::borrow::Cow;

/// Decides the class of topics without an entry in the configuration, and what is shed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Priority {
    Batch = 0,
    Low = 1,
    Medium = 2,
    High = 3,
    Critical = 4,
}

impl Priority {
    pub const ALL: [Self; 5] = [Self::Batch, Self::Low, Self::Medium, Self::High, Self::Critical];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Batch => "batch",
            Self::Low => "low",
            Self::Medium => "medium",
            Self::High => "high",
            Self::Critical => "critical",
        }
    }

    /// 5 to 7 are taken as critical.
    pub(crate) fn from_wire(bits: u8) -> Self {
        Self::ALL[usize::from(bits).min(4)]
    }
}

/// The class of an event, which decides how the engine handles it. Realtime events are never logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Class {
    Realtime = 0,
    Transactional = 1,
    Batch = 2,
}

impl Class {
    pub const ALL: [Self; 3] = [Self::Realtime, Self::Transactional, Self::Batch];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Realtime => "realtime",
            Self::Transactional => "transactional",
            Self::Batch => "batch",
        }
    }
}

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
    pub const ALL: [Self; 5] = [Self::Durable, Self::Written, Self::Processed, Self::DeadLettered, Self::Lost];

    pub(crate) fn from_wire(number: u8) -> Option<Self> {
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

    /// The name of a reason, or its number if this client does not know it.
    pub(crate) fn reason(self, code: u8) -> Option<Cow<'static, str>> {
        let known = usize::from(code).checked_sub(1)?;
        let newer = || Cow::Owned(format!("reason {code}"));
        Some(self.reasons().get(known).map_or_else(newer, |name| Cow::Borrowed(*name)))
    }
}

/// The acknowledgement of one published event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    pub id: [u8; 16],
    pub status: Status,
    pub reason: Option<Cow<'static, str>>,
    /// Whether the engine had this id already. The status is then the outcome of the first copy.
    pub is_duplicate: bool,
}

impl Acknowledgement {
    /// Whether the event was processed: durable, written or processed.
    pub fn is_ok(&self) -> bool {
        self.status <= Status::Processed
    }
}

/// An event or a notice of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    Event(Event),
    /// Events that are no longer in the log.
    Gap(Gap),
    /// Number of live events that the engine dropped because they were not read in time.
    Dropped(u64),
    /// The subscription resumed after a broken connection, and events may be missing here: because it is live, or because the engine had cut off
    /// the end of its log after a crash (`is_truncated`).
    Reconnected {
        is_truncated: bool,
    },
}

/// One event of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub topic: String,
    pub payload: Vec<u8>,
    pub id: Option<[u8; 16]>,
    /// By the publisher's clock.
    pub sent_time_ns: Option<u64>,
    pub priority: Priority,
    pub class: Class,
    /// Number of this delivery; 1 for the first.
    pub delivery_count: u8,
    pub node: u16,
    pub epoch: u32,
    /// Offset in the log, together with the epoch. `None` if the event is not logged.
    pub offset: Option<u64>,
    /// By the engine's clock, which it reads once for all that it finds: a little early for the last of them.
    pub received_time_ns: u64,
    pub sub: u32,
}

/// Offsets from `start` up to, but not including, `end` are no longer in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    pub stream: String,
    pub epoch: u32,
    pub start: u64,
    pub end: u64,
    pub count: u64,
}

/// A position in one stream of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub stream: String,
    pub epoch: u32,
    pub offset: u64,
}
