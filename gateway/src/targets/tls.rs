//! Selects the TLS settings for a target's `tls` section.

pub use eventstream_net::tls::unverified;
use eventstream_net::tls::{ClientFiles, Terms};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use crate::config::TlsFiles;

/// The words in the errors of targets.
pub const RECEIVER: Terms<'_> = Terms::client("the gateway", "the receiver", "`ca_file`", "`cert_file`");
pub const SERVER: Terms<'_> = Terms::client("the gateway", "the server", "`ca_file`", "`cert_file`");

pub fn client_files(files: &TlsFiles) -> ClientFiles<'_> {
    ClientFiles::new(files.ca_file.as_deref(), files.cert_file.as_deref().zip(files.key_file.as_deref()))
}

/// Returns a configuration that verifies the server's certificate chain. If `verifies_name` is set, the certificate
/// must also match `server_name`, or the host by default.
pub fn verified(files: &TlsFiles, verifies_name: bool) -> Result<ClientConfig, String> {
    let name = files.server_name.clone().map(ServerName::try_from).transpose();
    match name.map_err(|error| format!("tls.server_name: {error}"))? {
        None if verifies_name => client_files(files).config(),
        name => client_files(files).config_for_name(name),
    }
}
