//! The gateway's server certificate. A renewed certificate is picked up without a restart, unless it is invalid and
//! the current one is not.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use eventstream_net::tls::{EXPIRES_SOON, Validity};
use tokio_rustls::TlsAcceptor;

use crate::config::Certificate;
use crate::sync::lock;

pub struct Tls {
    files: Certificate,
    current: Mutex<Current>,
}

struct Current {
    acceptor: TlsAcceptor,
    validity: Validity,
    /// The last error or warning logged, kept to avoid repeating it.
    logged: Option<String>,
}

impl Tls {
    pub fn new(files: Certificate) -> Result<Self, String> {
        let (acceptor, validity) = acceptor(&files)?;
        Ok(Self { files, current: Mutex::new(Current { acceptor, validity, logged: None }) })
    }

    /// Reloads the certificate and key files.
    pub fn renew(&self) {
        let read = acceptor(&self.files);
        let mut current = lock(&self.current);
        let logged = current.logged.take();
        let read = read.and_then(|(acceptor, validity)| match validity.check() {
            Err(why) if current.validity.check().is_ok() => Err(format!("listen.tls.cert_file: {why}")),
            _ => Ok((acceptor, validity)),
        });
        match read {
            Ok((acceptor, validity)) => {
                current.acceptor = acceptor;
                current.validity = validity;
                let left = validity.expires().duration_since(SystemTime::now()).unwrap_or_default();
                let days = left.as_secs() / 86_400;
                let invalid =
                    validity.check().err().map(|why| format!("listen.tls.cert_file: {why}: replace the file"));
                let expiring = (left < EXPIRES_SOON).then(|| {
                    format!(
                        "the certificate (listen.tls.cert_file) expires in {days} days, after which \
                         clients will reject it: replace the file"
                    )
                });
                current.logged = invalid.or(expiring);
                if let Some(warning) = current.logged.as_ref().filter(|_| current.logged != logged) {
                    tracing::warn!("{warning}");
                }
            }
            Err(error) => {
                if logged.as_ref() != Some(&error) {
                    tracing::error!(%error, "cannot use the certificate files; keeping the last valid certificate");
                }
                current.logged = Some(error);
            }
        }
    }

    pub fn acceptor(&self) -> TlsAcceptor {
        lock(&self.current).acceptor.clone()
    }
}

fn acceptor(files: &Certificate) -> Result<(TlsAcceptor, Validity), String> {
    let identity = files.load()?;
    let mut config = identity.server_config(None, true).map_err(|error| format!("listen.tls: {error}"))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok((TlsAcceptor::from(Arc::new(config)), identity.validity))
}
