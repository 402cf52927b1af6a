//! Replies on the control socket, and the codes that identify them. `docs/internals/protocol.md` lists the codes.

use std::fmt;

use eventstream_cluster::transport::Objection;
use eventstream_protocol::released_text;
use serde::de::value::MapDeserializer;
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The outcome of a request. Callers decide on this, and only print the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ReplyCode {
    Ok,
    /// A reload has succeeded, but could not apply every change.
    NeedsRestart,
    UnknownCommand,
    BadRequest,
    NotAllowed,
    /// The engine is configured without the feature.
    Disabled,
    /// A retry may succeed.
    Unavailable,
    /// Any other error, including one whose code this release does not know.
    Failed,
}

impl ReplyCode {
    pub(super) fn error(self, message: impl Into<String>) -> ControlError {
        ControlError { code: self, message: message.into() }
    }
}

/// The reply to a request that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply {
    pub code: ReplyCode,
    pub value: Value,
}

impl Reply {
    pub(super) fn ok(value: impl Into<Value>) -> Self {
        Self { code: ReplyCode::Ok, value: value.into() }
    }
}

/// The reason why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ControlError {
    pub code: ReplyCode,
    pub message: String,
}

impl ControlError {
    /// Classifies an error that came without a code.
    pub fn of_release(message: String) -> Self {
        let is_unknown = released_text::is_unknown_command(&message);
        Self { code: if is_unknown { ReplyCode::UnknownCommand } else { ReplyCode::Failed }, message }
    }
}

impl fmt::Display for ControlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ControlError {}

impl From<String> for ControlError {
    fn from(message: String) -> Self {
        ReplyCode::Failed.error(message)
    }
}

impl From<Objection> for ControlError {
    fn from(objection: Objection) -> Self {
        match objection {
            Objection::Refused(why) => ReplyCode::Failed.error(why),
            Objection::Later(why) | Objection::OutOfService(why) => ReplyCode::Unavailable.error(why),
        }
    }
}

impl de::Error for ControlError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        ReplyCode::BadRequest.error(message.to_string())
    }

    fn unknown_variant(variant: &str, _: &'static [&'static str]) -> Self {
        ReplyCode::UnknownCommand.error(variant)
    }
}

/// Returns whether the request type `R` lacks the command in `line`, whatever its arguments are.
pub(super) fn lacks_command<R: DeserializeOwned>(line: &str) -> bool {
    let request: Value = serde_json::from_str(line).unwrap_or_default();
    let tags = ["command", "ask"].into_iter().filter_map(|tag| Some((tag, request[tag].as_str()?)));
    R::deserialize(MapDeserializer::new(tags)).is_err_and(|error: ControlError| error.code == ReplyCode::UnknownCommand)
}

pub(super) fn encode(result: Result<Reply, ControlError>) -> Value {
    match result {
        Ok(Reply { code, value }) => json!({ "ok": value, "code": code }),
        Err(ControlError { code, message }) => json!({ "error": message, "code": code }),
    }
}

/// Returns `None` if `line` is not the last line of a response.
pub(super) fn decode(mut line: Value) -> Option<Result<Reply, ControlError>> {
    let code_or = |unknown| line.get("code").map(|code| ReplyCode::deserialize(code).unwrap_or(unknown));
    if let Some(message) = line["error"].as_str() {
        let coded = code_or(ReplyCode::Failed).map(|code| code.error(message));
        return Some(Err(coded.unwrap_or_else(|| ControlError::of_release(message.to_owned()))));
    }
    let code = match code_or(ReplyCode::Ok) {
        Some(code) => code,
        None if line["ok"].as_str().is_some_and(released_text::needs_restart) => ReplyCode::NeedsRestart,
        None => ReplyCode::Ok,
    };
    Some(Ok(Reply { code, value: line.get_mut("ok")?.take() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_of(line: Value) -> Result<ReplyCode, ReplyCode> {
        decode(line).unwrap().map(|reply| reply.code).map_err(|error| error.code)
    }

    #[test]
    fn text_counts_only_without_a_code_and_unknown_codes_are_tolerated() {
        for (case, expected) in [
            ("reloaded", Ok(ReplyCode::Ok)),
            ("needs_restart", Ok(ReplyCode::NeedsRestart)),
            ("unknown_command", Err(ReplyCode::UnknownCommand)),
            ("other_error", Err(ReplyCode::Failed)),
        ] {
            for line in released_text::recorded(case) {
                let mut line: Value = serde_json::from_str(line).unwrap();
                assert_eq!(code_of(line.clone()), expected, "{line}");
                line["code"] = "of_a_later_release".into();
                assert_eq!(code_of(line), expected.map(|_| ReplyCode::Ok).map_err(|_| ReplyCode::Failed));
            }
            let reworded = expected.map(|code| Reply { code, value: "x".into() }).map_err(|code| code.error("x"));
            assert_eq!(code_of(encode(reworded)), expected);
        }
    }
}
