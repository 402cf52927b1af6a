//! Frame encoding and decoding for version 1 of the protocol. No other module depends on the wire layout.
//!
//! Invariants: the engine's parser accepts everything that [`encode`] writes, and [`Decoder`] yields the same frames
//! however the input is split.

use eventstream_protocol::control::{self, DONE};
pub(crate) use eventstream_protocol::control::{
    ACK, DROPPED, ERROR, GAP, HEARTBEAT, MOVED, OK, POSITION, RETRY, RUNS, SAVED, SUBSCRIBE, TAKEN_OVER, WORKING,
};
use eventstream_protocol::{FLAG_DELIVERY, FLAGS_RESERVED, HEADER_BYTES, LENGTH_BYTES, STATUS_DUPLICATE, VERSION};
use serde_json::{Map, Value, json};

use crate::borrowed::EventMetadata;
use crate::error::Error;
use crate::types::{Acknowledgement, Class, Priority, Status};

pub use eventstream_protocol::{FLAG_ACK, FLAG_ID, FLAG_TIME};

const FLAG_RESERVED: u8 = FLAGS_RESERVED & !FLAG_DELIVERY;

/// Upper bound on an engine's configurable frame size limit, in bytes.
pub const FRAME_BYTES_MAX: usize = eventstream_protocol::FRAME_BYTES_MAX as usize;
/// Maximum size of a received frame. A delivered frame is 28 bytes larger than the published one.
const RECEIVED_BYTES_MAX: usize = FRAME_BYTES_MAX + 1024;
const ACK_BYTES: usize = 1 + 1 + 8 + 16;

/// Maximum number of offsets per `$esc/done` frame (32 KiB).
const FRAME_OFFSETS: usize = 4096;
/// Length of an `$esc/done` frame with no offsets.
const DONE_BYTES: usize = HEADER_BYTES + DONE.len() + 4;

/// Maximum length of a rejection reason that the engine stores, in characters.
const REASON_CHARS_MAX: usize = 200;

/// The frame fields that precede the topic and payload.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    pub priority: Priority,
    pub id: Option<[u8; 16]>,
    pub sent_time_ns: Option<u64>,
    /// Additional flags, such as [`FLAG_ACK`].
    pub flags: u8,
}

/// A decoded frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Frame<Topic = String, Payload = Vec<u8>> {
    pub topic: Topic,
    pub payload: Payload,
    pub priority: Priority,
    pub id: Option<[u8; 16]>,
    pub sent_time_ns: Option<u64>,
    /// Set if the frame delivers an event to a subscriber.
    pub metadata: Option<EventMetadata>,
}

/// A frame that is still in the decoder's buffer.
type FrameRef<'a> = Frame<&'a str, &'a [u8]>;

/// Checks that a topic is valid for publishing. The engine's configuration may impose a lower length limit.
pub fn check_topic(topic: &str) -> Result<(), Error> {
    let message = if topic.is_empty() || topic.len() > usize::from(u16::MAX) {
        format!("a topic must be 1 to 65535 bytes long, not {}", topic.len())
    } else if topic.contains('\0') {
        "a topic must not contain a NUL byte".into()
    } else if topic.starts_with(control::PREFIX) {
        format!("topics that start with {} are reserved for the protocol", control::PREFIX)
    } else if topic.contains(['+', '#']) && topic.split('/').any(|level| level == "+" || level == "#") {
        "a topic must not have `+` or `#` as a level; wildcards are only allowed in filters".into()
    } else {
        return Ok(());
    };
    Err(Error::Usage(message))
}

/// Appends one frame to `out`. The topic must have passed [`check_topic`].
pub fn encode(out: &mut Vec<u8>, header: &Header, topic: &str, payload: &[u8]) -> Result<(), Error> {
    let optional = header.id.map_or(0, |id| id.len()) + header.sent_time_ns.map_or(0, |_| 8);
    let length = HEADER_BYTES + optional + topic.len() + payload.len();
    if length > FRAME_BYTES_MAX {
        let message = format!(
            "the frame size limit is {FRAME_BYTES_MAX} bytes, but this frame is {length} bytes; split the payload"
        );
        return Err(Error::Usage(message));
    }
    append(out, header, topic, payload, length);
    Ok(())
}

/// Appends a frame whose length has already been validated.
fn append(out: &mut Vec<u8>, header: &Header, topic: &str, payload: &[u8], length: usize) {
    let id_flag = header.id.map_or(0, |_| FLAG_ID);
    let time_flag = header.sent_time_ns.map_or(0, |_| FLAG_TIME);
    out.reserve(LENGTH_BYTES + length);
    out.extend_from_slice(&(length as u32).to_be_bytes());
    out.push(header.flags | id_flag | time_flag | header.priority as u8);
    out.extend_from_slice(&(topic.len() as u16).to_be_bytes());
    if let Some(id) = header.id {
        out.extend_from_slice(&id);
    }
    if let Some(time) = header.sent_time_ns {
        out.extend_from_slice(&time.to_be_bytes());
    }
    out.extend_from_slice(topic.as_bytes());
    out.extend_from_slice(payload);
}

const CONTROL: Header = Header { priority: Priority::Critical, id: None, sent_time_ns: None, flags: 0 };

pub(crate) fn encode_control(out: &mut Vec<u8>, topic: &str, payload: &[u8]) -> Result<(), Error> {
    encode(out, &CONTROL, topic, payload)
}

pub(crate) fn encode_json(out: &mut Vec<u8>, topic: &str, payload: &Value) -> Result<(), Error> {
    encode_control(out, topic, payload.to_string().as_bytes())
}

/// Appends the greeting that starts every connection.
pub(crate) fn encode_hello(out: &mut Vec<u8>) -> Result<(), Error> {
    encode_json(out, control::HELLO, &json!({"version": VERSION, "client": "eventstream-rust"}))
}

/// Appends a second greeting that lists the notices this client understands.
pub(crate) fn encode_announcement(out: &mut Vec<u8>, notices: &[&str]) -> Result<(), Error> {
    encode_json(out, control::HELLO, &json!({"version": VERSION, "client": "eventstream-rust", "features": notices}))
}

/// Appends an auth frame with the token. The engine must support the `auth` feature.
pub(crate) fn encode_auth(out: &mut Vec<u8>, token: &str) -> Result<(), Error> {
    encode_json(out, control::AUTH, &json!({"token": token}))
}

/// Returns whether a frame is a control frame. Clients ignore unknown control frames, because the engine may be newer.
pub(crate) fn is_notice(frame: &Frame) -> bool {
    frame.metadata.is_none() && frame.topic.starts_with(control::PREFIX)
}

/// Appends a frame that rejects one record, which becomes a dead letter.
pub(crate) fn encode_reject(out: &mut Vec<u8>, sub: u32, offset: u64, reason: &str) -> Result<(), Error> {
    let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
    encode_json(out, control::REJECT, &json!({"sub": sub, "offset": offset, "reason": reason}))
}

/// Appends acks for the given offsets, split into frames of at most `frame_bytes`.
pub(crate) fn encode_done(out: &mut Vec<u8>, sub: u32, offsets: &[u64], frame_bytes: usize) {
    let most = (frame_bytes.saturating_sub(DONE_BYTES) / 8).clamp(1, FRAME_OFFSETS);
    for offsets in offsets.chunks(most) {
        let mut payload = sub.to_be_bytes().to_vec();
        payload.extend(offsets.iter().flat_map(|offset| offset.to_be_bytes()));
        append(out, &CONTROL, DONE, &payload, HEADER_BYTES + DONE.len() + payload.len());
    }
}

/// Decodes an `$esc/ack` payload into pairs of frame ordinal and acknowledgement.
pub(crate) fn decode_acks(payload: &[u8]) -> Result<Vec<(u64, Acknowledgement)>, Error> {
    let wrong = || {
        Error::protocol(format!("received an acknowledgement frame with an invalid length of {} bytes", payload.len()))
    };
    if payload.is_empty() || !payload.len().is_multiple_of(ACK_BYTES) {
        return Err(wrong());
    }
    let decode = |ack: &[u8; ACK_BYTES]| {
        let mut fields = Fields(ack);
        let [head, reason] = fields.take().ok_or_else(wrong)?;
        let ordinal = u64::from_be_bytes(fields.take().ok_or_else(wrong)?);
        let id = fields.take().ok_or_else(wrong)?;
        let status = Status::from_wire(head & !STATUS_DUPLICATE);
        let status = status
            .ok_or_else(|| Error::protocol(format!("received an acknowledgement with the unknown status {head:#x}")))?;
        let is_duplicate = head & STATUS_DUPLICATE != 0;
        Ok((ordinal, Acknowledgement { id, status, reason: status.reason(reason), is_duplicate }))
    };
    payload.as_chunks::<ACK_BYTES>().0.iter().map(decode).collect()
}

/// Parses a control frame's JSON payload.
pub(crate) fn decode_json(payload: &[u8]) -> Result<Map<String, Value>, Error> {
    serde_json::from_slice(payload)
        .map_err(|error| Error::protocol(format!("received a control frame that is not a JSON object: {error}")))
}

/// Returns the strings in the array at `key` of a control frame's payload.
pub(crate) fn texts(payload: &Map<String, Value>, key: &str) -> Vec<String> {
    let list = payload.get(key).and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns the code and message of an error frame.
pub(crate) fn code_and_message(error: &Map<String, Value>) -> (String, String) {
    let text = |key: &str| error.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    (text("code"), text("message"))
}

/// An incremental frame decoder that accepts input in chunks of any size. The engine also uses it, for subscriptions
/// in its own process.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Decoder {
    carry: Vec<u8>,
    /// Position of the next frame in `carry`.
    position: usize,
}

impl Decoder {
    /// Appends `data` and returns all complete frames.
    pub fn feed(&mut self, data: &[u8]) -> Result<Vec<Frame>, Error> {
        self.append(data);
        std::iter::from_fn(|| self.next_frame().map(|frame| frame.map(Frame::into_owned)).transpose()).collect()
    }

    pub fn append(&mut self, data: &[u8]) {
        self.carry.drain(..std::mem::take(&mut self.position));
        self.carry.extend_from_slice(data);
    }

    /// Returns the next frame, or `None` if it is incomplete.
    #[inline]
    pub fn next_frame(&mut self) -> Result<Option<FrameRef<'_>>, Error> {
        let Some((length, rest)) = self.carry[self.position..].split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length <= HEADER_BYTES || length > RECEIVED_BYTES_MAX {
            return Err(Error::protocol(format!("received a frame with an invalid length of {length} bytes")));
        }
        let Some(body) = rest.get(..length) else { return Ok(None) };
        let frame = parse(body).ok_or_else(|| Error::protocol("received a malformed frame"))?;
        self.position += LENGTH_BYTES + length;
        Ok(Some(frame))
    }
}

/// A cursor over the unparsed part of a frame's body.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }
}

fn parse(body: &[u8]) -> Option<FrameRef<'_>> {
    let mut fields = Fields(body);
    let [head, high, low] = fields.take()?;
    if head & FLAG_RESERVED != 0 {
        return None;
    }
    let id = if head & FLAG_ID != 0 { Some(fields.take()?) } else { None };
    let sent_time_ns = if head & FLAG_TIME != 0 { Some(u64::from_be_bytes(fields.take()?)) } else { None };
    let priority = Priority::from_wire(head);
    let metadata =
        if head & FLAG_DELIVERY != 0 { Some(parse_metadata(&mut fields, id, sent_time_ns, priority)?) } else { None };
    let topic = fields.bytes(u16::from_be_bytes([high, low]).into()).filter(|topic| !topic.is_empty())?;
    let topic = std::str::from_utf8(topic).ok()?;
    Some(Frame { topic, payload: fields.0, priority, id, sent_time_ns, metadata })
}

fn parse_metadata(
    fields: &mut Fields<'_>,
    id: Option<[u8; 16]>,
    sent_time_ns: Option<u64>,
    priority: Priority,
) -> Option<EventMetadata> {
    let sub = u32::from_be_bytes(fields.take()?);
    let [class, delivery_count] = fields.take()?;
    let class = *Class::ALL.get(usize::from(class))?;
    let node = u16::from_be_bytes(fields.take()?);
    let epoch = u32::from_be_bytes(fields.take()?);
    let offset = Some(u64::from_be_bytes(fields.take()?)).filter(|offset| *offset != u64::MAX);
    let received_time_ns = u64::from_be_bytes(fields.take()?);
    Some(EventMetadata {
        id,
        sent_time_ns,
        priority,
        class,
        delivery_count,
        node,
        epoch,
        offset,
        received_time_ns,
        sub,
    })
}

impl FrameRef<'_> {
    pub fn into_owned(self) -> Frame {
        let Self { topic, payload, priority, id, sent_time_ns, metadata } = self;
        Frame { topic: topic.to_owned(), payload: payload.to_vec(), priority, id, sent_time_ns, metadata }
    }
}
