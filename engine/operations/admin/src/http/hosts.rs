//! Checks the `Host` header to protect an unauthenticated admin port on loopback from DNS rebinding.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::HOST;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use eventstream_text::host;

/// Wraps `router` so that it only accepts requests whose `Host` is this machine or one of `hosts`.
pub(super) fn guarded(router: Router, hosts: Arc<[String]>) -> Router {
    router.layer(from_fn_with_state(hosts, check))
}

async fn check(State(hosts): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    let header = request.headers().get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes()).into_owned());
    let header = header.unwrap_or_default();
    let name = host::name_in(&header);
    if host::is_local(&header) || hosts.iter().any(|known| known.eq_ignore_ascii_case(name)) {
        return next.run(request).await;
    }
    let text = format!(
        "unknown host `{name}`: this port listens on loopback; use 127.0.0.1, or add the name to admin.hosts\n"
    );
    (StatusCode::FORBIDDEN, text).into_response()
}
