//! Reads certificates, and makes of them what a handshake needs. Runs at the start and for each reload, never for a client.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, SupportedProtocolVersion};
use x509_parser::extensions::GeneralName;

use crate::config::{Places, Tls, TlsVersion};

const LOG_TARGET: &str = "eventstream::tls::certificates";

/// The engine warns of a certificate that expires within this time.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * 86_400);
/// Far above what a chain or a list of authorities takes.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// What a handshake needs.
pub struct Settings {
    pub server: Arc<ServerConfig>,
    pub handshake_timeout: Duration,
    pub max_handshakes: usize,
    /// When the engine's certificate expires.
    expires: SystemTime,
    asks_clients: bool,
    /// The section of the configuration that they are from.
    pub section: String,
}

impl Settings {
    pub fn announce(&self) {
        let left = self.expires.duration_since(SystemTime::now()).unwrap_or_default();
        let days = left.as_secs() / 86_400;
        let client_certificates = if self.asks_clients { "required" } else { "not asked for" };
        let section = self.section.as_str();
        let clients = match section {
            "tls" => "TCP clients".to_owned(),
            "admin.tls" => "clients of the admin port".to_owned(),
            _ => format!("senders to {}", section.trim_end_matches(".tls")),
        };
        tracing::info!(target: LOG_TARGET, expires_in_days = days, client_certificates, "{clients} need TLS");
        if left < EXPIRES_SOON {
            tracing::warn!(
                target: LOG_TARGET,
                days,
                "the certificate of {section}.cert_file expires soon, and clients will refuse it: replace the file, then `eventstream reload`"
            );
        }
    }
}

/// Reads the files of a section with TLS. An error names the key with its place, the file, and what is wrong.
pub fn load(tls: &Tls, section: &str, places: &Places) -> Result<Settings, String> {
    let Tls { cert_file: Some(cert_file), key_file: Some(key_file), .. } = tls else {
        return Err(format!("{section}.cert_file and {section}.key_file are not set"));
    };
    let wrong = |key: &str, path: &Path, why: &str| {
        format!("{}: {}: {why}", places.of(&format!("{section}.{key}")), path.display())
    };
    let chain = certificates(cert_file).map_err(|why| wrong("cert_file", cert_file, &why))?;
    let expires = check_time(&chain[0]).map_err(|why| wrong("cert_file", cert_file, &why))?;
    let key = key(key_file).map_err(|why| wrong("key_file", key_file, &why))?;

    let provider = provider();
    let versions: &[&SupportedProtocolVersion] = match tls.min_version {
        TlsVersion::V12 => &[&TLS13, &TLS12],
        TlsVersion::V13 => &[&TLS13],
    };
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| error.to_string())?;
    let builder = match &tls.client_ca_file {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let wrong = |why: &str| wrong("client_ca_file", path, why);
            let mut roots = RootCertStore::empty();
            for authority in certificates(path).map_err(|why| wrong(&why))? {
                roots
                    .add(authority)
                    .map_err(|error| wrong(&format!("is not the certificate of an authority: {error}")))?;
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
            builder.with_client_cert_verifier(verifier.map_err(|error| wrong(&error.to_string()))?)
        }
    };
    let server = builder.with_single_cert(chain, key).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            wrong("key_file", key_file, &format!("is not the key of the certificate in {section}.cert_file"))
        }
        error => wrong("cert_file", cert_file, &error.to_string()),
    })?;
    Ok(Settings {
        server: Arc::new(server),
        handshake_timeout: tls.handshake_timeout,
        max_handshakes: tls.max_handshakes as usize,
        expires,
        asks_clients: tls.client_ca_file.is_some(),
        section: section.to_owned(),
    })
}

/// `ring` needs only a C compiler. rustls calls it deprecated for its lack of post-quantum key exchange, which the alternative has, at the
/// price of a far longer build with more tools.
#[allow(deprecated)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let size = fs::metadata(path).map_err(|error| format!("cannot be read: {error}"))?.len();
    if size > FILE_BYTES_MAX {
        return Err(format!("has {size} bytes, more than the {FILE_BYTES_MAX} that are read"));
    }
    fs::read(path).map_err(|error| format!("cannot be read: {error}"))
}

pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>();
    match read {
        Ok(list) if list.is_empty() => Err("has no certificate in PEM form (`-----BEGIN CERTIFICATE-----`)".to_owned()),
        Ok(list) => Ok(list),
        Err(error) => Err(format!("is not in PEM form: {error}")),
    }
}

pub(super) fn key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let bytes = read(path)?;
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| match error {
        pem::Error::NoItemsFound if String::from_utf8_lossy(&bytes).contains("BEGIN ENCRYPTED PRIVATE KEY") => {
            "the key has a password, which the engine cannot ask for: store it without one, readable for the engine only".to_owned()
        }
        pem::Error::NoItemsFound => "has no private key in PEM form (`-----BEGIN PRIVATE KEY-----`)".to_owned(),
        error => format!("is not in PEM form: {error}"),
    })
}

/// The names in a verified certificate: its DNS names, mail addresses and URIs, or its common name if it has none of them.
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

/// When a certificate expires. One that no client would accept now is an error, so that a reload keeps the old one.
pub(super) fn check_time(certificate: &CertificateDer<'_>) -> Result<SystemTime, String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| format!("the first certificate cannot be read: {error}"))?;
    let validity = parsed.validity();
    let at = |time: x509_parser::time::ASN1Time| {
        UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or_default())
    };
    let now = SystemTime::now();
    if now > at(validity.not_after) {
        return Err(format!("the certificate expired on {}", validity.not_after));
    }
    if now < at(validity.not_before) {
        return Err(format!("the certificate is valid only from {} on", validity.not_before));
    }
    Ok(at(validity.not_after))
}
