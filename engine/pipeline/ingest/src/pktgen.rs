//! Turns datagrams from pktgen, the kernel's packet generator, into events.
//!
//! - **Thread**: the ingest thread. **In**: a datagram for the native port. **Out**: the same bytes, with a frame
//!   header in front if they are from pktgen. They are then parsed like any other frame.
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
use eventstream_core::frame::{FLAG_TIME, HEADER_BYTES, LENGTH_BYTES, Priority};
use eventstream_core::memory::{FramePool, Peer};
use eventstream_core::runtime::clock::Nanos;

pub use self::runs::{Recorder, Runs};
use crate::Datagram;

const MAGIC: u32 = 0xbe9b_e955;
const _: () = assert!(MAGIC > FRAME_BYTES_MAX);
const TOPIC: &[u8; 6] = b"pktgen";
/// Maximum size of the frame header: the length, flags, topic length, send time and topic.
const HEAD_BYTES: usize = LENGTH_BYTES + HEADER_BYTES + 8 + TOPIC.len();
/// Position of the send time in a header that has one.
const TIME: Range<usize> = 7..15;

/// Returns the sequence number, seconds and microseconds of a pktgen datagram, or `None` for any other datagram.
#[inline]
fn fields(payload: &[u8]) -> Option<[u32; 3]> {
    let [magic, fields @ ..] = payload.as_chunks::<4>().0.first_chunk::<4>()?.map(u32::from_be_bytes);
    (magic == MAGIC).then_some(fields)
}

/// Returns a buffer that ends with the frame header for a pktgen datagram, and the size of that header. Returns `None`
/// for any other datagram.
#[inline]
fn head_for(payload: &[u8]) -> Option<([u8; HEAD_BYTES], usize)> {
    let [_, seconds, micros] = fields(payload)?;
    let sent_ns = u64::from(seconds) * 1_000_000_000 + u64::from(micros) * 1_000;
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

/// If the datagram is from pktgen, records it, and extends it to a frame. Returns the payload in either case.
#[inline(always)]
pub(crate) fn add_header<'a>(recorders: &mut [Recorder], pool: &'a FramePool, datagram: &'a mut Datagram) -> &'a [u8] {
    let slot = pool.bytes_mut(&mut datagram.slot);
    if slot[datagram.payload.clone()].first_chunk() == Some(&MAGIC.to_be_bytes()) {
        let recorder = recorders.get_mut(datagram.queue);
        datagram.payload = frame(slot, datagram.payload.clone(), recorder, datagram.peer, datagram.arrival.consumed_ns);
    }
    &slot[datagram.payload.clone()]
}

/// Returns the position of the frame in `slot`, or `payload` if that cannot become one.
#[inline(never)]
fn frame(
    slot: &mut [u8],
    payload: Range<usize>,
    recorder: Option<&mut Recorder>,
    peer: Peer,
    now: Nanos,
) -> Range<usize> {
    let at = payload.start.max(HEAD_BYTES);
    let end = at + payload.len();
    let Some((head, head_bytes)) = head_for(&slot[payload.clone()]).filter(|_| end <= slot.len()) else {
        return payload;
    };
    recorder.into_iter().for_each(|recorder| recorder.note(peer, &slot[payload.clone()], now));
    // A UMEM frame has headroom for the header. In other slots, the datagram must move.
    if at != payload.start {
        slot.copy_within(payload, at);
    }
    slot[at - HEAD_BYTES..at].copy_from_slice(&head);
    at - head_bytes..end
}
