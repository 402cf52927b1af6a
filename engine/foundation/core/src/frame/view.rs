//! Accessors for a frame that has already been validated.

use super::{FLAG_ID, FLAG_TIME, HEADER_BYTES, Priority, Shape};

/// A borrowed view of a validated frame, starting after its length field.
///
/// The accessors never panic. If the bytes were not validated, they may return empty values.
#[derive(Clone, Copy, Debug)]
pub struct FrameView<'a> {
    bytes: &'a [u8],
    shape: Shape,
}

impl<'a> FrameView<'a> {
    /// Creates a view. The parser must have accepted `bytes` and returned `shape` for them.
    #[inline]
    pub const fn new(bytes: &'a [u8], shape: Shape) -> Self {
        Self { bytes, shape }
    }

    /// Returns the offset of the topic within the frame.
    pub const fn topic_offset(&self) -> usize {
        self.shape.topic_start()
    }

    /// Returns the topic as bytes.
    #[inline]
    pub fn topic_bytes(&self) -> &'a [u8] {
        self.bytes.get(self.shape.topic_start()..self.shape.payload_start()).unwrap_or_else(out_of_bounds)
    }

    /// Returns the topic as a string. This repeats the parser's UTF-8 check, which is cheap compared with a handler
    /// that processes text.
    #[inline]
    pub fn topic(&self) -> &'a str {
        std::str::from_utf8(self.topic_bytes()).unwrap_or_default()
    }

    /// Returns the payload.
    #[inline]
    pub fn payload(&self) -> &'a [u8] {
        self.bytes.get(self.shape.payload_start()..).unwrap_or_else(out_of_bounds)
    }

    /// Returns the event's priority.
    #[inline]
    pub fn priority(&self) -> Priority {
        self.shape.priority()
    }

    /// Returns the event id, if the frame has one.
    #[inline]
    pub fn id(&self) -> Option<[u8; 16]> {
        if !self.shape.has(FLAG_ID) {
            return None;
        }
        self.bytes.get(HEADER_BYTES..HEADER_BYTES + 16)?.try_into().ok()
    }

    /// Returns the send time on the sender's clock, in nanoseconds since the UNIX epoch.
    #[inline]
    pub fn sent_time_ns(&self) -> Option<u64> {
        if !self.shape.has(FLAG_TIME) {
            return None;
        }
        // The timestamp is the last optional field.
        Some(u64::from_be_bytes(*self.bytes.get(..self.shape.topic_start())?.last_chunk()?))
    }
}

/// Returns an empty slice in place of an out-of-bounds field. `black_box` makes the compiler emit a branch here, which
/// is never taken and is cheaper than a conditional move between two slices.
#[inline(always)]
fn out_of_bounds<'a>() -> &'a [u8] {
    std::hint::cold_path();
    std::hint::black_box(&[])
}
