//! The wire format of a frame, and in-place frame validation.
//!
//! ```text
//!   u32 length            bytes that follow this field          all integers big-endian
//!   u8  flags|priority    low 3 bits priority, high 5 flags
//!   u16 topic length      1..=65535 bytes of UTF-8, no NUL
//!   [16 bytes event id]   if flag 0x80
//!   [u64 sent time]       if flag 0x40: ns since the UNIX epoch, sender's clock
//!   topic
//!   payload               remaining bytes
//! ```

#[allow(unsafe_code)]
mod append;
mod encode;
mod parse;
mod shape;
/// Predicts a frame's class from its topic hash, header fields and topic. The dispatcher makes the final decision,
/// because a reload may change the class before the event is dispatched.
pub type ClassOf = Box<dyn Fn(u32, Shape, &[u8]) -> Class + Send>;

#[cfg(test)]
mod tests;
mod topic_hash;
mod view;

pub use encode::{FrameHeader, encode};
pub use eventstream_protocol::{
    Class, FLAG_ACK, FLAG_ID, FLAG_ROW, FLAG_TIME, FLAGS_RESERVED, HEADER_BYTES, LENGTH_BYTES, PRIORITY_MASK, Priority,
    RESERVED_PREFIX,
};
pub use parse::{Incomplete, Limits, Malformed, ParsedFrame, Parser, StreamStep, Transport};
pub use shape::Shape;
pub use topic_hash::topic_hash_seed;
pub use view::FrameView;

/// Internal [`Shape`] flag that forces deduplication regardless of the topic's settings. It uses a reserved bit, so
/// clients cannot set it.
pub const FLAG_DEDUP: u8 = 0x10;
/// Internal [`Shape`] flag for summary rows and statsd series, which are never shed. It also uses a reserved bit.
pub const FLAG_SUMMARY: u8 = 0x08;
const _: () = assert!(FLAG_DEDUP | FLAG_SUMMARY == FLAGS_RESERVED);

/// Number of hash buckets shared by topics that have no configuration entry. Must be a power of two.
pub const UNNAMED_TOPICS: u32 = 1 << 12;

/// Reads eight bytes at offset `at`. The caller must have checked the bounds. This avoids `last_chunk`, for which the
/// compiler emits a null check.
#[inline(always)]
pub fn word_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..][..8]);
    u64::from_le_bytes(word)
}
