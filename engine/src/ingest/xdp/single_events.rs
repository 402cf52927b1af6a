//! Feeds the intake's [fast path](Intake::single_events) from a burst of packets.

use eventstream_steer::stamp::STAMP_BYTES;

use super::XdpBackend;
use crate::ingest::Intake;
use crate::ingest::intake::UnicastDatagram;
use crate::memory::CACHE_LINE_BYTES;
use crate::nic::{Received, Rings};

/// Number of bytes at the start of each packet that the queue has already prefetched.
const PREFETCHED_BYTES: usize = 2 * CACHE_LINE_BYTES;
const PROTOCOL_UDP: u8 = 17;
/// The prefix of an IPv4-mapped address, read as a little-endian number.
const V4_MAPPED: u128 = 0xffff << 80;

impl<R: Rings> XdpBackend<R> {
    /// Ingests packets from the front of the batch until a packet needs the general path. Returns the number of packets
    /// ingested.
    #[inline(never)]
    pub(super) fn ingest_single_events(&mut self, intake: &mut Intake) -> usize {
        let limit = self.batch.len().min(self.stamps.packets_until_due());
        let Some(mut events) = intake.single_events(limit, self.consumed_ns) else { return 0 };
        if let Some(stamped) = self.batch.get(limit) {
            events.pool.prefetch((events.pool.position(&stamped.slot) + stamped.offset).saturating_sub(STAMP_BYTES));
        }
        let mut count = 0;
        while count < limit
            && let Some(Received { slot, offset, length }) = self.batch.pop_front()
        {
            // The later stages read the rest. Most messages need only one more line.
            let rest = events.pool.position(&slot) + offset + PREFETCHED_BYTES;
            events.pool.prefetch(rest);
            if length > PREFETCHED_BYTES + CACHE_LINE_BYTES {
                events.pool.prefetch_positions(rest + CACHE_LINE_BYTES..rest + length - PREFETCHED_BYTES);
            }
            if let Err(slot) = events.push(slot, |bytes| locate(bytes, offset, length)) {
                self.batch.push_front(Received { slot, offset, length });
                break;
            }
            count += 1;
        }
        self.stamps.skip(count);
        count
    }
}

/// Locates the datagram in a unicast packet without VLAN tags and IP options, whose fields are at fixed positions.
#[inline(always)]
fn locate(slot: &[u8], offset: usize, length: usize) -> Option<UnicastDatagram> {
    let packet = slot.get(offset..offset + length)?;
    let head: &[u8; 42] = packet.first_chunk()?;
    let word = |bytes: &[u8], at: usize| usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
    let (address, udp_at, ip_payload_bytes) = if head[12..15] == [0x08, 0x00, 0x45] {
        let is_fragment = word(head, 20) & 0x3fff != 0;
        if head[23] != PROTOCOL_UDP || is_fragment || head[30] >> 4 == 0xe {
            return None;
        }
        (
            u128::from(u32::from_le_bytes(*head[26..].first_chunk()?)) << 96 | V4_MAPPED,
            34,
            word(head, 16).wrapping_sub(20),
        )
    } else if head[12..14] == [0x86, 0xdd] && head[14] >> 4 == 6 && head[20] == PROTOCOL_UDP && head[38] != 0xff {
        (u128::from_le_bytes(*head[22..].first_chunk()?), 54, word(head, 18))
    } else {
        return None;
    };
    let (udp, rest) = packet.get(udp_at..)?.split_first_chunk::<8>()?;
    let length = word(udp, 4).checked_sub(udp.len()).filter(|length| *length <= rest.len())?;
    let (source_port, port) = (word(udp, 0) as u16, word(udp, 2) as u16);
    let at = offset + udp_at + udp.len();
    (word(udp, 4) == ip_payload_bytes).then_some(UnicastDatagram { at, length, port, address, source_port })
}
