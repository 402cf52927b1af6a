//! Error messages for TLS failures.

use rustls::{AlertDescription, CertificateError};

use super::{Error, Failure};

/// Explains which side rejected what, and how to fix it. The failure is final, because a retry would fail the same way.
pub(crate) fn failure(error: rustls::Error) -> Failure {
    let what = match &error {
        rustls::Error::InvalidCertificate(error) => engine_is_refused(error),
        rustls::Error::AlertReceived(alert) => client_is_refused(*alert),
        rustls::Error::InvalidMessage(_) => {
            "the server does not speak TLS: connect without it, or use the port that does".to_owned()
        }
        error => format!("TLS failed: {error}"),
    };
    Failure::Final(Error::Socket(what))
}

fn engine_is_refused(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer => {
            "the engine's certificate is of an authority that this client does not trust: name the file with that authority's certificate"
                .to_owned()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the engine's certificate has expired: it needs a new one".to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("the engine's certificate is for another name: connect by that name, or give it as the server name ({error})")
        }
        // What `openssl req -x509` makes unless it is told otherwise.
        CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
            "the engine's certificate is that of an authority, which no server may use: sign another with it, or make it with basicConstraints=CA:FALSE"
                .to_owned()
        }
        error => format!("the engine's certificate is not accepted: {error}"),
    }
}

fn client_is_refused(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::CertificateRequired => "it asks for a client certificate: give one, with its key",
        AlertDescription::CertificateExpired => "this client's certificate has expired",
        AlertDescription::UnknownCA => "this client's certificate is of an authority that the engine does not trust",
        AlertDescription::ProtocolVersion => "client and engine have no TLS version in common",
        _ => return format!("the engine refuses the connection (TLS alert {alert:?}); its log says why"),
    };
    format!("the engine refuses the connection: {why}")
}
