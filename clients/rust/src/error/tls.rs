//! Error messages for TLS failures.

use rustls::{AlertDescription, CertificateError};

use super::{Error, Failure};

/// Converts a TLS error to a failure that explains the cause and the fix. The failure is final, because a retry would
/// fail the same way.
pub(crate) fn failure(error: rustls::Error) -> Failure {
    let what = match &error {
        rustls::Error::InvalidCertificate(error) => engine_is_refused(error),
        rustls::Error::AlertReceived(alert) => client_is_refused(*alert),
        rustls::Error::InvalidMessage(_) => {
            "the server does not speak TLS: connect without TLS, or use the TLS port".to_owned()
        }
        error => format!("TLS failed: {error}"),
    };
    Failure::Final(Error::Socket(what))
}

fn engine_is_refused(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer => {
            "the engine's certificate is signed by a CA that this client does not trust: specify that CA's \
             certificate file"
                .to_owned()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the engine's certificate has expired and must be renewed".to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!(
                "the engine's certificate is for another name: connect using a name in the certificate, or set \
                 that name as the server name ({error})"
            )
        }
        // `openssl req -x509` creates a CA certificate by default.
        CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
            "the engine's certificate is a CA certificate, which cannot be used as a server certificate: sign a \
             server certificate with it, or recreate it with basicConstraints=CA:FALSE"
                .to_owned()
        }
        error => format!("the engine's certificate was rejected: {error}"),
    }
}

fn client_is_refused(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::CertificateRequired => {
            "a client certificate is required: provide a certificate and its private key"
        }
        AlertDescription::CertificateExpired => "this client's certificate has expired",
        AlertDescription::UnknownCA => "this client's certificate is signed by a CA that the engine does not trust",
        AlertDescription::ProtocolVersion => "the client and the engine have no TLS version in common",
        _ => {
            return format!(
                "the engine refused the connection (TLS alert {alert:?}); see the engine's log for the reason"
            );
        }
    };
    format!("the engine refused the connection: {why}")
}
