//! Feeds the intake's [fast path](Intake::single_events) from a burst of packets.

use std::ops::Range;

use eventstream_nic::{BURST, Rings};
use eventstream_steer::stamp::STAMP_BYTES;

use super::XdpBackend;
use crate::intake::UnicastDatagram;
use crate::{Arrival, Intake};

/// Prefetch distance, in packets. Prefetching a whole burst at once stalls the core, and made `bench core` 6 % slower.
/// Distances from 2 to 8 were within 2 % of each other, and the longest leaves the most time for a load from DRAM.
const PREFETCH_DISTANCE: usize = 8;
const PROTOCOL_UDP: u8 = 17;
/// The prefix of an IPv4-mapped address, read as a little-endian number.
const V4_MAPPED: u128 = 0xffff << 80;

impl<R: Rings> XdpBackend<R> {
    /// Returns the number of packets that a poll must prefetch. The fast path prefetches the others as it advances.
    #[inline]
    pub(super) fn prefetched_by_poll(&self) -> usize {
        if self.expects_single_events { PREFETCH_DISTANCE } else { BURST }
    }

    /// Ingests the polled packets with the given indices, until a packet needs the general path. Returns the number of
    /// packets ingested.
    #[inline]
    pub(super) fn ingest_single_events(&mut self, intake: &mut Intake, indices: Range<usize>) -> usize {
        match intake.pktgen_template {
            Some(_) => self.ingest_burst::<true>(intake, indices),
            None => self.ingest_burst::<false>(intake, indices),
        }
    }

    #[inline(never)]
    fn ingest_burst<const IS_PKTGEN: bool>(&mut self, intake: &mut Intake, indices: Range<usize>) -> usize {
        let Self { queue, waits, .. } = self;
        let stamped = indices.start + waits.stamps.packets_until_due();
        let checked_count = if waits.is_searching { indices.len() } else { 1 };
        for stamped in queue.whole_packets(stamped..indices.end).take(checked_count) {
            intake.pool.prefetcher().line((stamped.address as usize).saturating_sub(STAMP_BYTES));
        }
        let upcoming = indices.start + PREFETCH_DISTANCE..indices.end;
        let (mut offered, mut waited_ns) = (0, 0);
        let count = intake.single_events::<IS_PKTGEN>(
            queue.whole_packets(indices.clone()),
            queue.addresses(upcoming.clone()),
            indices.len(),
            #[inline(always)]
            |packet, length| {
                let arrival = waits.arrival(|| (&packet.bytes[..packet.offset], packet.former_arrival_ns));
                (offered, waited_ns) = (offered + 1, arrival.waited_ns);
                Some((locate(packet.bytes, packet.offset, length)?, arrival))
            },
        );
        waits.declined =
            (offered > count).then_some(Arrival { consumed_ns: waits.consumed_ns, waited_ns, queued_us: 0 });
        if count == 0 {
            // The rest of the burst takes the general path.
            queue.prefetch(upcoming);
        }
        count
    }
}

/// Locates the datagram in a unicast packet without VLAN tags and IP options, whose fields are at fixed positions.
#[inline(always)]
fn locate(slot: &[u8], offset: usize, length: usize) -> Option<UnicastDatagram> {
    let packet = slot.get(offset..)?.get(..length)?;
    let head: &[u8; 42] = packet.first_chunk()?;
    // The EtherType and IP version, and for IPv4 the fragment fields and the protocol.
    let version = u32::from_le_bytes(*head[12..].first_chunk()?);
    let fragment = u32::from_le_bytes(*head[20..].first_chunk()?);
    if version & 0x00ff_ffff == 0x0045_0008 {
        if fragment & 0xff00_ff3f != u32::from(PROTOCOL_UDP) << 24 || head[30] >> 4 == 0xe {
            return None;
        }
        let address = u128::from(u32::from_le_bytes(*head[26..].first_chunk()?)) << 96 | V4_MAPPED;
        udp_at::<34>(packet, offset, address, word(head, 16).wrapping_sub(20))
    } else if version & 0x00f0_ffff == 0x0060_dd86 && head[20] == PROTOCOL_UDP && head[38] != 0xff {
        udp_at::<54>(packet, offset, u128::from_le_bytes(*head[22..].first_chunk()?), word(head, 18))
    } else {
        None
    }
}

/// Returns the datagram whose UDP header is at byte `AT` of `packet`, if its length agrees with the IP header's.
#[inline(always)]
fn udp_at<const AT: usize>(
    packet: &[u8],
    offset: usize,
    address: u128,
    ip_payload_bytes: usize,
) -> Option<UnicastDatagram> {
    let (udp, rest) = packet.get(AT..)?.split_first_chunk::<8>()?;
    let (length, at) = (word(udp, 4).wrapping_sub(udp.len()), offset + AT + udp.len());
    let (source_port, port) = (word(udp, 0) as u16, word(udp, 2) as u16);
    (length <= rest.len() && word(udp, 4) == ip_payload_bytes).then_some(UnicastDatagram {
        at,
        length,
        port,
        address,
        source_port,
    })
}

#[inline(always)]
fn word(bytes: &[u8], at: usize) -> usize {
    u16::from_be_bytes([bytes[at], bytes[at + 1]]).into()
}
