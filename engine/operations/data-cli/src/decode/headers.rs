//! Parses the link layer and IP headers of a captured packet.

use etherparse::{
    EtherType, IpNumber, Ipv6ExtensionSlice, Ipv6ExtensionsSlice, LaxNetSlice, LaxSlicedPacket, UdpSlice,
};

use super::capture::Packet;
use super::skipped::Skip;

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
    pub protocol: IpNumber,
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
        let sliced = slice(packet.link_type, packet.bytes)?;
        let skip = if sliced.stop_err.is_some() { Skip::Truncated } else { Skip::NotUdp };
        let body = sliced.ip_payload().ok_or(skip)?;
        let key = DatagramKey { source: [0; 16], destination: [0; 16], id: 0 };
        let mut ip =
            Self { key, protocol: body.ip_number, position: 0, has_more_fragments: false, payload: body.payload };
        match &sliced.net {
            Some(LaxNetSlice::Ipv4(v4)) => {
                let header = v4.header();
                [ip.key.source, ip.key.destination] =
                    [header.source_addr(), header.destination_addr()].map(|it| it.to_ipv6_mapped().octets());
                ip.key.id = header.identification().into();
                (ip.position, ip.has_more_fragments) =
                    (header.fragments_offset().byte_offset().into(), header.more_fragments());
            }
            Some(LaxNetSlice::Ipv6(v6)) => {
                (ip.key.source, ip.key.destination) = (v6.header().source(), v6.header().destination());
                let mut extensions = body.fragmented.then(|| v6.extensions().clone()).into_iter().flatten();
                if let Some(Ipv6ExtensionSlice::Fragment(header)) =
                    extensions.find(|it| matches!(it, Ipv6ExtensionSlice::Fragment(_)))
                {
                    (ip.key.id, ip.protocol) = (header.identification(), header.next_header());
                    (ip.position, ip.has_more_fragments) =
                        (header.fragment_offset().byte_offset().into(), header.more_fragments());
                    // The library reads on after this header, but all that follows belongs to the fragment.
                    let end_of = |part: &[u8]| part.as_ptr_range().end.addr() - packet.bytes.as_ptr().addr();
                    ip.payload = &packet.bytes[end_of(header.slice())..end_of(body.payload)];
                }
            }
            _ => {}
        }
        match ip.protocol {
            IpNumber::UDP | IpNumber::IPV6_DESTINATION_OPTIONS if body.incomplete && ip.is_fragment() => {
                Err(Skip::Truncated)
            }
            IpNumber::UDP | IpNumber::IPV6_DESTINATION_OPTIONS => Ok(ip),
            _ => Err(Skip::NotUdp),
        }
    }

    pub fn is_fragment(&self) -> bool {
        self.position > 0 || self.has_more_fragments
    }
}

/// Returns the source port, the destination port and the UDP payload of a complete IP payload.
pub fn udp(protocol: IpNumber, ip_payload: &[u8]) -> Result<(u16, u16, &[u8]), Skip> {
    let (_, protocol, rest) = Ipv6ExtensionsSlice::from_slice(protocol, ip_payload).or(Err(Skip::Truncated))?;
    let udp = if protocol == IpNumber::UDP { UdpSlice::from_slice(rest) } else { return Err(Skip::NotUdp) };
    udp.map(|udp| (udp.source_port(), udp.destination_port(), udp.payload())).or(Err(Skip::Truncated))
}

/// Splits a packet into its layers. The link types are listed at <https://www.tcpdump.org/linktypes.html>.
fn slice(link_type: u16, packet: &[u8]) -> Result<LaxSlicedPacket<'_>, Skip> {
    let after = |at| packet.get(at..).ok_or(Skip::Truncated);
    let (type_at, payload_at) = match link_type {
        // BSD loopback, and raw IP.
        0 | 108 => return LaxSlicedPacket::from_ip(after(4)?).or(Err(Skip::Truncated)),
        12 | 101 | 228 | 229 => return LaxSlicedPacket::from_ip(packet).or(Err(Skip::Truncated)),
        1 => (12, 14),
        LINUX_SLL => (14, 16),
        LINUX_SLL2 => (0, 20),
        _ => return Err(Skip::UnknownLinkType),
    };
    Ok(LaxSlicedPacket::from_ether_type(EtherType(word(packet, type_at)?), after(payload_at)?))
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Result<[u8; N], Skip> {
    packet.get(at..).and_then(<[u8]>::first_chunk).copied().ok_or(Skip::Truncated)
}

fn word(packet: &[u8], at: usize) -> Result<u16, Skip> {
    bytes(packet, at).map(u16::from_be_bytes)
}
