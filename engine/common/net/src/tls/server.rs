//! Builds the settings of servers and cluster nodes. A certificate is loaded whatever its dates, which are for the
//! peers to judge.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ResolvesServerCertUsingSni, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use crate::tls::errors::own_certificate_fault;
use crate::tls::{certificates, key, provider};

/// Servers log a warning if their certificate expires within this time.
pub const EXPIRES_SOON: Duration = Duration::from_secs(14 * 86_400);

/// A certificate, with its chain and private key.
pub struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    pub validity: Validity,
}

/// The period in which a certificate is valid, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Validity {
    pub from_s: u64,
    pub until_s: u64,
}

impl Validity {
    fn of(certificate: &X509Certificate<'_>) -> Self {
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or_default();
        Self { from_s: seconds(certificate.validity().not_before), until_s: seconds(certificate.validity().not_after) }
    }

    /// Returns the validity of each subject in a file. If a subject has several certificates, peers use the first of a
    /// chain, and the latest of a list of CAs.
    pub fn in_file(path: &Path, is_chain: bool) -> BTreeMap<String, Self> {
        let all = certificates(path).unwrap_or_default();
        let parsed = all.iter().filter_map(|certificate| parse(certificate).ok());
        let mut dated = Vec::from_iter(parsed.map(|parsed| (parsed.subject().to_string(), Self::of(&parsed))));
        if is_chain {
            dated.reverse();
        } else {
            dated.sort_by_key(|(_, validity)| validity.until_s);
        }
        dated.into_iter().collect()
    }

    pub fn expires(self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.until_s)
    }

    /// Fails if the certificate is not valid now.
    pub fn check(self) -> Result<(), String> {
        let date = |seconds: u64| ASN1Time::from_timestamp(seconds as i64).map(|it| it.to_string()).unwrap_or_default();
        match UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() {
            now if now > self.until_s => Err(format!("the certificate expired on {}", date(self.until_s))),
            now if now < self.from_s => Err(format!("the certificate is not valid until {}", date(self.from_s))),
            _ => Ok(()),
        }
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    parsed.map(|(_, parsed)| parsed).map_err(|error| format!("the first certificate cannot be read: {error}"))
}

/// An error in either the certificate file or the key file.
#[derive(Debug)]
pub enum FileError {
    Certificate(String),
    Key(String),
}

impl Identity {
    pub fn load(certificate_file: &Path, key_file: &Path) -> Result<Self, FileError> {
        let chain = certificates(certificate_file).map_err(FileError::Certificate)?;
        let validity = Validity::of(&parse(&chain[0]).map_err(FileError::Certificate)?);
        let key = key(key_file).map_err(FileError::Key)?;
        match CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider()) {
            Ok(_) => Ok(Self { chain, key, validity }),
            Err(rustls::Error::InconsistentKeys(_)) => Err(FileError::Key(format!(
                "this key does not match the first certificate in {}",
                certificate_file.display()
            ))),
            Err(error) => Err(FileError::Certificate(own_certificate_fault(&error))),
        }
    }

    /// Returns a server's settings. With a `verifier`, clients must present a certificate.
    pub fn server_config(
        &self,
        verifier: Option<Arc<dyn ClientCertVerifier>>,
        allows_tls12: bool,
    ) -> Result<ServerConfig, rustls::Error> {
        let versions: &[_] = if allows_tls12 { &[&TLS13, &TLS12] } else { &[&TLS13] };
        ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(versions)?
            .with_client_cert_verifier(verifier.unwrap_or_else(WebPkiClientVerifier::no_client_auth))
            .with_single_cert(self.chain.clone(), self.key.clone_key())
    }

    /// Returns the settings with which a cluster node connects to its peers.
    pub fn peer_config(&self, roots: RootCertStore) -> Result<ClientConfig, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        builder.with_root_certificates(roots).with_client_auth_cert(self.chain.clone(), self.key.clone_key())
    }

    /// Verifies the chain as a cluster node's peers would: as the server certificate of `host`, and as a client's.
    pub fn verify_as_peer(&self, host: &str, roots: &RootCertStore) -> Result<(), Box<dyn std::error::Error>> {
        let (own, intermediates, now) = (&self.chain[0], &self.chain[1..], UnixTime::now());
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots.clone().into(), provider()).build()?;
        server_verifier.verify_server_cert(own, intermediates, &ServerName::try_from(host)?, &[], now)?;
        client_verifier(roots.clone())?.verify_client_cert(own, intermediates, now)?;
        Ok(())
    }
}

/// Returns `false` if a certificate is readable and has no extensions, like every one before X.509 version 3.
pub fn has_extensions(certificate: &CertificateDer<'_>) -> bool {
    !parse(certificate).is_ok_and(|parsed| parsed.extensions().is_empty())
}

/// Returns the settings of a server that has no certificate, and so refuses every handshake.
pub fn refusing_config() -> Result<ServerConfig, rustls::Error> {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(builder.with_no_client_auth().with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())))
}

/// Returns a verifier that requires a client certificate from one of the CAs in `roots`.
pub fn client_verifier(roots: RootCertStore) -> Result<Arc<dyn ClientCertVerifier>, String> {
    WebPkiClientVerifier::builder_with_provider(roots.into(), provider()).build().map_err(|error| error.to_string())
}

/// Returns the names in a verified certificate: its DNS names, email addresses and URIs, or its common name if it has
/// none of those.
pub fn names_in(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return Vec::new() };
    let alternatives = parsed.subject_alternative_name().ok().flatten();
    let named = alternatives.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) | GeneralName::RFC822Name(name) | GeneralName::URI(name) => Some((*name).to_owned()),
        _ => None,
    });
    let names: Vec<String> = named.collect();
    if !names.is_empty() {
        return names;
    }
    parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok()).map(str::to_owned).collect()
}

/// Fails if a certificate is not currently valid.
pub fn check_time(certificate: &CertificateDer<'_>) -> Result<(), String> {
    Validity::of(&parse(certificate)?).check()
}
