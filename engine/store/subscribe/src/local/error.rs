//! The error type for in-process subscriptions.

use crate::Refusal;

/// An error from creating a subscription or receiving its next event.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The engine refused the subscription or an acknowledgement. `code` is a protocol error code, such as
    /// `durable_in_use`.
    #[error("{message}")]
    Refused {
        /// Machine-readable error code.
        code: String,
        /// Human-readable explanation.
        message: String,
    },
    /// No event arrived before the timeout. The subscription is still active.
    #[error("timed out waiting for an event")]
    Timeout,
    /// The engine has stopped, or the subscription was closed.
    #[error("the engine has stopped")]
    Ended,
    /// The subscription's socket could not be created, or failed.
    #[error("{0}")]
    Socket(String),
}

impl From<Refusal> for SubscribeError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused { code: refusal.code.to_owned(), message: refusal.message }
    }
}
