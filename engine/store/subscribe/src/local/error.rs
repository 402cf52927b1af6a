//! The error type for in-process subscriptions.

use std::fmt;

use crate::Refusal;

/// An error from creating a subscription or receiving its next event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The engine refused the subscription or an acknowledgement. `code` is a protocol error code, such as
    /// `durable_in_use`.
    Refused {
        /// Machine-readable error code.
        code: String,
        /// Human-readable explanation.
        message: String,
    },
    /// No event arrived before the timeout. The subscription is still active.
    Timeout,
    /// The engine has stopped, or the subscription was closed.
    Ended,
    /// The subscription's socket could not be created, or failed.
    Socket(String),
}

impl fmt::Display for SubscribeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused { message, .. } => f.write_str(message),
            Self::Timeout => f.write_str("timed out waiting for an event"),
            Self::Ended => f.write_str("the engine has stopped"),
            Self::Socket(what) => f.write_str(what),
        }
    }
}

impl std::error::Error for SubscribeError {}

impl From<Refusal> for SubscribeError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused { code: refusal.code.to_owned(), message: refusal.message }
    }
}
