//! Subscriptions from the process that embeds the engine. They use a socket pair instead of a TCP connection, and
//! otherwise work like any other subscription.

mod error;
mod events;
mod incoming;

use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::frame::Class;
use eventstream_storage::Position;
use serde_json::{Map, Value, json};

pub use self::error::SubscribeError;
pub use self::events::{Events, EventsHandle};
use self::incoming::Incoming;
use super::client_request::SUBSCRIBE;
use super::client_request::{self, ClientRequest, Notices};
use super::link::{Message, SubscriptionLink};
use super::write_lock::WriteLock;

/// The first connection key for in-process subscribers, above all keys of TCP connections.
const LOCAL: u64 = 1 << 32;
static NEXT: AtomicU64 = AtomicU64::new(LOCAL);
const SUB: u32 = 0;

/// Describes which events to receive, and where to start.
///
/// By default, a new durable subscription or group starts at the oldest record in the event log. Any other subscription
/// receives only the events that complete after it was created.
#[derive(Clone, Debug)]
pub struct Subscription {
    filter: String,
    classes: Option<[bool; 3]>,
    /// The keys of the equivalent `$esc/subscribe` request, other than the filter and classes.
    more: Map<String, Value>,
}

impl Subscription {
    /// Subscribes to the topics that match `filter`. `+` matches one level, and a trailing `#` matches all remaining
    /// levels.
    pub fn to(filter: impl Into<String>) -> Self {
        Self { filter: filter.into(), classes: None, more: Map::new() }
    }

    /// Limits the subscription to events of these classes.
    pub fn classes(mut self, classes: impl IntoIterator<Item = Class>) -> Self {
        let mut wanted = [false; 3];
        classes.into_iter().for_each(|class| wanted[class as usize] = true);
        self.classes = Some(wanted);
        self
    }

    /// Receives only events whose JSON payload matches `filter`, such as `severity <= err`. An invalid filter is
    /// refused with the code `bad_where`.
    pub fn where_(self, filter: impl Into<String>) -> Self {
        self.with("where", filter.into())
    }

    /// Starts at the oldest record in the event log.
    pub fn from_earliest(self) -> Self {
        self.with("start", "earliest")
    }

    /// Starts with the events that complete from now on.
    pub fn from_now(self) -> Self {
        self.with("start", "live")
    }

    /// Starts at the last matching record in the event log.
    pub fn from_latest(self) -> Self {
        self.with("start", "latest")
    }

    /// Starts at `position` in `stream`. Every logged event carries its position. Topics that are not assigned to a
    /// stream are in the stream `default`.
    pub fn from_position(self, stream: impl Into<String>, position: Position) -> Self {
        let Position { epoch, offset } = position;
        self.with("start", json!({"stream": stream.into(), "epoch": epoch, "offset": offset}))
    }

    /// Starts at the first record at or after `time_ns`, in nanoseconds since the Unix epoch.
    pub fn from_time(self, time_ns: u64) -> Self {
        self.with("start", json!({ "time_ns": time_ns }))
    }

    /// Limits the subscription to one stream of the event log. A new durable subscription or group stays bound to that
    /// stream.
    pub fn stream(self, name: impl Into<String>) -> Self {
        self.with("stream", name.into())
    }

    /// Makes the subscription durable. The engine stores its position under `name`, even across restarts, and
    /// redelivers events that are not [acknowledged](Events::done). The start position applies only if the name is new.
    pub fn durable(self, name: impl Into<String>) -> Self {
        self.with("durable", name.into())
    }

    /// Joins the consumer group `name`. A group is like a durable subscription with several members, in this process or
    /// over TCP. Each event is delivered to one member.
    pub fn group(self, name: impl Into<String>) -> Self {
        self.with("group", name.into())
    }

    /// Takes over the durable subscription from its current subscriber.
    pub fn take_over(self) -> Self {
        self.with("take_over", true)
    }

    /// Sets the maximum number of unacknowledged events for a durable subscription or group member. The default is
    /// 1024.
    pub fn max_in_flight(self, events: u32) -> Self {
        self.with("max_in_flight", events)
    }

    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.more.insert(key.to_owned(), value.into());
        self
    }

    /// Builds and parses the request that a TCP client would send, so that the same validation applies.
    fn request(self) -> Result<ClientRequest, SubscribeError> {
        let Self { filter, classes, mut more } = self;
        more.insert("sub".into(), SUB.into());
        more.insert("filter".into(), filter.into());
        let named = |classes: [bool; 3]| Class::ALL.into_iter().filter(move |class| classes[*class as usize]);
        let names: Vec<&str> = classes.into_iter().flat_map(named).map(Class::as_str).collect();
        if !names.is_empty() {
            more.insert("classes".into(), names.into());
        }
        let request = client_request::read(SUBSCRIBE, Value::Object(more).to_string().as_bytes());
        let mut request = request.ok_or(SubscribeError::Ended)?.map_err(|(_, refusal)| refusal)?;
        if let ClientRequest::Subscribe(subscribe) = &mut request {
            // Unlike a TCP client, a local subscriber may pass an empty class list, which matches nothing.
            subscribe.classes = classes;
        }
        Ok(request)
    }
}

/// An event delivered to a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivered {
    /// Topic that the event was published to.
    pub topic: String,
    /// Copy of the event's payload.
    pub payload: Vec<u8>,
    /// Class that the engine assigned to the event.
    pub class: Class,
    /// Event id used for deduplication. `None` if the event has no id.
    pub id: Option<[u8; 16]>,
    /// The time at which the event was sent, in nanoseconds since the Unix epoch on the sender's clock.
    pub sent_time_ns: Option<u64>,
    /// The time at which the engine received the event, in nanoseconds since the Unix epoch.
    pub received_ns: u64,
    /// The event's position in its stream, or `None` if it is not logged.
    pub position: Option<Position>,
}

/// An item that a subscription yields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An event that matches the subscription.
    Event(Delivered),
    /// A range of records that the stream no longer has.
    Gap {
        /// Name of the stream.
        stream: String,
        /// Offset of the first missing record.
        from: u64,
        /// Offset just past the last missing record.
        to: u64,
    },
    /// The number of events that were dropped because they were not read in time.
    Dropped(u64),
}

/// Creates a subscription, and blocks until the engine has accepted it.
pub fn subscribe(link: &SubscriptionLink, wanted: Subscription) -> Result<Events, SubscribeError> {
    let request = wanted.request()?;
    let socket = |error: std::io::Error| SubscribeError::Socket(format!("cannot create a socket pair: {error}"));
    let (ours, theirs) = UnixStream::pair().map_err(socket)?;
    let connection = NEXT.fetch_add(1, Ordering::Relaxed);
    let handle = EventsHandle::new(link.clone(), connection, ours.try_clone().map_err(socket)?);
    link.send_surely(Message::Opened { connection, socket: theirs.into(), turn: WriteLock::default() });
    link.send_surely(Message::Announced { connection, notices: Notices { taken_over: true, heartbeat: false } });
    link.send_surely(Message::Requested { connection, at_byte: 0, request: Ok(request) });
    let mut events = Events::new(Incoming::new(ours), handle);
    events.accepted()?;
    Ok(events)
}
