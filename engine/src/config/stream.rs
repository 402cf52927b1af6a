//! Settings specific to TCP inputs: framing, TLS and the PROXY protocol.

use serde::Serialize;

use super::reader::Section;
use super::senders::Senders;
use super::tls::Tls;
use super::words::{Framing, TlsVersion};

/// Settings for how a TCP input reads its connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StreamOptions {
    /// How messages are delimited.
    #[serde(skip_serializing_if = "is_auto")]
    pub framing: Framing,
    /// Certificates and limits for TLS. With `None`, the input accepts only plain TCP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<Tls>,
    /// Networks whose connections must start with a PROXY protocol header. Other senders must not send one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxies: Option<Senders>,
}

fn is_auto(framing: &Framing) -> bool {
    *framing == Framing::Auto
}

impl StreamOptions {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        if s.has("udp_port") && !s.has("tcp_port") {
            for key in ["framing", "tls", "proxies"].into_iter().filter(|key| s.has(key)) {
                s.error(key, "applies only to an input with a tcp_port");
            }
        }
        let framing = s.word("framing", Framing::Auto);
        // RFC 5425 requires TLS 1.2, and many devices have nothing newer.
        let default = Tls { min_version: TlsVersion::V12, ..Tls::default() };
        let tls = Some(s.section("tls", |s| Tls::read_over(s, default))).filter(|_| s.is_group("tls"));
        if tls.as_ref().is_some_and(|tls| !tls.is_on() || tls.key_file.is_none()) {
            s.error("tls", "needs both cert_file and key_file");
        }
        let proxies = Some(Senders::read_key(s, "proxies")).filter(|_| s.has("proxies"));
        Self { framing, tls, proxies }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    fn parse(keys: &str) -> Result<Config, String> {
        Config::parse(&format!("inputs: [{{format: lines, topic: t, {keys}}}]"), "c.yaml")
            .map_err(|errors| errors.to_string())
    }

    #[test]
    fn options_are_printed_as_they_are_read() {
        let keys =
            "tcp_port: 6514, framing: nul, tls: {cert_file: /c, key_file: /k}, proxies: [10.0.0.1], allow: [::1]";
        let config = parse(&keys.replace("::1", "'::1'")).unwrap();
        let StreamOptions { framing, tls, proxies } = config.inputs[0].stream.clone();
        assert_eq!((framing, tls.unwrap().min_version), (Framing::Nul, TlsVersion::V12));
        assert!(proxies.unwrap().contains("::ffff:10.0.0.1".parse().unwrap()));
        let printed = serde_saphyr::to_string(&config).unwrap();
        assert_eq!(Config::parse(&printed, "printed").unwrap().inputs, config.inputs);
    }

    #[test]
    fn invalid_options_are_rejected_with_the_rule() {
        for (keys, expected) in [
            ("udp_port: 514, framing: nul", "inputs[0].framing: applies only to an input with a tcp_port"),
            ("udp_port: 514, proxies: all", "inputs[0].proxies: applies only"),
            ("tcp_port: 601, framing: lf", "auto | newline | nul | octet_count"),
            ("tcp_port: 601, tls: {}", "needs both cert_file and key_file"),
            ("tcp_port: 601, tls: {cert_file: /c}", "needs both cert_file and key_file"),
            ("tcp_port: 601, tls: true", "expected a mapping"),
            ("tcp_port: 601, proxies: []", "the list is empty"),
        ] {
            let error = parse(keys).unwrap_err();
            assert!(error.contains(expected), "{keys}: {error}");
        }
    }
}
