//! Builds the TLS settings of the HTTP client ureq, which does not accept those of rustls.

use std::io::ErrorKind;

use rustls::pki_types::CertificateDer;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use crate::tls::client::{ClientFiles, in_file};
use crate::tls::{Terms, certificates, provider, read};

/// Describes the failure of a request, and explains it if TLS is the cause.
pub fn explain(error: &ureq::Error, terms: &Terms<'_>, is_https: bool) -> String {
    match error {
        ureq::Error::Rustls(cause) => terms.explain(cause),
        // Only the handshake has this error without a text.
        ureq::Error::Io(cause) if is_https && cause.kind() == ErrorKind::UnexpectedEof && cause.get_ref().is_none() => {
            terms.explain_close()
        }
        ureq::Error::Io(cause) => terms.explain_cause(cause).unwrap_or_else(|| error.to_string()),
        error => error.to_string(),
    }
}

/// Returns settings that trust the system's CAs. If it has none, every connection fails.
pub fn system() -> TlsConfig {
    build(None, None)
}

/// Returns the equivalent of [`ClientFiles::config`].
pub fn config(files: ClientFiles<'_>) -> Result<TlsConfig, String> {
    // ureq ignores invalid CAs, and panics if the key does not belong to the certificate.
    files.config()?;
    let roots = files.ca_file.map(|path| certificates(path).map_err(in_file(path))).transpose()?;
    let Some((certificate_file, key_file)) = files.identity else { return Ok(build(roots, None)) };
    let chain = certificates(certificate_file).map_err(in_file(certificate_file))?;
    let key = PrivateKey::from_pem(read(key_file).map_err(in_file(key_file))?.as_bytes()).map_err(in_file(key_file))?;
    Ok(build(roots, Some(ClientCert::new_with_certs(&converted(&chain), key))))
}

fn build(roots: Option<Vec<CertificateDer<'static>>>, identity: Option<ClientCert>) -> TlsConfig {
    let roots = converted(&roots.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs));
    let builder = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&roots)).client_cert(identity);
    builder.unversioned_rustls_crypto_provider(provider()).build()
}

fn converted(certificates: &[CertificateDer<'_>]) -> Vec<Certificate<'static>> {
    certificates.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
}
