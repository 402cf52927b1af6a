//! Decides which receivers to trust: those with a certificate from a CA, and those whose own certificate is configured
//! (RFC 5425, sections 5.1 and 5.2).

use std::sync::Arc;

use eventstream_net::tls::{Pins, certificates, check_time};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConnection, Error};

use crate::config::{Fingerprint, Link, host_of};
use crate::targets::tls::client_files;

#[derive(Debug)]
struct KnownReceivers {
    fingerprints: Vec<Fingerprint>,
    /// The contents of `ca_file`. Path validation refuses a self-signed certificate that is marked as a CA, which is
    /// what `openssl req -x509` creates.
    certificates: Vec<CertificateDer<'static>>,
    uses_cas: bool,
}

impl Pins for KnownReceivers {
    fn verify(&self, certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Option<Result<(), Error>> {
        if self.fingerprints.iter().any(|fingerprint| fingerprint.matches(certificate)) {
            Some(Ok(()))
        } else if self.certificates.iter().any(|known| known == certificate) {
            Some(check_time(certificate).map_err(Error::General).and_then(|_| check_name(certificate, host)))
        } else {
            let reason = "the receiver's certificate matches none of the `fingerprints`";
            (!self.uses_cas).then(|| Err(Error::General(reason.to_owned())))
        }
    }
}

/// Checks the name in a known certificate, unless it has no alternative names at all.
fn check_name(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    match verify_server_name(&ParsedCertificate::try_from(certificate)?, host) {
        Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }))
            if presented.is_empty() =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Starts a TLS session, unless the connection is not encrypted. The files are read each time, so they can be renewed.
pub fn session(config: &Link) -> Result<Option<ClientConnection>, String> {
    let Some(files) = &config.tls else { return Ok(None) };
    let name = files.server_name.clone().unwrap_or_else(|| host_of(&config.address).to_owned());
    let name = ServerName::try_from(name).map_err(|error| format!("tls.server_name: {error}"))?;
    let read = |path: &std::path::Path| certificates(path).map_err(|error| format!("{}: {error}", path.display()));
    let certificates = files.ca_file.as_deref().map(read).transpose()?.unwrap_or_default();
    let known = KnownReceivers { fingerprints: config.fingerprints.clone(), certificates, uses_cas: config.uses_cas };
    let settings = client_files(files).config_with_pins(Box::new(known), config.uses_cas.then(|| name.clone()))?;
    let mut session = ClientConnection::new(Arc::new(settings), name).map_err(|error| error.to_string())?;
    session.set_buffer_limit(None);
    Ok(Some(session))
}
