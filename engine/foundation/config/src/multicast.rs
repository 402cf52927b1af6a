//! The multicast settings of inputs, and the rules for inputs that share a UDP port.

use std::net::IpAddr;

use eventstream_settings::{Item, Kind, custom, list, text};

use super::Input;
use super::kinds::ip_address;

const GROUPS_MAX: usize = 256;
const SOURCES_MAX: usize = 64;
/// Maximum number of (group, source) pairs per input. Each pair needs a socket.
const CHANNELS_MAX: usize = 256;

impl Input {
    /// Returns the (group, source) pairs that the input joins. If `address` is a multicast address and no groups are
    /// listed, it is used as the group.
    pub fn channels(&self) -> Vec<(IpAddr, Option<IpAddr>)> {
        match self.address {
            Some(group) if group.is_multicast() && self.multicast_groups.is_empty() => vec![(group, None)],
            _ => channels(&self.multicast_groups, &self.multicast_sources),
        }
    }

    /// Returns whether this input receives the unicast datagrams on its UDP port. They go to the input without
    /// multicast groups if there is one, and otherwise to the first input on the port.
    pub fn takes_unicast(&self, inputs: &[Self]) -> bool {
        let on_port = inputs.iter().filter(|input| input.udp_port.is_some() && input.udp_port == self.udp_port);
        on_port.min_by_key(|input| !input.multicast_groups.is_empty()).is_some_and(|input| input.name == self.name)
    }

    /// Returns an error message if this input cannot share a port with `other`.
    pub(super) fn port_conflict(&self, other: &Self) -> Option<String> {
        if (self.udp_port, self.tcp_port) != (other.udp_port, other.tcp_port) {
            return None;
        }
        let (port, name) = (self.port(), &other.name);
        if self.multicast_groups.is_empty() && other.multicast_groups.is_empty() {
            let hint =
                if self.udp_port.is_some() { "; inputs that share a port need different multicast_groups" } else { "" };
            return Some(format!("port {port} is already used by input {name}{hint}"));
        }
        if matches!((&self.multicast_interface, &other.multicast_interface), (Some(own), Some(other)) if own != other) {
            return None;
        }
        let theirs = other.channels();
        let (group, _) = self.channels().into_iter().find(|(group, source)| {
            let overlaps = |other: &Option<IpAddr>| source.is_none() || other.is_none() || source == other;
            theirs.iter().any(|(other_group, other_source)| group == other_group && overlaps(other_source))
        })?;
        Some(format!(
            "input {name} already receives {group} on port {port}; give the inputs different multicast_sources or \
             a different multicast_interface"
        ))
    }
}

fn channels(groups: &[IpAddr], sources: &[IpAddr]) -> Vec<(IpAddr, Option<IpAddr>)> {
    if sources.is_empty() {
        return groups.iter().map(|group| (*group, None)).collect();
    }
    let pairs = groups.iter().flat_map(|group| sources.iter().map(move |source| (*group, *source)));
    pairs
        .filter(|(group, source)| group.is_ipv6() == source.is_ipv6())
        .map(|(group, source)| (group, Some(source)))
        .collect()
}

pub(super) fn groups() -> impl Kind<Vec<IpAddr>> {
    let group = text("a string", |text| match ip_address(text)? {
        group if group.is_multicast() => Ok(group),
        other => Err(format!("value {other} is not a multicast address")),
    });
    list(GROUPS_MAX, "multicast addresses", group).unique("")
}

pub(super) fn sources(groups: &[IpAddr]) -> impl Kind<Vec<IpAddr>> {
    let check = |source: IpAddr| {
        if source.is_multicast() || source.is_unspecified() {
            Err(format!("value {source} is not a valid sender address"))
        } else if has_family(groups, &source) {
            Ok(source)
        } else {
            Err(format!("multicast_groups contains no group with the same IP version as {source}"))
        }
    };
    let source = custom(
        text("a string", ip_address),
        move |address, item| item.accept(check(address.read(item, None)?.to_canonical())),
        Kind::write,
    );
    list(SOURCES_MAX, "addresses of senders", source).unique("")
}

fn has_family(all: &[IpAddr], one: &IpAddr) -> bool {
    all.iter().any(|other| other.is_ipv6() == one.is_ipv6())
}

/// Checks the combination of an input's multicast keys.
pub(super) fn check(input: &Input, item: &Item<'_>) {
    let Input { multicast_groups: groups, multicast_sources: sources, .. } = input;
    if input.tcp_port.is_some() && !groups.is_empty() {
        item.key("multicast_groups").error("a TCP input cannot join multicast groups");
    }
    let (key, count) = (item.key("multicast_sources"), channels(groups, sources).len());
    if let Some(group) = groups.iter().find(|group| !sources.is_empty() && !has_family(sources, group)) {
        key.error(format!("contains no source with the same IP version as the group {group}"));
    } else if count > CHANNELS_MAX {
        key.error(format!("{count} (group, source) pairs exceed the limit of {CHANNELS_MAX} per input"));
    }
    if input.multicast_interface.is_some() && groups.is_empty() {
        item.key("multicast_interface").error("has no effect without multicast_groups");
    }
}

/// Returns the default name of an input, such as `udp-514`, or `udp-514-2` for the second input on that port.
pub(super) fn default_name(input: &Input, earlier: &[Input]) -> Box<str> {
    match (input.tcp_port, earlier.iter().filter(|other| other.udp_port == input.udp_port).count()) {
        (Some(port), _) => format!("tcp-{port}").into(),
        (None, 0) => format!("udp-{}", input.port()).into(),
        (None, sharing) => format!("udp-{}-{}", input.port(), sharing + 1).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Config;

    /// Parses inputs that share a port. Each string holds one input's additional keys.
    fn parse(inputs: &[&str]) -> Result<Config, String> {
        let inputs: Vec<_> =
            inputs.iter().map(|keys| format!("{{udp_port: 7, format: lines, topic: t, {keys}}}")).collect();
        Config::parse(&format!("inputs: [{}]", inputs.join(", ")), "c.yaml").map_err(|errors| errors.to_string())
    }

    #[test]
    fn inputs_share_a_port_if_no_datagram_is_for_two_of_them() {
        let config = parse(&[
            "multicast_groups: [239.0.0.1], multicast_interface: a",
            "multicast_groups: [239.0.0.1], multicast_interface: b",
            "multicast_groups: [232.0.0.1, 'ff3e::1'], multicast_sources: [10.0.0.1, 'fd00::1']",
            "multicast_groups: [232.0.0.1], multicast_sources: [10.0.0.2]",
            "name: unicast",
        ])
        .unwrap();
        let inputs = &config.inputs;
        let names: Vec<&str> = inputs.iter().map(|input| &*input.name).collect();
        assert_eq!(names, ["udp-7", "udp-7-2", "udp-7-3", "udp-7-4", "unicast"]);
        assert_eq!(inputs[2].channels().len(), 2, "a group is paired only with sources of its IP version");
        assert_eq!(inputs.iter().position(|input| input.takes_unicast(inputs)), Some(4));
        assert!(inputs[0].takes_unicast(&inputs[..4]) && !inputs[1].takes_unicast(&inputs[..4]));
        let printed = serde_saphyr::to_string(&config).unwrap();
        assert_eq!(&Config::parse(&printed, "printed").unwrap_or_else(|errors| panic!("{errors}")).inputs, inputs);
    }

    #[test]
    fn invalid_settings_are_rejected_with_their_position() {
        let group = "multicast_groups: [232.0.0.1]";
        let from = |sources: &str| format!("{group}, multicast_sources: [{sources}]");
        let list = |prefix: &str| (1..=17).map(|last| format!("{prefix}.{last}")).collect::<Vec<_>>().join(", ");
        let many = format!("multicast_groups: [{}], multicast_sources: [{}]", list("232.0.0"), list("10.0.0"));
        let cases: [(&[&str], &str); 12] = [
            (&[group, group], "already receives 232.0.0.1"),
            (&[group, &from("10.0.0.1")], "already receives"),
            (&[&from("10.0.0.1, 10.0.0.2"), &from("10.0.0.2")], "already receives"),
            (&[group, &format!("{group}, multicast_interface: a")], "already receives"),
            (&["name: a", "name: b"], "need different multicast_groups"),
            (&["multicast_interface: a"], "without multicast_groups"),
            (&["multicast_sources: [10.0.0.1]"], "multicast_groups contains no group"),
            (&[&format!("{group}, multicast_interface: a/b")], "not a valid interface name"),
            (&[&from("239.0.0.1")], "not a valid sender address"),
            (&[&from("10.0.0.1, 10.0.0.1")], "listed twice"),
            (&["multicast_groups: [232.0.0.1, 'ff3e::1'], multicast_sources: [10.0.0.1]"], "the group ff3e::1"),
            (&[&many], "289 (group, source) pairs"),
        ];
        for (inputs, words) in cases {
            let error = parse(inputs).unwrap_err();
            assert!(error.starts_with("c.yaml:1:") && error.contains(words), "{inputs:?}: {error}");
        }
    }
}
