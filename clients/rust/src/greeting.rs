//! The engine's response to `$esc/hello`.
//!
//! Invariant: an engine that passes the check here has every feature that this client uses, except for [`RETRY`].

use serde_json::{Map, Value};

use crate::error::Error;
use crate::wire;

/// The features that every supported engine lists, whatever its configuration.
const REQUIRED_FEATURES: [&str; 13] = [
    "ack",
    "subscribe",
    "announce",
    "reject",
    "working",
    "take_over",
    "resume",
    "heartbeat",
    "where",
    "search",
    "runs",
    "hold_ms",
    "bridge",
];
/// The feature that 0.5.0 lacks.
pub(crate) const RETRY: &str = "retry";
/// The feature that an engine lists only if it has users.
const AUTH: &str = "auth";

/// The engine's demand for a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Auth {
    /// The engine has no users.
    Off,
    /// The engine accepts a token, but already serves this client.
    Optional,
    /// The engine refuses every request until it has a token.
    Required,
}

/// Checks that the engine is recent enough, and returns its demand for a token.
pub(crate) fn check(greeting: &Map<String, Value>) -> Result<Auth, Error> {
    let features = wire::texts(greeting, "features");
    // The other features follow in a second greeting, once the client is authenticated.
    if features == [AUTH] {
        return Ok(Auth::Required);
    }
    let has = |name: &str| features.iter().any(|feature| feature == name);
    match REQUIRED_FEATURES.into_iter().find(|name| !has(name)) {
        Some(missing) => Err(Error::Unsupported(missing.to_owned())),
        None => Ok(if has(AUTH) { Auth::Optional } else { Auth::Off }),
    }
}
