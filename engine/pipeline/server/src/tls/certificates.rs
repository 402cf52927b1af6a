//! Loads the TLS server settings of a configuration section. Runs at startup and on each reload, never per client.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use eventstream_config::{Places, Tls, TlsVersion};
use eventstream_metrics::CertificateReport;
use eventstream_net::tls::{
    EXPIRES_SOON, FileError, Identity, Validity, authorities, client_verifier, refusing_config,
};
use eventstream_replication::describe_certificates;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::{ProtocolVersion, ServerConfig};

const LOG_TARGET: &str = "eventstream::tls::certificates";

/// The faults in certificate files that do not fail the loading. Each level includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Tolerance {
    /// No fault is accepted.
    #[default]
    Nothing,
    /// A certificate that has expired, or is not valid yet, is served.
    Dates,
    /// Files that cannot be used give settings that refuse every handshake.
    Files,
}

/// The state of the certificates of one port.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TlsStatus {
    pub certificates: Vec<CertificateReport>,
    /// The reason why the port has no certificate.
    pub failure: Option<String>,
    validity: Validity,
}

impl TlsStatus {
    /// Returns the faults that a reload accepts: those that the port already has.
    pub fn tolerance(&self) -> Tolerance {
        match self.validity.check() {
            _ if self.failure.is_some() => Tolerance::Files,
            Err(_) => Tolerance::Dates,
            Ok(()) => Tolerance::Nothing,
        }
    }
}

/// The loaded settings for TLS handshakes on one port.
pub struct Prepared {
    pub(super) server: Arc<ServerConfig>,
    pub(super) handshake_timeout: Duration,
    pub(super) max_handshakes: usize,
    pub(super) status: TlsStatus,
    /// The verifier for client certificates, if they are required.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    pub(super) min_version: TlsVersion,
    /// Name of the configuration section that these settings came from.
    pub(super) section: String,
}

/// The negotiated TLS version and the client's certificate chain. They determine whether a connection is acceptable.
#[derive(Debug)]
pub struct Negotiated {
    pub version: Option<ProtocolVersion>,
    /// The client's certificate chain. Empty if it sent none.
    pub chain: Vec<CertificateDer<'static>>,
}

impl Prepared {
    /// Loads the certificate files of a TLS section. The error names the configuration key and its location, the file,
    /// and the problem.
    pub fn load(tls: &Tls, section: &str, places: &Places) -> Result<Self, String> {
        Self::load_with(tls, section, places, Tolerance::Nothing)
    }

    /// Like [`load`](Self::load), but accepts some faults.
    pub fn load_with(tls: &Tls, section: &str, places: &Places, tolerance: Tolerance) -> Result<Self, String> {
        let (server, verifier, status) = match read(tls, section, places, tolerance) {
            Err(error) if tolerance == Tolerance::Files => {
                let status = TlsStatus { failure: Some(error), ..TlsStatus::default() };
                (refusing_config().map_err(|error| error.to_string())?, None, status)
            }
            read => read?,
        };
        Ok(Self {
            server: Arc::new(server),
            handshake_timeout: tls.handshake_timeout,
            max_handshakes: tls.max_handshakes as usize,
            status,
            verifier,
            min_version: tls.min_version,
            section: section.to_owned(),
        })
    }

    /// Returns the reason why these settings refuse every handshake, if they do.
    pub fn failure(&self) -> Option<&str> {
        self.status.failure.as_deref()
    }

    /// Returns whether these settings would accept a new handshake with the same negotiated parameters.
    pub(super) fn accepts(&self, Negotiated { version, chain }: &Negotiated) -> bool {
        let is_trusted = |verifier: &Arc<dyn ClientCertVerifier>| {
            chain
                .split_first()
                .is_some_and(|(own, rest)| verifier.verify_client_cert(own, rest, UnixTime::now()).is_ok())
        };
        (self.min_version == TlsVersion::V12 || *version == Some(ProtocolVersion::TLSv1_3))
            && self.verifier.as_ref().is_none_or(is_trusted)
    }

    pub(super) fn announce(&self) {
        if self.status.failure.is_some() {
            return;
        }
        let left = self.status.validity.expires().duration_since(SystemTime::now()).unwrap_or_default();
        let days = left.as_secs() / 86_400;
        let client_certificates = if self.verifier.is_some() { "required" } else { "not required" };
        let section = self.section.as_str();
        let clients = match section {
            "tls" => "TCP clients".to_owned(),
            "admin.tls" => "clients of the admin port".to_owned(),
            _ => format!("senders to {}", section.trim_end_matches(".tls")),
        };
        tracing::info!(target: LOG_TARGET, expires_in_days = days, client_certificates, "TLS is required for {clients}");
        if let Err(why) = self.status.validity.check() {
            tracing::warn!(
                target: LOG_TARGET,
                "{section}.cert_file: {why}, so clients that verify it will reject it; replace the file, then run \
                 `eventstream reload`"
            );
        } else if left < EXPIRES_SOON {
            tracing::warn!(
                target: LOG_TARGET,
                days,
                "the certificate in {section}.cert_file expires soon, and clients will reject it once it has \
                 expired; replace the file, then run `eventstream reload`"
            );
        }
    }
}

type Contents = (ServerConfig, Option<Arc<dyn ClientCertVerifier>>, TlsStatus);

fn read(tls: &Tls, section: &str, places: &Places, tolerance: Tolerance) -> Result<Contents, String> {
    let Tls { cert_file: Some(cert_file), key_file: Some(key_file), .. } = tls else {
        return Err(format!("{section}.cert_file and {section}.key_file are not set"));
    };
    let file_error = |key: &str, path: &Path, why: &str| {
        format!("{}: {}: {why}", places.of(&format!("{section}.{key}")), path.display())
    };
    let identity = Identity::load(cert_file, key_file).map_err(|error| match error {
        FileError::Certificate(why) => file_error("cert_file", cert_file, &why),
        FileError::Key(why) => file_error("key_file", key_file, &why),
    })?;
    if tolerance == Tolerance::Nothing {
        identity.validity.check().map_err(|why| file_error("cert_file", cert_file, &why))?;
    }
    let verifier = |path: &PathBuf| {
        authorities(path).and_then(client_verifier).map_err(|why| file_error("client_ca_file", path, &why))
    };
    let verifier = tls.client_ca_file.as_ref().map(verifier).transpose()?;
    let server = identity.server_config(verifier.clone(), tls.min_version == TlsVersion::V12);
    let server = server.map_err(|error| file_error("cert_file", cert_file, &error.to_string()))?;
    let mut certificates = describe_certificates(&format!("{section}.cert_file"), cert_file);
    let ca_file = tls.client_ca_file.iter();
    certificates.extend(ca_file.flat_map(|path| describe_certificates(&format!("{section}.client_ca_file"), path)));
    Ok((server, verifier, TlsStatus { certificates, failure: None, validity: identity.validity }))
}
