//! Configuration of the syslog relay.

use std::sync::Arc;

use eventstream_json::hex;
use eventstream_settings::{Boolean, Computed, list, nullable, range, section, settings, words};
use ring::digest::{self, Algorithm};

use super::kinds::{STRING, TIMEOUT, parsed};
use super::link::{Link, SETTLE_MS, check_address};
use super::tls::TlsFiles;
use super::within;

/// The largest payload of a UDP datagram over IPv4.
const DATAGRAM_BYTES_MAX: usize = 65_507;
const UDP_RATE: u32 = 10_000;

/// The fields of a decoded record from which a syslog message is built.
pub const SYSLOG_FIELDS: [&str; 10] =
    ["source", "facility", "severity", "time", "hostname", "app", "procid", "msgid", "structured_data", "message"];

settings! {
    #[derive(Clone, Debug)]
    pub struct SyslogTarget {
        /// The receiver's host and port.
        pub address: String => STRING, required;
        /// The protocol that carries the messages.
        pub transport: Transport = Transport::Tcp => Transport::WORDS, required;
        /// How messages are delimited. TCP and TLS only.
        pub framing: Option<Framing> => nullable(Framing::WORDS), defaults_to("`octet_count`");
        /// Whether decoded records are relayed as JSON too, instead of as RFC 5424 messages.
        pub raw: bool => Boolean;
        /// Whether each batch gets its own connection, whose orderly close confirms that the receiver has read it. TCP
        /// and TLS only.
        pub confirm: bool => Boolean;
        /// How long the connection must outlive a message before it counts as delivered. TCP and TLS without `confirm`.
        /// Meanwhile, the gateway keeps sending, and holds up to 512 MiB per lane. Above 65,536 messages in that time,
        /// it reads ahead, which needs a group with only one gateway.
        pub settle_ms: Option<u32> => nullable(range(0, 60_000, "ms")).or(SETTLE_MS as usize);
        /// Maximum length of a message, at most 65507 for UDP. The default is that of rsyslog's `maxMessageSize`.
        pub max_message_bytes: usize = 8096 => range(1, 1 << 30, "bytes");
        /// Maximum number of datagrams per second and lane, so that a backlog does not overrun the receiver. UDP only.
        max_per_second: Option<u32> => nullable(range(1, 10_000_000, "datagrams")).or(UDP_RATE as usize);
        /// Settings for the transport `tls`. With `relp`, they enable TLS. For rsyslog's `imrelp` with GnuTLS, set
        /// `cert_file` and `key_file` here. On rsyslog's input, set `tls.caCert` to that certificate's CA, and
        /// `tls.authMode="certvalid"`. The modes `name` and `fingerprint` also need the gateway in `tls.permittedPeer`.
        tls: Option<TlsFiles> => nullable(section());
        /// Hashes of the certificates that the receiver may use, such as `sha-256:5A:C1:...`. With `relp`, they enable
        /// TLS.
        pub fingerprints: Vec<Fingerprint> => list(64, "fingerprints", parsed("a certificate fingerprint"));
        /// Timeout for connecting, for replacing a dead connection, and for reporting a receiver that does not read.
        pub timeout_ms: u64 = 5000 => TIMEOUT;
        /// Whether the bridge's `shape` sets `source`, or has a text that is a JSON object.
        pub is_shaped: bool => Computed;
    }
}

words! {
    Transport {
        Tcp = "tcp",
        Tls = "tls",
        Udp = "udp",
        Relp = "relp",
    }
}

words! {
    /// The framing methods of RFC 6587.
    #[derive(Default)]
    Framing {
        #[default]
        OctetCounting = "octet_count",
        Lines = "newline",
    }
}

/// The hash of a certificate (RFC 5425, section 4.2.2).
#[derive(Clone, Debug)]
pub struct Fingerprint {
    algorithm: &'static Algorithm,
    /// The hash in lowercase hexadecimal digits.
    digits: String,
}

impl Fingerprint {
    pub fn matches(&self, certificate: &[u8]) -> bool {
        hex(digest::digest(self.algorithm, certificate).as_ref()) == self.digits
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = &'static str;

    /// Also reads the forms that rsyslog and `openssl x509 -fingerprint` print.
    fn try_from(text: String) -> Result<Self, Self::Error> {
        const RULE: &str = "expected sha-1, sha-256, sha-384 or sha-512, a colon, and the whole hash in hexadecimal";
        let text = text.to_ascii_lowercase().replace(" fingerprint=", ":");
        let (name, digits) = text.split_once(':').ok_or(RULE)?;
        let algorithm = match &*name.replace('-', "") {
            "sha1" => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            "sha256" => &digest::SHA256,
            "sha384" => &digest::SHA384,
            "sha512" => &digest::SHA512,
            _ => return Err(RULE),
        };
        let digits = digits.replace(':', "");
        let is_valid =
            digits.len() == 2 * algorithm.output_len() && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_valid { Ok(Self { algorithm, digits }) } else { Err(RULE) }
    }
}

impl SyslogTarget {
    /// Returns whether messages travel over TCP or TLS, where the receiver does not acknowledge them.
    pub fn is_unacknowledged_stream(&self) -> bool {
        matches!(self.transport, Transport::Tcp | Transport::Tls)
    }

    /// Returns the framing, unless the transport delimits messages itself.
    pub fn stream_framing(&self) -> Option<Framing> {
        self.is_unacknowledged_stream().then(|| self.framing.unwrap_or_default())
    }

    /// Returns whether only the passing of time confirms a message.
    pub fn settles(&self) -> bool {
        self.is_unacknowledged_stream() && !self.confirm
    }

    pub fn link(&self) -> Arc<Link> {
        Arc::new(Link {
            settles: self.settles(),
            confirm: self.confirm,
            has_responses: self.transport == Transport::Relp,
            tls: self.tls_files(),
            fingerprints: self.fingerprints.clone(),
            uses_cas: self.uses_cas(),
            expectations: "this `transport`, `framing` and client certificate",
            ..Link::new(&self.address, self.timeout_ms, self.settle_ms)
        })
    }

    /// Returns the TLS settings, or `None` if the connection is not encrypted.
    pub fn tls_files(&self) -> Option<TlsFiles> {
        let is_implied = self.transport == Transport::Tls || !self.fingerprints.is_empty();
        self.tls.clone().or_else(|| is_implied.then(TlsFiles::default))
    }

    /// Returns whether a certificate from a CA is accepted. Fingerprints replace the system's CAs, but not `ca_file`.
    pub fn uses_cas(&self) -> bool {
        self.fingerprints.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.ca_file.is_some())
    }

    pub fn udp_rate(&self) -> u32 {
        self.max_per_second.unwrap_or(UDP_RATE)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        check_address(&self.address, "siem.example:6514")?;
        let is_udp = self.transport == Transport::Udp;
        let is_unencrypted = is_udp || self.transport == Transport::Tcp;
        let misplaced = [
            ("tls", self.tls.is_some() && is_unencrypted, "tls or relp"),
            ("fingerprints", !self.fingerprints.is_empty() && is_unencrypted, "tls or relp"),
            ("framing", self.framing.is_some() && !self.is_unacknowledged_stream(), "tcp or tls"),
            ("confirm", self.confirm && !self.is_unacknowledged_stream(), "tcp or tls"),
            ("settle_ms", self.settle_ms.is_some() && !self.settles(), "tcp or tls, without `confirm`"),
            ("max_per_second", self.max_per_second.is_some() && !is_udp, "udp"),
        ];
        if let Some((key, _, transport)) = misplaced.into_iter().find(|(_, is_misplaced, _)| *is_misplaced) {
            return Err(format!("{key}: this key requires the transport {transport}"));
        }
        if is_udp {
            within("max_message_bytes", self.max_message_bytes as u64, (1, DATAGRAM_BYTES_MAX as u64))?;
        }
        self.tls.as_ref().map_or(Ok(()), TlsFiles::check)
    }
}
