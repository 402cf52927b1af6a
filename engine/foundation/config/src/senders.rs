//! Allow lists of the networks that may send to a port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use eventstream_settings::{Kind, convert, list, text, word_or};
pub use ipnetwork::IpNetwork as Network;
use ipnetwork::Ipv4Network;

use super::kinds::all_or;

/// Maximum number of networks across all ports. Each network takes one entry in a BPF map.
pub(crate) const NETWORKS_MAX: usize = eventstream_steer::maps::NETWORK_COUNT;

const ALLOWED: &str = "all | none | [network, ...], such as 10.0.0.0/8 or fd00::/8";

/// Stands in for a required network that is missing.
pub(super) const PLACEHOLDER: Network = Network::V4(Ipv4Network::new_checked(Ipv4Addr::UNSPECIFIED, 0).unwrap());

/// Parses a network in CIDR notation, or a single address. The error message is intended for the operator.
pub(super) fn parse_network(text: &str) -> Result<Network, String> {
    let network = eventstream_text::network::parse(text).map_err(|error| format!("value {error}"))?;
    if network.ip().to_canonical() != network.ip() {
        return Err(format!("value `{text}` is an IPv4-mapped IPv6 network; write it as an IPv4 network"));
    }
    Ok(network)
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
        let ipv4 = Network::new(Ipv4Addr::new(127, 0, 0, 0).into(), 8).expect("the prefix is valid");
        Self::These(vec![ipv4, IpAddr::from(Ipv6Addr::LOCALHOST).into()])
    }

    /// Returns whether no address beyond loopback may send.
    pub fn excludes_other_hosts(&self) -> bool {
        !self.is_all() && self.networks().iter().all(|network| network.ip().is_loopback())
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
        self.is_all() || self.networks().iter().any(|network| network.contains(address.to_canonical()))
    }

    pub(super) fn kind() -> impl Kind<Self> {
        let networks = list(NETWORKS_MAX, "networks", text("a string", parse_network)).unique("");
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
            let network = parse_network(text).unwrap();
            assert_eq!(network.to_string(), printed);
            assert_eq!(parse_network(printed), Ok(network));
        }
    }

    #[test]
    fn invalid_networks_are_rejected_with_the_rule() {
        for (text, words) in [
            ("", "a network such as"),
            ("localhost", "a network such as"),
            ("10.0.0.0/", "a network such as"),
            ("10.0.0.0/8/8", "a network such as"),
            ("10.0.0.0/33", "a network such as"),
            ("10/8", "a network such as"),
            ("fd00::/129", "a network such as"),
            ("10.1.2.3/8", "the network is 10.0.0.0/8"),
            ("0.0.0.1/0", "the network is 0.0.0.0/0"),
            ("fd00::1/64", "the network is fd00::/64"),
            ("::ffff:10.0.0.0/104", "write it as an IPv4 network"),
        ] {
            let refused = parse_network(text).unwrap_err();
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
