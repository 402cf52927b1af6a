//! A released type, kept for applications that use it. The engine itself uses `eventstream_json`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use eventstream_client::Event;
use eventstream_json::{Dialect, ParsedLine};
use serde::{Deserialize, Serialize};

/// One event as a line of JSON. Unknown or inapplicable values are omitted or null. A payload that is not valid UTF-8
/// is stored in `payload_base64`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventLine {
    /// Set only by `log export --all-streams`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    pub topic: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    #[serde(default)]
    pub class: Option<String>,
    #[serde(default)]
    pub priority: Option<String>,
    /// The event id, as 32 hexadecimal digits.
    #[serde(default)]
    pub id: Option<String>,
    #[serde(default)]
    pub sent_time_ns: Option<u64>,
    #[serde(default)]
    pub received_time_ns: Option<u64>,
    #[serde(default)]
    pub epoch: Option<u32>,
    #[serde(default)]
    pub offset: Option<u64>,
    /// The delivery attempt, starting at 1.
    #[serde(default)]
    pub delivery: Option<u8>,
    /// The dead letter queue. This field, `reason` and `rejection` are set only for dead letters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejection: Option<String>,
}

impl EventLine {
    /// Parses a line. Returns `None` for the notices about missing events that `tail --json` and `log export` also
    /// print.
    pub fn parse(line: &[u8]) -> Result<Option<Self>, String> {
        serde_json::from_slice(line).map(Some).or_else(|error| {
            if matches!(ParsedLine::parse(line, Dialect::Text), Ok(None)) { Ok(None) } else { Err(shown(&error)) }
        })
    }

    pub fn set_payload(&mut self, payload: &[u8]) {
        match std::str::from_utf8(payload) {
            Ok(text) => self.payload = Some(text.to_owned()),
            Err(_) => self.payload_base64 = Some(BASE64.encode(payload)),
        }
    }

    /// Removes the payload from the line and returns it decoded.
    pub fn take_payload(&mut self) -> Result<Vec<u8>, String> {
        match (self.payload.take(), self.payload_base64.take()) {
            (Some(text), None) => Ok(text.into_bytes()),
            (None, Some(text)) => BASE64.decode(text).map_err(|error| format!("payload_base64: {error}")),
            _ => Err("exactly one of `payload` and `payload_base64` is required".to_owned()),
        }
    }
}

impl From<Event> for EventLine {
    fn from(event: Event) -> Self {
        let (payload, payload_base64) = match String::from_utf8(event.payload) {
            Ok(text) => (Some(text), None),
            Err(error) => (None, Some(BASE64.encode(error.as_bytes()))),
        };
        Self {
            topic: event.topic,
            payload,
            payload_base64,
            class: Some(event.class.as_str().to_owned()),
            priority: Some(event.priority.as_str().to_owned()),
            id: event.id.map(|id| format!("{:032x}", u128::from_be_bytes(id))),
            sent_time_ns: event.sent_time_ns,
            received_time_ns: Some(event.received_time_ns),
            epoch: event.offset.map(|_| event.epoch),
            offset: event.offset,
            delivery: Some(event.delivery_count),
            ..Self::default()
        }
    }
}

/// Formats a parse error for a single line. Omits serde's line number, which is always 1.
fn shown(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let what = text.split(" at line ").next().unwrap_or(&text);
    let expected = if error.is_data() { "" } else { "; each line must be a JSON object" };
    format!("{what} at column {}{expected}", error.column())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_payloads_are_stored_as_text() {
        for payload in [&b"gr\xc3\xbcn\n"[..], b"", b"\x00\xff"] {
            let mut line = EventLine { topic: "t".into(), ..EventLine::default() };
            line.set_payload(payload);
            assert_eq!(line.payload.is_some(), payload != b"\x00\xff");
            let mut read = EventLine::parse(serde_json::to_string(&line).unwrap().as_bytes()).unwrap().unwrap();
            assert_eq!((&read, read.clone().take_payload().as_deref()), (&line, Ok(payload)));
            read.payload_base64 = Some(String::new());
            read.payload = Some(String::new());
            assert!(read.take_payload().is_err(), "both");
        }
    }

    #[test]
    fn notices_are_skipped_and_errors_include_the_column() {
        assert_eq!(EventLine::parse(br#"{"gap":{"from":1,"until":2}}"#), Ok(None));
        for (line, wanted) in [
            (&br#"{"topic":"a""#[..], "EOF while parsing an object at column 12; each line must be a JSON object"),
            (br#"{"topic":"a","colour":1}"#, "unknown field `colour`"),
            (br#"{"payload":"a"}"#, "missing field `topic`"),
        ] {
            let refused = EventLine::parse(line).unwrap_err();
            assert!(refused.contains(wanted) && !refused.contains("line 1"), "{refused}");
        }
    }
}
