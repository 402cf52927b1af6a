//! Configuration of the syslog relay.

use serde::Deserialize;

use super::tls::TlsFiles;
use super::within;

/// The largest payload of a UDP datagram over IPv4.
const DATAGRAM_BYTES_MAX: usize = 65_507;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyslogTarget {
    /// The receiver's host and port.
    pub address: String,
    pub transport: Transport,
    pub framing: Option<Framing>,
    /// Whether decoded records are relayed as JSON too, instead of as RFC 5424 messages.
    #[serde(default)]
    pub raw: bool,
    /// Whether each batch gets its own connection, whose orderly close confirms that the receiver has read it.
    #[serde(default)]
    pub confirm: bool,
    #[serde(default = "default_max_message_bytes")]
    pub max_message_bytes: usize,
    /// Maximum number of UDP datagrams per second and lane.
    max_per_second: Option<u32>,
    pub tls: Option<TlsFiles>,
    #[serde(default = "default_timeout_ms")]
    pub timeout_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    Tcp,
    Tls,
    Udp,
}

/// The framing methods of RFC 6587.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Framing {
    #[default]
    OctetCounting,
    Lines,
}

impl SyslogTarget {
    pub fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']))
    }

    pub fn udp_rate(&self) -> u32 {
        self.max_per_second.unwrap_or(10_000)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let port = self.address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if port.is_none_or(|port| port == 0) || self.host().is_empty() || self.address.contains('/') {
            return Err("address: expected a host and a port, such as siem.example:6514".to_owned());
        }
        let is_udp = self.transport == Transport::Udp;
        let misplaced = [
            ("tls", self.tls.is_some() && self.transport != Transport::Tls, "tls"),
            ("framing", self.framing.is_some() && is_udp, "tcp or tls"),
            ("confirm", self.confirm && is_udp, "tcp or tls"),
            ("max_per_second", self.max_per_second.is_some() && !is_udp, "udp"),
        ];
        if let Some((key, _, transport)) = misplaced.into_iter().find(|(_, is_misplaced, _)| *is_misplaced) {
            return Err(format!("{key}: this key requires the transport {transport}"));
        }
        let bytes_max = if is_udp { DATAGRAM_BYTES_MAX } else { 1 << 30 };
        within("max_message_bytes", self.max_message_bytes as u64, (1, bytes_max as u64))?;
        within("max_per_second", self.udp_rate().into(), (1, 10_000_000))?;
        within("timeout_ms", self.timeout_ms, (1, 3_600_000))?;
        self.tls.as_ref().map_or(Ok(()), TlsFiles::check)
    }
}

/// Returns the default `maxMessageSize` of rsyslog.
const fn default_max_message_bytes() -> usize {
    8096
}

const fn default_timeout_ms() -> u64 {
    5000
}
