//! Parses networks in CIDR notation.

pub use ipnetwork::IpNetwork as Network;

use crate::yaml::shown;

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
