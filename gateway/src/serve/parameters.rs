//! Query string parsing.

use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use serde::de::DeserializeOwned;

use super::problem::Problem;

/// An extractor for query parameters whose errors identify the invalid parameter.
pub struct Parameters<T>(pub T);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Parameters<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let Query(read) = Query::try_from_uri(&parts.uri).map_err(|rejected| {
            let text = rejected.body_text();
            let what = text.strip_prefix("Failed to deserialize query string: ").unwrap_or(&text);
            Problem::invalid(format!("invalid query parameters: {what}"))
        })?;
        Ok(Self(read))
    }
}

/// Rejects a parameter that was not valid UTF-8. Query decoding has already replaced invalid bytes with U+FFFD.
pub fn check_text(name: &str, text: &str) -> Result<(), Problem> {
    match text.contains('\u{fffd}') {
        true => Err(Problem::invalid(format!("{name}: the value is not UTF-8"))),
        false => Ok(()),
    }
}
