//! Builds the settings of TLS clients. Errors name the file.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use webpki::RawPublicKeyEntity;

use crate::tls::errors::own_certificate_fault;
use crate::tls::{authorities, certificates, key, provider};

/// Server certificates that are trusted individually, whatever their issuer.
pub trait Pins: std::fmt::Debug + Send + Sync {
    /// Accepts or refuses a certificate. Returns `None` to leave the decision to the CAs.
    fn verify(&self, certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Option<Result<(), Error>>;
}

/// The files that configure a client.
#[derive(Clone, Copy, Debug)]
pub struct ClientFiles<'a> {
    pub(crate) ca_file: Option<&'a Path>,
    pub(crate) identity: Option<(&'a Path, &'a Path)>,
}

impl<'a> ClientFiles<'a> {
    /// Without `ca_file`, the system's CAs are trusted. `identity` is the client's certificate file and key file.
    pub fn new(ca_file: Option<&'a Path>, identity: Option<(&'a Path, &'a Path)>) -> Self {
        Self { ca_file, identity }
    }

    /// Returns settings that verify the server's certificate chain and host name.
    pub fn config(self) -> Result<ClientConfig, String> {
        self.with_identity(builder()?.with_root_certificates(self.roots()?))
    }

    fn with_identity(self, builder: ConfigBuilder<ClientConfig, WantsClientCert>) -> Result<ClientConfig, String> {
        let Some((certificate_file, key_file)) = self.identity else { return Ok(builder.with_no_client_auth()) };
        let chain = certificates(certificate_file).map_err(in_file(certificate_file))?;
        builder.with_client_auth_cert(chain, key(key_file).map_err(in_file(key_file))?).map_err(|error| match error {
            Error::InconsistentKeys(_) => {
                format!(
                    "the key in {} does not match the certificate in {}",
                    key_file.display(),
                    certificate_file.display()
                )
            }
            error => in_file(certificate_file)(own_certificate_fault(&error)),
        })
    }

    /// Returns settings that verify the chain, and `name` instead of the host name. `None` accepts any name.
    pub fn config_for_name(self, name: Option<ServerName<'static>>) -> Result<ClientConfig, String> {
        self.with_verifier(Verifier { roots: Some(self.roots()?), name, pins: None, provider: provider() })
    }

    /// Returns settings in which `pins` decide first. Any other certificate must have `name` and a valid chain, and
    /// is refused if `name` is `None`.
    pub fn config_with_pins(
        self,
        pins: Box<dyn Pins>,
        name: Option<ServerName<'static>>,
    ) -> Result<ClientConfig, String> {
        let roots = if name.is_some() { self.roots()? } else { RootCertStore::empty() };
        self.with_verifier(Verifier { roots: Some(roots), name, pins: Some(pins), provider: provider() })
    }

    fn with_verifier(self, verifier: Verifier) -> Result<ClientConfig, String> {
        self.with_identity(builder()?.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
    }

    fn roots(self) -> Result<RootCertStore, String> {
        if let Some(path) = self.ca_file {
            return authorities(path).map_err(in_file(path));
        }
        let mut roots = RootCertStore::empty();
        match roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs) {
            (0, _) => {
                Err("no trusted CAs were found on this system: specify a CA certificate file (`ca_file`)".to_owned())
            }
            _ => Ok(roots),
        }
    }
}

/// Returns settings that encrypt without authenticating the server, like PostgreSQL's `sslmode=require`.
pub fn unverified() -> Result<ClientConfig, String> {
    ClientFiles::new(None, None).with_verifier(Verifier { roots: None, name: None, pins: None, provider: provider() })
}

fn builder() -> Result<ConfigBuilder<ClientConfig, rustls::WantsVerifier>, String> {
    let builder = ClientConfig::builder_with_provider(provider());
    builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())
}

pub(crate) fn in_file<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> String {
    move |why| format!("{}: {why}", path.display())
}

/// Returns the key that must have signed the handshake. rustls reads only certificates of X.509 version 3.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let key = ParsedCertificate::try_from(certificate).map(|parsed| parsed.subject_public_key_info());
    #[cfg(feature = "server")]
    if key.is_err()
        && let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate)
    {
        return Ok(parsed.public_key().raw.to_vec().into());
    }
    key
}

/// A certificate verifier that checks the chain only if `roots` is set, and the name only if `name` is set too.
#[derive(Debug)]
struct Verifier {
    roots: Option<RootCertStore>,
    name: Option<ServerName<'static>>,
    pins: Option<Box<dyn Pins>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(verdict) = self.pins.as_ref().and_then(|pins| pins.verify(certificate, host)) {
            return verdict.map(|()| ServerCertVerified::assertion());
        }
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let certificate = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, algorithms)?;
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
        let key = public_key(certificate)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2, a scheme does not name the curve, and so stands for several algorithms.
        let schemes = self.provider.signature_verification_algorithms.mapping.iter();
        let mut algorithms = schemes.filter(|(scheme, _)| *scheme == signature.scheme).flat_map(|(_, all)| *all);
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
