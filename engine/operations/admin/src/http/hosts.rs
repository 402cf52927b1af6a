//! Checks the `Host` header to protect an admin port on loopback from DNS rebinding.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, HOST};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use eventstream_text::host;

use super::authorize::{OPEN_PATH, READY_PATH};

/// Wraps `router` so that it only accepts requests whose `Host` is this machine or one of `hosts`. If the engine
/// `has_users`, the probes are exempt, and so are requests with a token, which an outer guard must verify.
pub(super) fn guarded(router: Router, hosts: Arc<[String]>, has_users: bool) -> Router {
    router.layer(from_fn_with_state((hosts, has_users), check))
}

async fn check(State((hosts, has_users)): State<(Arc<[String]>, bool)>, request: Request, next: Next) -> Response {
    let header = request.headers().get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes()).into_owned());
    let header = header.unwrap_or_default();
    let name = host::name_in(&header);
    let is_exempt = has_users
        && (request.headers().contains_key(AUTHORIZATION) || matches!(request.uri().path(), OPEN_PATH | READY_PATH));
    if is_exempt || host::is_local(&header) || hosts.iter().any(|known| known.eq_ignore_ascii_case(name)) {
        return next.run(request).await;
    }
    let text = format!(
        "unknown host `{name}`: this port listens on loopback; use 127.0.0.1, or add the name to admin.hosts\n"
    );
    (StatusCode::FORBIDDEN, text).into_response()
}
