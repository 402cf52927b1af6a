//! TLS settings for an outgoing connection.

use std::path::PathBuf;

use eventstream_client::Tls;
use eventstream_settings::{nullable, settings};

use super::kinds::{PATH, STRING};

settings! {
    #[derive(Clone, Debug)]
    pub struct TlsFiles: Default {
        /// File containing the trusted CAs. Defaults to the system's CAs.
        pub ca_file: Option<PathBuf> => nullable(PATH);
        /// PEM file with a client certificate. Requires `key_file`.
        pub cert_file: Option<PathBuf> => nullable(PATH);
        /// PEM file with the client certificate's private key.
        pub key_file: Option<PathBuf> => nullable(PATH);
        /// The name expected in the server's certificate, if it differs from the host name.
        pub server_name: Option<String> => nullable(STRING);
    }
}

impl TlsFiles {
    pub fn settings(&self) -> Tls {
        let mut tls = Tls::new();
        if let Some(path) = &self.ca_file {
            tls = tls.ca_file(path);
        }
        if let (Some(certificate), Some(key)) = (&self.cert_file, &self.key_file) {
            tls = tls.client_certificate(certificate, key);
        }
        match &self.server_name {
            Some(name) => tls.server_name(name),
            None => tls,
        }
    }

    pub fn check(&self) -> Result<(), String> {
        let are_paired = self.cert_file.is_some() == self.key_file.is_some();
        are_paired.ok_or_else(|| "tls: cert_file and key_file must be set together".to_owned())
    }
}
