//! Settings specific to TCP inputs: framing, TLS and the PROXY protocol.

use eventstream_settings::{Boolean, Condition, Item, nullable, optional, section, settings};

use super::senders::Senders;
use super::tls::Tls;
use super::words::{Framing, TlsVersion};

const TCP: Condition = Condition {
    holds: |input| input.has("tcp_port") || !input.has("udp_port"),
    message: || "applies only to an input with a tcp_port".to_owned(),
};

const UNDECODED_TCP: Condition = Condition {
    holds: |input| (TCP.holds)(input) && !input.has("decode"),
    message: || "applies only to an input with a tcp_port and without `decode`".to_owned(),
};

settings! {
    /// Settings for how a TCP input reads its connections.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StreamOptions: Serialize {
        /// How messages are delimited. See docs/inputs.md.
        pub framing: Framing = Framing::Auto => Framing::WORDS, sparse, only(TCP);
        /// Whether a line without a syslog priority is stored after the header of the connection's last line that had
        /// one, which keeps a stack trace together. `decode: syslog` does not need it.
        pub repeat_header: bool = false => Boolean, sparse, only(UNDECODED_TCP);
        /// Certificates and limits for TLS. Without them, the input accepts only plain TCP. TLS 1.2 is allowed by
        /// default, because RFC 5425 requires it and many devices have nothing newer.
        pub tls: Option<Tls>
            => nullable(section().with_defaults(Tls { min_version: TlsVersion::V12, ..Tls::default() })), sparse,
               only(TCP);
        /// Networks whose connections must start with a PROXY protocol header. Other senders must not send one.
        pub proxies: Option<Senders> => optional(Senders::kind()), only(TCP);
    }
    then Self::check;
}

impl StreamOptions {
    fn check(&self, item: &Item<'_>) {
        if self.tls.as_ref().is_some_and(|tls| !tls.is_on() || tls.key_file.is_none()) {
            item.key("tls").error("needs both cert_file and key_file");
        }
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
        let StreamOptions { framing, tls, proxies, .. } = config.inputs[0].stream.clone();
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
