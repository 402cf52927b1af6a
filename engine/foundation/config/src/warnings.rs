//! Warnings about settings that are valid, but ineffective or insecure.

use std::collections::HashSet;
use std::net::IpAddr;

use eventstream_decode::Plan;
use eventstream_text::topic::wildcard_warning;
use eventstream_text::yaml;

use super::{Config, Input, Position, Storage};

/// Formats a warning from the YAML reader, with its location.
pub(super) fn located(file: &str, yaml::Error { at: Position { line, column }, message, .. }: &yaml::Error) -> String {
    format!("{file}:{line}:{column}: {message}")
}

impl Config {
    /// Returns warnings about likely mistakes, each with its location. These include settings that have no effect,
    /// ports that are open to any host, tokens sent without TLS, and two-node clusters.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.ineffective_settings();
        warnings.extend(self.id_warnings());
        warnings.extend(self.filter_warnings());
        warnings.extend(self.unmatchable_elements());
        warnings.extend(self.table_warnings());
        warnings.extend(self.places.warnings.iter().cloned().chain(self.false_patterns()));
        warnings.extend(self.unreachable_inputs().into_iter().chain(self.unreachable_statsd_pages()));
        warnings.extend(self.ineffective_access().into_iter().chain(self.refused_pages()));
        warnings.extend(self.readable_tokens().into_iter().chain(self.broadcast_access_warnings()));
        warnings.extend(self.socket_buffer_warning());
        warnings.extend(self.unreachable_xdp().or_else(|| self.closed_interface()));
        if self.cluster.is_on() && self.cluster.nodes.len() == 2 {
            let place = self.places.of("cluster.nodes");
            warnings.push(format!(
                "{place} has two nodes, so replicated topics become unavailable if either fails. Add a third node"
            ));
        }
        // Several inputs can share a table or a mapping file.
        let mut seen = HashSet::new();
        warnings.retain(|warning| seen.insert(warning.clone()));
        warnings
    }

    /// Returns warnings about the conditions of inputs that can never be true.
    fn filter_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (index, input) in self.inputs.iter().enumerate() {
            let Some(Ok(plan)) = input.decoder_spec(&self.limits).map(Plan::new) else { continue };
            let place = self.places.of(&format!("inputs[{index}]"));
            warnings.extend(plan.take_warnings().iter().map(|warning| format!("{place}: {warning}")));
        }
        warnings
    }

    /// Warns about flow elements that no template can have. IPFIX uses the top bit of an id to announce the enterprise
    /// number (RFC 7011, section 3.2), and NetFlow v9 has no such numbers.
    fn unmatchable_elements(&self) -> Vec<String> {
        const ENTERPRISE_BIT: u16 = 0x8000;
        let mut warnings = Vec::new();
        for (input, Input { decoding, .. }) in self.inputs.iter().enumerate() {
            let elements = decoding.iter().flat_map(|decoding| &decoding.elements).enumerate();
            for (index, element) in elements.filter(|(_, it)| it.enterprise != 0 && it.id >= ENTERPRISE_BIT) {
                warnings.push(format!(
                    "{}: no template can have the element `{}`, because NetFlow v9 has no enterprise numbers, and \
                     IPFIX no ids above 32,767. For NetFlow v9, remove `enterprise`. For IPFIX, use `id: {}`",
                    self.places.of(&format!("inputs[{input}].elements[{index}]")),
                    yaml::shown(&element.name),
                    element.id - ENTERPRISE_BIT
                ));
            }
        }
        warnings
    }

    /// Returns warnings about a wildcard in an input's topic.
    fn false_patterns(&self) -> impl Iterator<Item = String> {
        self.inputs.iter().enumerate().filter_map(|(index, input)| {
            let (warning, place) =
                (wildcard_warning(input.topic.as_str())?, self.places.of(&format!("inputs[{index}].topic")));
            Some(format!("{place}: {warning}, but this key takes placeholders such as {{source}}"))
        })
    }

    fn readable_tokens(&self) -> Vec<String> {
        let Self { listen, tcp, admin, tls, access, .. } = self;
        let ports = [
            (tcp.enabled && !tls.is_on(), "listen.tcp_address", listen.tcp_address, "tls"),
            (admin.enabled && !admin.tls.is_on(), "admin.address", admin.address, "admin.tls"),
        ];
        let is_readable = |(is_plain, _, address, _): &(bool, _, IpAddr, _)| {
            access.is_on() && *is_plain && !address.to_canonical().is_loopback()
        };
        let warning = |(_, key, _, section)| {
            format!(
                "{} is not a loopback address and the port has no TLS, so anyone on the network path can read the \
                 clients' tokens. Set {section}.cert_file and {section}.key_file",
                self.places.of(key)
            )
        };
        ports.into_iter().filter(is_readable).map(warning).collect()
    }

    /// Returns the warnings about settings that need `storage.directory`.
    pub fn ineffective_settings(&self) -> Vec<String> {
        let (storage, default) = (&self.storage, Storage::default());
        if storage.directory.is_some() {
            return Vec::new();
        }
        let (policy, usual) = (&storage.policy, &default.policy);
        let settings = [
            ("storage.fsync", policy.fsync != usual.fsync),
            ("storage.fsync_every_ms", policy.fsync_every != usual.fsync_every),
            ("storage.retention_bytes", policy.retention_bytes != usual.retention_bytes),
            ("storage.retention_age_ms", policy.retention_age != usual.retention_age),
            ("storage.min_free_bytes", storage.min_free_bytes != default.min_free_bytes),
            ("storage.streams", !storage.streams.is_empty()),
        ];
        let ineffective_settings = settings.into_iter().filter(|(_, is_changed)| *is_changed);
        let warning = |(key, _)| {
            format!("{} has no effect without storage.directory: events are not stored on disk", self.places.of(key))
        };
        ineffective_settings.map(warning).collect()
    }
}
