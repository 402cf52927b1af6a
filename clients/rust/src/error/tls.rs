//! Error messages for TLS failures.

use eventstream_net::tls::Terms;

use super::{Error, Failure};

const TERMS: Terms<'_> = Terms::client("this client", "the engine", "the CA file", "the certificate file");

/// Converts a TLS error to a failure that explains the cause and the fix. The failure is final, because a retry would
/// fail the same way.
pub(crate) fn failure(error: rustls::Error) -> Failure {
    Failure::Final(Error::Socket(TERMS.explain(&error)))
}
