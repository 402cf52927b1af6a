//! Options of commands that connect to an engine with TLS.

use std::path::PathBuf;

use clap::Args;
use eventstream_client::Tls;

/// Any of them turns TLS on.
#[derive(Args)]
pub struct TlsOptions {
    /// Connect with TLS. The other TLS options imply it.
    #[arg(long, help_heading = "TLS")]
    tls: bool,
    /// Trust the authorities in this PEM file, instead of those of the system.
    #[arg(long, value_name = "PATH", help_heading = "TLS")]
    tls_ca: Option<PathBuf>,
    /// Certificate of this client, for an engine that asks for one: a PEM file.
    #[arg(long, value_name = "PATH", requires = "tls_key", help_heading = "TLS")]
    tls_cert: Option<PathBuf>,
    /// Private key of that certificate.
    #[arg(long, value_name = "PATH", requires = "tls_cert", help_heading = "TLS")]
    tls_key: Option<PathBuf>,
    /// Name or address in the engine's certificate, if it is not that of --address.
    #[arg(long, value_name = "NAME", help_heading = "TLS")]
    tls_server_name: Option<String>,
}

impl TlsOptions {
    /// `None`: connect without TLS.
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
