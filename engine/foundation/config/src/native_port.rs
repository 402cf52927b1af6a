//! Decides who may send to `listen.udp_port`, where a sender can publish to any topic and users do not apply.

use super::{Config, Senders};

impl Config {
    /// Returns the networks that may send to `listen.udp_port`.
    pub fn native_senders(&self) -> Senders {
        // With `--iface`, the operator tries a NIC, and nothing else could be meant to receive on it.
        let is_trial = self.places.is_overridden("xdp.interface") && self.inputs.is_empty() && !self.access.is_on();
        self.udp.allow.clone().unwrap_or_else(|| if is_trial { Senders::All } else { Senders::loopback() })
    }

    /// Warns if XDP has no port on which another host may send.
    pub(super) fn closed_interface(&self) -> Option<String> {
        let has_udp_input = self.inputs.iter().any(|input| input.udp_port.is_some());
        (self.xdp.is_on() && !has_udp_input && self.native_senders().excludes_other_hosts()).then(|| {
            format!(
                "{} receives nothing, because there is no UDP input, and no other host may send to listen.udp_port. \
                 List the senders' networks in udp.allow",
                self.places.of("xdp.interface")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INPUT: &str = "inputs: [{udp_port: 514, format: datagram, topic: t}]";
    const USERS: &str = "access: {users_file: /u.yaml}";
    const XDP: &str = "xdp: {interface: eth0}";
    const OPTION: &str = "# --iface eth0";

    fn parse(sections: &[&str]) -> Config {
        let mut config = Config::parse(&sections.join("\n"), "c.yaml").unwrap();
        if sections.contains(&OPTION) {
            config.xdp.interface = vec!["eth0".into()];
            config.places.override_by("xdp.interface", "--iface");
        }
        config
    }

    #[test]
    fn only_the_list_or_a_trial_opens_the_port() {
        for (sections, is_open, is_warned) in [
            (&[][..], false, false),
            (&[include_str!("../../../../configs/default.yaml")], false, false),
            (&["listen: {udp_port: 9082, udp_address: '::'}"], false, false),
            (&[XDP], false, true),
            (&[XDP, INPUT], false, false),
            (&[XDP, "inputs: [{tcp_port: 514, format: lines, topic: t}]"], false, true),
            (&[XDP, USERS, "udp: {allow: all}"], true, false),
            (&[OPTION], true, false),
            (&[OPTION, INPUT], false, false),
            (&[OPTION, USERS], false, true),
            (&[OPTION, "udp: {allow: [127.0.0.0/8, '::1']}"], false, true),
        ] {
            let config = parse(sections);
            let expected = if is_open { Senders::All } else { Senders::loopback() };
            assert_eq!(config.native_senders(), expected, "{sections:?}");
            assert_eq!(config.warnings().concat().contains("udp.allow"), is_warned, "{sections:?}");
        }
    }
}
