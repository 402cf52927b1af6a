//! The HTTP admin interface. It serves `/metrics` for Prometheus, the live ledger at `/report`, the state at `/health`,
//! the probes `/livez`, `/ready` and `/readyz`, and a web [page]. Authorized users can change log levels at
//! `/log/level`.
//!
//! ```text
//!   connections   accepts clients, with or without TLS, and limits their resource use
//!   authorize     authenticates and authorizes requests
//!   events        serves searches, charts and a live tail to the page
//!   hosts         checks the Host header when authentication is disabled
//!   senders       lists and forgets the senders of inputs
//!   statsd        serves `/metrics/statsd`
//!   viewers       decides which event data a request may see
//! ```

mod authorize;
mod connections;
mod events;
mod hosts;
mod senders;
mod statsd;
mod viewers;

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::State as Extract;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Extension, Json, Router};
use eventstream_control::engine::Control;
use eventstream_metrics::Finding;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use self::viewers::{Judge, Reader};
use super::page;
use super::prometheus::{self, Readings, SlowReadings};
use super::viewer::{Redactor, Viewer};

/// The response header that identifies an error.
const CODE_HEADER: &str = "eventstream-code";
/// How long a scrape waits for metrics that need disk access. Prometheus's default scrape timeout is 10 s.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits scrapes to one disk read at a time. Without this limit, each scrape would leave another thread blocked on a
/// hung disk.
static DISK: Semaphore = Semaphore::const_new(1);

/// Serves requests on `address`, which stays open across a restart. Returns the bound address, and the task that accepts
/// connections.
pub fn start(address: SocketAddr, control: Control) -> Result<(SocketAddr, JoinHandle<()>), String> {
    let listener = control.listen_for_admin(address)?;
    let listener = TcpListener::from_std(listener).map_err(|error| format!("admin: {error}"))?;
    let bound = listener.local_addr().map_err(|error| format!("admin: {error}"))?;
    let is_loopback = bound.ip().to_canonical().is_loopback();
    // Without authentication, any client could change the levels. That must then be done with a reload.
    let levels = if control.access().is_some() { put(put_log_level) } else { put(|| async { NEEDS_CONTROL }) };
    let mut router = Router::new()
        .route("/metrics", get(metrics))
        .route("/metrics/summaries", get(summaries))
        .route("/metrics/statsd", get(statsd::page))
        .route("/summaries", get(summary_tables))
        .route("/alerts", get(active_alerts))
        .route("/report", get(report))
        .route("/health", get(|Extract(control): Extract<Control>| async move { control.state().name() }))
        .route(authorize::OPEN_PATH, get(liveness))
        .route(authorize::READY_PATH, get(ready))
        .route("/readyz", get(readiness))
        .merge(events::routes())
        .merge(senders::routes())
        .route("/log/level", levels)
        .with_state(control.clone())
        // Merge the page before adding the guard, so that the guard covers it too.
        .merge(page::routes(control.clone()));
    router = router.layer(Extension(Judge { control: control.clone(), is_loopback }));
    // With TLS, the browser checks the name against the certificate.
    if is_loopback && control.admin_tls().is_none() {
        router = hosts::guarded(router, control.admin_hosts(), control.access().is_some());
    }
    // This guard runs first, so that a browser behind any proxy is still asked for its token.
    if let Some(access) = control.access() {
        router = authorize::guarded(router, access.clone());
    }
    let router = router.layer(map_response(add_error_code));
    let accepting = match control.admin_tls() {
        Some(tls) => connections::serve_tls(listener, tls, router).map_err(|error| format!("admin: {error}"))?,
        None => tokio::spawn(connections::serve(listener, router)),
    };
    Ok((bound, accepting))
}

/// Gives an error response the code for its status, unless the handler has set a more specific one.
async fn add_error_code(mut response: Response) -> Response {
    let code = match response.status().as_u16() {
        ..=399 => return response,
        401 => "auth_required",
        403 => "not_allowed",
        404 | 405 => "unknown_command",
        429 => "too_many_attempts",
        503 => "unavailable",
        500.. => "failed",
        _ => "bad_request",
    };
    response.headers_mut().entry(CODE_HEADER).or_insert(HeaderValue::from_static(code));
    response
}

const NEEDS_CONTROL: (StatusCode, &str) = (
    StatusCode::FORBIDDEN,
    "this request requires a user with the `admin: [control]` permission; see access.users_file\n",
);

/// Runs `read` on a blocking thread, so that waiting for a disk or a drain does not stall other requests.
pub(super) async fn run_blocking<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StatusCode> {
    tokio::task::spawn_blocking(read).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

async fn metrics(Extract(control): Extract<Control>, viewer: Viewer) -> Result<impl IntoResponse, StatusCode> {
    let asked = control.clone();
    let disk_read = async {
        let turn = DISK.acquire().await;
        run_blocking(move || {
            let _turn = turn;
            SlowReadings::read(&asked)
        })
        .await
    };
    let slow = tokio::time::timeout(DISK_TIMEOUT, disk_read).await;
    let slow = slow.ok().and_then(Result::ok).unwrap_or_default();
    let text = run_blocking(move || {
        let report = Redactor::new(&viewer, &control).report();
        prometheus::text(&Readings::for_scrape(&report, slow, &viewer, &control))
    })
    .await?;
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text))
}

async fn summaries(Extract(control): Extract<Control>, Reader(viewer): Reader) -> Result<Response, StatusCode> {
    let may_read = move |topic: &str| viewer.may_read_topic(topic);
    let text = run_blocking(move || prometheus::summaries::text(&control.decoding().last_windows(), may_read)).await?;
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}

async fn summary_tables(Extract(control): Extract<Control>, Reader(viewer): Reader) -> Result<Response, StatusCode> {
    let may_read = move |topic: &str| viewer.may_read_topic(topic);
    let tables = run_blocking(move || super::summary_tables::tables(&control.decoding().last_windows(), may_read));
    Ok(([(CACHE_CONTROL, "no-store")], Json(tables.await?)).into_response())
}

async fn active_alerts(Extract(control): Extract<Control>, Reader(viewer): Reader) -> Result<Response, StatusCode> {
    let mut alerts = run_blocking(move || control.decoding().alerts.active()).await?;
    alerts.retain(|alert| viewer.may_read_topic(&alert.topic));
    Ok(([(CACHE_CONTROL, "no-store")], Json(alerts)).into_response())
}

async fn report(Extract(control): Extract<Control>, viewer: Viewer) -> Result<impl IntoResponse, StatusCode> {
    let report = run_blocking(move || Redactor::new(&viewer, &control).report()).await?;
    Ok(([(CACHE_CONTROL, "no-store")], Json(report)))
}

async fn liveness(Extract(control): Extract<Control>) -> impl IntoResponse {
    if control.is_alive() { (StatusCode::OK, "alive") } else { (StatusCode::SERVICE_UNAVAILABLE, "hung") }
}

/// Returns the findings that fail readiness. The others can name senders and consumers, so they require the `report`
/// permission.
fn obstacles(control: &Control, viewer: &Viewer) -> Vec<Value> {
    let obstacle = |Finding { condition, unready_reason, title, detail, .. }| {
        Some(json!({"reason": unready_reason?, "message": format!("{title}. {detail}"), "condition": condition}))
    };
    let mut findings = control.findings();
    findings.retain(|finding| finding.unready_reason.is_some());
    Redactor::new(viewer, control).redact_findings(&mut findings);
    findings.into_iter().filter_map(obstacle).collect()
}

async fn readiness(Extract(control): Extract<Control>, viewer: Viewer) -> Result<impl IntoResponse, StatusCode> {
    let obstacles = run_blocking(move || obstacles(&control, &viewer)).await?;
    let status = if obstacles.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((status, Json(obstacles)))
}

/// Responds with the same status as `/readyz`, but omits the reasons.
async fn ready(Extract(control): Extract<Control>) -> Result<impl IntoResponse, StatusCode> {
    let is_ready = run_blocking(move || obstacles(&control, &Viewer::Excluded).is_empty()).await?;
    Ok(if is_ready { (StatusCode::OK, "ready") } else { (StatusCode::SERVICE_UNAVAILABLE, "not ready") })
}

async fn put_log_level(Extract(control): Extract<Control>, levels: String) -> (StatusCode, String) {
    match run_blocking(move || control.set_log_levels(levels.trim())).await {
        Ok(Ok(levels)) => (StatusCode::OK, levels + "\n"),
        Ok(Err(why)) => (StatusCode::BAD_REQUEST, why + "\n"),
        Err(status) => (status, String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_errors_get_a_code_and_a_specific_one_stays() {
        let code = async |response| add_error_code(response).await.headers().get(CODE_HEADER).cloned();
        assert_eq!(code(StatusCode::OK.into_response()).await, None);
        assert_eq!(code(NEEDS_CONTROL.into_response()).await.unwrap(), "not_allowed");
        let specific = (StatusCode::BAD_REQUEST, [(CODE_HEADER, "bad_filter")]).into_response();
        assert_eq!(code(specific).await.unwrap(), "bad_filter");
    }
}
