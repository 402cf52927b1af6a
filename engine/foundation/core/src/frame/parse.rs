//! The zero-copy frame parser, which validates frames in place.
//!
//! - **Thread**: the ingest thread.
//! - **Input**: the bytes of a datagram or stream.
//! - **Output**: the position and header of each frame.
//! - **Invariant**: an accepted frame lies entirely within the input, has only known flags, and contains every field
//!   that its flags declare. Its topic is valid UTF-8, with no NUL and no wildcard level. The parser never panics on
//!   any input.

use super::append::append_while;
use super::topic_hash::TopicHash;
use super::{
    FLAG_ROW, FLAGS_RESERVED, HEADER_BYTES, LENGTH_BYTES, PRIORITY_MASK, Priority, RESERVED_PREFIX, Shape, word_at,
};
use crate::counters::MalformedReason;

/// A parse error, with its reason and position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed {
    /// The rule that the input violates.
    pub reason: MalformedReason,
    /// Byte offset of the invalid field in the input.
    pub at_byte: usize,
}

/// The position and header of a valid frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// The field order matches `Event`, because a load that spans two recent stores stalls until both have reached the
// cache.
#[repr(C)]
pub struct ParsedFrame {
    /// Offset of the byte after the length field.
    pub offset: u32,
    /// Flags, priority and topic length. The priority is capped at the listener's maximum.
    pub shape: Shape,
    /// Frame length in bytes, excluding the length field.
    pub length: u32,
    /// Keyed hash of the topic, used for routing.
    pub topic_hash: u32,
}

/// Size limits from the configuration.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum frame length in bytes, excluding the length field.
    pub frame_bytes: u32,
    /// Maximum topic length, in bytes.
    pub topic_bytes: u16,
}

/// The transport that carries the frames, which determines whether control topics are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Datagrams, which cannot carry control frames.
    Udp,
    /// A stream, which can carry control frames.
    Tcp,
}

/// The result of parsing the start of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamStep {
    /// A complete frame. The next frame starts `LENGTH_BYTES + length` bytes into the stream.
    Frame(ParsedFrame),
    /// A complete control frame, whose topic starts with `$esc/`.
    Control(ParsedFrame),
    /// A partial frame that is valid so far.
    Incomplete(Incomplete),
}

/// Information about a partially received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incomplete {
    /// Number of bytes that must have arrived before the next field can be validated, counted from the start of the
    /// frame.
    pub needed: usize,
    /// Total size of the frame in bytes, or the size of the length field if that is still incomplete.
    pub whole: usize,
    /// Whether the topic has been received and is a control topic.
    pub control: bool,
}

/// A parser for one listener.
#[derive(Clone, Debug)]
pub struct Parser {
    limits: Limits,
    transport: Transport,
    max_priority: Priority,
    hash: TopicHash,
    /// The reserved flags that are accepted. They stay in the bytes, but are not part of the shape.
    ignored_flags: u8,
}

impl Parser {
    /// Creates a parser. `hash_seed` is the secret random seed, which all parsers and the topic table must share.
    pub fn new(limits: Limits, transport: Transport, max_priority: Priority, hash_seed: u64) -> Self {
        Self { limits, transport, max_priority, hash: TopicHash::new(hash_seed), ignored_flags: 0 }
    }

    /// Returns the limits that the parser enforces.
    pub const fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns a parser for frames that another node has accepted under its own limits.
    pub fn without_limits(&self) -> Self {
        Self { limits: Limits { frame_bytes: u32::MAX, topic_bytes: u16::MAX }, ..self.clone() }
    }

    /// Returns a parser for a stream of frames that the engine itself has written, which may have typed rows.
    pub fn with_rows(&self) -> Self {
        Self { ignored_flags: FLAG_ROW, ..self.clone() }
    }

    /// Like [`datagram`](Self::datagram), for the frames of a decoder, which need no checks and may have typed rows.
    pub fn decoded(&self, bytes: &[u8], frames: &mut Vec<ParsedFrame>) {
        frames.clear();
        let (mut at, mut last_topic, mut topic_hash) = (0, &[][..], 0);
        while let Some((length, shape)) = header_at(bytes, at) {
            let (offset, shape) = (at + LENGTH_BYTES, Shape::new(shape.head() & !FLAG_ROW, shape.topic_length()));
            let topic = &bytes[offset + shape.topic_start()..offset + shape.payload_start()];
            if topic != last_topic {
                let hashed = self.hash.of_end(&bytes[..offset + shape.payload_start()], offset + shape.topic_start());
                (last_topic, topic_hash) = (topic, hashed.map_or(0, |(hash, _)| hash));
            }
            frames.push(ParsedFrame { offset: offset as u32, length, topic_hash, shape: self.capped(shape) });
            at = offset + length as usize;
        }
    }

    /// Validates a datagram and replaces the contents of `frames` with its frames. One malformed frame rejects the
    /// whole datagram.
    ///
    /// Does not allocate if the capacity of `frames` is at least [`Parser::max_frames`] for the datagram's length.
    #[inline]
    pub fn datagram(&self, bytes: &[u8], frames: &mut Vec<ParsedFrame>) -> Result<(), Malformed> {
        frames.clear();
        self.append_datagram(bytes, 0, frames)
    }

    /// Like [`datagram`](Self::datagram), for the datagram `bytes[start..]`. Appends its frames if it is valid, with
    /// offsets that are relative to `bytes`.
    #[inline]
    pub fn append_datagram(&self, bytes: &[u8], start: usize, frames: &mut Vec<ParsedFrame>) -> Result<(), Malformed> {
        if start >= bytes.len() {
            return Err(Malformed { reason: MalformedReason::EmptyDatagram, at_byte: start });
        }
        let earlier_count = frames.len();
        let mut at = self.plain_frames(bytes, start, frames, usize::MAX);
        while at < bytes.len() {
            let after = self.datagram_frame_slow(bytes, at, frames).inspect_err(|_| frames.truncate(earlier_count))?;
            at = self.plain_frames(bytes, bytes.len() - after.len(), frames, usize::MAX);
        }
        Ok(())
    }

    /// Parses a datagram that consists of exactly one [`plain`](Self::plain) frame. `None` does not mean that the
    /// datagram is invalid.
    #[inline(always)]
    pub fn single_frame(&self, bytes: &[u8]) -> Option<ParsedFrame> {
        header_at(bytes, 0).filter(|(length, _)| LENGTH_BYTES + *length as usize == bytes.len())?;
        self.plain::<1, { u16::MAX }>(bytes, 0)
    }

    /// Appends consecutive [`plain`](Self::plain) frames starting at `at`, until `frames` is full or has `most`
    /// elements. Returns the offset of the next frame.
    ///
    /// Adjacent frames usually have topics of similar length. The loop is therefore specialized for the first frame's
    /// topic length, so that it has a single hash path and keeps its state in registers.
    #[inline(never)]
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

    /// Like [`plain_frames`](Self::plain_frames), but stops at the first topic that is not `MIN` to `MAX` bytes long.
    #[inline(always)]
    fn plain_frames_of<const MIN: u16, const MAX: u16>(
        &self,
        bytes: &[u8],
        mut at: usize,
        frames: &mut Vec<ParsedFrame>,
        most: usize,
    ) -> usize {
        // A run pays from about four frames on.
        if let Some(header @ (length, _)) = header_at(bytes, at)
            && header_at(bytes, at + 3 * (LENGTH_BYTES + length as usize)) == Some(header)
        {
            at = self.run_of::<MIN, MAX>(bytes, at, frames, most);
        }
        append_while(frames, most, || {
            let frame = self.plain::<MIN, MAX>(bytes, at)?;
            at += LENGTH_BYTES + frame.length as usize;
            Some(frame)
        });
        at
    }

    /// Like [`plain_frames_of`](Self::plain_frames_of), but stops at the first frame whose length or header differs, so
    /// it covers records of a fixed size.
    ///
    /// Only their topics need checks, and the position of each is known without waiting for the previous length field.
    #[inline(never)]
    fn run_of<const MIN: u16, const MAX: u16>(
        &self,
        bytes: &[u8],
        at: usize,
        frames: &mut Vec<ParsedFrame>,
        most: usize,
    ) -> usize {
        let Some(first) = self.plain::<MIN, MAX>(bytes, at) else { return at };
        let frame_bytes = LENGTH_BYTES + first.length as usize;
        let topic_start = LENGTH_BYTES + first.shape.topic_start();
        // `plain` has checked both of these. Repeating them lets the compiler keep all length checks out of the loop.
        let topic_end = topic_start + usize::from(first.shape.topic_length().clamp(MIN, MAX));
        if topic_end > frame_bytes {
            return at;
        }
        let header_of = |frame: &[u8]| word_at(frame, 0) << 8;
        let header = header_of(&bytes[at..]);
        let mut candidates = bytes[at..].chunks_exact(frame_bytes);
        let mut offset = first.offset as usize;
        append_while(frames, most, || {
            let frame = candidates.next().filter(|frame| header_of(frame) == header)?;
            let (topic_hash, _) = self.hash.of_end(&frame[..topic_end], topic_start).filter(|(_, found)| !found)?;
            let parsed = ParsedFrame { offset: offset as u32, topic_hash, ..first };
            offset += frame_bytes;
            Some(parsed)
        });
        offset - LENGTH_BYTES
    }

    /// Slow path for a datagram frame at `start` that [`plain`](Self::plain) did not accept. Validates the frame and
    /// returns the remaining bytes.
    #[cold]
    fn datagram_frame_slow<'a>(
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

    /// Fast path. Parses the frame at `at` if it is complete, within the limits, and has an ASCII topic of `MIN` to
    /// `MAX` bytes with no special characters.
    ///
    /// Almost all frames qualify. One load reads the whole header, and one pass both hashes and checks the topic.
    /// `None` does not mean that the frame is invalid: [`body`](Self::body) then checks each rule and reports any
    /// violation.
    #[inline(always)]
    fn plain<const MIN: u16, const MAX: u16>(&self, bytes: &[u8], at: usize) -> Option<ParsedFrame> {
        let (length, shape) = header_at(bytes, at)?;
        // Include the reserved flags in the length, so that any of them makes it exceed the limit.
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

    /// Returns the shape with its priority capped at the listener's maximum.
    #[inline]
    pub fn capped(&self, shape: Shape) -> Shape {
        // The two shapes differ only in priority, so `min` applies the cap. The cap is at most critical, which also
        // handles wire values above critical.
        let at_cap =
            shape.bits() & !Shape::new(PRIORITY_MASK, 0).bits() | Shape::new(self.max_priority as u8, 0).bits();
        Shape::from_bits(shape.bits().min(at_cap))
    }

    /// Returns a copy of this parser whose priority cap is the lower of the current cap and `max_priority`.
    pub fn capped_at(&self, max_priority: Priority) -> Self {
        Self { max_priority: self.max_priority.min(max_priority), ..self.clone() }
    }

    /// Returns the maximum number of frames that fit in `bytes`. The smallest frame is a header and a one-byte topic.
    pub const fn max_frames(bytes: usize) -> usize {
        bytes / (LENGTH_BYTES + HEADER_BYTES + 1)
    }

    /// Parses the first frame in `stream`. Offsets are relative to `stream`. Each field is validated as soon as it has
    /// arrived, so a malformed frame is rejected without waiting for the rest.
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
            return self.partial_frame(rest, length as usize).map(StreamStep::Incomplete);
        };
        let (frame, control) = self.body(body, LENGTH_BYTES)?;
        Ok(if control { StreamStep::Control(frame) } else { StreamStep::Frame(frame) })
    }

    /// Hashes a topic in the same way as [`ParsedFrame::topic_hash`].
    pub fn topic_hash(&self, topic: &[u8]) -> u32 {
        self.hash.of(topic)
    }

    /// Validates the topic and the frame length of an event that has not been encoded yet.
    #[inline]
    pub fn check_event(&self, topic: &[u8], length: usize) -> Result<(), MalformedReason> {
        self.check_length(length.try_into().unwrap_or(u32::MAX))?;
        match topic.len() {
            0 => Err(MalformedReason::TopicEmpty),
            length if length > self.limits.topic_bytes.into() => Err(MalformedReason::TopicLimit),
            1..8 if topic.iter().all(|byte| (b','..0x80).contains(byte)) => Ok(()),
            8.. if matches!(self.hash.of_end(topic, 0), Some((_, false))) => Ok(()),
            _ => self.check_topic(topic).map(drop).map_err(|(reason, _)| reason),
        }
    }

    /// Checks the length of a frame, excluding the length field.
    #[inline]
    pub fn check_length(&self, length: u32) -> Result<(), MalformedReason> {
        if (length as usize) < HEADER_BYTES {
            Err(MalformedReason::LengthShort)
        } else if length > self.limits.frame_bytes {
            Err(MalformedReason::LengthLimit)
        } else {
            Ok(())
        }
    }

    /// Validates a frame body, which starts at offset `at` in the caller's input. Returns the frame and whether it is a
    /// control frame.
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

    /// Validates a partial frame whose declared length is `length`. Runs the same checks as [`body`](Self::body) in the
    /// same order, so the error does not depend on how the stream was split. Called at most once per read.
    #[cold]
    fn partial_frame(&self, body: &[u8], length: usize) -> Result<Incomplete, Malformed> {
        let fail = |(reason, offset)| Malformed { reason, at_byte: LENGTH_BYTES + offset };
        let whole = LENGTH_BYTES + length;
        let until = |end: usize| Incomplete { needed: LENGTH_BYTES + end, whole, control: false };
        let Some(head) = body.first() else { return Ok(until(1)) };
        check_flags(*head & !self.ignored_flags).map_err(fail)?;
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

    /// Validates the header of a `length`-byte body. Does not check that the topic fits in the body.
    fn check_header(&self, mut header: [u8; HEADER_BYTES], length: usize) -> Result<Shape, Fault> {
        header[0] &= !self.ignored_flags;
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

    /// Validates a topic and returns whether it is a control topic. Error offsets are relative to the topic.
    fn check_topic(&self, topic: &[u8]) -> Result<bool, Fault> {
        check_characters(topic)?;
        let control = topic.starts_with(RESERVED_PREFIX);
        if control && self.transport == Transport::Udp {
            return Err((MalformedReason::ReservedTopic, 0));
        }
        Ok(control)
    }
}

/// Reads the length and shape of the frame at `at` with one 8-byte load. Every valid frame has at least 8 bytes.
#[inline(always)]
fn header_at(bytes: &[u8], at: usize) -> Option<(u32, Shape)> {
    let front = u64::from_be_bytes(*bytes.get(at..at + 8)?.first_chunk()?);
    Some(((front >> 32) as u32, Shape::from_bits((front >> 8) as u32)))
}

/// A rejection reason and its byte offset.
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
