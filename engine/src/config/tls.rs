//! TLS settings for the TCP port.

use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::document::shown;
use super::limit::range;
use super::millis;
use super::reader::Section;
use super::words::TlsVersion;

/// TLS settings for TCP clients.
///
/// If a certificate is set, the port only accepts TLS connections. If it accepted both, a misconfigured client could
/// send everything in plaintext without anyone noticing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Tls {
    /// PEM file with the engine's certificate and any intermediate certificates. `None` disables TLS.
    #[serde(serialize_with = "super::path")]
    pub cert_file: Option<PathBuf>,
    /// PEM file with the certificate's unencrypted private key. Required if `cert_file` is set.
    #[serde(serialize_with = "super::path")]
    pub key_file: Option<PathBuf>,
    /// PEM file with the CAs for client certificates. If set, every client must present a certificate issued by one of
    /// them.
    #[serde(serialize_with = "super::path")]
    pub client_ca_file: Option<PathBuf>,
    /// Oldest TLS version that clients may use.
    pub min_version: TlsVersion,
    /// Maximum time that a client may take to complete the handshake.
    #[serde(rename = "handshake_timeout_ms", serialize_with = "millis")]
    pub handshake_timeout: Duration,
    /// Maximum number of handshakes in progress per TCP agent.
    pub max_handshakes: u32,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            cert_file: None,
            key_file: None,
            client_ca_file: None,
            min_version: TlsVersion::V13,
            // Long enough to survive a few lost packets on a slow link.
            handshake_timeout: Duration::from_secs(10),
            // Each handshake can buffer up to 64 KiB from the client, for a total of 16 MiB.
            max_handshakes: 256,
        }
    }
}

impl Tls {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        Self::read_over(s, Self::default())
    }

    /// Reads the section, taking defaults from `d`.
    pub(super) fn read_over(s: &mut Section<'_, '_>, d: Self) -> Self {
        Self {
            cert_file: s.optional_text("cert_file", "an absolute path", file),
            key_file: s.optional_text("key_file", "an absolute path", file),
            client_ca_file: s.optional_text("client_ca_file", "an absolute path", file),
            min_version: s.word("min_version", d.min_version),
            handshake_timeout: s.millis("handshake_timeout_ms", range(100, 600_000, "ms"), d.handshake_timeout),
            max_handshakes: s.integer("max_handshakes", range(1, 65_536, "handshakes"), d.max_handshakes),
        }
    }

    /// Returns whether TLS is enabled.
    pub const fn is_on(&self) -> bool {
        self.cert_file.is_some()
    }
}

pub(super) fn file(path: &str) -> Result<PathBuf, String> {
    if path.starts_with('/') && !path.ends_with('/') && !path.contains('\0') {
        Ok(PathBuf::from(path))
    } else {
        Err(format!("value `{}` is not an absolute file path", shown(path)))
    }
}
