//! The in-place parser: checks every byte that means something and copies none.
//!
//! - **Thread**: the ingest agent's. **In**: bytes of a datagram, or of a stream. **Out**: places of frames.
//! - **Invariant**: an accepted frame lies whole inside the bytes given, its topic is UTF-8 without NUL and wildcard
//!   level, its flags are known and its announced fields are there. Nothing here panics, whatever the bytes.

use super::append::append_while;
use super::topic_hash::TopicHash;
use super::{FLAGS_RESERVED, HEADER_BYTES, LENGTH_BYTES, PRIORITY_MASK, Priority, RESERVED_PREFIX, Shape};
use crate::counters::MalformedReason;

/// Why bytes were refused, and where in them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed {
    /// The rule that the bytes break.
    pub reason: MalformedReason,
    /// Offset of the offending field in the bytes given.
    pub at_byte: usize,
}

/// Where a frame lies and what its header says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// In the order of an event's fields: a load that spans two recent stores waits until both have reached the cache.
#[repr(C)]
pub struct ParsedFrame {
    /// Offset of the byte after the length field.
    pub offset: u32,
    /// Its priority is capped by the listener.
    pub shape: Shape,
    /// Bytes after the length field.
    pub length: u32,
    /// Keyed hash of the topic, used for routing.
    pub topic_hash: u32,
}

/// Upper bounds, from the configuration.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Bytes after the length field.
    pub frame_bytes: u32,
    /// Maximum length of a topic.
    pub topic_bytes: u16,
}

/// What carries the frames decides which topics are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Datagrams, which cannot carry control frames.
    Udp,
    /// A stream, which can carry control frames.
    Tcp,
}

/// What a stream begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamStep {
    /// A whole frame; the stream goes on `LENGTH_BYTES + length` further.
    Frame(ParsedFrame),
    /// A whole frame of the protocol's own: topic starts with `$esc/`.
    Control(ParsedFrame),
    /// The beginning of a frame, with nothing wrong in it.
    Incomplete(Incomplete),
}

/// What the beginning of a frame tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incomplete {
    /// Number of bytes, counted from the frame's start, that the next check needs.
    pub needed: usize,
    /// Bytes of the whole frame, as far as it has announced them.
    pub whole: usize,
    /// The topic is there, and it is one of the protocol's own.
    pub control: bool,
}

/// A parser for one listener.
#[derive(Clone, Debug)]
pub struct Parser {
    limits: Limits,
    transport: Transport,
    max_priority: Priority,
    hash: TopicHash,
}

impl Parser {
    /// `hash_seed` is the process's random seed: all parsers and the topic table must share it.
    pub fn new(limits: Limits, transport: Transport, max_priority: Priority, hash_seed: u64) -> Self {
        Self { limits, transport, max_priority, hash: TopicHash::new(hash_seed) }
    }

    /// Validates a datagram whole and lists its frames in `frames`, whose earlier content is replaced. One bad frame refuses
    /// the datagram.
    ///
    /// `frames` never grows past its capacity when that is at least [`Parser::max_frames`] of the bytes.
    #[inline]
    pub fn datagram(&self, bytes: &[u8], frames: &mut Vec<ParsedFrame>) -> Result<(), Malformed> {
        frames.clear();
        if bytes.is_empty() {
            return Err(Malformed { reason: MalformedReason::EmptyDatagram, at_byte: 0 });
        }
        let mut at = self.plain_frames(bytes, 0, frames, usize::MAX);
        while at < bytes.len() {
            let after = self.next_of_datagram(bytes, at, frames)?;
            at = self.plain_frames(bytes, bytes.len() - after.len(), frames, usize::MAX);
        }
        Ok(())
    }

    /// Appends the [`plain`](Self::plain) frames from `at` on, until `frames` has `most` or is full. Returns where the next frame begins.
    ///
    /// Neighbours mostly have topics of about one length. A loop for those of the first frame's kind has only one way to hash, and so
    /// keeps its values in registers.
    #[inline(never)]
    #[doc(hidden)]
    pub fn plain_frames(&self, bytes: &[u8], at: usize, frames: &mut Vec<ParsedFrame>, most: usize) -> usize {
        let at = at.min(bytes.len());
        let at = match header_at(bytes, at).map(|(_, shape)| shape.topic_length()) {
            Some(1..=7) => self.plain_frames_of::<1, 7>(bytes, at, frames, most),
            Some(8..=16) => self.plain_frames_of::<8, 16>(bytes, at, frames, most),
            Some(17..=32) => self.plain_frames_of::<17, 32>(bytes, at, frames, most),
            _ => at,
        };
        if at == bytes.len() { at } else { self.plain_frames_of::<1, { u16::MAX }>(bytes, at, frames, most) }
    }

    /// The same, as long as topics have `MIN` to `MAX` bytes.
    #[inline(always)]
    fn plain_frames_of<const MIN: u16, const MAX: u16>(
        &self,
        bytes: &[u8],
        mut at: usize,
        frames: &mut Vec<ParsedFrame>,
        most: usize,
    ) -> usize {
        append_while(frames, most, || {
            let frame = self.plain::<MIN, MAX>(bytes, at)?;
            at += LENGTH_BYTES + frame.length as usize;
            Some(frame)
        });
        at
    }

    /// Judges the frame at `start` of a datagram, which [`plain`](Self::plain) does not know, and gives what
    /// comes behind it.
    #[cold]
    fn next_of_datagram<'a>(
        &self,
        bytes: &'a [u8],
        start: usize,
        frames: &mut Vec<ParsedFrame>,
    ) -> Result<&'a [u8], Malformed> {
        let Some((length, body)) = bytes[start..].split_first_chunk::<LENGTH_BYTES>() else {
            return Err(Malformed { reason: MalformedReason::TrailingBytes, at_byte: start });
        };
        let length = u32::from_be_bytes(*length);
        self.check_length(length).map_err(|reason| Malformed { reason, at_byte: start })?;
        let Some((body, after)) = body.split_at_checked(length as usize) else {
            return Err(Malformed { reason: MalformedReason::LengthBeyond, at_byte: start });
        };
        let body_start = start + LENGTH_BYTES;
        let (frame, control) = self.body(body, body_start)?;
        if control {
            return Err(Malformed { reason: MalformedReason::ReservedTopic, at_byte: body_start });
        }
        frames.push(frame);
        Ok(after)
    }

    /// The frame at `at`, if it is whole, within the limits and of a topic of `MIN` to `MAX` bytes in plain ASCII without the
    /// characters that may mean something.
    ///
    /// All but a few frames are such: one load has all the header, and one pass over the topic both hashes and checks it. `None`
    /// says nothing against the frame: [`body`](Self::body) looks at it rule by rule, and names the one that it breaks.
    #[inline(always)]
    fn plain<const MIN: u16, const MAX: u16>(&self, bytes: &[u8], at: usize) -> Option<ParsedFrame> {
        let (length, shape) = header_at(bytes, at)?;
        // A reserved flag makes it longer than any limit.
        let topic_length = shape.bits() & Shape::new(FLAGS_RESERVED, u16::MAX).bits();
        let longest = self.limits.topic_bytes.min(MAX);
        if topic_length < MIN.into() || topic_length > longest.into() || length > self.limits.frame_bytes {
            return None;
        }
        let offset = at + LENGTH_BYTES;
        let (start, end) = (offset + shape.topic_start(), offset + length as usize);
        let (topic_hash, found) = self.hash.of_end(bytes.get(..end)?.get(..start + topic_length as usize)?, start)?;
        (!found).then(|| ParsedFrame { offset: offset as u32, length, topic_hash, shape: self.capped(shape) })
    }

    /// The shape with its priority capped.
    #[inline]
    pub fn capped(&self, shape: Shape) -> Shape {
        // The priorities above critical are critical, and the cap is no higher than that. Both shapes differ in the priority alone.
        let at_cap =
            shape.bits() & !Shape::new(PRIORITY_MASK, 0).bits() | Shape::new(self.max_priority as u8, 0).bits();
        Shape::from_bits(shape.bits().min(at_cap))
    }

    /// The same parser with a lower cap for priorities, if this one is lower.
    pub fn capped_at(&self, max_priority: Priority) -> Self {
        Self { max_priority: self.max_priority.min(max_priority), ..self.clone() }
    }

    /// The most frames `bytes` can hold: the smallest frame is a header and a one-byte topic.
    pub const fn max_frames(bytes: usize) -> usize {
        bytes / (LENGTH_BYTES + HEADER_BYTES + 1)
    }

    /// Looks at what `stream` begins with. Offsets are relative to `stream`. Never waits for the rest of a frame in
    /// order to refuse its beginning: each field is judged once its own bytes are there.
    pub fn stream(&self, stream: &[u8]) -> Result<StreamStep, Malformed> {
        if let Some(frame) = self.plain::<1, { u16::MAX }>(stream, 0) {
            return Ok(StreamStep::Frame(frame));
        }
        let Some((length, rest)) = stream.split_first_chunk::<LENGTH_BYTES>() else {
            let (needed, whole) = (LENGTH_BYTES, LENGTH_BYTES);
            return Ok(StreamStep::Incomplete(Incomplete { needed, whole, control: false }));
        };
        let length = u32::from_be_bytes(*length);
        self.check_length(length).map_err(|reason| Malformed { reason, at_byte: 0 })?;
        let Some(body) = rest.get(..length as usize) else {
            return self.beginning(rest, length as usize).map(StreamStep::Incomplete);
        };
        let (frame, control) = self.body(body, LENGTH_BYTES)?;
        Ok(if control { StreamStep::Control(frame) } else { StreamStep::Frame(frame) })
    }

    /// Hash of a topic as [`ParsedFrame::topic_hash`] has it.
    pub fn topic_hash(&self, topic: &[u8]) -> u32 {
        self.hash.of(topic)
    }

    #[inline]
    fn check_length(&self, length: u32) -> Result<(), MalformedReason> {
        if (length as usize) < HEADER_BYTES {
            Err(MalformedReason::LengthShort)
        } else if length > self.limits.frame_bytes {
            Err(MalformedReason::LengthLimit)
        } else {
            Ok(())
        }
    }

    /// Checks the bytes after the length field, which start at `at` of what the caller was given. True beside the frame:
    /// it is one of the protocol's own.
    fn body(&self, body: &[u8], at: usize) -> Result<(ParsedFrame, bool), Malformed> {
        let fail = |(reason, offset)| Malformed { reason, at_byte: at + offset };
        let Some((header, _)) = body.split_first_chunk() else {
            return Err(fail((MalformedReason::LengthShort, 0)));
        };
        let shape = self.check_header(*header, body.len()).map_err(fail)?;
        let topic_start = shape.topic_start();
        let Some(topic) = body.get(topic_start..shape.payload_start()) else {
            return Err(fail(TOPIC_BEYOND));
        };
        let control = self.check_topic(topic).map_err(|(reason, offset)| fail((reason, topic_start + offset)))?;
        let frame = ParsedFrame {
            offset: at as u32,
            length: body.len() as u32,
            topic_hash: self.topic_hash(topic),
            shape: self.capped(shape),
        };
        Ok((frame, control))
    }

    /// Checks what is there of a frame that announces `length` bytes after its length field: the same as
    /// [`body`](Self::body) in the same order, as far as it goes, so that a frame is refused for the same reason in
    /// whatever parts it comes. Rare: once a read, where that ends inside a frame.
    #[cold]
    fn beginning(&self, body: &[u8], length: usize) -> Result<Incomplete, Malformed> {
        let fail = |(reason, offset)| Malformed { reason, at_byte: LENGTH_BYTES + offset };
        let whole = LENGTH_BYTES + length;
        let until = |end: usize| Incomplete { needed: LENGTH_BYTES + end, whole, control: false };
        let Some(head) = body.first() else { return Ok(until(1)) };
        check_flags(*head).map_err(fail)?;
        let Some(header) = body.first_chunk() else { return Ok(until(HEADER_BYTES)) };
        let shape = self.check_header(*header, length).map_err(fail)?;
        let (topic_start, topic_end) = (shape.topic_start(), shape.payload_start());
        if topic_end > length {
            return Err(fail(TOPIC_BEYOND));
        }
        let Some(topic) = body.get(topic_start..topic_end) else { return Ok(until(topic_end)) };
        let control = self.check_topic(topic).map_err(|(reason, offset)| fail((reason, topic_start + offset)))?;
        Ok(Incomplete { control, ..until(length) })
    }

    /// What the header of a body of `length` bytes says. The topic may still reach beyond the body.
    fn check_header(&self, header: [u8; HEADER_BYTES], length: usize) -> Result<Shape, Fault> {
        check_flags(header[0])?;
        let shape = Shape::from_header(header);
        if shape.topic_length() == 0 {
            return Err((MalformedReason::TopicEmpty, 1));
        }
        if shape.topic_length() > self.limits.topic_bytes {
            return Err((MalformedReason::TopicLimit, 1));
        }
        if length < shape.topic_start() {
            return Err((MalformedReason::MissingField, HEADER_BYTES));
        }
        Ok(shape)
    }

    /// Whether the topic is one of the protocol's own. Offsets of faults are relative to it.
    fn check_topic(&self, topic: &[u8]) -> Result<bool, Fault> {
        check_characters(topic)?;
        let control = topic.starts_with(RESERVED_PREFIX);
        if control && self.transport == Transport::Udp {
            return Err((MalformedReason::ReservedTopic, 0));
        }
        Ok(control)
    }
}

/// Length and shape of the frame at `at`, in one load: a frame without one byte of topic is shorter than the word that has them.
#[inline(always)]
fn header_at(bytes: &[u8], at: usize) -> Option<(u32, Shape)> {
    let front = u64::from_be_bytes(*bytes.get(at..at + 8)?.first_chunk()?);
    Some(((front >> 32) as u32, Shape::from_bits((front >> 8) as u32)))
}

/// A reason, and where.
type Fault = (MalformedReason, usize);

const TOPIC_BEYOND: Fault = (MalformedReason::TopicBeyond, 1);

const fn check_flags(head: u8) -> Result<(), Fault> {
    if head & FLAGS_RESERVED == 0 { Ok(()) } else { Err((MalformedReason::ReservedFlag, 0)) }
}

fn check_characters(topic: &[u8]) -> Result<(), Fault> {
    if let Err(error) = std::str::from_utf8(topic) {
        return Err((MalformedReason::TopicUtf8, error.valid_up_to()));
    }
    if let Some(at) = topic.iter().position(|byte| *byte == 0) {
        return Err((MalformedReason::TopicNul, at));
    }
    let mut at = 0;
    for level in topic.split(|byte| *byte == b'/') {
        if level == b"+" || level == b"#" {
            return Err((MalformedReason::TopicWildcard, at));
        }
        at += level.len() + 1;
    }
    Ok(())
}
