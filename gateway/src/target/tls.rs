//! CA certificates for targets, and the levels of verification that PostgreSQL's `sslmode` selects.

use std::path::Path;
use std::sync::Arc;

pub use eventstream_tls::provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::config::TlsFiles;

/// Returns the CA certificates in a file, or those that the system trusts.
pub fn authorities(ca_file: Option<&Path>) -> Result<Vec<CertificateDer<'static>>, String> {
    let Some(path) = ca_file else {
        let system = rustls_native_certs::load_native_certs().certs;
        return if system.is_empty() {
            Err("no trusted CAs were found on this system: set `ca_file`".to_owned())
        } else {
            Ok(system)
        };
    };
    let found = eventstream_tls::authorities(path).and_then(|_| eventstream_tls::certificates(path));
    found.map_err(|why| format!("{}: {why}", path.display()))
}

/// Returns a configuration that verifies the server's certificate chain. If `verifies_name` is set, the certificate
/// must also match `server_name`, or the host by default.
pub fn verified(files: &TlsFiles, verifies_name: bool) -> Result<ClientConfig, String> {
    let mut config = files.settings().client_config().map_err(|error| error.to_string())?;
    if files.server_name.is_some() || !verifies_name {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities(files.ca_file.as_deref())?);
        let name = files.server_name.clone().map(ServerName::try_from).transpose();
        let name = name.map_err(|error| format!("tls.server_name: {error}"))?;
        config.dangerous().set_certificate_verifier(Arc::new(Verifier {
            roots: Some(roots),
            name,
            provider: provider(),
        }));
    }
    Ok(config)
}

/// Returns a configuration that encrypts without authenticating the server, like PostgreSQL's `sslmode=require`.
pub fn unverified() -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let verifier = Arc::new(Verifier { roots: None, name: None, provider: provider() });
    let builder = builder.map_err(|error| error.to_string())?;
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// A certificate verifier that checks the chain only if `roots` is set, and the name only if `name` is set.
#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    name: Option<ServerName<'static>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        if let Some(roots) = &self.roots {
            let algorithms = self.provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, algorithms)?;
        }
        if let Some(name) = &self.name {
            verify_server_name(&certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
