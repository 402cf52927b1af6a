//! The JSON Lines record format that `export` writes and `import` reads.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use eventstream_client::wire;
use serde::{Deserialize, Serialize};

use super::time;
use crate::admin::EventLine;
use crate::frame::{Class, FLAG_ID, FLAG_TIME, FrameHeader, PRIORITY_MASK, Priority};
use crate::metrics::{DeadLetterReason, NO_QUORUM};
use crate::storage::format::{
    self, Kind, LetterQueue, REJECTION_BYTES_MAX, Record, RecordView, Reference, reason_of_letter,
};
use crate::text::escape::escaped;

/// One log record. `head` is the frame header byte that holds the flags and the priority.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Line {
    /// Set only by `export --all-streams`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    #[serde(default)]
    pub epoch: u32,
    #[serde(default)]
    pub offset: u64,
    #[serde(default)]
    pub time_ns: u64,
    pub class: String,
    #[serde(default = "event")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The reason that a consumer group member gave for rejecting the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejection: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival_ns: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Letter>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_time_ns: Option<u64>,
    pub topic: String,
    /// The payload, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// An alternative key for the base64 payload, as used by `tail --json` and `send --json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
}

/// A one-line summary of a dead letter, for listings.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
pub(crate) struct Row {
    queue: String,
    offset: u64,
    time_ns: u64,
    reason: String,
    class: String,
    payload_bytes: usize,
    topic: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rejection: Option<String>,
}

impl Row {
    pub fn of(queue: LetterQueue, letter: &RecordView<'_>) -> Self {
        Self {
            queue: queue.as_str().to_owned(),
            offset: letter.offset,
            time_ns: letter.time_ns,
            reason: reason_of_letter(letter).into_owned(),
            class: letter.class.as_str().to_owned(),
            payload_bytes: letter.event().payload().len(),
            topic: letter.event().topic().to_owned(),
            rejection: letter.rejection.map(str::to_owned),
        }
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { queue, offset, time_ns, reason, class, payload_bytes, topic, rejection } = self;
        let (time, topic) = (time::shown(*time_ns), escaped(topic.as_bytes()));
        let reason = escaped(reason.as_bytes());
        write!(f, "{queue:<6} {offset:>10}  {time}  {reason:<18} {class:<13} {payload_bytes:>8} bytes  {topic}")?;
        rejection.as_ref().map_or(Ok(()), |rejection| write!(f, "  {rejection:?}"))
    }
}

/// Converts a dead letter to JSON, including all fields and the payload.
pub(crate) fn whole(queue: LetterQueue, letter: &RecordView<'_>) -> serde_json::Result<serde_json::Value> {
    let mut value = serde_json::to_value(Line::of(letter))?;
    value["queue"] = queue.as_str().into();
    Ok(value)
}

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub(crate) struct Letter {
    pub queue: String,
    pub epoch: u32,
    pub offset: u64,
}

fn event() -> String {
    Kind::Event.as_str().to_owned()
}

impl Line {
    pub fn of(record: &RecordView<'_>) -> Self {
        let view = record.event();
        let head = record.frame.get(crate::frame::LENGTH_BYTES).copied();
        Self {
            stream: None,
            epoch: record.epoch,
            offset: record.offset,
            time_ns: record.time_ns,
            class: record.class.as_str().to_owned(),
            kind: record.kind.as_str().to_owned(),
            reason: (record.reason != 0).then(|| reason_of_letter(record).into_owned()),
            rejection: record.rejection.map(str::to_owned),
            arrival_ns: record.arrival_ns,
            reference: record.reference.map(|Reference { queue, epoch, offset }| Letter {
                queue: queue.as_str().to_owned(),
                epoch,
                offset,
            }),
            priority: head.map(|_| view.priority().as_str().to_owned()),
            head,
            id: view.id().map(|id| id.iter().map(|byte| format!("{byte:02x}")).collect()),
            sent_time_ns: view.sent_time_ns(),
            topic: view.topic().to_owned(),
            payload: Some(STANDARD.encode(view.payload())),
            payload_base64: None,
        }
    }

    fn payload(&self) -> Result<Vec<u8>, String> {
        let (key, text) = match (&self.payload, &self.payload_base64) {
            (Some(text), None) => ("payload", text),
            (None, Some(text)) => ("payload_base64", text),
            _ => {
                return Err(
                    "exactly one of `payload` and `payload_base64` is required, and its value must be base64; use \
                     --text to read `payload` as text"
                        .to_owned(),
                );
            }
        };
        STANDARD
            .decode(text)
            .map_err(|error| format!("{key} is not base64: {error}; use --text to read `payload` as text"))
    }

    /// Returns whether the payload is probably plain text that happens to be valid base64.
    ///
    /// This is assumed if the line was not written by `export` and the decoded payload is not valid UTF-8.
    pub fn looks_like_text(&self) -> bool {
        let is_exported = self.head.is_some() || self.payload.is_none();
        !is_exported && self.payload().is_ok_and(|payload| std::str::from_utf8(&payload).is_err())
    }

    /// Rebuilds the frame in its original wire format.
    pub fn frame(&self) -> Result<Vec<u8>, String> {
        let payload = self.payload()?;
        let priority = match &self.priority {
            None => Priority::Medium,
            Some(name) => {
                let named = Priority::ALL.into_iter().find(|priority| priority.as_str() == name);
                named.ok_or_else(|| format!("priority: `{name}` is not one of batch, low, medium, high, critical"))?
            }
        };
        let id = self.id.as_deref().map(parse_id).transpose()?;
        wire::check_topic(&self.topic).map_err(|error| format!("topic `{}`: {error}", self.topic.escape_debug()))?;
        let flags = self.head.unwrap_or_default() & !(PRIORITY_MASK | FLAG_ID | FLAG_TIME);
        let header = FrameHeader { priority, id, sent_time_ns: self.sent_time_ns, flags };
        let mut frame = Vec::new();
        crate::frame::encode(&mut frame, &header, self.topic.as_bytes(), &payload);
        // Several wire values mean critical, so preserve the original bits.
        if let Some(head) = self.head.filter(|head| Priority::from_wire(*head) == priority) {
            let byte = &mut frame[crate::frame::LENGTH_BYTES];
            *byte = *byte & !PRIORITY_MASK | head & PRIORITY_MASK;
        }
        Ok(frame)
    }

    /// Builds the record that this line describes, using the result of [`frame`](Self::frame).
    pub fn record<'f>(&'f self, frame: &'f [u8], now_ns: u64) -> Result<Record<'f>, String> {
        let class = Class::ALL.into_iter().find(|class| class.as_str() == self.class);
        let kind = Kind::ALL.into_iter().find(|kind| kind.as_str() == self.kind);
        let kind = kind.filter(|kind| matches!(kind, Kind::Event | Kind::DeadLetter));
        let (reason, consumer) = match &self.reason {
            None => (0, None),
            Some(name) => named_reason(name)
                .map(|(reason, group)| (reason.code(), group.filter(|_| reason == DeadLetterReason::Consumer)))?,
        };
        Ok(Record {
            time_ns: if self.time_ns == 0 { now_ns } else { self.time_ns },
            class: class
                .ok_or_else(|| format!("class: `{}` is not one of realtime, transactional, batch", self.class))?,
            kind: kind.ok_or_else(|| format!("kind: a record of kind `{}` cannot be imported", self.kind))?,
            reason,
            arrival_ns: self.arrival_ns,
            reference: self.reference.as_ref().map(parse_letter).transpose()?,
            consumer,
            rejection: self.rejection.as_deref().filter(|text| (1..=REJECTION_BYTES_MAX).contains(&text.len())),
            frame,
        })
    }
}

impl TryFrom<Line> for EventLine {
    type Error = String;

    /// Converts a record to the format of `tail --json`, in which the payload is a plain string.
    fn try_from(line: Line) -> Result<Self, String> {
        let payload = line.payload()?;
        let mut event = Self {
            stream: line.stream,
            topic: line.topic,
            class: Some(line.class),
            priority: line.priority,
            id: line.id,
            sent_time_ns: line.sent_time_ns,
            received_time_ns: Some(line.arrival_ns.unwrap_or(line.time_ns)),
            epoch: Some(line.epoch),
            offset: Some(line.offset),
            reason: line.reason,
            rejection: line.rejection,
            ..Self::default()
        };
        event.set_payload(&payload);
        Ok(event)
    }
}

impl TryFrom<EventLine> for Line {
    type Error = String;

    /// Converts an event for import. If it has no class, the class is derived from its priority.
    fn try_from(mut event: EventLine) -> Result<Self, String> {
        let payload = event.take_payload()?;
        let named = event.priority.as_deref().unwrap_or(Priority::Medium.as_str());
        let priority = Priority::ALL.into_iter().find(|priority| priority.as_str() == named);
        Ok(Self {
            stream: event.stream,
            epoch: 0,
            offset: 0,
            time_ns: event.received_time_ns.unwrap_or_default(),
            class: event.class.unwrap_or_else(|| priority.unwrap_or(Priority::Medium).class().as_str().to_owned()),
            kind: self::event(),
            reason: None,
            rejection: None,
            arrival_ns: None,
            reference: None,
            priority: event.priority,
            head: None,
            id: event.id,
            sent_time_ns: event.sent_time_ns,
            topic: event.topic,
            payload: None,
            payload_base64: Some(STANDARD.encode(payload)),
        })
    }
}

/// Converts a dead letter from the engine's JSON format to the format in which the payload is a plain string.
pub(crate) fn letter_as_text(mut letter: serde_json::Value) -> Result<serde_json::Value, String> {
    let queue = letter.as_object_mut().and_then(|letter| letter.remove("queue"));
    let line: Line = serde_json::from_value(letter).map_err(|error| error.to_string())?;
    let mut line = EventLine::try_from(line)?;
    line.queue = queue.and_then(|queue| queue.as_str().map(str::to_owned));
    serde_json::to_value(line).map_err(|error| error.to_string())
}

/// A dead letter reason, including the group name in the case of `consumer:GROUP`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedReason {
    pub reason: DeadLetterReason,
    pub consumer: Option<String>,
}

impl std::fmt::Display for NamedReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.consumer.as_deref() == Some(NO_QUORUM) {
            return f.write_str(NO_QUORUM);
        }
        f.write_str(self.reason.name())?;
        self.consumer.as_ref().map_or(Ok(()), |group| write!(f, ":{group}"))
    }
}

pub(crate) fn parse_reason(name: &str) -> Result<NamedReason, String> {
    named_reason(name).map(|(reason, group)| NamedReason { reason, consumer: group.map(str::to_owned) })
}

fn named_reason(name: &str) -> Result<(DeadLetterReason, Option<&str>), String> {
    format::parse_reason(name).ok_or_else(|| {
        let names: Vec<&str> = DeadLetterReason::ALL.iter().map(|reason| reason.name()).chain([NO_QUORUM]).collect();
        format!("reason `{name}` is not one of {}, or consumer:GROUP", names.join(", "))
    })
}

fn parse_letter(letter: &Letter) -> Result<Reference, String> {
    let queue = LetterQueue::ALL.into_iter().find(|queue| queue.as_str() == letter.queue);
    let queue = queue.ok_or_else(|| format!("reference: queue `{}` is not one of failed, shed", letter.queue))?;
    Ok(Reference { queue, epoch: letter.epoch, offset: letter.offset })
}

fn parse_id(text: &str) -> Result<[u8; 16], String> {
    let number = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32 && text.is_ascii());
    number.map(u128::to_be_bytes).ok_or_else(|| format!("id: `{text}` is invalid: expected 32 hexadecimal digits"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_frame_round_trips_through_a_line(
            (head, topic, payload) in (any::<u8>(), "[a-zä/]{1,20}", prop::collection::vec(any::<u8>(), 0..60)),
            (id, sent) in (any::<[u8; 16]>(), any::<u64>()),
        ) {
            let header = FrameHeader {
                priority: Priority::from_wire(head),
                id: (head & FLAG_ID != 0).then_some(id),
                sent_time_ns: (head & FLAG_TIME != 0).then_some(sent),
                flags: head & 0x20,
            };
            let mut frame = Vec::new();
            crate::frame::encode(&mut frame, &header, topic.as_bytes(), &payload);
            frame[4] = frame[4] & !PRIORITY_MASK | head & PRIORITY_MASK;
            let view = RecordView {
                offset: 5, epoch: 6, time_ns: 7, class: Class::Batch, kind: Kind::DeadLetter, reason: 8, arrival_ns: Some(3), consumer: Some("g.1"),
                rejection: Some("no card"),
                reference: Some(Reference { queue: LetterQueue::Shed, epoch: 1, offset: 9 }), frame: &frame,
            };
            let text = serde_json::to_string(&Line::of(&view)).unwrap();
            let line: Line = serde_json::from_str(&text).unwrap();
            let made = line.frame().unwrap();
            prop_assert_eq!(&made, &frame);
            let record = line.record(&made, 0).unwrap();
            let Record { time_ns, class, kind, reason, arrival_ns, reference, consumer, rejection, .. } = record;
            prop_assert_eq!((time_ns, class, kind, reason), (7, Class::Batch, Kind::DeadLetter, 8));
            prop_assert_eq!((consumer, rejection), (Some("g.1"), Some("no card")));
            prop_assert_eq!((arrival_ns, reference), (view.arrival_ns, view.reference));
        }
    }

    #[test]
    fn minimal_lines_are_accepted_and_invalid_lines_are_rejected() {
        let read = |text: &str| {
            let line: Line = serde_json::from_str(text).map_err(|error| error.to_string())?;
            let frame = line.frame()?;
            line.record(&frame, 42).map(|record| (record.time_ns, record.frame.len()))
        };
        assert_eq!(read(r#"{"class": "batch", "topic": "a", "payload": "AAA="}"#), Ok((42, 4 + 3 + 1 + 2)));
        for (wrong, why) in [
            (r#"{"class": "fast", "topic": "a", "payload": ""}"#, "class: `fast` is not one of"),
            (r#"{"class": "batch", "topic": "", "payload": ""}"#, "topic ``: "),
            (r#"{"class": "batch", "topic": "a/+", "payload": ""}"#, "topic `a/+`: "),
            (r#"{"class": "batch", "topic": "$esc/x", "payload": ""}"#, "reserved"),
            (r#"{"class": "batch", "topic": "a", "payload": "%"}"#, "payload is not base64: "),
            (r#"{"class": "batch", "topic": "a"}"#, "payload_base64"),
            (r#"{"class": "batch", "topic": "a", "payload": "", "id": "12"}"#, "id: "),
            (r#"{"class": "batch", "topic": "a", "payload": "", "kind": "purged"}"#, "kind: "),
            (r#"{"class": "batch", "topic": "a", "payload": "", "colour": 1}"#, "unknown field"),
        ] {
            let refused = read(wrong).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn only_handwritten_payloads_that_do_not_decode_to_utf8_look_like_text() {
        for (line, wanted) in [
            (r#"{"class": "batch", "topic": "a", "payload": "open"}"#, true),
            (r#"{"class": "batch", "topic": "a", "payload": "b3Blbg=="}"#, false),
            (r#"{"class": "batch", "topic": "a", "payload_base64": "open"}"#, false),
            (r#"{"class": "batch", "topic": "a", "payload": "open", "head": 0}"#, false),
        ] {
            assert_eq!(serde_json::from_str::<Line>(line).unwrap().looks_like_text(), wanted, "{line}");
        }
    }
}
