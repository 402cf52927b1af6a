//! Turns datagrams from pktgen, the kernel's packet generator, into events.
//!
//! - **Thread**: the ingest thread. **In**: a datagram that is not a valid frame. **Out**: the same bytes, with a
//!   frame header in front.
//! - **Invariant**: a valid frame cannot be mistaken for pktgen, because the magic number exceeds the maximum frame
//!   length.
//!
//! Operators often load-test a NIC with pktgen. Its payload starts with four big-endian integers: the magic number, a
//! sequence number, and the send time in seconds and microseconds.

mod order;
mod runs;
mod sequences;
#[cfg(test)]
mod tests;

use std::ops::Range;

use eventstream_config::FRAME_BYTES_MAX;
use eventstream_core::frame::{FLAG_TIME, HEADER_BYTES, LENGTH_BYTES, ParsedFrame, Priority};

pub use self::runs::{Recorder, Runs};

const MAGIC: u32 = 0xbe9b_e955;
const _: () = assert!(MAGIC > FRAME_BYTES_MAX);
const TOPIC: &[u8; 6] = b"pktgen";
/// Maximum size of the frame header: the length, flags, topic length, send time and topic.
pub(crate) const HEAD_BYTES: usize = LENGTH_BYTES + HEADER_BYTES + 8 + TOPIC.len();
/// Position of the send time in a header that has one.
const TIME: Range<usize> = 7..15;

/// Returns the sequence number, seconds and microseconds of a pktgen datagram, or `None` for any other datagram.
#[inline]
fn fields(payload: &[u8]) -> Option<[u32; 3]> {
    let [magic, fields @ ..] = payload.as_chunks::<4>().0.first_chunk::<4>()?.map(u32::from_be_bytes);
    (magic == MAGIC).then_some(fields)
}

#[inline]
fn sent_ns(seconds: u32, micros: u32) -> u64 {
    u64::from(seconds) * 1_000_000_000 + u64::from(micros) * 1_000
}

/// Returns a buffer that ends with the frame header for a pktgen datagram, and the size of that header. Returns `None`
/// for any other datagram.
pub(crate) fn head_for(payload: &[u8]) -> Option<([u8; HEAD_BYTES], usize)> {
    let [_, seconds, micros] = fields(payload)?;
    let sent_ns = sent_ns(seconds, micros);
    let mut head = [0; HEAD_BYTES];
    head[TIME].copy_from_slice(&sent_ns.to_be_bytes());
    head[TIME.end..].copy_from_slice(TOPIC);
    // The time is zero with `NO_TIMESTAMP`, which the kernel's sample scripts set.
    let (start, flags) = if sent_ns == 0 { (8, 0) } else { (0, FLAG_TIME) };
    let length = u32::try_from(HEAD_BYTES - start - LENGTH_BYTES + payload.len()).ok()?;
    head[start..start + 4].copy_from_slice(&length.to_be_bytes());
    head[start + 4] = flags | Priority::Medium as u8;
    head[start + 5..start + 7].copy_from_slice(&(TOPIC.len() as u16).to_be_bytes());
    Some((head, HEAD_BYTES - start))
}

/// The header and the parsed frame of one datagram. The others of its run differ only in their numbers and times, so
/// the fast path does not need to parse them.
#[derive(Clone, Copy)]
pub(crate) struct Template {
    pub head: [u8; HEAD_BYTES],
    pub payload_bytes: usize,
    pub frame: ParsedFrame,
}

impl Template {
    /// Writes the header in front of the payload at `at` in `slot`, and returns the frame and the sequence number.
    /// Returns `None`, and writes nothing, if the datagram does not match.
    #[inline(always)]
    pub fn apply(&self, slot: &mut [u8], at: usize, length: usize) -> Option<(ParsedFrame, u32)> {
        let (head, payload) = slot.get_mut(at.checked_sub(HEAD_BYTES)?..)?.split_first_chunk_mut()?;
        let [number, seconds, micros] = fields(payload).filter(|_| length == self.payload_bytes)?;
        let has_time = self.frame.shape.has(FLAG_TIME);
        if has_time != (seconds | micros != 0) {
            return None;
        }
        *head = self.head;
        if has_time {
            head[TIME].copy_from_slice(&sent_ns(seconds, micros).to_be_bytes());
        }
        Some((ParsedFrame { offset: (at + length) as u32 - self.frame.length, ..self.frame }, number))
    }
}
