//! Loads the TLS settings for connections between cluster nodes.

use std::path::Path;

use eventstream_cluster::transport::PeerTls;
use eventstream_config::{ClusterTls, Places};
use eventstream_metrics::{CertificateReport, filled};
use eventstream_net::tls::{FileError, Identity, Terms, Validity, authorities, client_verifier};

/// The contents of the cluster's certificate files.
pub struct PeerCertificates {
    pub tls: PeerTls,
    pub validity: Validity,
    pub reports: Vec<CertificateReport>,
    /// The reason why other nodes would reject this node's certificate, if any. Assumes that they trust the same CAs.
    pub rejection: Option<String>,
}

/// Loads the cluster's certificate files for the node at `address`. Returns `None` if TLS is not configured. The error
/// names the configuration key and its location, the file, and the problem.
pub fn load_peers(tls: &ClusterTls, address: &str, places: &Places) -> Result<Option<PeerCertificates>, String> {
    let ClusterTls { cert_file: Some(cert_file), key_file: Some(key_file), ca_file: Some(ca_file) } = tls else {
        return Ok(None);
    };
    let file_error = |name: &str, path: &Path, why: String| {
        format!("{}: {}: {why}", places.of(&format!("cluster.tls.{name}")), path.display())
    };
    let identity = Identity::load(cert_file, key_file).map_err(|error| match error {
        FileError::Certificate(why) => file_error("cert_file", cert_file, why),
        FileError::Key(why) => file_error("key_file", key_file, why),
    })?;
    let roots = authorities(ca_file).map_err(|why| file_error("ca_file", ca_file, why))?;
    let verifier = client_verifier(roots.clone()).map_err(|why| file_error("ca_file", ca_file, why))?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let rejection = identity.verify_as_peer(host, &roots).err().map(|error| {
        let terms = Terms::client("a peer", "this node", "cluster.tls.ca_file", "cluster.tls.cert_file");
        let error = terms.explain_cause(&*error).unwrap_or_else(|| error.to_string());
        let why = format!(
            "other nodes would reject this certificate ({error}). It must be signed by a CA in cluster.tls.ca_file, \
             be valid for {host}, and allow both serverAuth and clientAuth"
        );
        file_error("cert_file", cert_file, why)
    });
    let unusable = |error| file_error("key_file", key_file, format!("{error}"));
    let server = identity.server_config(Some(verifier), false).map_err(unusable)?;
    let tls = PeerTls::new(server, identity.peer_config(roots).map_err(unusable)?);
    let reports = [describe("cluster.tls.cert_file", cert_file), describe("cluster.tls.ca_file", ca_file)].concat();
    Ok(Some(PeerCertificates { tls, validity: identity.validity, reports, rejection }))
}

/// Describes the certificates in the file of a `setting`.
pub fn describe(setting: &str, file: &Path) -> Vec<CertificateReport> {
    let report = |(subject, validity): (String, Validity)| {
        filled!(CertificateReport {
            setting: setting.to_owned(),
            file: file.display().to_string(),
            subject,
            valid_from_s: validity.from_s,
            expires_s: validity.until_s
        })
    };
    Validity::in_file(file, setting.ends_with("cert_file")).into_iter().map(report).collect()
}
