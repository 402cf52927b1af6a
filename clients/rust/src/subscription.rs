//! Subscription options.

use eventstream_protocol::check_durable_name;
use serde_json::{Map, Value, json};

use crate::error::Error;
use crate::types::{Class, Position};

/// The subscription id, which is a constant because each subscription has its own connection. Separate connections keep
/// a slow subscription from delaying the others.
pub(crate) const SUB: u32 = 1;
const NAME_BYTES_MAX: usize = 64;

/// Where a subscription starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Start with events that complete from now on.
    Live,
    /// Start at the first record in the log.
    Earliest,
    /// Start at the last matching record in the log.
    Latest,
    /// Start at this position, and read only its stream.
    At(Position),
    /// Start at the first record logged at or after this time, in nanoseconds since the UNIX epoch.
    Time(u64),
}

/// Options for a subscription. The engine's defaults apply to options that are not set.
#[derive(Clone, Debug)]
pub struct Subscription {
    filter: String,
    start: Option<Start>,
    classes: Vec<Class>,
    pub(crate) position_owner: PositionOwner,
    /// The only stream to read, if set.
    stream: Option<String>,
    pub(crate) takes_over: bool,
    pub(crate) max_in_flight: Option<u32>,
    /// Additional keys for the subscribe request.
    more: Map<String, Value>,
}

/// Where the subscription's position is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PositionOwner {
    Client,
    Durable(String),
    Group(String),
}

impl Subscription {
    /// Subscribes to topics that match `filter`. `+` matches one level, and a trailing `#` matches all remaining
    /// levels.
    pub fn new(filter: &str) -> Self {
        Self {
            filter: filter.to_owned(),
            start: None,
            classes: Vec::new(),
            position_owner: PositionOwner::Client,
            stream: None,
            takes_over: false,
            max_in_flight: None,
            more: Map::new(),
        }
    }

    /// Continues at these positions, each of which is the next event in its stream. Other streams begin at the start,
    /// which must not be [`Start::Live`] unless a stream is set.
    pub fn resume(self, positions: &[Position]) -> Self {
        self.with("resume", positions.iter().map(|at| (at.stream.clone(), json!([at.epoch, at.offset]))).collect())
    }

    /// Receives only events whose JSON payload matches `filter`, such as `severity <= err`. The engine evaluates the
    /// filter. Subscribing fails with the code `bad_where` if it is invalid.
    pub fn where_(self, filter: &str) -> Self {
        self.with("where", filter.into())
    }

    /// Sets where to start. By default, a new durable subscription or group starts at the earliest event, and any other
    /// subscription is live.
    pub fn start(self, start: Start) -> Self {
        Self { start: Some(start), ..self }
    }

    pub(crate) fn first_event(&self) -> &Start {
        self.start.as_ref().unwrap_or(if self.is_kept_by_engine() { &Start::Earliest } else { &Start::Live })
    }

    pub fn classes(self, classes: &[Class]) -> Self {
        Self { classes: classes.to_vec(), ..self }
    }

    /// Makes the subscription durable, so that the engine stores its position under `name`. The name must consist of 1
    /// to 64 letters, digits, `_`, `.` or `-`.
    pub fn durable(self, name: &str) -> Self {
        Self { position_owner: PositionOwner::Durable(name.to_owned()), ..self }
    }

    /// Joins a consumer group. The engine stores the position under `name`, and distributes events among the group's
    /// members.
    pub fn group(self, name: &str) -> Self {
        Self { position_owner: PositionOwner::Group(name.to_owned()), ..self }
    }

    /// Delivers all events of a topic to the same group member, in order. Valid only for consumer groups.
    pub fn by_topic(self) -> Self {
        self.with("key", "topic".into())
    }

    /// Sets the maximum number of events that may be delivered but not yet acked.
    pub fn max_in_flight(self, count: u32) -> Self {
        Self { max_in_flight: Some(count), ..self }.with("max_in_flight", count.into())
    }

    /// Sets the timeout after which an unacknowledged event is redelivered. Valid only for consumer groups.
    pub fn ack_wait_ms(self, milliseconds: u32) -> Self {
        self.with("ack_wait_ms", milliseconds.into())
    }

    /// Sets the number of delivery attempts after which an event goes to the dead letter queue. Valid only for consumer
    /// groups.
    pub fn max_deliveries(self, count: u32) -> Self {
        self.with("max_deliveries", count.into())
    }

    /// Makes the engine disconnect a live subscriber that falls behind, instead of dropping events.
    pub fn disconnect_when_slow(self) -> Self {
        self.with("slow", "disconnect".into())
    }

    /// Restricts the subscription to one stream from `storage.streams`. A new durable subscription or group stays bound
    /// to that stream.
    pub fn stream(self, stream: &str) -> Self {
        Self { stream: Some(stream.to_owned()), ..self }.with("stream", stream.into())
    }

    /// Takes over the durable subscription from another connection, which the engine then closes. Applies only to the
    /// first connection, not to reconnects.
    pub fn take_over(self) -> Self {
        Self { takes_over: true, ..self }
    }

    /// Requests the id of the run that wrote each event: see [`LogIds`](crate::LogIds). Valid only for durable
    /// subscriptions and consumer groups.
    pub fn with_runs(self) -> Self {
        self.with("runs", true.into())
    }

    /// Announces that this consumer holds events for up to this long before it acknowledges them, so that the engine
    /// does not report it as stalled. The ack timeout of a group still applies.
    pub fn hold_ms(self, hold_ms: u64) -> Self {
        self.with("hold_ms", hold_ms.into())
    }

    /// Identifies the gateway's bridge to the engine.
    #[doc(hidden)]
    pub fn bridge(self, claim: Value) -> Self {
        self.with("bridge", claim)
    }

    fn with(mut self, key: &str, value: Value) -> Self {
        self.more.insert(key.to_owned(), value);
        self
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let is_for_group = ["key", "ack_wait_ms", "max_deliveries"].iter().any(|key| self.more.contains_key(*key));
        let message = match &self.position_owner {
            PositionOwner::Durable(name) | PositionOwner::Group(name) if check_durable_name(name).is_err() => {
                format!(
                    "invalid name {name:?}: use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.` or `-`, and do \
                     not start with a dot"
                )
            }
            PositionOwner::Client | PositionOwner::Durable(_) if is_for_group => {
                "`by_topic`, `ack_wait_ms` and `max_deliveries` require a consumer group: set a group name".into()
            }
            PositionOwner::Client if self.max_in_flight.is_some() => {
                "max_in_flight limits unacknowledged events, so it requires a durable subscription or a group".into()
            }
            PositionOwner::Client | PositionOwner::Group(_) if self.takes_over => {
                "take_over requires a durable subscription: set a durable subscription name".into()
            }
            _ => match (self.first_event(), &self.stream) {
                (Start::At(at), Some(stream)) if at.stream != *stream => {
                    format!("the start position is in stream {:?}, but the subscription reads {stream:?}", at.stream)
                }
                _ => return Ok(()),
            },
        };
        Err(Error::Usage(message))
    }

    pub(crate) fn is_bridge(&self) -> bool {
        self.more.contains_key("bridge")
    }

    pub(crate) fn is_kept_by_engine(&self) -> bool {
        self.position_owner != PositionOwner::Client
    }

    /// Returns whether the subscription reads from the log at a position that the client tracks.
    pub(crate) fn is_logged(&self) -> bool {
        (*self.first_event() != Start::Live || self.stream.is_some()) && !self.is_kept_by_engine()
    }

    pub(crate) fn payload(&self) -> Value {
        let mut payload = self.more.clone();
        payload.insert("sub".into(), SUB.into());
        payload.insert("filter".into(), self.filter.clone().into());
        let start = match self.first_event() {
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
        match &self.position_owner {
            PositionOwner::Client => None,
            PositionOwner::Durable(name) => payload.insert("durable".into(), name.clone().into()),
            PositionOwner::Group(name) => payload.insert("group".into(), name.clone().into()),
        };
        payload.into()
    }
}
