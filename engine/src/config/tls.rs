//! TLS on the port of TCP clients.

use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::document::shown;
use super::limit::range;
use super::millis;
use super::reader::Section;
use super::words::TlsVersion;

/// TLS for TCP clients. With a certificate, the TCP port takes TLS clients only: a port that took both would let a client that forgot its
/// options send everything in the clear, and nobody would notice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Tls {
    /// The engine's certificate, and those between it and its authority. `None`: no TLS.
    #[serde(serialize_with = "super::path")]
    pub cert_file: Option<PathBuf>,
    /// PEM file with the certificate's unencrypted private key. Required if `cert_file` is set.
    #[serde(serialize_with = "super::path")]
    pub key_file: Option<PathBuf>,
    /// Authorities of clients. With it, each client needs a certificate of one of them.
    #[serde(serialize_with = "super::path")]
    pub client_ca_file: Option<PathBuf>,
    /// Oldest TLS version that clients may use.
    pub min_version: TlsVersion,
    /// Maximum time that a client may take to complete the handshake.
    #[serde(rename = "handshake_timeout_ms", serialize_with = "millis")]
    pub handshake_timeout: Duration,
    /// Unfinished handshakes of each TCP agent's clients.
    pub max_handshakes: u32,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            cert_file: None,
            key_file: None,
            client_ca_file: None,
            min_version: TlsVersion::V13,
            // Long enough for a few lost packets on a slow line.
            handshake_timeout: Duration::from_secs(10),
            // Each may hold up to 64 KiB of a client's messages: 16 MiB in all.
            max_handshakes: 256,
        }
    }
}

impl Tls {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        Self::read_over(s, Self::default())
    }

    /// Reads the section with the defaults `d`.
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

    /// Whether the TCP port speaks TLS.
    pub const fn is_on(&self) -> bool {
        self.cert_file.is_some()
    }
}

pub(super) fn file(path: &str) -> Result<PathBuf, String> {
    if path.starts_with('/') && !path.ends_with('/') && !path.contains('\0') {
        Ok(PathBuf::from(path))
    } else {
        Err(format!("value `{}` is not the absolute path of a file", shown(path)))
    }
}
