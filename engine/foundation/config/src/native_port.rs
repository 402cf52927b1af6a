//! Decides who may send to `listen.udp_port`, where a sender can publish to any topic and users do not apply.

use super::{Config, Listen, Senders};

/// The reasons for which `udp.allow: auto` admits other hosts, unless there are users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Opening {
    /// The operator has set `listen.udp_port`.
    is_port_named: bool,
    /// The engine started with an interface or a UDP address, but no input for which they could be meant.
    is_only_port: bool,
}

impl Config {
    /// Returns the networks that may send to `listen.udp_port`.
    pub fn native_senders(&self) -> Senders {
        let Opening { is_port_named, is_only_port } = self.opening();
        match &self.udp.allow {
            Some(senders) => senders.clone(),
            None if !self.access.is_on() && (is_port_named || is_only_port) => Senders::All,
            None => Senders::loopback(),
        }
    }

    /// Records the state in which the engine starts, so that later changes to `inputs` neither open nor close the port.
    pub fn pin_native_port(&mut self) {
        self.places.opening = Some(self.opening());
    }

    /// Carries over the pinned state from the `running` configuration to this reloaded one. Returns whether the reload
    /// may change the port's senders.
    pub fn continue_native_port(&mut self, running: &Self) -> bool {
        let mut opening = running.opening();
        // Another port takes effect only after a restart.
        if self.listen.udp_port == running.listen.udp_port {
            opening.is_port_named = self.unpinned_opening().is_port_named;
        }
        self.places.opening = Some(opening);
        opening != running.opening() || self.udp.allow != running.udp.allow
    }

    /// Applies the port's senders from a `reloaded` configuration.
    pub fn reload_native_port(&mut self, reloaded: &Self) {
        self.udp.allow.clone_from(&reloaded.udp.allow);
        self.places.opening = reloaded.places.opening;
    }

    /// Warns if the port is open only because the engine started without inputs, and now has some.
    pub(super) fn closing_native_port(&self) -> Option<String> {
        let is_open_until_restart =
            self.udp.allow.is_none() && !self.opening().is_port_named && !self.inputs.is_empty();
        (is_open_until_restart && self.native_senders().is_all()).then(|| {
            format!(
                "listen.udp_port ({}) is open to other hosts because the engine started without inputs, and the next \
                 restart closes it. To keep it open, list their networks in udp.allow",
                self.listen.udp_port
            )
        })
    }

    fn opening(&self) -> Opening {
        self.places.opening.unwrap_or_else(|| self.unpinned_opening())
    }

    fn unpinned_opening(&self) -> Opening {
        // A configuration that was built in code has no places.
        let default = Listen::default();
        let has_address = self.places.has("listen.udp_address") || self.listen.udp_address != default.udp_address;
        Opening {
            is_port_named: self.places.has("listen.udp_port") || self.listen.udp_port != default.udp_port,
            is_only_port: self.inputs.is_empty() && (has_address || self.xdp.is_on()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INPUT: &str = "inputs: [{udp_port: 514, format: datagram, topic: t}]";
    const USERS: &str = "access: {users_file: /u.yaml}";
    const XDP: &str = "xdp: {interface: eth0}";
    const PORT: &str = "listen: {udp_port: 8082}";
    const ADDRESS: &str = "listen: {udp_address: '::'}";

    fn parse(sections: &[&str]) -> Config {
        Config::parse(&sections.join("\n"), "c.yaml").unwrap()
    }

    #[test]
    fn only_a_setting_for_the_port_opens_it() {
        for (sections, is_open) in [
            (&[][..], false),
            (&[include_str!("../../../../configs/default.yaml")], false),
            (&[INPUT], false),
            (&[INPUT, XDP, ADDRESS], false),
            (&[INPUT, PORT], true),
            (&[XDP], true),
            (&[ADDRESS], true),
            (&[USERS, XDP, PORT], false),
            (&[USERS, ADDRESS], false),
            (&[USERS, INPUT, "udp: {allow: all}"], true),
            (&[PORT, "udp: {allow: [127.0.0.0/8, '::1']}"], false),
        ] {
            let expected = if is_open { Senders::All } else { Senders::loopback() };
            assert_eq!(parse(sections).native_senders(), expected, "{sections:?}");
        }
    }

    #[test]
    fn a_reload_follows_the_named_port_but_not_the_inputs() {
        for (started, reloaded, is_open, is_warned) in [
            (&[XDP][..], &[XDP, INPUT][..], true, true),
            (&[XDP, INPUT], &[XDP], false, false),
            (&[INPUT], &[INPUT, PORT], true, false),
            (&[INPUT, PORT], &[INPUT], false, false),
            (&[INPUT], &[INPUT, "listen: {udp_port: 9}"], false, false),
            (&[XDP, USERS], &[XDP], false, false),
        ] {
            let mut running = parse(started);
            running.pin_native_port();
            let mut new = parse(reloaded);
            new.continue_native_port(&running);
            running.reload_native_port(&new);
            running.apply_live_keys(&new);
            let actual = (running.native_senders().is_all(), running.closing_native_port().is_some());
            assert_eq!(actual, (is_open, is_warned), "{started:?} to {reloaded:?}");
        }
    }
}
