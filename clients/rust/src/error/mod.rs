//! Errors. Each message says what happened and what to do about it.

#[cfg(feature = "tls")]
pub(crate) mod tls;

use std::fmt;

/// An error of this crate. It can be cloned, because several callers may wait for the same failed connection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The caller passed a value that is not allowed.
    Usage(String),
    /// The client was closed. Events without an acknowledgement may or may not have been processed.
    Closed,
    /// There was no connection for `give_up_after`; with the reason for which the last attempt failed.
    Unreachable(String),
    /// The server does not speak this version of the protocol.
    Protocol(String),
    /// The engine is too old for the requested feature.
    Unsupported(String),
    /// The engine does not know this client, or does not serve it.
    AccessRefused { code: String, message: String },
    /// The engine refused this event's frame as malformed, and did not process it.
    PublishRefused { code: String, message: String },
    /// The engine refused a subscription. `first_valid` is the first valid epoch and offset, if the position was the reason.
    SubscriptionRefused { code: String, message: String, first_valid: Option<(u32, u64)> },
    /// The connection of a subscription to several streams broke, so that no single position says where to resume.
    CannotResume,
    /// An error of a socket.
    Socket(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(what) => f.write_str(what),
            Self::Closed => f.write_str("the client is closed; unacknowledged events may have been processed"),
            Self::Unreachable(why) => write!(f, "no engine within `give_up_after`: {why}. Is the engine running?"),
            Self::Protocol(what) => write!(f, "{what}; check that the address is an engine's, and that client and engine have matching versions"),
            Self::Unsupported(feature) => {
                write!(f, "this engine does not support `{feature}`; use a newer engine, or do not acknowledge the event")
            }
            Self::AccessRefused { code, message } => {
                write!(f, "the engine refuses this client ({code}): {message}; {}", advice(code))
            }
            Self::PublishRefused { code, message } => write!(
                f,
                "the engine refuses this event ({code}): {message}. Change the event, or the engine's `limits`; do not \
                 send it again as it is"
            ),
            Self::SubscriptionRefused { code, message, .. } => {
                write!(f, "subscription refused ({code}): {message}; {}", advice(code))
            }
            Self::CannotResume => f.write_str(
                "the subscription reads several streams, each with offsets of its own, and its connection broke: subscribe \
                 with a durable name, whose positions the engine keeps, or once for each stream with a position",
            ),
            Self::Socket(what) => f.write_str(what),
        }
    }
}

impl std::error::Error for Error {}

impl Error {
    /// Returns the error for an engine's code, if that concerns the client's identity or permissions.
    pub(crate) fn of_denial(code: &str, message: &str) -> Option<Self> {
        let (code, message) = (code.to_owned(), message.to_owned());
        match code.as_str() {
            "auth_required" | "too_many_attempts" => Some(Self::AccessRefused { code, message }),
            "not_allowed" => Some(Self::SubscriptionRefused { code, message, first_valid: None }),
            _ => None,
        }
    }
}

fn advice(code: &str) -> &'static str {
    match code {
        "auth_failed" => "check the token: `eventstream user add` at the engine makes a new one",
        "auth_required" => "set a token, or the certificate of this client",
        "bad_filter" => "correct the filter: whole levels `+`, and `#` at the end",
        "bad_request" => "the engine does not know what this client asks: use versions that belong together",
        "durable_in_use" => "another connection has this durable name: close it, or use a group to share the work",
        "group_mismatch" => "the group has another filter or other classes: ask for the same, or use another name",
        "no_log" => {
            "the engine keeps no event log: set `storage.directory`, or subscribe live, without durable or group"
        }
        "no_such_stream" => "ask for a stream that is in the engine's `storage.streams`, or `default`",
        "not_allowed" => "ask for less, or for the right in the engine's file of users",
        "realtime_not_logged" => "realtime events are live only: leave the class out, or subscribe live",
        "taken_over" => "the client that took it goes on; to share the work, use a group",
        "too_many_subscriptions" => "close subscriptions that are not needed",
        "truncated" => "the position is not in the log any more: go on from `first_valid`, or from the earliest",
        "unsupported" => "this engine does not serve subscriptions: use a newer one",
        _ => "see the engine's log",
    }
}

/// Why a connection cannot be used any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A new connection may work.
    Broken(String),
    /// A new connection would fail the same way.
    Final(Error),
}

impl Failure {
    /// What an error of the engine says about this client's identity, if it does. `was_known`: it knew the client on this connection.
    pub fn of_access(code: &str, message: &str, was_known: bool) -> Option<Self> {
        match code {
            // The token may have been replaced: a new connection finds out.
            "auth_required" if was_known => {}
            "auth_required" | "auth_failed" => {
                return Some(Error::AccessRefused { code: code.to_owned(), message: message.to_owned() }.into());
            }
            "too_many_attempts" => {}
            _ => return None,
        }
        Some(Self::Broken(format!("the engine refuses this client ({code}): {message}")))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Final(error)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        #[cfg(feature = "tls")]
        let error = match error.downcast::<rustls::Error>() {
            Ok(refused) => return tls::failure(refused),
            Err(error) => error,
        };
        Self::Broken(error.to_string())
    }
}
