//! Replies on the control socket, and the codes that identify them. `docs/internals/protocol.md` lists the codes.

use std::collections::BTreeMap;
use std::fmt;

use eventstream_cluster::transport::Objection;
use serde::de::value::MapDeserializer;
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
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
pub struct Reply<V = Value> {
    pub code: ReplyCode,
    pub value: V,
}

/// A reply whose value is JSON text, which takes a tenth of the memory of a tree.
pub type RawReply = Reply<Box<RawValue>>;

impl RawReply {
    pub(super) fn of(value: impl Serialize) -> Result<Self, ControlError> {
        Ok(Self { code: ReplyCode::Ok, value: to_raw_value(&value).map_err(|error| error.to_string())? })
    }

    /// Converts the value to its type.
    pub fn parse<V: DeserializeOwned>(self) -> Result<Reply<V>, ControlError> {
        Ok(Reply { code: self.code, value: serde_json::from_str(self.value.get()).map_err(invalid_response)? })
    }
}

pub(super) fn invalid_response(error: serde_json::Error) -> ControlError {
    format!("cannot parse the engine's response: {error}").into()
}

/// The reason why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct ControlError {
    pub code: ReplyCode,
    pub message: String,
}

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

/// Returns the last line of a response.
pub(super) fn encode(result: Result<RawReply, ControlError>) -> String {
    match result {
        Ok(Reply { code, value }) => format!("{{\"code\":{},\"ok\":{value}}}\n", json!(code)),
        Err(ControlError { code, message }) => format!("{}\n", json!({ "error": message, "code": code })),
    }
}

/// Returns `None` if `line` is not the last line of a response.
pub(super) fn decode(line: &BTreeMap<String, &RawValue>) -> Option<Result<RawReply, ControlError>> {
    let code = line.get("code").and_then(|code| ReplyCode::deserialize(*code).ok());
    if let Some(message) = line.get("error") {
        let message = String::deserialize(*message).ok()?;
        return Some(Err(code.unwrap_or(ReplyCode::Failed).error(message)));
    }
    Some(Ok(Reply { code: code.unwrap_or(ReplyCode::Ok), value: (*line.get("ok")?).to_owned() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_of(line: impl ToString) -> Result<ReplyCode, ReplyCode> {
        decode(&serde_json::from_str(&line.to_string()).unwrap())
            .unwrap()
            .map(|reply| reply.code)
            .map_err(|error| error.code)
    }

    #[test]
    fn a_code_is_kept_and_an_unknown_one_is_tolerated() {
        let restart = Reply { code: ReplyCode::NeedsRestart, ..RawReply::of("x").unwrap() };
        assert_eq!(code_of(encode(Ok(restart))), Ok(ReplyCode::NeedsRestart));
        assert_eq!(code_of(encode(Err(ReplyCode::Disabled.error("x")))), Err(ReplyCode::Disabled));
        assert_eq!(code_of(json!({"code": "of_a_later_release", "ok": 1})), Ok(ReplyCode::Ok));
        assert_eq!(code_of(json!({"code": "of_a_later_release", "error": "x"})), Err(ReplyCode::Failed));
    }
}
