//! Parses the control requests of clients and encodes the responses.
//!
//! - **Thread**: the TCP agent's runner. Control frames are off the data path, so handling them may allocate.
//! - **Input**: the topic and payload of a frame whose topic starts with `$esc/`.
//! - **Output**: one response per request.
//! - **Invariant**: the response to every request is `$esc/ok` or `$esc/error`. No client input can make a response
//!   longer than [`RESPONSE_BYTES_MAX`].

use std::borrow::Cow;

use eventstream_core::memory::off_data_path;
use eventstream_metrics::MalformedReason;
use eventstream_protocol::{VERSION as PROTOCOL_VERSION, control};
use eventstream_subscribe::client_request::{
    self, COUNT, ClientRequest, DONE, Notices, REJECT, RETRY, SEARCH, SEARCH_BYTES_MAX, SUBSCRIBE, UNSUBSCRIBE, WORKING,
};
pub(super) use eventstream_subscribe::frames::ok as append_ok;
use eventstream_subscribe::frames::{self, Refusal};
use eventstream_subscribe::request::Refused;
use serde::{Deserialize, Serialize};

use super::TcpOptions;
use super::gate::AUTH;
use crate::access::Route;

/// Maximum size of a response. A message consists of fixed text, numbers, and serde's description of a JSON error. That
/// description quotes at most an unknown key, and is truncated to [`DETAIL_BYTES_MAX`].
pub(super) const RESPONSE_BYTES_MAX: usize = 1024;
/// Maximum number of request bytes that a response quotes. JSON escaping can at most double this size. Control
/// characters would expand to six bytes each, but they are replaced beforehand.
const DETAIL_BYTES_MAX: usize = 200;
/// Maximum size of a request payload. No valid request is larger. Oversized payloads are refused without being parsed,
/// because parsing runs on a data thread.
pub(super) const PAYLOAD_BYTES_MAX: usize = 4096;
/// Like [`PAYLOAD_BYTES_MAX`], for `$esc/subscribe`. JSON escapes can triple the 4096 bytes of a `where` filter.
const SUBSCRIBE_BYTES_MAX: usize = 4 * PAYLOAD_BYTES_MAX;

/// The protocol features that the engine advertises.
///
/// - `announce`: a client may send a second `$esc/hello` to list the optional notices that it supports.
/// - `reject`, `working`, `retry`: the requests with these names are supported.
/// - `take_over`, `resume`, `where`, `runs`, `hold_ms`, `bridge`: `$esc/subscribe` accepts these keys.
/// - `heartbeat`: a client may opt in to heartbeats.
/// - `search`: the `$esc/search` request is supported.
const FEATURES: [&str; 14] = [
    "ack",
    "subscribe",
    "announce",
    "reject",
    "working",
    "take_over",
    "resume",
    "heartbeat",
    "where",
    "search",
    "runs",
    "hold_ms",
    "bridge",
    "retry",
];
/// The feature name for `$esc/auth`. Advertised only if access control is enabled.
pub(super) const AUTH_FEATURE: &str = "auth";
/// The feature name for `$esc/caller`. Advertised only if access control is disabled.
pub(super) const CALLER_FEATURE: &str = "caller";

pub(super) const HELLO: &[u8] = control::HELLO.as_bytes();
const CALLER: &[u8] = control::CALLER.as_bytes();
const ACK: &[u8] = control::ACK.as_bytes();

/// An error response to a malformed stream or a refused request.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) code: &'static str,
    pub(super) message: String,
    /// Byte offset of the error, from the start of the stream.
    pub(super) at_byte: u64,
}

impl Fault {
    pub(super) fn malformed(reason: MalformedReason, at_byte: u64) -> Self {
        let text = || format!("{} ({}) at byte {at_byte} of the stream", describe(reason), reason.name());
        let message = off_data_path(text);
        Self { code: "malformed", message, at_byte }
    }

    /// Appends the `$esc/error` frame.
    pub(super) fn encode(&self, out: &mut Vec<u8>, fatal: bool) {
        frames::error(out, None, &Refusal::new(self.code, &self.message), self.at_byte, fatal);
    }

    pub(super) fn to_frame(&self, fatal: bool) -> Vec<u8> {
        let mut frame = Vec::new();
        self.encode(&mut frame, fatal);
        frame
    }
}

/// The response to `$esc/hello`, which is the same for all connections.
#[derive(Serialize)]
pub(super) struct HelloResponse {
    version: u32,
    max_frame: u32,
    dedup_window_ms: u64,
    features: Vec<&'static str>,
    run_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    log: Option<String>,
}

impl HelloResponse {
    pub(super) fn new(options: &TcpOptions) -> Self {
        Self {
            version: PROTOCOL_VERSION,
            max_frame: options.max_frame_bytes,
            dedup_window_ms: options.dedup_window_ms,
            features: FEATURES.to_vec(),
            run_id: options.run_id.to_string(),
            log: options.log_id.clone(),
        }
    }

    pub(super) fn advertise(&mut self, feature: &'static str) {
        self.features.push(feature);
    }
}

/// Appends the `$esc/hello` response for an unauthenticated client. It lists only `auth`, because the full feature list
/// would reveal the engine's version.
pub(super) fn unauthenticated_hello(out: &mut Vec<u8>) {
    #[derive(Serialize)]
    struct Payload {
        version: u32,
        features: [&'static str; 1],
    }
    append_ok(out, &Payload { version: PROTOCOL_VERSION, features: [AUTH_FEATURE] });
}

/// A parsed control request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A `$esc/hello` request, with the notices that the client supports.
    Hello(Notices),
    /// A `$esc/caller` request.
    Caller(Route),
    /// A subscription request, which the delivery agent handles.
    Subscription(Result<ClientRequest, Refused>),
    /// A protocol topic that this engine does not accept as a request.
    Unsupported,
    /// A known topic with an invalid payload. Holds the error message.
    Bad(String),
    /// A topic that the protocol does not define.
    Unknown,
}

pub(super) fn request(topic: &[u8], payload: &[u8]) -> Request {
    request_begun(topic, payload.len()).unwrap_or_else(|| match topic {
        HELLO => hello(payload).map_or_else(Request::Bad, Request::Hello),
        CALLER => parse(CALLER, payload).map_or_else(Request::Bad, Request::Caller),
        _ => client_request::read(topic, payload).map_or(Request::Unsupported, Request::Subscription),
    })
}

/// Checks a request whose payload may not have fully arrived. Returns an error if the request is already known to be
/// invalid, and `None` otherwise.
pub(super) fn request_begun(topic: &[u8], payload_bytes: usize) -> Option<Request> {
    let bytes_max = match topic {
        HELLO | CALLER | UNSUBSCRIBE | COUNT | REJECT | RETRY | WORKING => PAYLOAD_BYTES_MAX,
        SUBSCRIBE => SUBSCRIBE_BYTES_MAX,
        // The data thread only copies it.
        SEARCH => SEARCH_BYTES_MAX,
        DONE => return None,
        // These are not supported as requests. If access control is enabled, the gate handles `$esc/auth` first.
        AUTH | ACK => return None,
        _ => return Some(Request::Unknown),
    };
    let too_long = || Request::Bad(format!("the payload of {} exceeds {bytes_max} bytes", topic.escape_ascii()));
    (payload_bytes > bytes_max).then(too_long)
}

fn parse<'a, T: Deserialize<'a>>(topic: &[u8], payload: &'a [u8]) -> Result<T, String> {
    let invalid = |error: serde_json::Error| format!("{}: {}", topic.escape_ascii(), sanitize(&error.to_string()));
    serde_json::from_slice(payload).map_err(invalid)
}

/// Parses the payload of `$esc/hello`. Ignores unknown keys, which newer clients may send.
fn hello(payload: &[u8]) -> Result<Notices, String> {
    #[derive(Deserialize)]
    struct Hello<'a> {
        version: u32,
        #[serde(default, borrow, rename = "client")]
        _client: Option<Cow<'a, str>>,
        #[serde(default, borrow)]
        features: Vec<Cow<'a, str>>,
    }
    let hello: Hello<'_> = parse(HELLO, payload)?;
    if hello.version != PROTOCOL_VERSION {
        return Err(format!("protocol version {} is not supported; use {PROTOCOL_VERSION}", hello.version));
    }
    Ok(Notices::of(hello.features.iter().map(|name| &**name)))
}

/// Sanitizes and truncates text from a client, so that it can be quoted in a response.
fn sanitize(text: &str) -> String {
    let mut kept = String::new();
    for character in text.chars().map(|c| if c.is_control() { ' ' } else { c }) {
        if kept.len() + character.len_utf8() > DETAIL_BYTES_MAX {
            kept.push_str("...");
            break;
        }
        kept.push(character);
    }
    kept
}

fn describe(reason: MalformedReason) -> &'static str {
    match reason {
        MalformedReason::LengthShort => "the length field is smaller than a frame header",
        MalformedReason::LengthLimit => "the length field exceeds the frame size limit",
        MalformedReason::TopicEmpty => "the topic is empty",
        MalformedReason::TopicBeyond => "the topic extends past the end of its frame",
        MalformedReason::TopicLimit => "the topic is longer than the limit",
        MalformedReason::TopicUtf8 => "the topic is not UTF-8",
        MalformedReason::TopicNul => "the topic contains a NUL byte",
        MalformedReason::TopicWildcard => "a published topic has a wildcard (`+` or `#`) as a level",
        MalformedReason::ReservedFlag => "a reserved flag is set",
        MalformedReason::MissingField => "the frame is too short to contain a field that its flags declare",
        MalformedReason::ReservedTopic => "the topic is reserved for the protocol but is not a known control topic",
        MalformedReason::StreamTruncated => "the stream ended in the middle of a frame",
        MalformedReason::ControlPayload => "the payload is not valid for its topic",
        // These reasons apply only to datagrams.
        MalformedReason::LengthBeyond
        | MalformedReason::TrailingBytes
        | MalformedReason::EmptyDatagram
        | MalformedReason::PacketHeaders => "the frame is malformed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_ignores_unknown_keys_and_features() {
        let ask = |payload: &[u8]| request(b"$esc/hello", payload);
        let none = Notices::default();
        assert_eq!(ask(br#"{"version":1,"client":"a\nb"}"#), Request::Hello(none));
        assert_eq!(ask(br#"{"version":1,"more":{"a":[2]}}"#), Request::Hello(none));
        let taken_over = Notices { taken_over: true, heartbeat: false };
        assert_eq!(ask(br#"{"version":1,"features":["news","taken_over"]}"#), Request::Hello(taken_over));
        for bad in [&b""[..], b"{", b"[]", br#"{"client":"c"}"#, br#"{"version":2}"#, br#"{"version":1,"features":1}"#]
        {
            assert!(matches!(ask(bad), Request::Bad(_)), "{}", String::from_utf8_lossy(bad));
        }
        assert!(matches!(ask(&[b' '; PAYLOAD_BYTES_MAX + 1]), Request::Bad(_)));
        assert_eq!(request(b"$esc/auth", b""), Request::Unsupported);
        assert_eq!(request(b"$esc/hello2", b""), Request::Unknown);
    }

    #[test]
    fn fuzzed_requests_get_bounded_responses() {
        let subscribe = r##"{"sub":7,"filter":"a/#","classes":["batch"],"start":{"epoch":1,"offset":2},"durable":"d","take_over":true}"##;
        let requests = [
            ("$esc/hello", r#"{"version":1,"client":"c","features":["taken_over","\u0001"]}"#),
            ("$esc/subscribe", subscribe),
            (
                "$esc/subscribe",
                r#"{"sub":7,"filter":"a","start":{"time_ns":5},"group":"g","key":"topic","ack_wait_ms":100}"#,
            ),
            ("$esc/reject", r#"{"sub":7,"offset":9,"reason":"no\nsuch card"}"#),
            ("$esc/working", r#"{"sub":7,"offset":9}"#),
            ("$esc/count", r#"{"sub":7}"#),
            ("$esc/unsubscribe", r#"{"sub":7}"#),
            ("$esc/done", "\0\0\0\u{7}\0\0\0\0\0\0\0\u{9}"),
        ];
        let samples: Vec<Vec<u8>> = requests.map(|(topic, payload)| format!("{topic} {payload}").into()).into();
        eventstream_support::fuzz::inputs(100_000, &samples, |bytes, _| {
            let at = bytes.iter().position(|byte| *byte == b' ').unwrap_or(bytes.len());
            let (topic, payload) = (&bytes[..at], bytes.get(at + 1..).unwrap_or_default());
            let mut out = Vec::new();
            match request(topic, payload) {
                Request::Bad(message) => {
                    Fault { code: "bad_request", message, at_byte: u64::MAX }.encode(&mut out, true);
                    assert!(out.len() <= RESPONSE_BYTES_MAX, "{} bytes", out.len());
                }
                Request::Subscription(Err((sub, refusal))) => {
                    eventstream_subscribe::frames::error(&mut out, sub, &refusal, u64::MAX, false);
                    assert!(
                        out.len() <= 2 * payload.len() + RESPONSE_BYTES_MAX,
                        "{} of {} bytes",
                        out.len(),
                        payload.len()
                    );
                }
                _ => {}
            }
        });
    }

    #[test]
    fn responses_do_not_exceed_the_size_limit() {
        let text = "\\u0001\\\"".repeat(400);
        let Request::Bad(message) = request(b"$esc/hello", format!("{{\"version\":\"{text}\"}}").as_bytes()) else {
            panic!("accepted a string as the version")
        };
        let mut out = Vec::new();
        Fault { code: "bad_request", message, at_byte: u64::MAX }.encode(&mut out, true);
        assert!(out.len() <= RESPONSE_BYTES_MAX, "{} bytes", out.len());
        for reason in MalformedReason::ALL {
            out.clear();
            Fault::malformed(*reason, u64::MAX).encode(&mut out, true);
            assert!(out.len() <= RESPONSE_BYTES_MAX);
        }
    }
}
