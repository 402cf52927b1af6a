//! A frame header packed into one word.

use super::{FLAG_ID, FLAG_TIME, HEADER_BYTES, Priority};

/// Right shift that converts an optional field's flag bit into the field's size in bytes.
const FLAG_TO_BYTES: u32 = 3;
const _: () = assert!(FLAG_ID >> FLAG_TO_BYTES == 16 && FLAG_TIME >> FLAG_TO_BYTES == 8);

/// A frame's flags, priority and topic length, which together determine the offset of every field.
///
/// The layout follows the wire order. The topic length is in the low 16 bits, with the flags and priority byte above
/// it. The top byte is zero, so that callers can store other data there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape(u32);

impl Shape {
    /// Number of bits that a shape occupies.
    pub const BITS: u32 = 24;

    /// Creates a shape from the flags byte and the topic length.
    #[inline]
    pub const fn new(head: u8, topic_length: u16) -> Self {
        Self((head as u32) << 16 | topic_length as u32)
    }

    /// Creates a shape from a frame's header bytes.
    #[inline]
    pub const fn from_header(header: [u8; HEADER_BYTES]) -> Self {
        let [head, high, low] = header;
        Self::new(head, u16::from_be_bytes([high, low]))
    }

    /// Creates a shape from the low [`BITS`](Self::BITS) bits of a word, ignoring the rest.
    #[inline]
    pub const fn from_bits(bits: u32) -> Self {
        Self(bits & ((1 << Self::BITS) - 1))
    }

    /// Returns the shape as a word.
    #[inline]
    pub const fn bits(self) -> u32 {
        self.0
    }

    /// Returns the header byte, which has the flags in its high five bits and the priority in its low three.
    #[inline]
    pub const fn head(self) -> u8 {
        (self.0 >> 16) as u8
    }

    /// Returns the length of the topic in bytes.
    #[inline]
    pub const fn topic_length(self) -> u16 {
        self.0 as u16
    }

    /// Returns whether `flag` is set.
    #[inline]
    pub const fn has(self, flag: u8) -> bool {
        self.head() & flag != 0
    }

    /// Returns a copy with `flag` set.
    #[inline]
    #[must_use]
    pub const fn with(self, flag: u8) -> Self {
        Self(self.0 | (flag as u32) << 16)
    }

    /// Returns the event's priority.
    #[inline]
    pub const fn priority(self) -> Priority {
        Priority::from_wire(self.head())
    }

    /// Returns the offset of the topic, counted from the end of the length field.
    #[inline]
    pub const fn topic_start(self) -> usize {
        HEADER_BYTES + ((self.head() & (FLAG_ID | FLAG_TIME)) >> FLAG_TO_BYTES) as usize
    }

    /// Returns the offset of the payload, counted from the end of the length field.
    #[inline]
    pub const fn payload_start(self) -> usize {
        self.topic_start() + self.topic_length() as usize
    }
}
