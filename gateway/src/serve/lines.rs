//! Parses events from JSON lines, in the format that `eventstream tail --json` prints.

use std::borrow::Cow;

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use eventstream_client::{Message, Priority, wire};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::parameters::check_text;
use super::problem::Problem;
use super::text::name_of;
use crate::config::Limits;

/// A lenient base64 decoder, because some encoders leave non-zero trailing bits.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// An event to be published.
#[derive(Debug)]
pub struct NewEvent<'a> {
    pub topic: Cow<'a, str>,
    pub payload: Cow<'a, [u8]>,
    pub priority: Priority,
    pub id: Option<[u8; 16]>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    #[serde(borrow)]
    topic: Cow<'a, str>,
    #[serde(borrow, default, deserialize_with = "given")]
    payload: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "given")]
    payload_base64: Option<Text<'a>>,
    #[serde(borrow, default)]
    priority: Option<Text<'a>>,
    #[serde(borrow, default)]
    id: Option<Text<'a>>,
    /// This field and those below it are accepted so that delivered events can be republished. Their values are
    /// ignored, because the engine assigns new ones.
    #[serde(default, rename = "class")]
    _class: IgnoredAny,
    #[serde(default, rename = "sent_time_ns")]
    _sent: IgnoredAny,
    #[serde(default, rename = "received_time_ns")]
    _received: IgnoredAny,
    #[serde(default, rename = "epoch")]
    _epoch: IgnoredAny,
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,
    #[serde(default, rename = "delivery")]
    _delivery: IgnoredAny,
}

/// A string that is borrowed if it has no escapes. The wrapper lets serde borrow inside an `Option`.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// Deserializes a present field as `Some`, even if its value is `null`.
fn given<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl NewEvent<'_> {
    pub fn message(&self) -> Message<'_> {
        let message = Message::new(&self.topic, &*self.payload).priority(self.priority);
        match self.id {
            Some(id) => message.id(id),
            None => message,
        }
    }

    /// Validates the event before publishing. An invalid frame would make the engine close the connection, which other
    /// callers with the same token share.
    pub fn check(&self, limits: &Limits) -> Result<(), Problem> {
        check_text("topic", &self.topic)?;
        wire::check_topic(&self.topic).map_err(|error| Problem::invalid(format!("topic: {error}")))?;
        let (topic_bytes, payload_bytes) = (self.topic.len(), self.payload.len());
        if topic_bytes > limits.topic_bytes {
            let most = limits.topic_bytes;
            return Err(Problem::invalid(format!(
                "topic: the length of {topic_bytes} bytes exceeds limits.topic_bytes ({most})"
            )));
        }
        if payload_bytes > limits.payload_bytes {
            let most = limits.payload_bytes;
            let message = format!("payload: the size of {payload_bytes} bytes exceeds limits.payload_bytes ({most})");
            return Err(Problem::too_large(message));
        }
        Ok(())
    }
}

pub fn priority(name: Option<&str>) -> Result<Priority, Problem> {
    let Some(name) = name else { return Ok(Priority::Medium) };
    let known = Priority::ALL.into_iter().find(|priority| name_of(*priority) == name);
    known
        .ok_or_else(|| Problem::invalid(format!("priority: `{name}` is not one of batch, low, medium, high, critical")))
}

/// Parses an event id: 32 hexadecimal digits, or a UUID with dashes.
pub fn id(text: Option<&str>) -> Result<Option<[u8; 16]>, Problem> {
    let Some(text) = text else { return Ok(None) };
    let is_uuid = text.len() == 36 && [8, 13, 18, 23].into_iter().all(|at| text.as_bytes()[at] == b'-');
    let digits = if is_uuid { Cow::Owned(text.replace('-', "")) } else { Cow::Borrowed(text) };
    let is_id = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let number = u128::from_str_radix(&digits, 16).ok().filter(|_| is_id);
    let number =
        number.ok_or_else(|| Problem::invalid(format!("id: `{text}` is neither 32 hexadecimal digits nor a UUID")))?;
    Ok(Some(number.to_be_bytes()))
}

/// Parses a body of JSON lines or a JSON array, skipping blank lines. Fails on the first invalid event.
pub fn parse<'a>(body: &'a [u8], limits: &Limits) -> Result<Vec<NewEvent<'a>>, Problem> {
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    if body.trim_ascii_start().starts_with(b"[") {
        return parse_list(body, limits);
    }
    let mut events = Vec::new();
    for (number, line) in (1..).zip(body.split(|byte| *byte == b'\n')) {
        if line.trim_ascii().is_empty() {
            continue;
        }
        if events.len() == limits.events {
            return Err(too_many(limits).at_line(number));
        }
        let event = event(line).and_then(|event| event.check(limits).map(|()| event));
        events.push(event.map_err(|problem| problem.at_line(number))?);
    }
    match events.is_empty() {
        true => Err(Problem::invalid("the body contains no events; send one line of JSON per event")),
        false => Ok(events),
    }
}

fn too_many(limits: &Limits) -> Problem {
    Problem::invalid(format!("the number of events exceeds limits.events ({})", limits.events))
}

/// Parses a JSON array of events, which is easier to produce with a JSON library.
fn parse_list<'a>(body: &'a [u8], limits: &Limits) -> Result<Vec<NewEvent<'a>>, Problem> {
    let list: Vec<&RawValue> = serde_json::from_slice(body).map_err(|error| Problem::invalid(error.to_string()))?;
    match list.len() {
        0 => return Err(Problem::invalid("the array contains no events")),
        count if count > limits.events => return Err(too_many(limits)),
        _ => {}
    }
    let read = list.into_iter().enumerate().map(|(number, value)| {
        let event = event(value.get().as_bytes()).and_then(|event| event.check(limits).map(|()| event));
        event.map_err(|problem| Problem { message: format!("[{number}]: {}", problem.message), ..problem })
    });
    read.collect()
}

fn event(line: &[u8]) -> Result<NewEvent<'_>, Problem> {
    let read = serde_json::from_slice::<Line<'_>>(line).map_err(|error| {
        let text = error.to_string();
        // Strip serde's line number, which is always 1.
        let what = text.split(" at line ").next().unwrap_or(&text);
        Problem::invalid(format!("{what} at column {}", error.column()))
    })?;
    let payload = match (read.payload, read.payload_base64) {
        (Some(value), None) => payload(value)?,
        (None, Some(Text(text))) => {
            let bytes = BASE64.decode(&*text);
            Cow::Owned(bytes.map_err(|error| Problem::invalid(format!("payload_base64: {error}")))?)
        }
        _ => return Err(Problem::invalid("an event must have either payload or payload_base64")),
    };
    let text = |text: &Option<Text<'_>>| text.as_ref().map(|Text(text)| text.to_string());
    Ok(NewEvent {
        topic: read.topic,
        payload,
        priority: priority(text(&read.priority).as_deref())?,
        id: id(text(&read.id).as_deref())?,
    })
}

/// Returns the payload bytes for a JSON value. A string is unquoted, and any other value is published verbatim.
fn payload(value: &RawValue) -> Result<Cow<'_, [u8]>, Problem> {
    let json = value.get();
    if !json.starts_with('"') {
        return Ok(Cow::Borrowed(json.as_bytes()));
    }
    // Most strings have no escapes, and do not need to be parsed again.
    if let Some(text) = json.get(1..json.len() - 1).filter(|text| !text.contains('\\')) {
        return Ok(Cow::Borrowed(text.as_bytes()));
    }
    let Text(text) = serde_json::from_str(json).map_err(|error| Problem::invalid(format!("payload: {error}")))?;
    Ok(match text {
        Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_text_bytes_or_json() {
        let body = "\u{feff}{\"topic\":\"a/b\",\"payload\":\"gr\\u00fcn\"}\r\n\n{\"topic\":\"a\",\"payload\":{\"x\": 1},\"priority\":\"high\"}\n{\"topic\":\"a\",\"payload_base64\":\"/w==\",\"id\":\"00000000-0000-0000-0000-0000000000ff\",\"epoch\":1}";
        let events = parse(body.as_bytes(), &Limits::default()).unwrap();
        let payloads: Vec<&[u8]> = events.iter().map(|event| &*event.payload).collect();
        assert_eq!(payloads, ["grün".as_bytes(), b"{\"x\": 1}", b"\xff"]);
        assert_eq!((events[1].priority, events[2].id), (Priority::High, Some(255_u128.to_be_bytes())));
    }

    #[test]
    fn errors_identify_the_line_and_the_rule() {
        let limits = Limits { events: 3, topic_bytes: 5, payload_bytes: 4, ..Limits::default() };
        for (line, named) in [
            (r#"{"topic":"a""#, "line 2: EOF while parsing an object at column 12"),
            (r#"{"topic":"a"}"#, "line 2: an event must have either payload or payload_base64"),
            (r#"{"payload":"a"}"#, "missing field `topic`"),
            (r#"{"topic":"a","payload":"","colour":1}"#, "unknown field `colour`"),
            (r#"{"topic":"a/#","payload":""}"#, "line 2: topic: a topic must not have"),
            (r#"{"topic":"a","payload":"","priority":"urgent"}"#, "`urgent` is not one of"),
            (r#"{"topic":"a","payload":"","id":"+0000000000000000000000000000001"}"#, "neither 32 hexadecimal digits"),
            (r#"{"topic":"a","payload_base64":"?"}"#, "payload_base64: "),
            (r#"{"topic":"abcdef","payload":""}"#, "6 bytes exceeds limits.topic_bytes (5)"),
            (r#"{"topic":"a","payload":"12345"}"#, "5 bytes exceeds limits.payload_bytes (4)"),
        ] {
            let body = format!("{{\"topic\":\"a\",\"payload\":1}}\n{line}\n");
            let problem = parse(body.as_bytes(), &limits).unwrap_err();
            assert!(problem.message.contains(named) && problem.line == Some(2), "{line}: {problem:?}");
        }
        let many = "{\"topic\":\"a\",\"payload\":1}\n".repeat(4);
        assert_eq!(parse(many.as_bytes(), &limits).unwrap_err().status, 400);
        let list = parse(br#" [{"topic":"a","payload":null}, {"topic":"a"}]"#, &limits).unwrap_err();
        assert_eq!(list.message, "[1]: an event must have either payload or payload_base64");
        assert_eq!(&*parse(br#"[{"topic":"a","payload":null}]"#, &limits).unwrap()[0].payload, b"null");
        assert!(parse(b" \n", &limits).unwrap_err().message.contains("no event"));
    }
}
