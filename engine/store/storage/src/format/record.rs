//! Record encoding and zero-copy decoding.

mod unplaced;

use eventstream_core::frame::{Class, FrameView, LENGTH_BYTES, Shape};
use eventstream_core::memory::crc32c_append;
use eventstream_core::user::UserTag;

pub(crate) use self::unplaced::{encode_unplaced, has_user, unplaced_bytes, unplaced_frame, unplaced_time};

/// Size of the record prefix: the length and the checksum.
pub const PREFIX_BYTES: usize = 8;
/// Alignment of records within a segment, in bytes.
pub(crate) const RECORD_ALIGN: usize = 8;

/// Size of the fixed fields after the prefix: offset, time, epoch, class, kind, reason and flags.
pub(crate) const HEAD_BYTES: usize = 24;
const TIME_AT: usize = PREFIX_BYTES + 8;
/// Position of the class byte within a record. The kind, reason and flags follow it.
pub(super) const CLASS_AT: usize = PREFIX_BYTES + 20;
const ARRIVAL_BYTES: usize = 8;
const REFERENCE_BYTES: usize = 16;
const ORIGIN_BYTES: usize = 8;
/// Maximum length of a consumer group name, in bytes.
pub(crate) const CONSUMER_BYTES_MAX: usize = 64;
/// Maximum length of a rejection message, in bytes.
pub const REJECTION_BYTES_MAX: usize = 199;
const _: () = assert!(8 + 8 + 4 + 1 + 1 + 1 + 1 == HEAD_BYTES);
const _: () = assert!(8 + 4 + 1 + 3 == REFERENCE_BYTES);
// These parts need no padding, so a record without a frame is already aligned.
const _: () = assert!(
    (PREFIX_BYTES | HEAD_BYTES | ARRIVAL_BYTES | REFERENCE_BYTES | ORIGIN_BYTES | UserTag::BYTES)
        .is_multiple_of(RECORD_ALIGN)
);

/// Minimum record size: a record without a frame or optional fields.
pub(crate) const RECORD_BYTES_MIN: usize = PREFIX_BYTES + HEAD_BYTES;
/// Maximum record size: every optional field and the largest configurable frame, plus padding.
pub const RECORD_BYTES_MAX: usize = (RECORD_BYTES_MIN
    + ARRIVAL_BYTES
    + REFERENCE_BYTES
    + ORIGIN_BYTES
    + UserTag::BYTES
    + text_bytes(CONSUMER_BYTES_MAX)
    + text_bytes(REJECTION_BYTES_MAX)
    + LENGTH_BYTES
    + eventstream_protocol::FRAME_BYTES_MAX as usize)
    .next_multiple_of(RECORD_ALIGN);

const FLAG_ARRIVAL: u8 = 1;
const FLAG_REFERENCE: u8 = 2;
const FLAG_CONSUMER: u8 = 4;
const FLAG_REJECTION: u8 = 8;
const FLAG_ORIGIN: u8 = 16;
/// Set together with [`FLAG_ORIGIN`], for a group.
const FLAG_GROUP: u8 = 32;
const FLAG_USER: u8 = 64;
const FLAGS_KNOWN: u8 =
    FLAG_USER | FLAG_ARRIVAL | FLAG_REFERENCE | FLAG_CONSUMER | FLAG_REJECTION | FLAG_ORIGIN | FLAG_GROUP;

/// Returns the encoded size of a string: a length byte, the text, and padding to the record alignment.
const fn text_bytes(length: usize) -> usize {
    (1 + length).next_multiple_of(RECORD_ALIGN)
}

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
#[repr(u8)]
pub enum Kind {
    /// An event that was processed.
    Event = 1,
    /// An event that could not be processed.
    DeadLetter = 2,
    /// Marks the referenced dead letter as replayed.
    Replayed = 3,
    /// Marks the referenced dead letter as purged.
    Purged = 4,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Event, Self::DeadLetter, Self::Replayed, Self::Purged];

    pub const fn as_str(self) -> &'static str {
        self.into_str()
    }

    fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == code)
    }
}

/// One of the two dead letter queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum LetterQueue {
    Failed = 0,
    Shed = 1,
}

impl LetterQueue {
    pub const ALL: [Self; 2] = [Self::Failed, Self::Shed];

    pub const fn as_str(self) -> &'static str {
        self.into_str()
    }
}

/// A reference to a dead letter. It includes the epoch, because the offset of a truncated record can be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    pub queue: LetterQueue,
    pub epoch: u32,
    pub offset: u64,
}

impl Reference {
    pub const fn position(&self) -> super::Position {
        super::Position { epoch: self.epoch, offset: self.offset }
    }
}

/// The event in the log that a consumer has failed to process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LetterOrigin {
    pub offset: u64,
    /// Whether the consumer is a group. A durable subscription can have the same name.
    pub is_of_group: bool,
}

/// A record to be written.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// Timestamp, in nanoseconds since the UNIX epoch.
    pub time_ns: u64,
    pub class: Class,
    pub kind: Kind,
    /// The [`DeadLetterReason::code`](eventstream_core::counters::DeadLetterReason::code) of a dead letter, or 0 for
    /// other records.
    pub reason: u8,
    /// The time at which a dead-lettered event first arrived.
    pub arrival_ns: Option<u64>,
    /// For a replayed event, the dead letter that it came from. For a removal record, the dead letter to remove.
    pub reference: Option<Reference>,
    /// Set in the dead letters of consumers, unless 0.5.0 or an earlier version wrote them.
    pub origin: Option<LetterOrigin>,
    /// The consumer group that failed to process this dead letter.
    pub consumer: Option<&'a str>,
    /// The message with which this dead letter was rejected.
    pub rejection: Option<&'a str>,
    /// The user who published the event.
    pub user: UserTag,
    /// The frame, including its length prefix. Empty in a removal record.
    pub frame: &'a [u8],
}

impl<'a> Record<'a> {
    pub const fn event(time_ns: u64, class: Class, frame: &'a [u8]) -> Self {
        let (kind, reason, arrival_ns, reference) = (Kind::Event, 0, None, None);
        Self {
            time_ns,
            class,
            kind,
            reason,
            arrival_ns,
            reference,
            origin: None,
            consumer: None,
            rejection: None,
            user: UserTag::NONE,
            frame,
        }
    }
}

/// Returns the encoded size of a record, in bytes.
pub(crate) const fn encoded_bytes(record: &Record<'_>) -> usize {
    let arrival = if record.arrival_ns.is_some() { ARRIVAL_BYTES } else { 0 };
    let reference = if record.reference.is_some() { REFERENCE_BYTES } else { 0 };
    let origin = if record.origin.is_some() { ORIGIN_BYTES } else { 0 };
    let consumer = if let Some(name) = record.consumer { text_bytes(name.len()) } else { 0 };
    let rejection = if let Some(text) = record.rejection { text_bytes(text.len()) } else { 0 };
    let user = user_bytes(record.user);
    (RECORD_BYTES_MIN + user + arrival + reference + origin + consumer + rejection + record.frame.len())
        .next_multiple_of(RECORD_ALIGN)
}

#[inline(always)]
const fn user_bytes(user: UserTag) -> usize {
    if user.is_none() { 0 } else { UserTag::BYTES }
}

/// Returns the encoded size of an event record without optional fields. `length` is the frame size excluding its length
/// prefix.
pub const fn event_bytes(length: usize) -> usize {
    (RECORD_BYTES_MIN + LENGTH_BYTES + length).next_multiple_of(RECORD_ALIGN)
}

/// The values stamped on a record when it is appended to a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub offset: u64,
    pub epoch: u32,
    pub time_ns: u64,
    pub salt: u32,
}

/// Encodes a record and appends [`encoded_bytes`] bytes to `out`.
pub fn encode(out: &mut Vec<u8>, record: &Record<'_>, offset: u64, epoch: u32, salt: u32) {
    let start = out.len();
    let bytes = encoded_bytes(record);
    let arrival_flag = record.arrival_ns.map_or(0, |_| FLAG_ARRIVAL);
    let reference_flag = record.reference.map_or(0, |_| FLAG_REFERENCE);
    let consumer_flag = record.consumer.map_or(0, |_| FLAG_CONSUMER);
    let rejection_flag = record.rejection.map_or(0, |_| FLAG_REJECTION);
    let origin_flag = record.origin.map_or(0, |origin| FLAG_ORIGIN | if origin.is_of_group { FLAG_GROUP } else { 0 });
    let user_flag = if record.user.is_none() { 0 } else { FLAG_USER };
    let flags = user_flag | arrival_flag | reference_flag | origin_flag | consumer_flag | rejection_flag;
    out.extend_from_slice(&unplaced_head(bytes, [record.class as u8, record.kind as u8, record.reason, flags]));
    out.extend_from_slice(&record.user.to_bytes()[..user_bytes(record.user)]);
    if let Some(arrival) = record.arrival_ns {
        out.extend_from_slice(&arrival.to_be_bytes());
    }
    if let Some(Reference { queue, epoch, offset }) = record.reference {
        out.extend_from_slice(&offset.to_be_bytes());
        out.extend_from_slice(&epoch.to_be_bytes());
        out.extend_from_slice(&[queue as u8, 0, 0, 0]);
    }
    if let Some(origin) = record.origin {
        out.extend_from_slice(&origin.offset.to_be_bytes());
    }
    for text in record.consumer.iter().chain(&record.rejection) {
        // Both lengths fit in one byte.
        out.push(text.len() as u8);
        out.extend_from_slice(text.as_bytes());
        out.resize(out.len() + text_bytes(text.len()) - (1 + text.len()), 0);
    }
    out.extend_from_slice(record.frame);
    out.resize(start + bytes, 0);
    checksum_body(&mut out[start..]);
    place(&mut out[start..], &Place { offset, epoch, time_ns: record.time_ns, salt });
}

/// Returns the prefix and head, with zeros for the fields that are not known yet.
#[inline]
fn unplaced_head(bytes: usize, [class, kind, reason, flags]: [u8; 4]) -> [u8; RECORD_BYTES_MIN] {
    let mut head = [0; RECORD_BYTES_MIN];
    head[..4].copy_from_slice(&((bytes - PREFIX_BYTES) as u32).to_be_bytes());
    head[CLASS_AT..CLASS_AT + 4].copy_from_slice(&[class, kind, reason, flags]);
    head
}

/// Computes the part of the checksum that does not depend on the record's offset, and stores it in the record for
/// [`place`] to complete.
pub(crate) fn checksum_body(record: &mut [u8]) {
    let sum = crc32c_append(0, &record[RECORD_BYTES_MIN..]);
    record[4..PREFIX_BYTES].copy_from_slice(&sum.to_be_bytes());
}

/// Writes the offset, epoch and time into the record at the start of `bytes`, and completes its checksum.
/// [`checksum_body`] must have been called first.
pub(crate) fn place(bytes: &mut [u8], place: &Place) {
    let Some(record) = bytes.first_chunk_mut::<RECORD_BYTES_MIN>() else { return };
    record[8..16].copy_from_slice(&place.offset.to_be_bytes());
    record[TIME_AT..TIME_AT + 8].copy_from_slice(&place.time_ns.to_be_bytes());
    record[24..28].copy_from_slice(&place.epoch.to_be_bytes());
    let [_, _, _, _, s0, s1, s2, s3, head @ ..] = record;
    let checksum = checksum(u32::from_be_bytes([*s0, *s1, *s2, *s3]), head, place.salt);
    record[4..PREFIX_BYTES].copy_from_slice(&checksum.to_be_bytes());
}

/// Computes a record's checksum from the CRC32C of its body. The body comes first so that the worker can checksum it
/// while it is still cached, before the offset is known.
pub(crate) fn checksum(sum_behind: u32, head: &[u8; HEAD_BYTES], salt: u32) -> u32 {
    crc32c_append(sum_behind ^ salt, head)
}

/// The leading fields of a record. They allow a scan to reject invalid records without computing a checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Prefix {
    /// Size of the whole record, in bytes.
    pub bytes: usize,
    pub offset: u64,
    pub epoch: u32,
    pub checksum: u32,
}

impl Prefix {
    /// Number of bytes needed to parse these fields.
    pub const BYTES: usize = PREFIX_BYTES + 8 + 8 + 4;

    /// Parses the leading fields. Returns `None` if `bytes` is too short or the record length is invalid.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.first_chunk::<{ Self::BYTES }>()?;
        let word = |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let whole = (word(0) as usize).checked_add(PREFIX_BYTES)?;
        let fits = (RECORD_BYTES_MIN..=RECORD_BYTES_MAX).contains(&whole) && whole.is_multiple_of(RECORD_ALIGN);
        let offset = u64::from(word(8)) << 32 | u64::from(word(12));
        fits.then(|| Self { bytes: whole, offset, epoch: word(24), checksum: word(4) })
    }
}

/// A borrowed view of an intact record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordView<'a> {
    pub offset: u64,
    pub epoch: u32,
    pub time_ns: u64,
    pub class: Class,
    pub kind: Kind,
    pub reason: u8,
    pub arrival_ns: Option<u64>,
    pub reference: Option<Reference>,
    /// Set in the dead letters of consumers, unless 0.5.0 or an earlier version wrote them.
    pub origin: Option<LetterOrigin>,
    /// The consumer group that failed to process this dead letter.
    pub consumer: Option<&'a str>,
    /// The message with which this dead letter was rejected.
    pub rejection: Option<&'a str>,
    /// The user who published the event.
    pub user: UserTag,
    /// The frame, including its length prefix. Empty in a removal record.
    pub frame: &'a [u8],
}

impl<'a> RecordView<'a> {
    /// Decodes a record and verifies its checksum and contents. `bytes` must hold exactly one record.
    #[inline]
    pub fn decode(bytes: &'a [u8], salt: u32) -> Option<Self> {
        let prefix = Prefix::parse(bytes)?;
        let head = bytes.get(PREFIX_BYTES..)?.first_chunk()?;
        if prefix.bytes != bytes.len()
            || checksum(crc32c_append(0, &bytes[RECORD_BYTES_MIN..]), head, salt) != prefix.checksum
        {
            return None;
        }
        Self::parse(bytes)
    }

    /// Decodes a record that has already been verified. Inlined so that the caller pays only for the fields that it
    /// reads.
    #[inline(always)]
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (offset, rest) = bytes.get(PREFIX_BYTES..)?.split_first_chunk()?;
        let (time, rest) = rest.split_first_chunk()?;
        let (epoch, rest) = rest.split_first_chunk()?;
        let ([class, kind, reason, flags], mut rest) = rest.split_first_chunk()?;
        if flags & !FLAGS_KNOWN != 0 {
            return None;
        }
        let mut user = UserTag::NONE;
        if flags & FLAG_USER != 0 {
            let (tag, after) = rest.split_first_chunk()?;
            user = UserTag::from_bytes(*tag);
            rest = after;
        }
        let mut arrival_ns = None;
        if flags & FLAG_ARRIVAL != 0 {
            let (arrival, after) = rest.split_first_chunk()?;
            (arrival_ns, rest) = (Some(u64::from_be_bytes(*arrival)), after);
        }
        let mut reference = None;
        if flags & FLAG_REFERENCE != 0 {
            let (bytes, after) = rest.split_first_chunk()?;
            (reference, rest) = (Some(decode_reference(bytes)?), after);
        }
        let mut origin = None;
        if flags & FLAG_ORIGIN != 0 {
            let (offset, after) = rest.split_first_chunk()?;
            origin = Some(LetterOrigin { offset: u64::from_be_bytes(*offset), is_of_group: flags & FLAG_GROUP != 0 });
            rest = after;
        }
        let mut consumer = None;
        if flags & FLAG_CONSUMER != 0 {
            let (name, after) = decode_text(rest, CONSUMER_BYTES_MAX)?;
            (consumer, rest) = (Some(name), after);
        }
        let mut rejection = None;
        if flags & FLAG_REJECTION != 0 {
            let (text, after) = decode_text(rest, REJECTION_BYTES_MAX)?;
            (rejection, rest) = (Some(text), after);
        }
        Some(Self {
            offset: u64::from_be_bytes(*offset),
            epoch: u32::from_be_bytes(*epoch),
            time_ns: u64::from_be_bytes(*time),
            class: Class::ALL.get(usize::from(*class)).copied()?,
            kind: Kind::from_code(*kind)?,
            reason: *reason,
            arrival_ns,
            reference,
            origin,
            consumer,
            rejection,
            user,
            frame: unpadded(rest)?,
        })
    }

    pub const fn to_record(self) -> Record<'a> {
        let Self { time_ns, class, kind, reason, arrival_ns, reference, origin, consumer, rejection, .. } = self;
        let Self { user, frame, .. } = self;
        Record { time_ns, class, kind, reason, arrival_ns, reference, origin, consumer, rejection, user, frame }
    }

    /// Returns the user who published the event.
    #[inline]
    pub const fn user(&self) -> UserTag {
        self.user
    }

    /// Returns the record's event. All its parts are empty if the record has no frame.
    pub fn event(&self) -> FrameView<'a> {
        let body = self.frame.get(LENGTH_BYTES..).unwrap_or_default();
        let shape = body.first_chunk().map_or_else(Shape::default, |header| Shape::from_header(*header));
        FrameView::new(body, shape)
    }
}

/// Returns the topic of a received frame, given with its length prefix.
pub fn topic_of(frame: &[u8]) -> &[u8] {
    let body = frame.get(LENGTH_BYTES..).unwrap_or_default();
    let shape = body.first_chunk().map_or_else(Shape::default, |header| Shape::from_header(*header));
    FrameView::new(body, shape).topic_bytes()
}

fn decode_reference(bytes: &[u8; REFERENCE_BYTES]) -> Option<Reference> {
    let (offset, rest) = bytes.split_first_chunk()?;
    let (epoch, rest) = rest.split_first_chunk()?;
    let queue = LetterQueue::ALL.get(usize::from(rest[0])).copied()?;
    Some(Reference { queue, epoch: u32::from_be_bytes(*epoch), offset: u64::from_be_bytes(*offset) })
}

/// Decodes a non-empty string, and returns it with the remaining bytes.
fn decode_text(bytes: &[u8], bytes_max: usize) -> Option<(&str, &[u8])> {
    let length = usize::from(*bytes.first()?);
    let (field, rest) = bytes.split_at_checked(text_bytes(length))?;
    let (text, padding) = field.get(1..)?.split_at_checked(length)?;
    let text = std::str::from_utf8(text).ok().filter(|text| (1..=bytes_max).contains(&text.len()))?;
    padding.iter().all(|byte| *byte == 0).then_some((text, rest))
}

/// Strips the record's padding from the frame, using the frame's own length prefix.
#[inline(always)]
fn unpadded(bytes: &[u8]) -> Option<&[u8]> {
    let Some(length) = bytes.first_chunk() else {
        return bytes.is_empty().then_some(bytes);
    };
    let whole = LENGTH_BYTES.checked_add(u32::from_be_bytes(*length) as usize)?;
    let (frame, padding) = bytes.split_at_checked(whole)?;
    let zeros_at_end = match bytes.last_chunk() {
        Some(word) => u64::from_le_bytes(*word).leading_zeros() as usize / 8,
        None => bytes.iter().rev().take_while(|byte| **byte == 0).count(),
    };
    (padding.len() < RECORD_ALIGN && padding.len() <= zeros_at_end).then_some(frame)
}

#[cfg(test)]
mod tests;
