//! CAs and signed certificates for TLS tests, stored as files.

use std::fs;
use std::path::{Path, PathBuf};

use eventstream_client::Tls;
pub use rcgen::ExtendedKeyUsagePurpose;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use tempfile::TempDir;

/// A test CA. Its certificate and those it signs are in a temporary directory, which is deleted on drop.
pub struct TestCa {
    dir: TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A certificate and its key, in PEM files.
#[derive(Clone, Debug)]
pub struct Signed {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Default for TestCa {
    fn default() -> Self {
        Self::new()
    }
}

impl TestCa {
    pub fn new() -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // The directory's random name gives each CA a distinct subject.
        let name = dir.path().file_name().expect("a directory name").display();
        params.distinguished_name.push(DnType::CommonName, format!("Test authority {name}"));
        let issuer = CertifiedIssuer::self_signed(params, key()).expect("a certificate");
        fs::write(dir.path().join("ca.pem"), issuer.pem()).expect("the directory is writable");
        Self { dir, issuer }
    }

    pub fn file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Returns the CA's own certificate and key, which a server must not use.
    pub fn itself(&self) -> Signed {
        let key = self.dir.path().join("ca.key");
        fs::write(&key, self.issuer.key().serialize_pem()).expect("the directory is writable");
        Signed { certificate: self.file(), key }
    }

    /// Returns the CA's directory, where tests can put other files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Signs a currently valid certificate for a host name or IP address.
    pub fn sign(&self, name: &str) -> Signed {
        self.sign_until(name, 2999)
    }

    /// Signs a certificate that expires at the end of `year`.
    pub fn sign_until(&self, name: &str, year: i32) -> Signed {
        self.sign_for(name, year, &[ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth])
    }

    /// Like `sign_until`, but allows only the given key usages.
    pub fn sign_for(&self, name: &str, year: i32, usages: &[ExtendedKeyUsagePurpose]) -> Signed {
        let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(year, 12, 31);
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = usages.to_vec();
        let key = key();
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        let path = |kind: &str| self.dir.path().join(format!("{name}-{year}.{kind}"));
        let signed = Signed { certificate: path("pem"), key: path("key") };
        fs::write(&signed.certificate, certificate.pem()).expect("the directory is writable");
        fs::write(&signed.key, key.serialize_pem()).expect("the directory is writable");
        signed
    }

    /// Returns client TLS settings that trust this CA.
    pub fn trusted(&self) -> Tls {
        Tls::new().ca_file(self.file())
    }
}

fn key() -> KeyPair {
    KeyPair::generate().expect("a key")
}

impl Signed {
    /// Returns a `tls` configuration section for this certificate, with the extra keys in `more`.
    pub fn section(&self, more: &str) -> String {
        format!("tls: {{cert_file: {}, key_file: {}, {more}}}\n", self.certificate.display(), self.key.display())
    }
}
