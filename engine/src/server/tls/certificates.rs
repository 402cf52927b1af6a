//! Loads certificates and builds the TLS server settings. Runs at startup and on each reload, never per client.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub use eventstream_tls::provider;
use eventstream_tls::{EXPIRES_SOON, FileError, Identity, authorities};
pub(super) use eventstream_tls::{certificates, check_time, key};
use rustls::ProtocolVersion;
use rustls::SupportedProtocolVersion;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use x509_parser::extensions::GeneralName;

use crate::config::{Places, Tls, TlsVersion};

const LOG_TARGET: &str = "eventstream::tls::certificates";

/// The settings for TLS handshakes on one port.
pub struct Settings {
    pub server: Arc<ServerConfig>,
    pub handshake_timeout: Duration,
    pub max_handshakes: usize,
    /// The expiry time of the server certificate.
    expires: SystemTime,
    /// The verifier for client certificates, if they are required.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    min_version: TlsVersion,
    /// Name of the configuration section that these settings came from.
    pub section: String,
}

/// The negotiated TLS version and the client's certificate chain. They determine whether a connection is acceptable.
#[derive(Debug)]
pub struct Negotiated {
    pub version: Option<ProtocolVersion>,
    /// The client's certificate chain. Empty if it sent none.
    pub chain: Vec<CertificateDer<'static>>,
}

impl Settings {
    /// Returns whether these settings would accept a new handshake with the same negotiated parameters.
    pub fn accepts(&self, Negotiated { version, chain }: &Negotiated) -> bool {
        let is_trusted = |verifier: &Arc<dyn ClientCertVerifier>| {
            chain
                .split_first()
                .is_some_and(|(own, rest)| verifier.verify_client_cert(own, rest, UnixTime::now()).is_ok())
        };
        (self.min_version == TlsVersion::V12 || *version == Some(ProtocolVersion::TLSv1_3))
            && self.verifier.as_ref().is_none_or(is_trusted)
    }

    pub fn announce(&self) {
        let left = self.expires.duration_since(SystemTime::now()).unwrap_or_default();
        let days = left.as_secs() / 86_400;
        let client_certificates = if self.verifier.is_some() { "required" } else { "not required" };
        let section = self.section.as_str();
        let clients = match section {
            "tls" => "TCP clients".to_owned(),
            "admin.tls" => "clients of the admin port".to_owned(),
            _ => format!("senders to {}", section.trim_end_matches(".tls")),
        };
        tracing::info!(target: LOG_TARGET, expires_in_days = days, client_certificates, "TLS is required for {clients}");
        if left < EXPIRES_SOON {
            tracing::warn!(
                target: LOG_TARGET,
                days,
                "the certificate in {section}.cert_file expires soon, and clients will reject it once it has \
                 expired; replace the file, then run `eventstream reload`"
            );
        }
    }
}

/// Loads the certificate files of a TLS section. The error names the configuration key and its location, the file, and
/// the problem.
pub fn load(tls: &Tls, section: &str, places: &Places) -> Result<Settings, String> {
    let Tls { cert_file: Some(cert_file), key_file: Some(key_file), .. } = tls else {
        return Err(format!("{section}.cert_file and {section}.key_file are not set"));
    };
    let file_error = |key: &str, path: &Path, why: &str| {
        format!("{}: {}: {why}", places.of(&format!("{section}.{key}")), path.display())
    };
    let Identity { chain, key, expires } = Identity::load(cert_file, key_file).map_err(|error| match error {
        FileError::Certificate(why) => file_error("cert_file", cert_file, &why),
        FileError::Key(why) => file_error("key_file", key_file, &why),
    })?;

    let provider = provider();
    let versions: &[&SupportedProtocolVersion] = match tls.min_version {
        TlsVersion::V12 => &[&TLS13, &TLS12],
        TlsVersion::V13 => &[&TLS13],
    };
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| error.to_string())?;
    let verifier = |path: &PathBuf| {
        let file_error = |why: &str| file_error("client_ca_file", path, why);
        let roots = authorities(path).map_err(|why| file_error(&why))?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
        verifier.map_err(|error| file_error(&error.to_string()))
    };
    let verifier = tls.client_ca_file.as_ref().map(verifier).transpose()?;
    let builder = match &verifier {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier.clone()),
    };
    let server =
        builder.with_single_cert(chain, key).map_err(|error| file_error("cert_file", cert_file, &error.to_string()))?;
    Ok(Settings {
        server: Arc::new(server),
        handshake_timeout: tls.handshake_timeout,
        max_handshakes: tls.max_handshakes as usize,
        expires,
        verifier,
        min_version: tls.min_version,
        section: section.to_owned(),
    })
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
