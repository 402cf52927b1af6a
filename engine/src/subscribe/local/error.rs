//! What can go wrong with a subscription.

use std::fmt;

use crate::subscribe::Refusal;

/// Why a subscription did not begin, or gives no event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The engine refuses the subscription, or what was said of an event. The code is that of the protocol, such as `durable_in_use`.
    Refused {
        /// Machine-readable error code.
        code: String,
        /// Human-readable explanation.
        message: String,
    },
    /// Nothing came in time; the subscription goes on.
    Timeout,
    /// The engine has ended, or the subscription was closed.
    Ended,
    /// The system gave no socket, or an error of it.
    Socket(String),
}

impl fmt::Display for SubscribeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused { message, .. } => f.write_str(message),
            Self::Timeout => f.write_str("no event came in time"),
            Self::Ended => f.write_str("the engine has ended"),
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
