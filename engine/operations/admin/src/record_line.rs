//! Converts between stored records and the lines of `log export`, `log import` and `dlq`.

use eventstream_client::wire;
use eventstream_core::frame::{FLAG_ID, FLAG_TIME, FrameHeader, PRIORITY_MASK, Priority};
use eventstream_core::user::UserTag;
use eventstream_json::{Dialect, EventLine, Id, LetterReference, ParsedLine, RecordLine};
use eventstream_metrics::{DeadLetterReason, NO_QUORUM};
use eventstream_search::time;
use eventstream_storage::format::{
    self, Kind, LetterQueue, REJECTION_BYTES_MAX, Record, RecordView, Reference, reason_of_letter,
};
use eventstream_text::escape::escaped;
use serde::{Deserialize, Serialize};

/// A one-line summary of a dead letter, for listings.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq)]
pub struct Row {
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
pub fn whole(queue: LetterQueue, letter: &RecordView<'_>) -> serde_json::Result<serde_json::Value> {
    serde_json::to_value(RecordLine { queue: Some(queue.as_str().into()), ..line_of(letter) })
}

/// Converts the result of [`whole`] to the layout in which the payload is a plain string.
pub fn letter_as_text(letter: &serde_json::Value) -> Result<serde_json::Value, String> {
    let json = letter.to_string();
    let line = ParsedLine::parse(json.as_bytes(), Dialect::Base64)?.ok_or("the reply is not a dead letter")?;
    serde_json::to_value(EventLine::from(&line.record()?)).map_err(|error| error.to_string())
}

pub fn line_of<'a>(record: &RecordView<'a>) -> RecordLine<'a> {
    let view = record.event();
    let head = record.frame.get(eventstream_core::frame::LENGTH_BYTES).copied();
    RecordLine {
        stream: None,
        epoch: record.epoch,
        offset: record.offset,
        time_ns: record.time_ns,
        class: record.class,
        kind: record.kind.as_str().into(),
        reason: (record.reason != 0).then(|| reason_of_letter(record)),
        rejection: record.rejection.map(Into::into),
        arrival_ns: record.arrival_ns,
        reference: record.reference.map(|Reference { queue, epoch, offset }| LetterReference {
            queue: queue.as_str().to_owned(),
            epoch,
            offset,
        }),
        priority: head.map(|_| view.priority()),
        head,
        id: view.id().map(Id),
        sent_time_ns: view.sent_time_ns(),
        topic: view.topic().into(),
        payload: view.payload().into(),
        queue: None,
    }
}

/// Rebuilds the frame in its original wire format.
pub fn frame_of(line: &RecordLine<'_>) -> Result<Vec<u8>, String> {
    let (priority, id) = (line.priority.unwrap_or(Priority::Medium), line.id.map(|Id(id)| id));
    wire::check_topic(&line.topic).map_err(|error| format!("topic `{}`: {error}", line.topic.escape_debug()))?;
    let flags = line.head.unwrap_or_default() & !(PRIORITY_MASK | FLAG_ID | FLAG_TIME);
    let header = FrameHeader { priority, id, sent_time_ns: line.sent_time_ns, flags };
    let mut frame = Vec::with_capacity(size_of::<FrameHeader>() + line.topic.len() + line.payload.len());
    eventstream_core::frame::encode(&mut frame, &header, line.topic.as_bytes(), &line.payload);
    // Several wire values mean critical, so preserve the original bits.
    if let Some(head) = line.head.filter(|head| Priority::from_wire(*head) == priority) {
        let byte = &mut frame[eventstream_core::frame::LENGTH_BYTES];
        *byte = *byte & !PRIORITY_MASK | head & PRIORITY_MASK;
    }
    Ok(frame)
}

/// Builds the record that a line describes, using the result of [`frame_of`].
pub fn record_of<'f>(line: &'f RecordLine<'_>, frame: &'f [u8]) -> Result<Record<'f>, String> {
    let kind = Kind::ALL.into_iter().find(|kind| kind.as_str() == line.kind);
    let kind = kind.filter(|kind| matches!(kind, Kind::Event | Kind::DeadLetter));
    let (reason, consumer) = match &line.reason {
        None => (0, None),
        Some(name) => named_reason(name)
            .map(|(reason, group)| (reason.code(), group.filter(|_| reason == DeadLetterReason::Consumer)))?,
    };
    Ok(Record {
        time_ns: line.time_ns,
        class: line.class,
        kind: kind.ok_or_else(|| format!("kind: a record of kind `{}` cannot be imported", line.kind))?,
        reason,
        arrival_ns: line.arrival_ns,
        reference: line.reference.as_ref().map(parse_letter).transpose()?,
        origin: None,
        consumer,
        rejection: line.rejection.as_deref().filter(|text| (1..=REJECTION_BYTES_MAX).contains(&text.len())),
        user: UserTag::NONE,
        frame,
    })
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

pub fn parse_reason(name: &str) -> Result<NamedReason, String> {
    named_reason(name).map(|(reason, group)| NamedReason { reason, consumer: group.map(str::to_owned) })
}

fn named_reason(name: &str) -> Result<(DeadLetterReason, Option<&str>), String> {
    format::parse_reason(name).ok_or_else(|| {
        let names: Vec<&str> = DeadLetterReason::ALL.iter().map(|reason| reason.name()).chain([NO_QUORUM]).collect();
        format!("reason `{name}` is not one of {}, or consumer:GROUP", names.join(", "))
    })
}

fn parse_letter(letter: &LetterReference) -> Result<Reference, String> {
    let queue = LetterQueue::ALL.into_iter().find(|queue| queue.as_str() == letter.queue);
    let queue = queue.ok_or_else(|| format!("reference: queue `{}` is not one of failed, shed", letter.queue))?;
    Ok(Reference { queue, epoch: letter.epoch, offset: letter.offset })
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::Class;
    use proptest::prelude::*;

    use super::*;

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
            eventstream_core::frame::encode(&mut frame, &header, topic.as_bytes(), &payload);
            frame[4] = frame[4] & !PRIORITY_MASK | head & PRIORITY_MASK;
            let view = RecordView {
                offset: 5, epoch: 6, time_ns: 7, class: Class::Batch, kind: Kind::DeadLetter, reason: 8, arrival_ns: Some(3), origin: None, consumer: Some("g.1"),
                rejection: Some("no card"), user: UserTag::NONE,
                reference: Some(Reference { queue: LetterQueue::Shed, epoch: 1, offset: 9 }), frame: &frame,
            };
            let text = serde_json::to_string(&line_of(&view)).unwrap();
            let line = ParsedLine::parse(text.as_bytes(), Dialect::Base64).unwrap().unwrap().record().unwrap();
            let made = frame_of(&line).unwrap();
            prop_assert_eq!(&made, &frame);
            let record = record_of(&line, &made).unwrap();
            let Record { time_ns, class, kind, reason, arrival_ns, reference, consumer, rejection, .. } = record;
            prop_assert_eq!((time_ns, class, kind, reason), (7, Class::Batch, Kind::DeadLetter, 8));
            prop_assert_eq!((consumer, rejection), (Some("g.1"), Some("no card")));
            prop_assert_eq!((arrival_ns, reference), (view.arrival_ns, view.reference));
        }
    }

    #[test]
    fn minimal_lines_are_accepted_and_invalid_lines_are_rejected() {
        let read = |text: &str| {
            let line = ParsedLine::parse(text.as_bytes(), Dialect::Base64)?.unwrap().record()?;
            let frame = frame_of(&line)?;
            record_of(&line, &frame).map(|record| (record.time_ns, record.frame.len()))
        };
        assert_eq!(read(r#"{"class": "batch", "topic": "a", "payload": "AAA="}"#), Ok((0, 4 + 3 + 1 + 2)));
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
}
