//! Warnings about inputs that no sender can reach, and about pages of the admin port that no client can read.

use super::{Config, Input, Keep, StatsdPrometheus};

impl Config {
    /// Returns whether the admin port listens on a network, but shows other hosts no event data.
    pub fn hides_event_data(&self) -> bool {
        let identifies_clients = self.access.is_on() || self.admin.tls.client_ca_file.is_some();
        self.admin.enabled && !identifies_clients && !self.admin.address.to_canonical().is_loopback()
    }

    pub(super) fn refused_pages(&self) -> Option<String> {
        let mut decodings = self.inputs.iter().filter_map(|input| input.decoding.as_ref());
        let has_pages = decodings
            .any(|it| !it.summaries.is_empty() || it.decode.properties().has_series && it.prometheus.max_series > 0);
        (has_pages && self.hides_event_data()).then(|| {
            format!(
                "{}: from other hosts, only users can read /metrics/statsd, summaries and the web page's charts. Use a \
                 loopback address, or set access.users_file instead of access.allow_anonymous. To need no token, add \
                 the user `anonymous`, with `admin: [metrics, report]` and those topics in `subscribe`",
                self.places.of("admin.address")
            )
        })
    }

    pub(super) fn unreachable_statsd_pages(&self) -> Vec<String> {
        let warning = |(index, input): (usize, &Input)| {
            let advice = match input.decoding.as_ref().filter(|_| input.configures_statsd_page())?.keep {
                Keep::None => "the input keeps no series; remove `keep`",
                _ if !self.admin.enabled => "/metrics/statsd is on the admin port; set `admin.enabled: true`",
                _ => return None,
            };
            Some(format!("{} has no effect, because {advice}", self.places.of(&format!("inputs[{index}].prometheus"))))
        };
        self.inputs.iter().enumerate().filter_map(warning).collect()
    }

    /// Warns if XDP has nothing to steer, because the engine listens on loopback and joins no group.
    pub(super) fn unreachable_xdp(&self) -> Option<String> {
        let is_local = self.listen.udp_address.to_canonical().is_loopback() && self.multicast_groups().is_empty();
        (is_local && self.xdp.is_on()).then(|| {
            let place = self.places.of("listen.udp_address");
            format!("{place} is a loopback address, so XDP receives nothing; remove it, or set the interface's address")
        })
    }

    /// Warns about TCP inputs that allow only other hosts, but listen on the default address, which is loopback.
    pub(super) fn unreachable_inputs(&self) -> Vec<String> {
        let warning = |(index, Input { tcp_port, address, allow, stream, .. }): (usize, &Input)| {
            let default = self.listen.tcp_address.to_canonical();
            let is_local = tcp_port.is_some() && address.is_none() && default.is_loopback() && stream.proxies.is_none();
            let allows_local = allow.contains(default) || allow.networks().iter().any(|it| it.ip().is_loopback());
            (is_local && !allows_local && !allow.networks().is_empty()).then(|| {
                let place = self.places.of(&format!("inputs[{index}].allow"));
                format!("{place} lists only other hosts, but the input listens on {default}; set its `address: '::'`")
            })
        };
        self.inputs.iter().enumerate().filter_map(warning).collect()
    }
}

impl Input {
    /// Returns whether the input's settings show that its series are meant to be scraped.
    pub fn configures_statsd_page(&self) -> bool {
        self.decoding.iter().any(|it| it.prometheus.max_series > 0 && it.prometheus != StatsdPrometheus::default())
    }
}
