//! Files for an encrypted connection.

use std::path::PathBuf;

use eventstream_client::Tls;
use serde::Deserialize;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsFiles {
    /// Default: the authorities that the system trusts.
    pub ca_file: Option<PathBuf>,
    pub certificate_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The name in the server's certificate, if it is not the host's.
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
                Err("tls: certificate_file and key_file belong together: set both, or none".to_owned())
            }
            _ => Ok(()),
        }
    }
}
