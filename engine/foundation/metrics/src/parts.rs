//! The parts of an engine that have not started, and the certificates that are in use.

use serde::{Deserialize, Serialize};

/// A part that could not start, while the rest of the engine runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DownPart {
    /// `input` if it receives events, `port` for any other port, or `xdp`.
    pub kind: String,
    /// The input, or the configuration key.
    pub name: String,
    /// The reason why the last attempt failed.
    pub error: String,
}

/// A certificate or CA that the engine has loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CertificateReport {
    /// The configuration key of its file, such as `inputs[1].tls.cert_file`.
    pub setting: String,
    /// The path of that file.
    pub file: String,
    /// The certificate's subject, such as `CN=logs.example.com`.
    pub subject: String,
    /// Start of its validity, in seconds since the UNIX epoch.
    pub valid_from_s: u64,
    /// Expiry time, in seconds since the UNIX epoch.
    pub expires_s: u64,
}
