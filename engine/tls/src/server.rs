//! Validates a server's own certificate, so that a reload never replaces a good certificate with one that clients would
//! reject.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::{certificates, key, provider};

/// Servers log a warning if their certificate expires within this time.
pub const EXPIRES_SOON: Duration = Duration::from_secs(14 * 86_400);

/// A currently valid certificate, with its chain and private key.
pub struct Identity {
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    pub expires: SystemTime,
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
        let expires = check_time(&chain[0]).map_err(FileError::Certificate)?;
        let key = key(key_file).map_err(FileError::Key)?;
        match CertifiedKey::from_der(chain.clone(), key.clone_key(), &provider()) {
            Ok(_) => Ok(Self { chain, key, expires }),
            Err(rustls::Error::InconsistentKeys(_)) => Err(FileError::Key(format!(
                "this key does not match the first certificate in {}",
                certificate_file.display()
            ))),
            Err(error) => Err(FileError::Certificate(error.to_string())),
        }
    }
}

/// Returns a certificate's expiry time. Fails if the certificate is not currently valid, so that a reload keeps the old
/// one.
pub fn check_time(certificate: &CertificateDer<'_>) -> Result<SystemTime, String> {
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
        return Err(format!("the certificate is not valid until {}", validity.not_before));
    }
    Ok(at(validity.not_after))
}
