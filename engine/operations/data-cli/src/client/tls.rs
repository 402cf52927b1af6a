//! Command-line options for connecting to an engine with TLS.

use std::path::PathBuf;

use clap::Args;
use eventstream_client::Tls;

/// TLS options. Setting any of them enables TLS.
#[derive(Args)]
pub(crate) struct TlsOptions {
    /// Connect with TLS. Implied by the other TLS options.
    #[arg(long, help_heading = "TLS")]
    tls: bool,
    /// Trust the CA certificates in this PEM file instead of the system's.
    #[arg(long, value_name = "PATH", help_heading = "TLS")]
    tls_ca: Option<PathBuf>,
    /// Client certificate in PEM format, if the engine requires one.
    #[arg(long, value_name = "PATH", requires = "tls_key", help_heading = "TLS")]
    tls_cert: Option<PathBuf>,
    /// Private key for the client certificate.
    #[arg(long, value_name = "PATH", requires = "tls_cert", help_heading = "TLS")]
    tls_key: Option<PathBuf>,
    /// Host name or address to expect in the engine's certificate, if it differs from --address.
    #[arg(long, value_name = "NAME", help_heading = "TLS")]
    tls_server_name: Option<String>,
}

impl TlsOptions {
    /// Returns the TLS settings, or `None` if TLS is not enabled.
    pub fn tls(&self) -> Option<Tls> {
        let Self { tls, tls_ca, tls_cert, tls_key, tls_server_name } = self;
        let is_wanted = *tls || tls_ca.is_some() || tls_cert.is_some() || tls_server_name.is_some();
        let mut options = Tls::new();
        if let Some(path) = tls_ca {
            options = options.ca_file(path);
        }
        if let (Some(certificate), Some(key)) = (tls_cert, tls_key) {
            options = options.client_certificate(certificate, key);
        }
        if let Some(name) = tls_server_name {
            options = options.server_name(name);
        }
        is_wanted.then_some(options)
    }
}
