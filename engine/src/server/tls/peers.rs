//! Loads the TLS settings for connections between cluster nodes.

use std::path::Path;
use std::time::SystemTime;

use eventstream_cluster::transport::PeerTls;
use rustls::RootCertStore;
use rustls::client::ClientConfig;
use rustls::server::{ServerConfig, WebPkiClientVerifier};
use rustls::version::TLS13;

use super::certificates::{certificates, check_time, key, provider};
use crate::config::{ClusterTls, Places};

/// Loads the cluster's certificate files. Returns the settings and the certificate's expiry time, or `None` if TLS is
/// not configured. The error names the configuration key and its location, the file, and the problem.
pub fn load(tls: &ClusterTls, places: &Places) -> Result<Option<(PeerTls, SystemTime)>, String> {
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
    let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let server = server.map_err(unusable)?.with_client_cert_verifier(verifier);
    let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let client = client.map_err(unusable)?.with_root_certificates(roots);
    let tls = PeerTls::new(
        server.with_single_cert(chain.clone(), own_key()?).map_err(unusable)?,
        client.with_client_auth_cert(chain, own_key()?).map_err(unusable)?,
    );
    Ok(Some((tls, expires)))
}
