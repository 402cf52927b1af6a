//! Builds Ethernet, IP and UDP headers for senders that bypass the kernel's network stack.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const ETHERNET_BYTES: usize = 14;
const IPV4_BYTES: usize = 20;
const IPV6_BYTES: usize = 40;
const UDP_BYTES: usize = 8;
const PROTOCOL_UDP: u8 = 17;
const HOP_LIMIT: u8 = 64;

/// Source and destination of a packet. [`Headers::new`] checks that both IP addresses are of the same family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub source_mac: [u8; 6],
    pub destination_mac: [u8; 6],
    pub source: IpAddr,
    pub destination: IpAddr,
    pub source_port: u16,
    pub destination_port: u16,
}

/// Precomputed headers for one payload size.
#[derive(Clone, Debug)]
pub struct Headers {
    bytes: Vec<u8>,
    /// The sum of the pseudo-header, with which the UDP checksum starts.
    pseudo_header: u32,
    endpoints: Endpoints,
}

impl Headers {
    /// Builds the headers. Returns `None` if the address families differ or the payload is too large for UDP.
    pub fn new(endpoints: &Endpoints, payload_bytes: usize) -> Option<Self> {
        let bytes = Vec::with_capacity(ETHERNET_BYTES + IPV6_BYTES + UDP_BYTES);
        let mut headers = Self { bytes, pseudo_header: 0, endpoints: *endpoints };
        headers.resize(payload_bytes).map(|()| headers)
    }

    /// Rebuilds the headers for another payload size, without allocating. Fails like [`Headers::new`].
    pub fn resize(&mut self, payload_bytes: usize) -> Option<()> {
        let udp_bytes = u16::try_from(payload_bytes + UDP_BYTES).ok()?;
        let Self { bytes, endpoints, .. } = self;
        bytes.clear();
        bytes.extend(endpoints.destination_mac);
        bytes.extend(endpoints.source_mac);
        let addresses = match (endpoints.source, endpoints.destination) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                write_ipv4(bytes, source, destination, udp_bytes)?;
                sum(&source.octets()) + sum(&destination.octets())
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                write_ipv6(bytes, source, destination, udp_bytes);
                sum(&source.octets()) + sum(&destination.octets())
            }
            _ => return None,
        };
        bytes.extend(endpoints.source_port.to_be_bytes());
        bytes.extend(endpoints.destination_port.to_be_bytes());
        bytes.extend(udp_bytes.to_be_bytes());
        bytes.extend([0, 0]);
        self.pseudo_header = addresses + u32::from(udp_bytes) + u32::from(PROTOCOL_UDP);
        Some(())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Fills in the UDP checksum. `packet` must start with [`Headers::bytes`].
    #[inline]
    pub fn finish(&self, packet: &mut [u8]) {
        let checksum_at = self.bytes.len() - 2;
        packet[checksum_at..checksum_at + 2].fill(0);
        let udp = &packet[checksum_at - 6..];
        let checksum = match !fold(self.pseudo_header + sum(udp)) {
            // Zero means "no checksum".
            0 => 0xffff,
            checksum => checksum,
        };
        packet[checksum_at..checksum_at + 2].copy_from_slice(&checksum.to_be_bytes());
    }
}

fn write_ipv4(bytes: &mut Vec<u8>, source: Ipv4Addr, destination: Ipv4Addr, udp_bytes: u16) -> Option<()> {
    let total_bytes = udp_bytes.checked_add(IPV4_BYTES as u16)?;
    bytes.extend(0x0800_u16.to_be_bytes());
    let start = bytes.len();
    // Version 4, a 20-byte header, default DSCP, identification 0 and the Don't Fragment flag.
    bytes.extend([0x45, 0]);
    bytes.extend(total_bytes.to_be_bytes());
    bytes.extend([0, 0, 0x40, 0, HOP_LIMIT, PROTOCOL_UDP, 0, 0]);
    bytes.extend(source.octets());
    bytes.extend(destination.octets());
    let checksum = !fold(sum(&bytes[start..]));
    bytes[start + 10..start + 12].copy_from_slice(&checksum.to_be_bytes());
    Some(())
}

fn write_ipv6(bytes: &mut Vec<u8>, source: Ipv6Addr, destination: Ipv6Addr, udp_bytes: u16) {
    bytes.extend(0x86dd_u16.to_be_bytes());
    bytes.extend([0x60, 0, 0, 0]);
    bytes.extend(udp_bytes.to_be_bytes());
    bytes.extend([PROTOCOL_UDP, HOP_LIMIT]);
    bytes.extend(source.octets());
    bytes.extend(destination.octets());
}

/// Returns the ones' complement sum of big-endian 16-bit words. It swaps the bytes only once, at the end (RFC 1071).
fn sum(bytes: &[u8]) -> u32 {
    let (words, rest) = bytes.as_chunks();
    let last = rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
    let total = words.iter().map(|word| u64::from(u32::from_le_bytes(*word))).sum::<u64>() + last;
    fold((total >> 16) as u32 + (total & 0xffff) as u32).swap_bytes().into()
}

fn fold(sum: u32) -> u16 {
    let sum = (sum >> 16) + (sum & 0xffff);
    ((sum >> 16) + (sum & 0xffff)) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(source: &str, destination: &str) -> Endpoints {
        Endpoints {
            source_mac: [2, 0, 0, 0, 0, 2],
            destination_mac: [2, 0, 0, 0, 0, 1],
            source: source.parse().unwrap(),
            destination: destination.parse().unwrap(),
            source_port: 40_000,
            destination_port: 8082,
        }
    }

    #[test]
    fn ipv4_has_a_header_checksum_and_a_udp_checksum() {
        let headers = Headers::new(&endpoints("198.18.0.2", "198.18.0.1"), 1_472).unwrap();
        let bytes = headers.bytes();
        assert_eq!(bytes.len(), 42);
        assert_eq!(fold(sum(&bytes[14..34])), 0xffff);
        assert_eq!(bytes[16..18], 1_500_u16.to_be_bytes());
        assert_eq!(bytes[38..42], [0x05, 0xc8, 0, 0]);
        let mut packet = [bytes, &[7; 1_472]].concat();
        headers.finish(&mut packet);
        assert_eq!(fold(sum(&packet[26..]) + 17 + 1_480), 0xffff);
    }

    #[test]
    fn the_steering_program_finds_the_payload() {
        for (source, destination, start) in [("198.18.0.2", "198.18.0.1", 42), ("fd00::2", "fd00::1", 62)] {
            let headers = Headers::new(&endpoints(source, destination), 101).unwrap();
            let mut packet = [headers.bytes(), &[7; 101]].concat();
            headers.finish(&mut packet);
            let datagram = eventstream_steer::Datagram::locate(&packet[..]).unwrap();
            assert_eq!((datagram.payload_at, datagram.payload_bytes), (start, 101));
        }
    }

    #[test]
    fn ipv6_has_a_checksum_that_holds_for_every_payload() {
        let endpoints = endpoints("fd00::2", "fd00::1");
        for (filling, payload_bytes) in [(0, 64), (0xff, 1_451), (0x5a, 1)] {
            let headers = Headers::new(&endpoints, payload_bytes).unwrap();
            let mut packet = [headers.bytes(), &vec![filling; payload_bytes]].concat();
            headers.finish(&mut packet);
            let pseudo = sum(&packet[22..54]) + (payload_bytes + 8) as u32 + 17;
            assert_eq!(fold(pseudo + sum(&packet[54..])), 0xffff);
            assert_ne!(packet[60..62], [0, 0]);
        }
    }

    #[test]
    fn impossible_packets_are_refused() {
        assert!(Headers::new(&endpoints("198.18.0.2", "fd00::1"), 64).is_none());
        assert!(Headers::new(&endpoints("198.18.0.2", "198.18.0.1"), 65_508).is_none());
    }
}
