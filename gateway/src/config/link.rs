//! The settings of a TCP or TLS connection, which the syslog and Graphite targets share.

use std::time::Duration;

use super::{Fingerprint, TlsFiles};

pub(super) const SETTLE_MS: u32 = 5000;

#[derive(Debug)]
pub struct Link {
    pub address: String,
    pub timeout_ms: u64,
    /// Whether each batch gets its own connection, whose orderly close confirms it.
    pub confirm: bool,
    /// Whether only the passing of `settle_time` confirms a message.
    pub settles: bool,
    pub settle_time: Duration,
    /// Whether the receiver sends data that the target reads.
    pub has_responses: bool,
    /// `None` if the connection is not encrypted.
    pub tls: Option<TlsFiles>,
    pub fingerprints: Vec<Fingerprint>,
    /// Whether a certificate from a CA is accepted.
    pub uses_cas: bool,
    /// The settings to check if the receiver keeps closing connections.
    pub expectations: &'static str,
}

impl Link {
    /// Returns the settings of an unencrypted connection without acknowledgements.
    pub(super) fn new(address: &str, timeout_ms: u64, settle_ms: Option<u32>) -> Self {
        Self {
            address: address.to_owned(),
            timeout_ms,
            confirm: false,
            settles: true,
            settle_time: settle_time(settle_ms),
            has_responses: false,
            tls: None,
            fingerprints: Vec::new(),
            uses_cas: true,
            expectations: "plain text on this port",
        }
    }
}

pub(super) fn settle_time(settle_ms: Option<u32>) -> Duration {
    Duration::from_millis(settle_ms.unwrap_or(SETTLE_MS).into())
}

pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']))
}

pub(super) fn check_address(address: &str, example: &str) -> Result<(), String> {
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    if port.is_none_or(|port| port == 0) || host_of(address).is_empty() || address.contains('/') {
        return Err(format!("address: expected a host and a port, such as {example}"));
    }
    Ok(())
}
