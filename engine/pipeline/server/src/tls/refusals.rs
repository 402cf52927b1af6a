//! Logs why TLS clients were refused. The messages are rate-limited, because any host that can reach the port could
//! otherwise flood the log.

use std::net::SocketAddr;

use eventstream_text::throttle::Throttle;
use rustls::{AlertDescription, CertificateError, Error};

const LOG_TARGET: &str = "eventstream::tls::troubles";

/// The reason why a TLS client was refused.
#[derive(Debug)]
pub enum Refused {
    /// The client's first bytes are not a TLS handshake.
    Plain,
    /// The client sent a PROXY protocol header.
    Proxy,
    /// The client closed the connection without sending anything.
    NoData,
    Handshake(Error),
    /// The client closed the connection during the handshake.
    Gone,
    TooSlow,
    NoDescriptors,
    /// The TCP agent's queue of new connections is full.
    Busy,
}

/// The rate limit for each kind of refusal.
#[derive(Default)]
pub struct RefusalLog([Throttle<60>; 3]);

impl RefusalLog {
    /// Logs a refusal, unless one of the same kind was logged within the last minute.
    pub fn log(&self, client: SocketAddr, refused: &Refused, section: &str) {
        let kind = match refused {
            Refused::Plain | Refused::Proxy => 0,
            Refused::Handshake(_) | Refused::NoData | Refused::Gone | Refused::TooSlow | Refused::Busy => 1,
            Refused::NoDescriptors => 2,
        };
        let Some(more) = self.0[kind].allows_with_count() else { return };
        match refused {
            Refused::Plain => tracing::warn!(
                target: LOG_TARGET,
                %client,
                since_last_message = more,
                "refused a TCP client without TLS: `{section}` is configured, so clients must connect with TLS"
            ),
            Refused::NoDescriptors => tracing::warn!(
                target: LOG_TARGET,
                since_last_message = more,
                "refusing TLS clients: the remaining file descriptors are reserved for the event log and admin \
                 connections. Each TLS client uses three descriptors; raise the limit (ulimit -n, LimitNOFILE) to \
                 serve more clients"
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
            format!(
                "the client's TLS handshake timed out ({section}.handshake_timeout_ms) or was aborted to make \
                 room for newer handshakes"
            )
        }
        Refused::Busy => "too many clients connected at once, or the engine is draining".to_owned(),
        Refused::Proxy => {
            "the client sent a PROXY protocol header, which is only accepted from addresses in an input's \
             `proxies` list"
                .to_owned()
        }
        Refused::NoData | Refused::Gone => "the client closed the connection during the TLS handshake".to_owned(),
        Refused::Handshake(Error::NoCertificatesPresented) => {
            format!("the client sent no certificate, but {section}.client_ca_file requires one")
        }
        Refused::Handshake(Error::InvalidCertificate(error)) => match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "the client's certificate has expired".to_owned()
            }
            CertificateError::UnknownIssuer => {
                format!("the client's certificate was not issued by a CA in {section}.client_ca_file")
            }
            CertificateError::Other(error) if error.to_string().contains("UnsupportedCertVersion") => {
                "the client's certificate is X.509 version 1; reissue it with an extension, such as subjectAltName"
                    .to_owned()
            }
            error => format!("the client's certificate was rejected: {error}"),
        },
        Refused::Handshake(Error::AlertReceived(alert)) => match alert {
            AlertDescription::UnknownCA => {
                format!(
                    "the client does not trust the CA that issued {section}.cert_file: configure the client with \
                     that CA's certificate"
                )
            }
            alert => format!(
                "the client rejected the certificate in {section}.cert_file, or aborted the handshake: {alert:?}"
            ),
        },
        Refused::Handshake(Error::PeerIncompatible(why)) => {
            format!(
                "the client has no TLS version or cipher in common with the engine ({why:?}); see \
             {section}.min_version"
            )
        }
        Refused::Handshake(error) => format!("the TLS handshake failed: {error}"),
        Refused::Plain | Refused::NoDescriptors => String::new(),
    }
}
