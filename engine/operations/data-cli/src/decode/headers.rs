//! Parses the link layer and IP headers of a captured packet.

use std::net::Ipv4Addr;

use super::capture::Packet;
use super::skipped::Skip;

const PROTOCOL_UDP: u8 = 17;
const FRAGMENT_HEADER: u8 = 44;
/// The hop-by-hop, routing and destination options headers of IPv6.
const OPTION_HEADERS: [u8; 3] = [0, 43, 60];
/// The link types of Linux cooked captures, as made by `tcpdump -i any`.
const LINUX_SLL: u16 = 113;
const LINUX_SLL2: u16 = 276;

/// The fields that all fragments of a datagram share. IPv4 addresses are IPv6-mapped.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct DatagramKey {
    pub source: [u8; 16],
    pub destination: [u8; 16],
    /// The identification field, or 0 if there is none.
    pub id: u32,
}

/// An IP packet that may contain UDP.
pub(crate) struct IpPacket<'a> {
    pub key: DatagramKey,
    pub protocol: u8,
    /// The position of `payload` in the datagram.
    pub position: usize,
    pub has_more_fragments: bool,
    pub payload: &'a [u8],
}

/// The point at which a packet was captured, in a capture that can cover several interfaces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tap {
    interface: Option<u32>,
    /// The kernel's interface index in SLL2. SLL has only the kinds of device and frame.
    device: u32,
    /// The direction: incoming, outgoing or for another host.
    packet_type: u8,
    /// Whether different interfaces can have equal taps.
    pub is_ambiguous: bool,
}

impl Tap {
    pub fn of(packet: &Packet<'_>) -> Result<Option<Self>, Skip> {
        let header = packet.bytes;
        let (device, [packet_type]) = match packet.link_type {
            LINUX_SLL => (u32::from(word(header, 2)?) << 16 | u32::from(word(header, 14)?), bytes(header, 1)?),
            LINUX_SLL2 => (u32::from_be_bytes(bytes(header, 4)?), bytes(header, 10)?),
            _ if packet.interface.is_some() => (0, [0]),
            _ => return Ok(None),
        };
        Ok(Some(Self { interface: packet.interface, device, packet_type, is_ambiguous: packet.link_type == LINUX_SLL }))
    }
}

impl<'a> IpPacket<'a> {
    pub fn of(packet: &Packet<'a>) -> Result<Self, Skip> {
        let ip = ip_packet(packet.link_type, packet.bytes)?;
        let (mut parsed, length) = match bytes::<1>(ip, 0)?[0] >> 4 {
            4 => (Self::version_4(ip)?, usize::from(word(ip, 2)?)),
            6 => (Self::version_6(ip)?, usize::from(word(ip, 4)?) + 40),
            _ => return Err(Skip::NotUdp),
        };
        if parsed.protocol != PROTOCOL_UDP && !OPTION_HEADERS.contains(&parsed.protocol) {
            return Err(Skip::NotUdp);
        }
        // Removes the link layer's padding. In a whole datagram, the UDP length does that.
        if parsed.is_fragment() {
            parsed.payload = ip.get(ip.len() - parsed.payload.len()..length).ok_or(Skip::Truncated)?;
        }
        Ok(parsed)
    }

    pub fn is_fragment(&self) -> bool {
        self.position > 0 || self.has_more_fragments
    }

    fn version_4(ip: &'a [u8]) -> Result<Self, Skip> {
        let address = |at| bytes::<4>(ip, at).map(|octets| Ipv4Addr::from(octets).to_ipv6_mapped().octets());
        Ok(Self {
            key: DatagramKey { source: address(12)?, destination: address(16)?, id: word(ip, 4)?.into() },
            protocol: ip[9],
            position: usize::from(word(ip, 6)? & 0x1fff) * 8,
            has_more_fragments: word(ip, 6)? & 0x2000 != 0,
            payload: after(ip, usize::from(ip[0] & 0xf) * 4)?,
        })
    }

    fn version_6(ip: &'a [u8]) -> Result<Self, Skip> {
        let key = DatagramKey { source: bytes(ip, 8)?, destination: bytes(ip, 24)?, id: 0 };
        let (protocol, payload) = skip_options(ip[6], after(ip, 40)?)?;
        if protocol != FRAGMENT_HEADER {
            return Ok(Self { key, protocol, position: 0, has_more_fragments: false, payload });
        }
        Ok(Self {
            key: DatagramKey { id: u32::from_be_bytes(bytes(payload, 4)?), ..key },
            protocol: payload[0],
            position: usize::from(word(payload, 2)? & !7),
            has_more_fragments: word(payload, 2)? & 1 != 0,
            payload: after(payload, 8)?,
        })
    }
}

/// Returns the source port, the destination port and the UDP payload of a complete IP payload.
pub fn udp(protocol: u8, ip_payload: &[u8]) -> Result<(u16, u16, &[u8]), Skip> {
    let (PROTOCOL_UDP, udp) = skip_options(protocol, ip_payload)? else { return Err(Skip::NotUdp) };
    Ok((word(udp, 0)?, word(udp, 2)?, udp.get(8..usize::from(word(udp, 4)?)).ok_or(Skip::Truncated)?))
}

fn skip_options(mut protocol: u8, mut rest: &[u8]) -> Result<(u8, &[u8]), Skip> {
    while OPTION_HEADERS.contains(&protocol) {
        let [next, length] = bytes(rest, 0)?;
        (protocol, rest) = (next, after(rest, 8 + 8 * usize::from(length))?);
    }
    Ok((protocol, rest))
}

/// Removes the link layer's header. The link types are listed at <https://www.tcpdump.org/linktypes.html>.
fn ip_packet(link_type: u16, packet: &[u8]) -> Result<&[u8], Skip> {
    let (mut type_at, mut ip_at) = match link_type {
        // BSD loopback.
        0 | 108 => return after(packet, 4),
        // Raw IP.
        12 | 101 | 228 | 229 => return Ok(packet),
        // Ethernet.
        1 => (12, 14),
        LINUX_SLL => (14, 16),
        LINUX_SLL2 => (0, 20),
        _ => return Err(Skip::UnknownLinkType),
    };
    loop {
        match word(packet, type_at)? {
            0x0800 | 0x86dd => return after(packet, ip_at),
            // A VLAN tag.
            0x8100 | 0x88a8 => (type_at, ip_at) = (ip_at + 2, ip_at + 4),
            _ => return Err(Skip::NotUdp),
        }
    }
}

fn after(packet: &[u8], at: usize) -> Result<&[u8], Skip> {
    packet.get(at..).ok_or(Skip::Truncated)
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Result<[u8; N], Skip> {
    after(packet, at)?.first_chunk().copied().ok_or(Skip::Truncated)
}

fn word(packet: &[u8], at: usize) -> Result<u16, Skip> {
    bytes(packet, at).map(u16::from_be_bytes)
}
