//! Encodes the frames that subscribers receive: events with their 28-byte delivery header, responses and notices.

use std::ops::Range;

use eventstream_core::frame::{Class, FLAG_ACK, FrameHeader, HEADER_BYTES, LENGTH_BYTES, Priority, Shape, encode};
use eventstream_protocol::{FLAG_DELIVERY, control};
use eventstream_storage::log::Gap;
use serde::Serialize;

use super::resume::StreamStart;

/// Size of the delivery header: u32 sub, u8 class, u8 delivery count, u16 node, u32 epoch, u64 offset, u64 receive
/// time.
pub const DELIVERY_BYTES: usize = 28;
/// The offset of an event that is not logged.
pub const NO_OFFSET: u64 = u64::MAX;

/// An event's class, log position and receive time, as sent in the delivery header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub class: Class,
    pub epoch: u32,
    pub offset: u64,
    /// The receive time, in nanoseconds since the Unix epoch.
    pub received_ns: u64,
}

/// Maximum size of the fields that precede the topic and payload.
const FRONT_BYTES: usize = LENGTH_BYTES + HEADER_BYTES + 24 + DELIVERY_BYTES;

/// Appends an event frame with the delivery count `delivery`. `body` is the original frame without its length field.
pub fn event(out: &mut Vec<u8>, sub: u32, delivery: u8, origin: &Origin, body: &[u8]) {
    let Some((header, _)) = body.split_first_chunk::<HEADER_BYTES>() else { return };
    let Some((before, after)) = body.split_at_checked(Shape::from_header(*header).topic_start()) else { return };
    let length = body.len() + DELIVERY_BYTES;
    let mut own = [0; DELIVERY_BYTES];
    own[..4].copy_from_slice(&sub.to_be_bytes());
    own[4] = origin.class as u8;
    own[5] = delivery;
    // Bytes 6 and 7 are zero, unless `tagged_event` sets them.
    own[8..12].copy_from_slice(&origin.epoch.to_be_bytes());
    own[12..20].copy_from_slice(&origin.offset.to_be_bytes());
    own[20..].copy_from_slice(&origin.received_ns.to_be_bytes());
    // Assemble the header on the stack and append it at once, because most events are short.
    let mut front = [0; FRONT_BYTES];
    front[..LENGTH_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    let own_at = LENGTH_BYTES + before.len();
    front[LENGTH_BYTES..own_at].copy_from_slice(before);
    front[LENGTH_BYTES] = (header[0] & !FLAG_ACK) | FLAG_DELIVERY;
    front[own_at..own_at + DELIVERY_BYTES].copy_from_slice(&own);
    out.reserve(LENGTH_BYTES + length);
    out.extend_from_slice(&front[..own_at + DELIVERY_BYTES]);
    out.extend_from_slice(after);
}

/// Appends the first delivery of a logged event. `stream` is the index of its stream, for subscriptions that resume by
/// position.
#[inline]
pub(crate) fn tagged_event(out: &mut Vec<u8>, sub: u32, stream: Option<u16>, origin: &Origin, body: &[u8]) {
    let start = out.len();
    event(out, sub, 1, origin, body);
    if let (Some(stream), Some(header)) = (stream, body.first_chunk()) {
        let at = start + LENGTH_BYTES + Shape::from_header(*header).topic_start() + 6;
        if let Some(field) = out.get_mut(at..at + 2) {
            field.copy_from_slice(&stream.to_be_bytes());
        }
    }
}

/// A complete event frame, as encoded by [`event`].
#[derive(Clone, Copy, Debug)]
pub struct Made<'a> {
    pub bytes: &'a [u8],
    /// Byte offset of the subscription number within the frame.
    sub_at: usize,
}

impl<'a> Made<'a> {
    /// Returns the first frame in a buffer of consecutive frames.
    #[inline]
    pub fn first(bytes: &'a [u8]) -> Option<Self> {
        let (length, body) = bytes.split_first_chunk()?;
        let header = body.first_chunk::<HEADER_BYTES>()?;
        let bytes = bytes.get(..LENGTH_BYTES + u32::from_be_bytes(*length) as usize)?;
        Some(Self { bytes, sub_at: LENGTH_BYTES + Shape::from_header(*header).topic_start() })
    }

    #[inline]
    pub fn topic(&self) -> &'a [u8] {
        let at = self.sub_at + DELIVERY_BYTES;
        let length = u16::from_be_bytes([self.bytes[LENGTH_BYTES + 1], self.bytes[LENGTH_BYTES + 2]]);
        self.bytes.get(at..at + usize::from(length)).unwrap_or_default()
    }

    #[inline]
    pub fn payload(&self) -> &'a [u8] {
        self.bytes.get(self.sub_at + DELIVERY_BYTES + self.topic().len()..).unwrap_or_default()
    }

    /// Appends a copy of the frame with the subscription number `sub`.
    #[inline]
    pub(crate) fn copy_for(&self, sub: u32, out: &mut Vec<u8>) {
        let at = out.len() + self.sub_at;
        out.extend_from_slice(self.bytes);
        if let Some(place) = out.get_mut(at..at + 4) {
            place.copy_from_slice(&sub.to_be_bytes());
        }
    }
}

/// Appends a control frame with a JSON payload.
pub fn control(out: &mut Vec<u8>, topic: &[u8], payload: &impl Serialize) {
    // Serializing a plain struct of numbers and strings cannot fail.
    let payload = serde_json::to_vec(payload).unwrap_or_default();
    encode(out, &FrameHeader::new(Priority::Critical), topic, &payload);
}

/// Appends the success response to a request.
pub fn ok(out: &mut Vec<u8>, response: &impl Serialize) {
    control(out, control::OK.as_bytes(), response);
}

/// The success response to `$esc/subscribe`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Acceptance {
    pub sub: u32,
    /// Whether all topics of a subscription without a name are in the replicated stream.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replicated: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub streams: Vec<StreamStart>,
    /// The first stream of a durable subscription or group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// Other streams that also store topics matching the filter. The subscription does not read them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
    /// The ID of the cluster's log, if the stream is replicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bridge_reports: bool,
    /// Offsets from before a bridge's last edit, with their filter, if any, and their `where`, if it is known.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub selections: Vec<(Range<u64>, Option<String>, Option<String>)>,
    /// The UNIX time at which an operator last moved the name, or 0.
    #[serde(skip_serializing_if = "eventstream_names::is_zero")]
    pub moved_ns: u64,
}

/// Appends the first offset and the log id of each range of a subscription's stream.
pub fn runs(out: &mut Vec<u8>, sub: u32, runs: &[(u64, String)]) {
    control(out, control::RUNS.as_bytes(), &serde_json::json!({"sub": sub, "runs": runs}));
}

/// Appends the notice that an operator has moved a durable name.
pub fn moved(out: &mut Vec<u8>, sub: u32, moved_ns: u64) {
    control(out, control::MOVED.as_bytes(), &serde_json::json!({"sub": sub, "moved_ns": moved_ns}));
}

/// Appends the notice that a crash can no longer repeat the records before these offsets, one for each stream.
pub fn saved(out: &mut Vec<u8>, sub: u32, offsets: &[u64]) {
    control(out, control::SAVED.as_bytes(), &serde_json::json!({"sub": sub, "offsets": offsets}));
}

/// Appends the final notice for a connection whose durable subscription another client has taken over.
pub fn taken_over(out: &mut Vec<u8>, sub: u32, name: &str) {
    #[derive(Serialize)]
    struct TakenOver<'a> {
        sub: u32,
        name: &'a str,
    }
    control(out, control::TAKEN_OVER.as_bytes(), &TakenOver { sub, name });
}

/// The event counts of one subscription.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Count {
    pub sub: u32,
    pub delivered: u64,
    pub dropped: u64,
    pub waiting: u64,
}

/// The error response to a subscription request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: &'static str,
    pub message: String,
    pub first_valid: Option<eventstream_storage::Position>,
}

impl Refusal {
    pub fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), first_valid: None }
    }
}

pub fn error(out: &mut Vec<u8>, sub: Option<u32>, refusal: &Refusal, at_byte: u64, fatal: bool) {
    #[derive(Serialize)]
    struct Error<'a> {
        code: &'a str,
        message: &'a str,
        at_byte: u64,
        sub: Option<u32>,
        fatal: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        first_valid: Option<eventstream_storage::Position>,
    }
    let Refusal { code, message, first_valid } = refusal;
    control(out, control::ERROR.as_bytes(), &Error { code, message, at_byte, sub, fatal, first_valid: *first_valid });
}

/// Appends a notice about a range of records that the log no longer has.
pub(crate) fn gap(out: &mut Vec<u8>, sub: u32, stream: &str, epoch: u32, Gap { from, until }: Gap) {
    #[derive(Serialize)]
    struct GapNotice<'a> {
        sub: u32,
        stream: &'a str,
        epoch: u32,
        from: u64,
        to: u64,
        count: u64,
    }
    control(out, control::GAP.as_bytes(), &GapNotice { sub, stream, epoch, from, to: until, count: until - from });
}

/// Appends a notice that the subscription has received all its events before `next` in `stream`.
pub fn position(out: &mut Vec<u8>, sub: u32, stream: &str, next: eventstream_storage::Position) {
    let notice = serde_json::json!({"sub": sub, "stream": stream, "epoch": next.epoch, "offset": next.offset});
    control(out, control::POSITION.as_bytes(), &notice);
}

/// Appends a notice of events that were dropped because the subscriber or the engine could not keep up. `at_most` means
/// that `count` is an upper bound, since some of the events may not have matched.
pub fn dropped(out: &mut Vec<u8>, sub: u32, count: u64, at_most: bool) {
    #[derive(Serialize)]
    struct Dropped {
        sub: u32,
        count: u64,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        at_most: bool,
    }
    control(out, control::DROPPED.as_bytes(), &Dropped { sub, count, at_most });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_keeps_its_fields_and_gains_a_delivery_header() {
        let mut frame = Vec::new();
        let header = FrameHeader {
            id: Some([7; 16]),
            sent_time_ns: Some(9),
            flags: FLAG_ACK,
            ..FrameHeader::new(Priority::High)
        };
        encode(&mut frame, &header, b"a/b", b"payload");
        let origin = Origin { class: Class::Batch, epoch: 3, offset: 4, received_ns: 5 };
        let mut out = Vec::new();
        event(&mut out, 0x0102_0304, 2, &origin, &frame[4..]);
        let wanted: Vec<u8> = [
            &(frame.len() as u32 - 4 + 28).to_be_bytes()[..],
            &[0xd3, 0, 3],
            &[7; 16],
            &9u64.to_be_bytes(),
            &[1, 2, 3, 4, 2, 2, 0, 0],
            &3u32.to_be_bytes(),
            &4u64.to_be_bytes(),
            &5u64.to_be_bytes(),
            b"a/bpayload",
        ]
        .concat();
        assert_eq!(out, wanted);
        let made = Made::first(&out).unwrap();
        assert_eq!((made.topic(), made.bytes), (&b"a/b"[..], &wanted[..]));
        let mut other = b"before".to_vec();
        made.copy_for(9, &mut other);
        assert_eq!(other[..6 + 4 + 3 + 24], [b"before", &wanted[..4 + 3 + 24]].concat());
        assert_eq!(other[37..41], [0, 0, 0, 9]);
        assert_eq!(other[41..], wanted[35..]);
        assert!(Made::first(&out[..out.len() - 1]).is_none());
        // An invalid frame appends nothing.
        event(&mut out, 1, 1, &origin, &[0xc0, 0, 1]);
        assert_eq!(out, wanted);
    }
}
