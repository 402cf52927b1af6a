//! Finds the UDP datagram in a packet. The XDP program has already checked the headers with the same parser, but frame
//! contents are untrusted.

use std::ops::Range;

use eventstream_core::memory::{FramePool, Peer};
use eventstream_nic::Received;
use eventstream_steer::Packet;

use crate::inputs::{InterfaceId, Multicast};
use crate::{Arrival, Datagram};

/// Returns the datagram in a packet, or the packet if it has no complete one.
#[inline(always)]
pub(super) fn datagram_in(
    pool: &FramePool,
    packet: Received,
    interface: InterfaceId,
    queue: usize,
    arrival: Arrival,
) -> Result<Datagram, Received> {
    let Some(headers) = Headers::read(&pool.bytes(&packet.slot)[packet.offset..][..packet.length]) else {
        return Err(packet);
    };
    let Headers { payload, peer, port, group, hop_limit } = headers;
    let payload = packet.offset + payload.start..packet.offset + payload.end;
    let multicast = group.map(|group| Multicast { group: group.to_le_bytes(), source: peer.address, interface });
    Ok(Datagram { multicast, hop_limit, queue, ..Datagram::new(packet.slot, payload, peer, port, arrival) })
}

struct Headers {
    payload: Range<usize>,
    peer: Peer,
    port: u16,
    /// The destination address, if it is a multicast group.
    group: Option<u128>,
    hop_limit: u8,
}

impl Headers {
    #[inline(always)]
    fn read(packet: &[u8]) -> Option<Self> {
        match packet.first_chunk() {
            Some(head) if PlainIpv4::matches(head) => Self::parse(&PlainIpv4 { head, byte_count: packet.len() }),
            _ => Self::parse(packet),
        }
    }

    /// Addresses are handled as little-endian integers, because the compiler would copy an array byte by byte.
    #[inline(always)]
    fn parse(packet: &(impl Packet + ?Sized)) -> Option<Self> {
        let found = eventstream_steer::Datagram::locate(packet).ok()?;
        let at = found.source_at;
        let (source, group, [hop_limit]) = if found.is_v6 {
            let group = packet.bytes(at + 16).filter(|address| address[0] == 0xff);
            (u128::from_le_bytes(packet.bytes(at)?), group.map(u128::from_le_bytes), packet.bytes(at - 1)?)
        } else {
            let mapped = |address| u128::from(u32::from_le_bytes(address)) << 96 | 0xffff << 80;
            let group = packet.bytes(at + 4).filter(|address| address[0] >> 4 == 0xe);
            (mapped(packet.bytes(at)?), group.map(mapped), packet.bytes(at - 4)?)
        };
        Some(Self {
            payload: found.payload_at..found.payload_at + found.payload_bytes,
            peer: Peer { address: source.to_le_bytes(), port: packet.u16_be(found.udp_at)? },
            port: packet.u16_be(found.udp_at + 2)?,
            group,
            hop_limit,
        })
    }
}

/// An IPv4 packet without VLAN tags and IP options, as most are. It returns the bytes that say so as constants, so the
/// compiler makes a copy of the parser in which every field has a fixed position.
struct PlainIpv4<'a> {
    /// The Ethernet, IP and UDP headers.
    head: &'a [u8; 42],
    byte_count: usize,
}

impl PlainIpv4<'_> {
    const MARK_AT: usize = 12;
    /// The EtherType, and the byte with the IP version and the header's length.
    const MARK: [u8; 3] = [0x08, 0x00, 0x45];

    #[inline(always)]
    fn matches(head: &[u8; 42]) -> bool {
        head[Self::MARK_AT..].first_chunk() == Some(&Self::MARK)
    }
}

impl Packet for PlainIpv4<'_> {
    #[inline(always)]
    fn byte_count(&self) -> usize {
        self.byte_count
    }

    #[inline(always)]
    fn bytes<const N: usize>(&self, position: usize) -> Option<[u8; N]> {
        let mut head = *self.head;
        head[Self::MARK_AT..][..Self::MARK.len()].copy_from_slice(&Self::MARK);
        head.bytes(position)
    }
}
