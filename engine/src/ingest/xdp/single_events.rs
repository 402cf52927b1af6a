//! Feeds the intake's [fast path](Intake::single_events) from a burst of packets.

use std::ops::Range;

use eventstream_steer::stamp::STAMP_BYTES;

use super::XdpBackend;
use crate::ingest::intake::UnicastDatagram;
use crate::ingest::{Arrival, Intake};
use crate::nic::Rings;

const PROTOCOL_UDP: u8 = 17;
/// The prefix of an IPv4-mapped address, read as a little-endian number.
const V4_MAPPED: u128 = 0xffff << 80;

impl<R: Rings> XdpBackend<R> {
    /// Ingests the polled packets with the given indices, until a packet needs the general path. Returns the number of
    /// packets ingested.
    #[inline(never)]
    pub(super) fn ingest_single_events(&mut self, intake: &mut Intake, indices: Range<usize>) -> usize {
        let Self { queue, waits, .. } = self;
        let stamped = indices.start + waits.stamps.packets_until_due();
        if let Some(stamped) = queue.whole_packets(stamped..indices.end).next() {
            intake.pool.prefetch((stamped.address as usize).saturating_sub(STAMP_BYTES));
        }
        let (mut offered, mut waited_ns) = (0, 0);
        let count = intake.single_events(
            queue.whole_packets(indices.clone()),
            indices.len(),
            #[inline(always)]
            |packet, length| {
                let arrival = waits.arrival(|| (&packet.bytes[..packet.offset], packet.former_arrival_ns));
                (offered, waited_ns) = (offered + 1, arrival.waited_ns);
                Some((locate(packet.bytes, packet.offset, length)?, arrival))
            },
        );
        waits.declined = (offered > count).then_some(Arrival { consumed_ns: waits.consumed_ns, waited_ns });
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
