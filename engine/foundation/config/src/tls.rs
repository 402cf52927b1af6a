//! TLS settings for the TCP port.

use std::path::PathBuf;
use std::time::Duration;

use eventstream_settings::{Kind, nullable, range, section, settings};

use super::kinds::FILE;
use super::words::TlsVersion;

settings! {
    /// TLS settings for TCP clients.
    ///
    /// If a certificate is set, the port only accepts TLS connections. If it accepted both, a misconfigured client
    /// could send everything in plaintext without anyone noticing.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Tls: Default, Serialize {
        /// PEM file with the engine's certificate, followed by any intermediate certificates. null turns TLS off.
        pub cert_file: Option<PathBuf> => nullable(FILE);
        /// PEM file with the certificate's private key, which must not be encrypted.
        pub key_file: Option<PathBuf> => nullable(FILE);
        /// PEM file with CA certificates. If set, clients must present a certificate signed by one of these CAs.
        pub client_ca_file: Option<PathBuf> => nullable(FILE);
        /// Minimum TLS version that clients may use.
        pub min_version: TlsVersion = TlsVersion::V13 => TlsVersion::WORDS;
        /// Time limit for a client to complete the TLS handshake.
        // Long enough to survive a few lost packets on a slow link.
        pub handshake_timeout as "handshake_timeout_ms": Duration = Duration::from_secs(10)
            => range(100, 600_000, "ms");
        /// Maximum number of handshakes in progress per TCP agent. At the limit, the engine closes the oldest, so that
        /// stalled clients cannot lock others out. Each handshake uses up to 64 KiB.
        // Each handshake can buffer up to 64 KiB from the client, for a total of 16 MiB.
        pub max_handshakes: u32 = 256 => range(1, 65_536, "handshakes");
    }
}

impl Tls {
    /// Returns the kind of a port's section. Turning TLS on or off needs another listener, and therefore a restart.
    pub(super) fn kind() -> impl Kind<Self> {
        section::<Self>().reload_if(|running, new| running.is_on() == new.is_on())
    }

    /// Returns whether TLS is enabled.
    pub const fn is_on(&self) -> bool {
        self.cert_file.is_some()
    }
}
