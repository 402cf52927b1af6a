//! Error responses, in the form `{"error": {"code": ..., "message": ...}}`.

use std::time::Duration;

use axum::Json;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use eventstream_client::{Error, SearchError};
use serde::Serialize;

const UNREACHABLE: &str = "engine_unreachable";

/// An error response. The message identifies the input and the rule that it violates.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    #[serde(skip)]
    pub status: StatusCode,
    /// The machine-readable error code.
    pub code: String,
    pub message: String,
    /// The 1-based line number of the invalid event in a JSON lines body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<usize>,
}

#[derive(Serialize)]
pub struct Body<'a> {
    pub error: &'a Problem,
}

impl Problem {
    pub fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        Self { status, code: code.to_owned(), message: message.into(), line: None }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid", message)
    }

    pub fn too_large(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    }

    pub fn busy(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "busy", message)
    }

    pub fn too_slow(what: &str, within: Duration) -> Self {
        let message = format!("{what} did not arrive within {} s", within.as_secs());
        Self::new(StatusCode::REQUEST_TIMEOUT, "too_slow", message)
    }

    pub fn is_unauthenticated(&self) -> bool {
        self.status == StatusCode::UNAUTHORIZED
    }

    pub fn is_unreachable(&self) -> bool {
        self.code == UNREACHABLE
    }

    pub fn at_line(self, line: usize) -> Self {
        Self { message: format!("line {line}: {}", self.message), line: Some(line), ..self }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let (status, code) = match &error {
            Error::Unsupported(_) => (StatusCode::BAD_REQUEST, "engine_too_old"),
            Error::Usage(_) => (StatusCode::BAD_REQUEST, "invalid"),
            Error::AccessRefused { code, .. } if code == "too_many_attempts" => {
                (StatusCode::TOO_MANY_REQUESTS, code.as_str())
            }
            Error::AccessRefused { code, .. } => (StatusCode::UNAUTHORIZED, code.as_str()),
            Error::PublishRefused { .. } => (StatusCode::BAD_REQUEST, "refused"),
            Error::SubscriptionRefused { code, .. } => (status_of_refusal(code), code.as_str()),
            _ => (StatusCode::SERVICE_UNAVAILABLE, UNREACHABLE),
        };
        let message = match &error {
            // Omit the client library's advice, which does not apply to HTTP callers.
            Error::AccessRefused { message, .. }
            | Error::PublishRefused { message, .. }
            | Error::SubscriptionRefused { message, .. } => message.clone(),
            Error::Unreachable(reason) | Error::Socket(reason) => format!("no connection to the engine: {reason}"),
            error => error.to_string(),
        };
        Self::new(status, code, message)
    }
}

impl From<SearchError> for Problem {
    fn from(error: SearchError) -> Self {
        match error {
            SearchError::Client(error) => error.into(),
            SearchError::Refused { code, message } => {
                let status = match code.as_str() {
                    "busy" | "shutting_down" | "internal" => StatusCode::SERVICE_UNAVAILABLE,
                    "unsupported" => StatusCode::NOT_IMPLEMENTED,
                    code => status_of_refusal(code),
                };
                Self::new(status, &code, message)
            }
            error => Self::invalid(error.to_string()),
        }
    }
}

/// Maps the engine's error code for a refused subscription to an HTTP status.
fn status_of_refusal(code: &str) -> StatusCode {
    match code {
        "not_allowed" => StatusCode::FORBIDDEN,
        // The stream or position does not exist in the log.
        "no_such_stream" | "truncated" => StatusCode::NOT_FOUND,
        "durable_in_use"
        | "durable_mismatch"
        | "group_mismatch"
        | "realtime_not_logged"
        | "no_realtime_topics"
        | "taken_over" => StatusCode::CONFLICT,
        "not_kept" | "log_unreadable" | "too_many_names" => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(Body { error: &self })).into_response();
        let header = match self.status {
            StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, "Bearer")),
            StatusCode::SERVICE_UNAVAILABLE => Some((RETRY_AFTER, "1")),
            StatusCode::TOO_MANY_REQUESTS => Some((RETRY_AFTER, "60")),
            _ => None,
        };
        response.headers_mut().extend(header.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }
}
