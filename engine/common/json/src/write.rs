//! Writes events, log records and notices.

use std::borrow::Cow;

use base64::display::Base64Display;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use eventstream_client::{Class, Delivery, Event, Gap, Priority};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use crate::Id;

/// An event whose payload is in `payload` if it is UTF-8, and otherwise in `payload_base64`.
#[derive(Debug, Default, Serialize)]
pub struct EventLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<&'a str>,
    topic: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    class: Option<Class>,
    priority: Option<Priority>,
    id: Option<Id>,
    sent_time_ns: Option<u64>,
    received_time_ns: u64,
    epoch: Option<u32>,
    offset: Option<u64>,
    /// The delivery attempt, starting at 1.
    delivery: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rejection: Option<&'a str>,
}

impl<'a> EventLine<'a> {
    /// `position` is the epoch and the offset of a logged event.
    #[inline]
    pub fn new(topic: &'a str, bytes: &'a [u8], received_time_ns: u64, position: Option<(u32, u64)>) -> Self {
        let (payload, (epoch, offset)) = (str::from_utf8(bytes).ok(), position.unzip());
        let payload_base64 = payload.is_none().then(|| BASE64_STANDARD.encode(bytes));
        Self { topic, payload, payload_base64, received_time_ns, epoch, offset, ..Self::default() }
    }

    pub fn with_id(self, id: Option<[u8; 16]>) -> Self {
        Self { id: id.map(Id), ..self }
    }
}

impl<'a> From<&'a Event> for EventLine<'a> {
    #[inline]
    fn from(event: &'a Event) -> Self {
        let position = event.offset.map(|offset| (event.epoch, offset));
        Self {
            class: Some(event.class),
            priority: Some(event.priority),
            id: event.id.map(Id),
            sent_time_ns: event.sent_time_ns,
            delivery: Some(event.delivery_count),
            ..Self::new(&event.topic, &event.payload, event.received_time_ns, position)
        }
    }
}

impl<'a> From<&'a RecordLine<'_>> for EventLine<'a> {
    fn from(record: &'a RecordLine<'_>) -> Self {
        let received_time_ns = record.arrival_ns.unwrap_or(record.time_ns);
        Self {
            stream: record.stream.as_deref(),
            class: Some(record.class),
            priority: record.priority,
            id: record.id,
            sent_time_ns: record.sent_time_ns,
            queue: record.queue.as_deref(),
            reason: record.reason.as_deref(),
            rejection: record.rejection.as_deref(),
            ..Self::new(&record.topic, &record.payload, received_time_ns, Some((record.epoch, record.offset)))
        }
    }
}

/// A log record or a dead letter, with everything that is needed to restore it.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct RecordLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<Cow<'a, str>>,
    pub epoch: u32,
    pub offset: u64,
    /// Zero if unknown.
    pub time_ns: u64,
    pub class: Class,
    pub kind: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<Cow<'a, str>>,
    /// The reason that a consumer group member gave for rejecting the event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejection: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arrival_ns: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<LetterReference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// The frame header byte that holds the flags and the priority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub head: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<Id>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_time_ns: Option<u64>,
    pub topic: Cow<'a, str>,
    #[serde(serialize_with = "as_base64")]
    pub payload: Cow<'a, [u8]>,
    /// The queue that holds a dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<Cow<'a, str>>,
}

/// The position of the dead letter that a record refers to.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LetterReference {
    pub queue: String,
    pub epoch: u32,
    pub offset: u64,
}

fn as_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&Base64Display::new(bytes, &BASE64_STANDARD))
}

/// Returns an event or a notice about missing events, with its keys in alphabetical order.
pub fn delivery_json(delivery: &Delivery) -> Value {
    match delivery {
        Delivery::Event(event) => json!(EventLine::from(event)),
        Delivery::Gap(Gap { stream, epoch, start, end, count }) => {
            json!({"gap": {"stream": stream, "epoch": epoch, "from": start, "to": end, "count": count}})
        }
        Delivery::Dropped(count) => json!({"dropped": count}),
        Delivery::Reconnected { is_truncated } => json!({"reconnected": {"truncated": is_truncated}}),
    }
}
