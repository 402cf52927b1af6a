//! Loads certificate and key files, and builds all TLS settings of the engine, the gateway and the client.
//!
//! Files must be PEM, in any text encoding that Windows tools produce. Errors describe the problem and how to fix it,
//! and the caller adds the file's path and configuration key. All functions may block on disk I/O.

mod client;
mod errors;
#[cfg(feature = "https")]
pub mod https;
#[cfg(feature = "server")]
mod server;

use std::path::Path;
use std::sync::Arc;

pub use client::{ClientFiles, Pins, unverified};
pub use errors::Terms;
use eventstream_text::file;
use rustls::RootCertStore;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
#[cfg(feature = "server")]
pub use server::{
    EXPIRES_SOON, FileError, Identity, Validity, check_time, client_verifier, has_extensions, names_in, refusing_config,
};

/// Maximum file size, which is far larger than any certificate chain or CA bundle.
const FILE_BYTES_MAX: usize = 16 << 20;
/// The first byte of a DER file, which is the ASN.1 SEQUENCE tag.
const DER_SEQUENCE: u8 = 0x30;

/// Returns the crypto provider. rustls deprecates `ring` because it lacks post-quantum key exchange, but it only needs
/// a C compiler. The alternative takes much longer to build and needs more tools.
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Reads a file as PEM text.
fn read(path: &Path) -> Result<String, String> {
    let bytes = file::read(path, FILE_BYTES_MAX).map_err(|error| format!("cannot be read: {error}"))?;
    // Comments outside the PEM sections may use any code page.
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    if has_errors && bytes.first() == Some(&DER_SEQUENCE) && !text.contains("-----BEGIN") {
        return Err("the file is binary (DER or PKCS12), not PEM: convert it with `openssl x509 -inform der`, \
                    `openssl pkey -inform der` or `openssl pkcs12 -nodes`"
            .to_owned());
    }
    // Concatenated files can have byte-order marks in the middle, and may lack a line break between sections.
    Ok(text.replace('\u{feff}', "").replace("----------BEGIN", "-----\n-----BEGIN"))
}

/// Reads all certificates in a file. Fails if there are none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read(path)?;
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(list) if !list.is_empty() => Ok(list),
        Ok(_) if text.contains("BEGIN PKCS7") => {
            Err("the file is a PKCS7 bundle: convert it with `openssl pkcs7 -print_certs`".to_owned())
        }
        Ok(_) => Err("the file has no certificate in PEM form (`-----BEGIN CERTIFICATE-----`)".to_owned()),
        Err(error) => Err(format!("the file is not in PEM form: {error}")),
    }
}

/// Reads a file of CA certificates.
pub fn authorities(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for authority in certificates(path)? {
        roots.add(authority).map_err(|error| format!("the file is not a valid CA certificate: {error}"))?;
    }
    Ok(roots)
}

/// Reads a private key, and checks that its type is supported.
fn key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    const SUPPORTED: &str = "the key's type or size is not supported: use RSA with 2048 to 4096 bits, ECDSA with \
                             the named curve P-256 or P-384, or Ed25519";
    let text = read(path)?;
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(
            "the key has a password, and a service cannot prompt for one: remove the password with `openssl pkey`, \
         and make the file readable only by the service"
                .to_owned(),
        );
    }
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound if text.contains("BEGIN DSA PRIVATE KEY") => SUPPORTED.to_owned(),
        pem::Error::NoItemsFound if text.contains("BEGIN OPENSSH PRIVATE KEY") => {
            "the file is an SSH key: use the key that the certificate was issued for (`-----BEGIN PRIVATE KEY-----`)"
                .to_owned()
        }
        pem::Error::NoItemsFound => {
            "the file has no private key in PEM form (`-----BEGIN PRIVATE KEY-----`)".to_owned()
        }
        error => format!("the file is not in PEM form: {error}"),
    })?;
    provider().key_provider.load_private_key(key.clone_key()).map_err(|_| SUPPORTED.to_owned())?;
    Ok(key)
}
