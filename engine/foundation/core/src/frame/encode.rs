//! Frame encoding, used by clients, load generators and the engine's own responses.

use super::{FLAG_ID, FLAG_TIME, HEADER_BYTES, PRIORITY_MASK, Priority};

/// The header fields that precede a frame's topic and payload.
#[derive(Clone, Copy, Debug)]
pub struct FrameHeader {
    /// Priority of the event.
    pub priority: Priority,
    /// Event id, used for deduplication.
    pub id: Option<[u8; 16]>,
    /// Send time on the sender's clock, in nanoseconds since the UNIX epoch.
    pub sent_time_ns: Option<u64>,
    /// Additional flags, such as [`FLAG_ACK`](super::FLAG_ACK).
    pub flags: u8,
}

impl FrameHeader {
    /// Returns a header without id, timestamp or flags.
    pub const fn new(priority: Priority) -> Self {
        Self { priority, id: None, sent_time_ns: None, flags: 0 }
    }
}

/// Appends one frame to `out`. The topic and payload are not validated; the receiver does that.
///
/// # Panics
///
/// Panics if the topic is longer than 65,535 bytes, or if the frame's length does not fit in a `u32`.
pub fn encode(out: &mut Vec<u8>, header: &FrameHeader, topic: &[u8], payload: &[u8]) {
    let optional = header.id.map_or(0, |_| 16) + header.sent_time_ns.map_or(0, |_| 8);
    let length = HEADER_BYTES + optional + topic.len() + payload.len();
    let length = u32::try_from(length).expect("frame longer than 4 GiB");
    let topic_length = u16::try_from(topic.len()).expect("topic longer than 65,535 bytes");
    let id_flag = header.id.map_or(0, |_| FLAG_ID);
    let time_flag = header.sent_time_ns.map_or(0, |_| FLAG_TIME);
    out.extend_from_slice(&length.to_be_bytes());
    out.push((header.flags & !PRIORITY_MASK) | id_flag | time_flag | header.priority as u8);
    out.extend_from_slice(&topic_length.to_be_bytes());
    out.extend(header.id.iter().flatten());
    out.extend(header.sent_time_ns.iter().flat_map(|time| time.to_be_bytes()));
    out.extend_from_slice(topic);
    out.extend_from_slice(payload);
}
