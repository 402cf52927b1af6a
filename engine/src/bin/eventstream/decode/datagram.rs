//! Finds the UDP datagram in a captured packet.

use std::net::Ipv4Addr;

const PROTOCOL_UDP: u8 = 17;

pub struct Datagram<'a> {
    /// The sender's address, IPv6-mapped if it is IPv4.
    pub source: [u8; 16],
    /// The destination port.
    pub port: u16,
    pub payload: &'a [u8],
}

/// Returns the datagram, or the reason for skipping the packet.
pub fn find(link_type: u16, packet: &[u8]) -> Result<Datagram<'_>, &'static str> {
    let ip = ip_packet(link_type, packet)?;
    let (source, protocol, udp) = match ip.first().map(|first| first >> 4) {
        Some(4) if word(ip, 6)? & 0x3fff != 0 => return Err(FRAGMENT),
        Some(4) => {
            let source = Ipv4Addr::from(bytes::<4>(ip, 12)?).to_ipv6_mapped().octets();
            (source, ip[9], after(ip, usize::from(ip[0] & 0xf) * 4)?)
        }
        Some(6) => {
            let (mut rest, [mut protocol]) = (after(ip, 40)?, bytes(ip, 6)?);
            // Skips the hop-by-hop, routing and destination options headers.
            while matches!(protocol, 0 | 43 | 60) {
                let [next, length] = bytes(rest, 0)?;
                (protocol, rest) = (next, after(rest, 8 + 8 * usize::from(length))?);
            }
            if protocol == 44 {
                return Err(FRAGMENT);
            }
            (bytes(ip, 8)?, protocol, rest)
        }
        _ => return Err(NOT_UDP),
    };
    if protocol != PROTOCOL_UDP {
        return Err(NOT_UDP);
    }
    let payload = udp.get(8..usize::from(word(udp, 4)?)).ok_or(TRUNCATED)?;
    Ok(Datagram { source, port: word(udp, 2)?, payload })
}

const NOT_UDP: &str = "not_udp";
const FRAGMENT: &str = "ip_fragment";
const TRUNCATED: &str = "truncated";

/// Removes the link layer's header. The link types are listed at <https://www.tcpdump.org/linktypes.html>.
fn ip_packet(link_type: u16, packet: &[u8]) -> Result<&[u8], &'static str> {
    let (mut type_at, mut ip_at) = match link_type {
        // BSD loopback.
        0 | 108 => return after(packet, 4),
        // Raw IP.
        12 | 101 | 228 | 229 => return Ok(packet),
        // Ethernet.
        1 => (12, 14),
        // Linux cooked captures, as made by `tcpdump -i any`.
        113 => (14, 16),
        276 => (0, 20),
        _ => return Err("unknown_link_type"),
    };
    loop {
        match word(packet, type_at)? {
            0x0800 | 0x86dd => return after(packet, ip_at),
            // A VLAN tag.
            0x8100 | 0x88a8 => (type_at, ip_at) = (ip_at + 2, ip_at + 4),
            _ => return Err(NOT_UDP),
        }
    }
}

fn after(packet: &[u8], at: usize) -> Result<&[u8], &'static str> {
    packet.get(at..).ok_or(TRUNCATED)
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Result<[u8; N], &'static str> {
    after(packet, at)?.first_chunk().copied().ok_or(TRUNCATED)
}

fn word(packet: &[u8], at: usize) -> Result<u16, &'static str> {
    bytes(packet, at).map(u16::from_be_bytes)
}
