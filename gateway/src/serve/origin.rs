//! Controls which web origins may use the gateway from a browser.
//!
//! Any open page can make a browser send requests, even to local addresses, and an engine without authentication would
//! serve them. Cross-origin requests are therefore refused unless the origin is configured. This includes simple
//! requests and WebSockets, which CORS does not block. To prevent DNS rebinding, a gateway on loopback also accepts
//! only local host names.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

use super::Gateway;
use super::caller::host_of;
use super::problem::Problem;

pub async fn guard(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    let host = host_of(request.headers(), request.uri());
    if gateway.is_local
        && !eventstream_text::host::is_local(host)
        && !gateway.origins.iter().any(|origin| authority(origin) == host)
    {
        let message = format!(
            "the gateway listens on loopback and does not accept the host name `{host}`; use 127.0.0.1, or add \
             that address to origins"
        );
        return Problem::new(StatusCode::FORBIDDEN, "unknown_host", message).into_response();
    }
    let Some(origin) = request.headers().get(ORIGIN).cloned() else { return next.run(request).await };
    let named = origin.to_str().unwrap_or_default();
    let is_listed = gateway.origins.iter().any(|known| known == "*" || known == named);
    if !is_listed && authority(named) != host {
        let message = format!("the origin {named} is not allowed to use this gateway; add it to origins to allow it");
        return Problem::new(StatusCode::FORBIDDEN, "unknown_origin", message).into_response();
    }
    let is_preflight =
        request.method() == Method::OPTIONS && request.headers().contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let mut response = if is_preflight { StatusCode::NO_CONTENT.into_response() } else { next.run(request).await };
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.append(VARY, HeaderValue::from_static("origin"));
    if is_preflight {
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST"));
        headers.insert(
            ACCESS_CONTROL_ALLOW_HEADERS,
            HeaderValue::from_static("authorization, content-encoding, content-type, last-event-id"),
        );
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    }
    response
}

/// Returns the host and port of an origin.
fn authority(origin: &str) -> &str {
    origin.split_once("://").map_or("", |(_, authority)| authority)
}
