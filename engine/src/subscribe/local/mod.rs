//! Subscriptions of the process that the engine runs in: a socket pair takes the place of a connection, and everything else is as for
//! others.

mod error;
mod events;
mod incoming;

use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Map, Value, json};

pub use self::error::SubscribeError;
pub use self::events::{Events, EventsHandle};
use self::incoming::Incoming;
use super::client_request::{self, ClientRequest, Notices};
use super::link::{Message, SubscriptionLink};
use super::request::{Request, SUBSCRIBE};
use super::write_lock::WriteLock;
use crate::frame::Class;
use crate::storage::Position;

/// Keys above those of connections over TCP.
const LOCAL: u64 = 1 << 32;
static NEXT: AtomicU64 = AtomicU64::new(LOCAL);
const SUB: u32 = 0;

/// Which events are wanted, and from where on.
///
/// Without a log, and by default, it begins with what ends from now on.
#[derive(Clone, Debug)]
pub struct Subscription {
    filter: String,
    classes: Option<[bool; 3]>,
    /// As a client over TCP would ask, but for the classes.
    more: Map<String, Value>,
}

impl Subscription {
    /// Events whose topics match: `+` stands for one level, `#` at the end for all that follow.
    pub fn to(filter: impl Into<String>) -> Self {
        Self { filter: filter.into(), classes: None, more: Map::new() }
    }

    /// Only events of these classes.
    pub fn classes(mut self, classes: impl IntoIterator<Item = Class>) -> Self {
        let mut wanted = [false; 3];
        classes.into_iter().for_each(|class| wanted[class as usize] = true);
        self.classes = Some(wanted);
        self
    }

    /// From the oldest record that the event log keeps.
    pub fn from_earliest(self) -> Self {
        self.with("start", "earliest")
    }

    /// From the last record in the event log that matches.
    pub fn from_latest(self) -> Self {
        self.with("start", "latest")
    }

    /// From a position of a stream, which is part of each logged event; `default` is the stream of topics that no other has.
    pub fn from_position(self, stream: impl Into<String>, position: Position) -> Self {
        let Position { epoch, offset } = position;
        self.with("start", json!({"stream": stream.into(), "epoch": epoch, "offset": offset}))
    }

    /// From the first record that is not older; nanoseconds since the UNIX epoch.
    pub fn from_time(self, time_ns: u64) -> Self {
        self.with("start", json!({ "time_ns": time_ns }))
    }

    /// Only events in this stream of the event log. A new durable name or group keeps it.
    pub fn stream(self, name: impl Into<String>) -> Self {
        self.with("stream", name.into())
    }

    /// Lets the engine keep the position under this name, also over restarts: events that are not [done](Events::done) are delivered
    /// again. The start counts only for a new name.
    pub fn durable(self, name: impl Into<String>) -> Self {
        self.with("durable", name.into())
    }

    /// The same for several members, in this process or over TCP: each event goes to one of them.
    pub fn group(self, name: impl Into<String>) -> Self {
        self.with("group", name.into())
    }

    /// Takes the durable name from the subscriber that has it.
    pub fn take_over(self) -> Self {
        self.with("take_over", true)
    }

    /// How many events of a durable name or a group may be delivered here and not done. Default: 1024.
    pub fn max_in_flight(self, events: u32) -> Self {
        self.with("max_in_flight", events)
    }

    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.more.insert(key.to_owned(), value.into());
        self
    }

    /// The request that a client would send: so that the same rules hold.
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
        if let ClientRequest::Released(Request::Subscribe(subscribe)) | ClientRequest::TakeOver(subscribe) =
            &mut request
        {
            // No class at all is a subscription to nothing.
            subscribe.classes = classes;
        }
        Ok(request)
    }
}

/// An event that was subscribed.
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
    /// Nanoseconds since the UNIX epoch, by the sender's clock.
    pub sent_time_ns: Option<u64>,
    /// Nanoseconds since the UNIX epoch.
    pub received_ns: u64,
    /// Where it is in its stream of the log; `None`: in none.
    pub position: Option<Position>,
}

/// What comes out of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An event that matches the subscription.
    Event(Delivered),
    /// Records of a stream that are not kept any more: from `from` on, before `to`.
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

/// Subscribes, and returns when the engine has accepted.
pub(crate) fn subscribe(link: &SubscriptionLink, wanted: Subscription) -> Result<Events, SubscribeError> {
    let request = wanted.request()?;
    let socket = |error: std::io::Error| SubscribeError::Socket(format!("a socket pair: {error}"));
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
