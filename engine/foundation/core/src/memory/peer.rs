//! A fixed-size representation of a sender's address.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The address and port from which a slot's data was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The IPv6 address, or the IPv4-mapped form of an IPv4 address.
    pub address: [u8; 16],
    pub port: u16,
}

impl Peer {
    pub const NONE: Self = Self { address: [0; 16], port: 0 };
    /// The sender of an event that a handler has emitted to a replicated topic.
    pub const HANDLER: Self = Self { address: (2u128 << 32).to_be_bytes(), port: 0 };
    /// Size of the serialized peer that precedes a copied event, in bytes.
    pub const BYTES: usize = 18;

    /// Returns the sender of an event that a cluster node has received on a TCP connection.
    pub const fn of_connection(number: u32) -> Self {
        Self { address: (1 << 32 | number as u128).to_be_bytes(), port: 0 }
    }

    pub fn connection(&self) -> Option<u32> {
        Some(u128::from_be_bytes(self.address) as u32).filter(|number| *self == Self::of_connection(*number))
    }

    #[inline]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.address);
        bytes[16..].copy_from_slice(&self.port.to_be_bytes());
        bytes
    }

    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        let [address @ .., high, low] = *bytes;
        Self { address, port: u16::from_be_bytes([high, low]) }
    }

    pub fn socket_address(&self) -> SocketAddr {
        let address = if self.connection().is_some() { Ipv6Addr::UNSPECIFIED } else { self.address.into() };
        let address = address.to_ipv4_mapped().map_or(IpAddr::V6(address), IpAddr::V4);
        SocketAddr::new(address, self.port)
    }
}

impl From<SocketAddr> for Peer {
    fn from(address: SocketAddr) -> Self {
        let octets = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        };
        Self { address: octets, port: address.port() }
    }
}
