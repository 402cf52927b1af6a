//! The receivers to which an input copies its datagrams, and the rule that none of them is this engine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use eventstream_settings::{Boolean, Findings, Item, Kind, list, section, settings, text};

use super::document::shown;
use super::senders::Senders;
use super::{Config, Input};

/// Maximum number of receivers of one input. Each has one bit in the mask of a queued datagram.
pub(crate) const COPY_RECEIVERS_MAX: usize = 32;

settings! {
    /// A collector that receives unchanged copies of an input's datagrams.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct CopyReceiver: Serialize {
        /// IP address and UDP port of the collector, such as `192.0.2.9:514` or `[2001:db8::9]:514`.
        pub address: SocketAddr = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0)
            => text("an address and a port", address), required;
        /// Whether copies have the original sender's address and port, instead of this host's. Needs `CAP_NET_RAW`.
        pub keep_source: bool => Boolean;
        /// Networks whose datagrams are copied to this collector.
        pub from: Senders => Senders::kind(), sparse;
    }
}

pub(super) fn receivers() -> impl Kind<Vec<CopyReceiver>> {
    list(COPY_RECEIVERS_MAX, "receivers", section::<CopyReceiver>()).each(|receiver, item, earlier| {
        if receiver.address.port() != 0 && earlier.iter().any(|other| other.address == receiver.address) {
            item.key("address").error(format!("{} is listed twice", receiver.address));
        }
        if receiver.keep_source && receiver.address.ip().is_multicast() {
            item.key("keep_source").error("copies to a multicast group cannot keep their source");
        }
    })
}

fn address(text: &str) -> Result<SocketAddr, String> {
    let shown = shown(text);
    let mut address: SocketAddr = text.parse().map_err(|_| {
        format!("value `{shown}` is not an IP address with a port, such as 192.0.2.9:514 or [2001:db8::9]:514")
    })?;
    address.set_ip(address.ip().to_canonical());
    if address.port() == 0 || address.ip().is_unspecified() || address.ip() == Ipv4Addr::BROADCAST {
        return Err(format!("value `{shown}` is a wildcard or broadcast; give the collector's own address and port"));
    }
    Ok(address)
}

pub(super) fn check_transport(input: &Input, item: &Item<'_>) {
    if input.tcp_port.is_some() && !input.copy_to.is_empty() {
        item.key("copy_to").error("only a UDP input can copy datagrams; to forward TCP messages, use a bridge");
    }
}

/// Refuses receivers at which this engine itself listens.
pub(super) fn check_loops(config: &Config, findings: &Findings) {
    let listen = &config.listen;
    for (index, input) in config.inputs.iter().enumerate() {
        for (position, CopyReceiver { address, .. }) in input.copy_to.iter().enumerate() {
            let reaches = |port: Option<u16>, bound: Option<IpAddr>| {
                port == Some(address.port()) && is_received(config, bound.unwrap_or(listen.udp_address), address.ip())
            };
            let own = match config.inputs.iter().find(|other| reaches(other.udp_port, other.address)) {
                Some(other) => format!("input {}", other.name),
                None if reaches(Some(listen.udp_port), None) => "listen.udp_port".to_owned(),
                None => continue,
            };
            findings.conflict(
                &[&format!("inputs[{index}].copy_to[{position}].address"), &format!("inputs[{index}]")],
                format!("copies to {address} would loop back to this engine ({own}); use another port or host"),
            );
        }
    }
}

/// Returns whether a port that is bound to `bound` receives the datagrams that this host sends to `to`.
fn is_received(config: &Config, bound: IpAddr, to: IpAddr) -> bool {
    let bound = bound.to_canonical();
    if to.is_multicast() {
        return bound == to || config.multicast_groups().contains(&to);
    }
    let is_wildcard = bound.is_unspecified() && (bound.is_ipv6() || to.is_ipv4());
    bound == to || (is_wildcard && (to.is_loopback() || host_addresses().any(|own| own == to)))
}

/// Returns none if they cannot be read. The hop limit then still stops a loop.
fn host_addresses() -> impl Iterator<Item = IpAddr> {
    let addresses = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| interface.address);
    addresses
        .filter_map(|it| it.as_sockaddr_in().map(|v4| v4.ip().into()).or(it.as_sockaddr_in6().map(|v6| v6.ip().into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(input: &str, receivers: &str) -> Result<Config, String> {
        let other = "{udp_port: 600, format: lines, topic: t, multicast_groups: [239.1.1.1]}";
        let inputs = format!("inputs: [{{format: lines, topic: t, copy_to: [{receivers}], {input}}}, {other}]");
        Config::parse(&format!("listen: {{udp_address: '::'}}\n{inputs}"), "c.yaml")
            .map_err(|errors| errors.to_string())
    }

    #[test]
    fn receivers_that_are_invalid_or_would_loop_are_refused() {
        for (input, receiver, words) in [
            ("udp_port: 514", "{address: '127.0.0.9:514'}", "loop back to this engine (input udp-514)"),
            ("udp_port: 514", "{address: '[::1]:514'}", "loop back"),
            ("udp_port: 514, address: 127.0.0.1", "{address: '[::ffff:127.0.0.1]:514'}", "loop back"),
            ("udp_port: 514", "{address: '127.0.0.1:8082'}", "(listen.udp_port)"),
            ("udp_port: 514", "{address: '239.1.1.1:600'}", "(input udp-600)"),
            ("udp_port: 514", "{address: '0.0.0.0:514'}", "wildcard"),
            ("udp_port: 514", "{address: '[::ffff:0.0.0.0]:514'}", "wildcard"),
            ("udp_port: 514", "{address: 'collector:514'}", "not an IP address with a port"),
            ("udp_port: 514", "{keep_source: true}", "address"),
            ("udp_port: 514", "{address: '239.1.1.2:9', keep_source: true}", "cannot keep their source"),
            ("udp_port: 514", "{address: '192.0.2.9:9'}, {address: '192.0.2.9:9'}", "listed twice"),
            ("tcp_port: 514", "{address: '192.0.2.9:9'}", "only a UDP input"),
        ] {
            let error = parse(input, receiver).unwrap_err();
            assert!(error.starts_with("c.yaml:2:") && error.contains(words), "{receiver}: {error}");
        }
    }

    #[test]
    fn the_same_port_at_another_address_is_no_loop() {
        let receivers =
            "{address: '127.0.0.2:514', from: [10.0.0.0/8]}, {address: '[2001:db8::9]:600', keep_source: true}";
        parse("udp_port: 514, address: 127.0.0.1", receivers).unwrap().validate().unwrap();
    }
}
