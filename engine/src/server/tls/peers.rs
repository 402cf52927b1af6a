//! Loads the TLS settings for connections between cluster nodes.

use std::path::Path;
use std::time::SystemTime;

use eventstream_cluster::transport::PeerTls;
use rustls::RootCertStore;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{ClientConfig, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls::version::TLS13;

use super::certificates::{certificates, check_time, key, provider};
use crate::config::{ClusterTls, Places};

/// The contents of the cluster's certificate files.
pub struct PeerCertificates {
    pub tls: PeerTls,
    pub expires: SystemTime,
    /// The reason why other nodes would reject this node's certificate, if any. Assumes that they trust the same CAs.
    pub rejection: Option<String>,
}

/// Loads the cluster's certificate files for the node at `address`. Returns `None` if TLS is not configured. The error
/// names the configuration key and its location, the file, and the problem.
pub fn load(tls: &ClusterTls, address: &str, places: &Places) -> Result<Option<PeerCertificates>, String> {
    let ClusterTls { cert_file: Some(cert_file), key_file: Some(key_file), ca_file: Some(ca_file) } = tls else {
        return Ok(None);
    };
    let file_error = |name: &str, path: &Path, why: String| {
        format!("{}: {}: {why}", places.of(&format!("cluster.tls.{name}")), path.display())
    };
    let chain = certificates(cert_file).map_err(|why| file_error("cert_file", cert_file, why))?;
    let expires = check_time(&chain[0]).map_err(|why| file_error("cert_file", cert_file, why))?;
    let own_key = || key(key_file).map_err(|why| file_error("key_file", key_file, why));
    let mut roots = RootCertStore::empty();
    for ca in certificates(ca_file).map_err(|why| file_error("ca_file", ca_file, why))? {
        let added = roots.add(ca);
        added.map_err(|error| file_error("ca_file", ca_file, format!("is not a valid CA certificate: {error}")))?;
    }
    let unusable = |error: rustls::Error| file_error("key_file", key_file, error.to_string());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone().into(), provider()).build();
    let verifier = verifier.map_err(|error| file_error("ca_file", ca_file, error.to_string()))?;
    let rejection = verify_as_peer(&chain, address, &roots, &*verifier).err();
    let rejection = rejection.map(|why| file_error("cert_file", cert_file, why));
    let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let server = server.map_err(unusable)?.with_client_cert_verifier(verifier);
    let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let client = client.map_err(unusable)?.with_root_certificates(roots);
    let tls = PeerTls::new(
        server.with_single_cert(chain.clone(), own_key()?).map_err(unusable)?,
        client.with_client_auth_cert(chain, own_key()?).map_err(unusable)?,
    );
    Ok(Some(PeerCertificates { tls, expires, rejection }))
}

/// Verifies a node's certificate chain the way other nodes would. It must be valid as both a server and a client
/// certificate.
fn verify_as_peer(
    chain: &[CertificateDer<'static>],
    address: &str,
    roots: &RootCertStore,
    client_verifier: &dyn ClientCertVerifier,
) -> Result<(), String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host).map_err(|error| format!("cannot be valid for {host}: {error}"))?;
    let server_verifier = WebPkiServerVerifier::builder_with_provider(roots.clone().into(), provider()).build();
    let server_verifier = server_verifier.map_err(|error| error.to_string())?;
    let (own, intermediates, now) = (&chain[0], &chain[1..], UnixTime::now());
    let verified = server_verifier.verify_server_cert(own, intermediates, &name, &[], now);
    verified.and_then(|_| client_verifier.verify_client_cert(own, intermediates, now)).map(drop).map_err(|error| {
        format!(
            "other nodes would reject this certificate ({error}). It must be signed by a CA in cluster.tls.ca_file, \
             be valid for {host}, and allow both serverAuth and clientAuth"
        )
    })
}
