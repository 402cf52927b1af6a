//! TLS settings for an outgoing connection.

use std::path::PathBuf;

use eventstream_client::Tls;
use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsFiles {
    /// File containing the trusted CAs. Defaults to the system's CAs.
    pub ca_file: Option<PathBuf>,
    pub certificate_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The name expected in the server's certificate, if it differs from the host name.
    pub server_name: Option<String>,
}

impl TlsFiles {
    pub fn settings(&self) -> Tls {
        let mut tls = Tls::new();
        if let Some(path) = &self.ca_file {
            tls = tls.ca_file(path);
        }
        if let (Some(certificate), Some(key)) = (&self.certificate_file, &self.key_file) {
            tls = tls.client_certificate(certificate, key);
        }
        match &self.server_name {
            Some(name) => tls.server_name(name),
            None => tls,
        }
    }

    pub fn check(&self) -> Result<(), String> {
        match (&self.certificate_file, &self.key_file) {
            (Some(_), None) | (None, Some(_)) => {
                Err("tls: certificate_file and key_file must be set together".to_owned())
            }
            _ => Ok(()),
        }
    }
}
