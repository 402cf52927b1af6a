//! Event, notice and acknowledgement types.

use std::borrow::Cow;

pub use eventstream_protocol::{Class, Priority, Status};

/// The acknowledgement of one published event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acknowledgement {
    pub id: [u8; 16],
    pub status: Status,
    pub reason: Option<Cow<'static, str>>,
    /// Whether the engine had already seen this id. If so, the status is the outcome of the first copy.
    pub is_duplicate: bool,
}

impl Acknowledgement {
    /// Returns whether the event succeeded, meaning that its status is `Durable`, `Written` or `Processed`.
    pub fn is_ok(&self) -> bool {
        self.status <= Status::Processed
    }
}

/// An event or a notice received by a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    Event(Event),
    /// Events that are no longer in the log.
    Gap(Gap),
    /// Number of live events that the engine dropped because they were not read in time.
    Dropped(u64),
    /// The subscription resumed after a reconnect, and events may have been missed. This happens to live subscriptions,
    /// and to subscriptions that were reading another node's local log. It also happens if the engine truncated its log
    /// after a crash, in which case `is_truncated` is set.
    Reconnected {
        is_truncated: bool,
    },
}

/// An event received by a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub topic: String,
    pub payload: Vec<u8>,
    pub id: Option<[u8; 16]>,
    /// Time at which the event was sent, by the publisher's clock, in nanoseconds.
    pub sent_time_ns: Option<u64>,
    pub priority: Priority,
    pub class: Class,
    /// Delivery attempt number, starting at 1.
    pub delivery_count: u8,
    pub node: u16,
    pub epoch: u32,
    /// The event's offset within its epoch of the log. `None` if the event is not logged.
    pub offset: Option<u64>,
    /// Time at which the engine received the event, in nanoseconds. A logged event has it to the millisecond.
    pub received_time_ns: u64,
    /// The subscription number. For a durable or group subscription, the number changes when the client reconnects to a
    /// different log or the name is moved, so that a late ack cannot apply to the wrong delivery.
    pub sub: u32,
}

/// Where a [`Session`](crate::Session) has started in one stream of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStart {
    pub name: String,
    /// The epoch and offset of the first event, unless the subscription's start always leads to the same one.
    pub next: Option<(u32, u64)>,
    /// Whether the stream's positions are valid on all nodes of a cluster.
    pub is_replicated: bool,
    /// Whether recovery has removed the record at the requested position.
    pub is_truncated: bool,
}

/// A range of offsets (`start..end`) that is no longer in the log.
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
