//! The wire format: what a frame is, and how its bytes are checked where they lie.
//!
//! ```text
//!   u32 length            bytes that follow this field          all integers big-endian
//!   u8  flags|priority    low 3 bits priority, high 5 flags
//!   u16 topic length      1..=65535 bytes of UTF-8, no NUL
//!   [16 bytes event id]   if flag 0x80
//!   [u64 sent time]       if flag 0x40: ns since the UNIX epoch, sender's clock
//!   topic
//!   payload               the rest
//! ```

#[allow(unsafe_code)]
mod append;
mod encode;
mod parse;
mod shape;
#[cfg(test)]
mod tests;
mod topic_hash;
mod view;

pub use eventstream_protocol::{
    Class, FLAG_ACK, FLAG_ID, FLAG_TIME, FLAGS_RESERVED, HEADER_BYTES, LENGTH_BYTES, PRIORITY_MASK, Priority,
    RESERVED_PREFIX,
};

pub use encode::{FrameHeader, encode};
pub use parse::{Incomplete, Limits, Malformed, ParsedFrame, Parser, StreamStep, Transport};
pub use shape::Shape;
pub use view::FrameView;

/// In the shape of an event that is deduplicated whatever its topic asks for. One of the reserved flags, so that it comes from nobody.
#[doc(hidden)]
pub const FLAG_DEDUP: u8 = 0x10;
const _: () = assert!(FLAG_DEDUP & FLAGS_RESERVED != 0);

/// Number of buckets that topics without a configuration entry share by their hash. A power of two.
#[doc(hidden)]
pub const UNNAMED_TOPICS: u32 = 1 << 12;

/// The eight bytes from `at` on; the caller has checked that they are there. With `last_chunk` the compiler tests the address for null.
#[inline(always)]
#[doc(hidden)]
pub fn word_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..][..8]);
    u64::from_le_bytes(word)
}
