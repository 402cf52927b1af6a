//! Options of a subscription.

use serde_json::{Map, Value, json};

use crate::error::Error;
use crate::types::{Class, Position};

/// Each subscription has a connection of its own, so that one that is not read does not delay others.
pub(crate) const SUB: u32 = 1;
const NAME_BYTES_MAX: usize = 64;

/// Where a subscription starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// With events that end from now on.
    Live,
    /// With the first record in the log.
    Earliest,
    /// With the last record in the log that matches.
    Latest,
    /// At this position, in its stream only.
    At(Position),
    /// With the first record logged at this time or later, in nanoseconds since the UNIX epoch.
    Time(u64),
}

/// Options of a subscription. The engine chooses what is not set.
#[derive(Clone, Debug)]
pub struct Subscription {
    filter: String,
    pub(crate) start: Start,
    classes: Vec<Class>,
    pub(crate) keeper: Keeper,
    resume_stream: Option<String>,
    /// Only this one is read.
    stream: Option<String>,
    pub(crate) takes_over: bool,
    pub(crate) max_in_flight: Option<u32>,
    /// Something was set that only groups have.
    is_for_group: bool,
    /// Further keys of the request.
    more: Map<String, Value>,
}

/// Where the position is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Keeper {
    Client,
    Durable(String),
    Group(String),
}

impl Subscription {
    /// Subscribes to topics that match `filter`: `+` stands for one level, and `#` at the end for all that follow.
    pub fn new(filter: &str) -> Self {
        Self {
            filter: filter.to_owned(),
            start: Start::Live,
            classes: Vec::new(),
            keeper: Keeper::Client,
            resume_stream: None,
            stream: None,
            takes_over: false,
            max_in_flight: None,
            is_for_group: false,
            more: Map::new(),
        }
    }

    pub fn start(self, start: Start) -> Self {
        Self { start, ..self }
    }

    pub fn classes(self, classes: &[Class]) -> Self {
        Self { classes: classes.to_vec(), ..self }
    }

    /// Makes the subscription durable: the engine keeps its position under this name of 1 to 64 letters, digits, `_`, `.` and `-`.
    pub fn durable(self, name: &str) -> Self {
        Self { keeper: Keeper::Durable(name.to_owned()), ..self }
    }

    /// Joins a group: the engine keeps the position under this name, and its members share the events.
    pub fn group(self, name: &str) -> Self {
        Self { keeper: Keeper::Group(name.to_owned()), ..self }
    }

    /// For a group: sends the events of a topic to one member, in order.
    pub fn by_topic(self) -> Self {
        Self { is_for_group: true, ..self }.with("key", "topic".into())
    }

    /// Sets the largest number of delivered events that are not done.
    pub fn max_in_flight(self, count: u32) -> Self {
        Self { max_in_flight: Some(count), ..self }.with("max_in_flight", count.into())
    }

    /// For a group: sets the time after which an event that is not done is redelivered.
    pub fn ack_wait_ms(self, milliseconds: u32) -> Self {
        Self { is_for_group: true, ..self }.with("ack_wait_ms", milliseconds.into())
    }

    /// For a group: sets the number of deliveries after which an event goes to the dead letter queue.
    pub fn max_deliveries(self, count: u32) -> Self {
        Self { is_for_group: true, ..self }.with("max_deliveries", count.into())
    }

    /// Makes the engine disconnect a live subscriber that does not read, instead of dropping events.
    pub fn disconnect_when_slow(self) -> Self {
        self.with("slow", "disconnect".into())
    }

    /// Names the stream with the subscription's topics, in which it resumes after a broken connection. Only engines without the feature
    /// `resume` need this.
    pub fn resume_stream(self, stream: &str) -> Self {
        Self { resume_stream: Some(stream.to_owned()), ..self }
    }

    /// Subscribes only to events in this stream of `storage.streams`. A new durable name or group keeps it.
    pub fn stream(self, stream: &str) -> Self {
        Self { stream: Some(stream.to_owned()), ..self }.with("stream", stream.into())
    }

    /// Takes the durable name from another connection, which the engine closes. Applies only to this subscription's first connection.
    pub fn take_over(self) -> Self {
        Self { takes_over: true, ..self }
    }

    fn with(mut self, key: &str, value: Value) -> Self {
        self.more.insert(key.to_owned(), value);
        self
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        let is_name = |name: &str| {
            (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_letter) && !name.starts_with('.')
        };
        let complaint = match &self.keeper {
            Keeper::Durable(name) | Keeper::Group(name) if !is_name(name) => {
                format!(
                    "{name:?} is no name: 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.` and `-`, the first no dot"
                )
            }
            Keeper::Client | Keeper::Durable(_) if self.is_for_group => {
                "by_topic, ack_wait_ms and max_deliveries are for groups: name the group".into()
            }
            Keeper::Client if self.max_in_flight.is_some() => {
                "max_in_flight bounds what is delivered and not done: name a durable subscription or a group".into()
            }
            Keeper::Client | Keeper::Group(_) if self.takes_over => "take_over is for a durable name: name it".into(),
            _ => match (&self.start, &self.stream) {
                (Start::At(at), Some(stream)) if at.stream != *stream => {
                    format!("the start is a position of stream {:?}, not of {stream:?}", at.stream)
                }
                _ => return Ok(()),
            },
        };
        Err(Error::Usage(complaint))
    }

    pub(crate) fn is_kept_by_engine(&self) -> bool {
        self.keeper != Keeper::Client
    }

    /// Whether this client keeps the position.
    pub(crate) fn is_logged(&self) -> bool {
        (self.start != Start::Live || self.stream.is_some()) && !self.is_kept_by_engine()
    }

    /// The stream in which a logged subscription resumes at an older engine, if the user has named one.
    pub(crate) fn logged_stream(&self) -> Option<&str> {
        match (&self.start, &self.stream) {
            (Start::At(position), _) => Some(&position.stream),
            (_, Some(stream)) => Some(stream),
            _ => self.resume_stream.as_deref(),
        }
    }

    pub(crate) fn payload(&self, start: &Start) -> Value {
        let mut payload = self.more.clone();
        payload.insert("sub".into(), SUB.into());
        payload.insert("filter".into(), self.filter.clone().into());
        let start = match start {
            Start::Live => "live".into(),
            Start::Earliest => "earliest".into(),
            Start::Latest => "latest".into(),
            Start::At(at) => json!({"epoch": at.epoch, "offset": at.offset, "stream": at.stream}),
            Start::Time(time_ns) => json!({"time_ns": time_ns}),
        };
        payload.insert("start".into(), start);
        if !self.classes.is_empty() {
            let names: Vec<&str> = self.classes.iter().map(|class| class.as_str()).collect();
            payload.insert("classes".into(), names.into());
        }
        match &self.keeper {
            Keeper::Client => None,
            Keeper::Durable(name) => payload.insert("durable".into(), name.clone().into()),
            Keeper::Group(name) => payload.insert("group".into(), name.clone().into()),
        };
        payload.into()
    }
}
