//! Parses networks in CIDR notation.

use std::net::{IpAddr, Ipv6Addr};

pub use ipnetwork::IpNetwork as Network;

use crate::yaml::shown;

/// Returns the address that stands for a host in limits. One host usually controls a whole IPv6 /64.
pub fn of_host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !0 << 64).into(),
        address => address,
    }
}

/// Parses a network or a single address. Host bits are an error, because either the address or the prefix is mistyped.
pub fn parse(text: &str) -> Result<Network, String> {
    let rule = "an address, or a network such as 10.0.0.0/8 or fd00::/8";
    let network: Network = text.parse().map_err(|_| format!("`{}` is not {rule}", shown(text)))?;
    let (first, bits) = (network.network(), network.prefix());
    if first != network.ip() {
        return Err(format!("`{text}` has host bits set after the first {bits} bits; the network is {first}/{bits}"));
    }
    Ok(network)
}
