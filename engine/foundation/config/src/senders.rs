//! Allow lists of the networks that may send to a port.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use eventstream_settings::{Kind, convert, list, text, word_or};
use serde::{Serialize, Serializer};

use super::document::shown;
use super::kinds::all_or;

/// Maximum number of networks across all ports. Each network takes one entry in a BPF map.
pub(crate) const NETWORKS_MAX: usize = eventstream_steer::maps::NETWORK_COUNT;

const ALLOWED: &str = "all | none | [network, ...], such as 10.0.0.0/8 or fd00::/8";

/// An IPv4 or IPv6 network, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Network {
    address: IpAddr,
    prefix_bits: u8,
}

impl Network {
    /// Stands in for a required key that is missing.
    pub(super) const PLACEHOLDER: Self = Self { address: IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), prefix_bits: 0 };

    /// Parses a network in CIDR notation, or a single address. The error message is intended for the operator.
    pub fn parse(text: &str) -> Result<Self, String> {
        let unknown = || format!("value `{}` is not a network such as 10.0.0.0/8 or fd00::/8", shown(text));
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().map_err(|_| unknown())?;
        let (family, bits_max) = if address.is_ipv4() { ("IPv4", 32) } else { ("IPv6", 128) };
        let prefix_bits = match bits {
            None => bits_max,
            Some(bits) if bits.is_empty() || !bits.bytes().all(|byte| byte.is_ascii_digit()) => return Err(unknown()),
            Some(bits) => {
                bits.parse().ok().filter(|bits| *bits <= bits_max).ok_or_else(|| {
                    format!("value `{}`: an {family} prefix must have 0 to {bits_max} bits", shown(text))
                })?
            }
        };
        let network = Self { address: first_of(address, prefix_bits), prefix_bits };
        if network.address != address {
            return Err(format!(
                "value `{}` has host bits set after the first {prefix_bits} bits; the network is {network}",
                shown(text)
            ));
        }
        match address {
            IpAddr::V6(v6) if prefix_bits >= 96 && v6.to_ipv4_mapped().is_some() => {
                Err(format!("value `{}` is an IPv4-mapped IPv6 network; write it as an IPv4 network", shown(text)))
            }
            _ => Ok(network),
        }
    }

    /// Returns the first address in the network.
    pub const fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the prefix length in bits, such as 8 for `10.0.0.0/8`.
    pub const fn prefix_bits(&self) -> u8 {
        self.prefix_bits
    }
}

fn first_of(address: IpAddr, prefix_bits: u8) -> IpAddr {
    match address {
        IpAddr::V4(v4) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(prefix_bits)).unwrap_or(0);
            Ipv4Addr::from_bits(v4.to_bits() & mask).into()
        }
        IpAddr::V6(v6) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(prefix_bits)).unwrap_or(0);
            Ipv6Addr::from_bits(v6.to_bits() & mask).into()
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_bits)
    }
}

impl Serialize for Network {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The networks that may send to a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Senders {
    /// Any address may send.
    #[default]
    All,
    /// Only addresses in these networks may send. Other datagrams and connections are refused and counted.
    These(Vec<Network>),
}

impl Senders {
    /// Returns the loopback networks of IPv4 and IPv6.
    pub fn loopback() -> Self {
        Self::These(vec![
            Network { address: Ipv4Addr::new(127, 0, 0, 0).into(), prefix_bits: 8 },
            Network { address: Ipv6Addr::LOCALHOST.into(), prefix_bits: 128 },
        ])
    }

    /// Returns whether no address beyond loopback may send.
    pub fn excludes_other_hosts(&self) -> bool {
        !self.is_all() && self.networks().iter().all(|network| network.address.is_loopback())
    }

    /// Returns whether any address may send.
    pub const fn is_all(&self) -> bool {
        matches!(self, Self::All)
    }

    /// Returns the allowed networks. The list is empty if any address may send, or none.
    pub fn networks(&self) -> &[Network] {
        match self {
            Self::All => &[],
            Self::These(networks) => networks,
        }
    }

    /// Returns whether `address` is in one of the networks. An IPv4-mapped address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let contains = |network: &Network| {
            network.address.is_ipv4() == address.is_ipv4() && first_of(address, network.prefix_bits) == network.address
        };
        self.is_all() || self.networks().iter().any(contains)
    }

    pub(super) fn kind() -> impl Kind<Self> {
        let networks = list(NETWORKS_MAX, "networks", text("a string", Network::parse)).unique("");
        let listed = convert(
            all_or(networks, ALLOWED.to_owned(), "the list is empty; specify at least one network, `all` or `none`"),
            |networks| networks.map_or(Self::All, Self::These),
            |senders| (!senders.is_all()).then(|| senders.networks().to_vec()),
        );
        word_or("none", Self::These(Vec::new()), listed)
    }

    pub(super) fn kind_or_auto() -> impl Kind<Option<Self>> {
        word_or("auto", None, convert(Self::kind(), Some, |senders| senders.clone().unwrap_or_default()))
    }
}

impl Serialize for Senders {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::kind().write(self).serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_round_trip() {
        for (text, printed) in [
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("192.0.2.7", "192.0.2.7/32"),
            ("fd00::/8", "fd00::/8"),
            ("::/0", "::/0"),
            ("FE80:0::1", "fe80::1/128"),
        ] {
            let network = Network::parse(text).unwrap();
            assert_eq!(network.to_string(), printed);
            assert_eq!(Network::parse(printed), Ok(network));
        }
    }

    #[test]
    fn invalid_networks_are_rejected_with_the_rule() {
        for (text, words) in [
            ("", "is not a network such as"),
            ("localhost", "is not a network such as"),
            ("10.0.0.0/", "is not a network such as"),
            ("10.0.0.0/+8", "is not a network such as"),
            ("10.0.0.0/8/8", "is not a network such as"),
            ("10.0.0.0/33", "0 to 32 bits"),
            ("fd00::/129", "0 to 128 bits"),
            ("10.0.0.0/99999999999", "0 to 32 bits"),
            ("10.1.2.3/8", "the network is 10.0.0.0/8"),
            ("0.0.0.1/0", "the network is 0.0.0.0/0"),
            ("fd00::1/64", "the network is fd00::/64"),
            ("::ffff:10.0.0.0/104", "write it as an IPv4 network"),
        ] {
            let refused = Network::parse(text).unwrap_err();
            assert!(refused.contains(words), "{text}: {refused}");
        }
    }

    #[test]
    fn all_lists_together_have_a_limit() {
        let list = |from: usize, count: usize| {
            let networks: Vec<String> =
                (from..from + count).map(|n| format!("10.{}.{}.0/24", n / 256, n % 256)).collect();
            networks.join(", ")
        };
        let parse = |udp: usize, input: usize| {
            let text = format!(
                "udp: {{allow: [{}]}}\ninputs: [{{udp_port: 514, format: lines, topic: t, allow: [{}]}}]",
                list(0, udp),
                list(0, input)
            );
            super::super::Config::parse(&text, "c.yaml").map_err(|errors| errors.to_string())
        };
        assert!(parse(NETWORKS_MAX - 1, 1).is_ok());
        let above = parse(NETWORKS_MAX, 1).unwrap_err();
        assert!(above.contains("too many networks in all allow lists combined: 1025 (the limit is 1024)"), "{above}");
        let one_list = parse(NETWORKS_MAX + 1, 1).unwrap_err();
        assert!(one_list.contains("udp.allow: too many networks: 1025 (the limit is 1024)"), "{one_list}");
    }
}
