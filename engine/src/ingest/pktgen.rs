//! Turns datagrams from pktgen, the kernel's packet generator, into events.
//!
//! - **Thread**: the ingest thread. **In**: a datagram that is not a valid frame. **Out**: the same bytes, with a
//!   frame header in front.
//! - **Invariant**: a valid frame cannot be mistaken for pktgen, because the magic number exceeds the maximum frame
//!   length.
//!
//! Operators often load-test a NIC with pktgen. Its payload starts with four big-endian integers: the magic number, a
//! sequence number, and the send time in seconds and microseconds.

use crate::config::FRAME_BYTES_MAX;
use crate::frame::{FLAG_TIME, HEADER_BYTES, LENGTH_BYTES, Priority};
use crate::memory::Peer;

const MAGIC: u32 = 0xbe9b_e955;
const _: () = assert!(MAGIC > FRAME_BYTES_MAX);
const TOPIC: &[u8; 6] = b"pktgen";
/// Size of the frame header: the length, flags, topic length, send time and topic.
pub const HEAD_BYTES: usize = LENGTH_BYTES + HEADER_BYTES + 8 + TOPIC.len();

/// Returns the frame header for a pktgen datagram, or `None` for any other datagram.
pub fn head_for(payload: &[u8]) -> Option<[u8; HEAD_BYTES]> {
    let mut fields = payload.as_chunks::<4>().0.iter().map(|field| u32::from_be_bytes(*field));
    let (magic, _sequence, seconds, micros) = (fields.next()?, fields.next()?, fields.next()?, fields.next()?);
    if magic != MAGIC {
        return None;
    }
    let length = u32::try_from(HEAD_BYTES - LENGTH_BYTES + payload.len()).ok()?;
    let sent_ns = u64::from(seconds) * 1_000_000_000 + u64::from(micros) * 1_000;
    let mut head = [0; HEAD_BYTES];
    head[..4].copy_from_slice(&length.to_be_bytes());
    head[4] = FLAG_TIME | Priority::Medium as u8;
    head[5..7].copy_from_slice(&(TOPIC.len() as u16).to_be_bytes());
    head[7..15].copy_from_slice(&sent_ns.to_be_bytes());
    head[15..].copy_from_slice(TOPIC);
    Some(head)
}

/// Number of flows whose sequence numbers are tracked. Each flow arrives on one queue, so only one agent sees it.
const FLOWS: usize = 16;

/// The last sequence number of each flow.
#[derive(Debug)]
pub struct Sequences([(Peer, u32); FLOWS]);

impl Default for Sequences {
    fn default() -> Self {
        Self([(Peer::NONE, 0); FLOWS])
    }
}

impl Sequences {
    /// Returns how many sequence numbers were skipped since the flow's previous datagram. A repeated number
    /// (`clone_skb`, `burst`) is not a gap, and a lower number starts a new sequence.
    pub fn missing_before(&mut self, peer: Peer, payload: &[u8]) -> u64 {
        let Some((_, [sequence, ..])) = payload.as_chunks::<4>().0.split_first() else { return 0 };
        let sequence = u32::from_be_bytes(*sequence);
        let (flow, last) = &mut self.0[usize::from(peer.port) % FLOWS];
        let missing = if *flow == peer { sequence.saturating_sub(*last).saturating_sub(1) } else { 0 };
        (*flow, *last) = (peer, sequence);
        missing.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{FrameView, Limits, Parser, Transport};

    #[test]
    fn header_and_datagram_form_a_frame() {
        let payload = [MAGIC, 7, 1_700_000_000, 250_000, 0].map(u32::to_be_bytes).concat();
        let frame = [&head_for(&payload).unwrap()[..], &payload].concat();
        let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
        let mut frames = Vec::new();
        Parser::new(limits, Transport::Udp, Priority::Critical, 1).datagram(&frame, &mut frames).unwrap();
        let view = FrameView::new(&frame[4..], frames[0].shape);
        assert_eq!((frames.len(), view.topic_bytes(), view.payload()), (1, &b"pktgen"[..], &payload[..]));
        assert_eq!(view.sent_time_ns(), Some(1_700_000_000_250_000_000));
    }

    #[test]
    fn gaps_are_counted_for_each_flow() {
        let mut sequences = Sequences::default();
        let peer = |port| Peer { address: [9; 16], port };
        let mut missing = |port, sequence: u32| {
            sequences.missing_before(peer(port), &[MAGIC, sequence, 0, 0].map(u32::to_be_bytes).concat())
        };
        let counted: Vec<u64> = [5, 6, 6, 6, 9, 1, 2].map(|sequence| missing(1, sequence)).into();
        assert_eq!(counted, [0, 0, 0, 0, 2, 0, 0]);
        assert_eq!([missing(2, 100), missing(1, 3), missing(2, 102)], [0, 0, 1]);
    }

    #[test]
    fn other_datagrams_are_not_mistaken_for_pktgen() {
        assert_eq!(head_for(&MAGIC.to_be_bytes()), None, "too short for a timestamp");
        assert_eq!(head_for(&[0; 64]), None);
        assert_eq!(head_for(&[]), None);
    }
}
