//! Logs why clients are refused, at a limited rate: any host that reaches the port could fill the log otherwise.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls::{AlertDescription, CertificateError, Error};

const LOG_TARGET: &str = "eventstream::tls::troubles";

/// The least time between two messages of one kind.
const EVERY: Duration = Duration::from_secs(60);

/// Why a client was refused.
#[derive(Debug)]
pub enum Refused {
    /// Its first bytes are no TLS.
    Plain,
    /// It starts with a PROXY protocol header.
    Proxy,
    /// It closed the connection without sending a byte.
    NoData,
    Handshake(Error),
    /// It ended the connection during the handshake.
    Gone,
    TooSlow,
    NoDescriptors,
    /// The TCP agent has not taken up the clients before it.
    Busy,
}

/// When each kind was last logged, and how many were not since.
#[derive(Default)]
pub struct Troubles([Mutex<Logged>; 3]);

#[derive(Default)]
struct Logged {
    at: Option<Instant>,
    more: u64,
}

impl Troubles {
    /// Logs the refusal, unless one of its kind was logged within the last minute.
    pub fn log(&self, client: SocketAddr, refused: &Refused, section: &str) {
        let kind = match refused {
            Refused::Plain | Refused::Proxy => 0,
            Refused::Handshake(_) | Refused::NoData | Refused::Gone | Refused::TooSlow | Refused::Busy => 1,
            Refused::NoDescriptors => 2,
        };
        let mut logged = self.0[kind].lock().unwrap_or_else(PoisonError::into_inner);
        if logged.at.is_some_and(|at| at.elapsed() < EVERY) {
            logged.more += 1;
            return;
        }
        let more = std::mem::take(&mut logged.more);
        logged.at = Some(Instant::now());
        drop(logged);
        match refused {
            Refused::Plain => tracing::warn!(
                target: LOG_TARGET,
                %client,
                since_last_message = more,
                "refused a TCP client without TLS: `{section}` is configured, so clients need TLS options"
            ),
            Refused::NoDescriptors => tracing::warn!(
                target: LOG_TARGET,
                since_last_message = more,
                "refusing TLS clients: the last file descriptors are reserved for the event log and operators. Each TLS client takes three; \
                 raise the limit (ulimit -n, LimitNOFILE) to serve more"
            ),
            refused => {
                let reason = reason(refused, section);
                tracing::warn!(
                    target: LOG_TARGET, %client, since_last_message = more,
                    "refused a TCP client: {reason}"
                );
            }
        }
    }
}

fn reason(refused: &Refused, section: &str) -> String {
    match refused {
        Refused::TooSlow => {
            format!("its TLS handshake took longer than {section}.handshake_timeout_ms, or others needed its place")
        }
        Refused::Busy => "too many clients came at once, or the engine drains".to_owned(),
        Refused::Proxy => "it starts with a PROXY protocol header, which only an input's `proxies` may send".to_owned(),
        Refused::NoData | Refused::Gone => "it ended the connection during the TLS handshake".to_owned(),
        Refused::Handshake(Error::NoCertificatesPresented) => {
            format!("it has no certificate, and {section}.client_ca_file asks for one")
        }
        Refused::Handshake(Error::InvalidCertificate(error)) => match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "its certificate has expired".to_owned()
            }
            CertificateError::UnknownIssuer => {
                format!("its certificate is of no authority in {section}.client_ca_file")
            }
            CertificateError::Other(error) if error.to_string().contains("UnsupportedCertVersion") => {
                "its certificate is X.509 version 1; issue it again with an extension, such as subjectAltName"
                    .to_owned()
            }
            error => format!("its certificate is not accepted: {error}"),
        },
        Refused::Handshake(Error::AlertReceived(alert)) => match alert {
            AlertDescription::UnknownCA => {
                format!(
                    "it does not know the authority of the certificate in {section}.cert_file: give the client that authority's"
                )
            }
            alert => format!("it refused the certificate in {section}.cert_file, or the connection: {alert:?}"),
        },
        Refused::Handshake(Error::PeerIncompatible(why)) => {
            format!("it has no TLS version or cipher in common with the engine ({why:?}); see {section}.min_version")
        }
        Refused::Handshake(error) => format!("the TLS handshake failed: {error}"),
        Refused::Plain | Refused::NoDescriptors => String::new(),
    }
}
