//! Types of events, notices and acknowledgements.

use std::borrow::Cow;

pub use eventstream_protocol::{Class, Priority, Status};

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
    /// The subscription resumed after a broken connection, and events may be missing here: because it is live, because it read a stream of
    /// another node's own log, or because the engine had cut off the end of its log after a crash (`is_truncated`).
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
