//! Error types. Each message describes the failure and how to fix it.

#[cfg(feature = "tls")]
pub(crate) mod tls;

use std::fmt;
use std::io::Write as _;

/// The error type of this crate. It implements `Clone` because several callers may be waiting on the same failed
/// connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The caller passed an invalid argument.
    #[error("{0}")]
    Usage(String),
    /// The client was closed. Events without an acknowledgement may or may not have been processed.
    #[error("the client is closed; unacknowledged events may have been processed")]
    Closed,
    /// No connection could be made within `give_up_after`. Contains the error from the last attempt.
    #[error("could not reach the engine within `give_up_after`: {0}. Is the engine running?")]
    Unreachable(String),
    /// The server does not speak this version of the protocol.
    #[error("{0}")]
    Protocol(String),
    /// The engine is too old for this client, or for this call. Contains a feature that it lacks.
    #[error("the engine is too old for this client: it lacks the feature `{0}`; upgrade the engine")]
    Unsupported(String),
    /// The engine could not authenticate this client, or denied it access.
    #[error("the engine refused this client ({code}): {message}; {}", advice(.code))]
    AccessRefused { code: String, message: String },
    /// The engine did not process this event, and sending it again would not help. The code is `malformed` or
    /// `not_allowed`.
    #[error(
        "the engine refused this event ({code}): {message}. Change the event or {}; do not resend it unchanged",
        if .code == "not_allowed" { "the user's permissions" } else { "the engine's `limits`" }
    )]
    PublishRefused { code: String, message: String },
    /// The engine reported this event as lost each time that it was sent within `give_up_after`. Contains the last
    /// reason.
    #[error(
        "the engine could not store this event within `give_up_after` ({0}); see the engine's log, and publish it again"
    )]
    Lost(String),
    /// The engine refused a subscription. If the start position was invalid, `first_valid` holds the first valid epoch
    /// and offset.
    #[error("subscription refused ({code}): {message}; {}", advice(.code))]
    SubscriptionRefused { code: String, message: String, first_valid: Option<(u32, u64)> },
    /// A socket or TLS error.
    #[error("{0}")]
    Socket(String),
    /// A handler waited for its own engine, which has acknowledged nothing for 2 s. The events that were published
    /// earlier may still be processed.
    #[error("the engine cannot acknowledge events while its handler waits for them; use `HandlerContext::emit`")]
    WouldDeadlock,
}

impl Error {
    /// Prints a failure that a destructor cannot return.
    pub(crate) fn report_unseen(&self, events: impl fmt::Display) {
        let _ = writeln!(std::io::stderr(), "eventstream: {events} may not be stored: {self}");
    }

    /// Returns the error for a server that has violated the protocol.
    pub(crate) fn protocol(what: impl fmt::Display) -> Self {
        Self::Protocol(format!(
            "{what}; check that the address belongs to an engine, and that the client and engine versions are \
             compatible"
        ))
    }

    /// Returns the error for an engine that has refused the connection.
    pub(crate) fn of_refusal(code: &str, message: &str) -> Self {
        const USE_TLS: &str = "connect with TLS (`--tls-ca FILE` for commands, `engine.tls` for the gateway)";
        let what = format!("the engine refused this client ({code}): {message}");
        if code == "tls_required" { Self::Protocol(format!("{what}; {USE_TLS}")) } else { Self::protocol(what) }
    }

    /// Converts an engine error code to an error if it is an authentication or permission failure.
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
        "auth_failed" => "check the token, or create a new one with `eventstream user add` on the engine's host",
        "auth_required" => "an engine with users needs a token or a client certificate",
        "bad_filter" => "correct the filter: `+` must be an entire topic level, and `#` must come last",
        "bad_request" => "the engine does not understand the request: use compatible client and engine versions",
        "bad_where" => "correct the `where` filter",
        "durable_in_use" => {
            "another connection is using this durable subscription: close it, or use a consumer group to share the \
         work"
        }
        "group_mismatch" => {
            "the group already exists with a different filter or classes: use the same settings, or another group name"
        }
        "no_log" => {
            "the engine has no event log: set `storage.directory`, or use a live subscription without `durable` \
             or `group`"
        }
        "no_such_stream" => "use `default` or a stream listed in the engine's `storage.streams`",
        "not_allowed" => "the engine's operator can grant access",
        "realtime_not_logged" => {
            "realtime events are not logged: remove the `realtime` class, or use a live subscription"
        }
        "taken_over" => "another client has taken over the subscription; use a consumer group to share the work",
        "too_many_subscriptions" => "close unused subscriptions",
        "truncated" => "the position is no longer in the log: resume from `first_valid` or from the earliest event",
        _ => "see the engine's log",
    }
}

/// The reason that a connection is no longer usable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A new connection may work.
    Broken(String),
    /// A new connection would fail the same way.
    Final(Error),
}

impl Failure {
    /// Returns the error for a caller that does not reconnect.
    pub fn into_error(self) -> Error {
        match self {
            Self::Broken(reason) => Error::Socket(reason),
            Self::Final(error) => error,
        }
    }

    /// Returns a failure if the engine's error is an authentication error. `was_authenticated` indicates whether the
    /// client had already authenticated on this connection.
    pub fn of_access(code: &str, message: &str, was_authenticated: bool) -> Option<Self> {
        match code {
            // The token may have been rotated, so retry on a new connection.
            "auth_required" if was_authenticated => {}
            "auth_required" | "auth_failed" => {
                return Some(Error::AccessRefused { code: code.to_owned(), message: message.to_owned() }.into());
            }
            "too_many_attempts" => {}
            _ => return None,
        }
        Some(Self::Broken(format!("the engine refused this client ({code}): {message}")))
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
