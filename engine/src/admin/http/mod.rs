//! The admin interface over HTTP: `/metrics` for Prometheus, `/report` with the live ledger, `/health` with the state, for
//! supervisors `/livez`, `/ready` and `/readyz`, and for people a [page]. Users with the right may change the log's levels at `/log/level`.
//!
//! ```text
//!   connections   accepts clients, with or without TLS, and bounds what they may cost
//!   authorize     the user that a request is from, and whether it has the right to it
//!   hosts         checks the Host header where there are no users
//! ```

mod authorize;
mod connections;
mod hosts;

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::State as Extract;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::{get, put};
use axum::{Json, Router};
use connections::Places;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::page;
use super::prometheus::{self, Readings, SlowReadings};
use crate::engine::Control;

/// How long a scrape waits for what a disk may hold up. Prometheus itself gives up after 10 s, unless told otherwise.
const DISK_PATIENCE: Duration = Duration::from_secs(2);
/// One look at the disk at a time: while a disk hangs, each further one would keep another thread.
static DISK: Semaphore = Semaphore::const_new(1);

/// Binds the address and serves until the runtime ends. Returns the bound address.
pub async fn serve(address: SocketAddr, control: Control) -> Result<SocketAddr, String> {
    let listener = TcpListener::bind(address).await.map_err(|error| format!("cannot bind {address}: {error}"))?;
    let bound = listener.local_addr().map_err(|error| format!("admin: {error}"))?;
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/report", get(report))
        .route("/health", get(|Extract(control): Extract<Control>| async move { control.state().name() }))
        .route(authorize::OPEN_PATH, get(|| async { "alive" }))
        .route(authorize::READY_PATH, get(ready))
        .route("/readyz", get(readiness))
        .merge(changes(&control))
        .with_state(control.clone())
        // Before the guard, which then holds for the page, too.
        .merge(page::routes(control.clone()));
    let router = match control.access() {
        Some(access) => authorize::guarded(router, access.clone()),
        // With TLS, the browser checks the name against the certificate.
        None if bound.ip().to_canonical().is_loopback() && control.admin_tls().is_none() => {
            hosts::guarded(router, control.admin_hosts())
        }
        None => router,
    };
    let places = Places::new(control.access().is_some());
    match control.admin_tls() {
        Some(tls) => {
            connections::serve_tls(listener, tls, places, router).map_err(|error| format!("admin: {error}"))?
        }
        None => drop(tokio::spawn(connections::serve(listener, places, router))),
    }
    Ok(bound)
}

/// What changes the engine. Without users every client that reaches the port could, so then only the control socket and a reload do.
fn changes(control: &Control) -> Router<Control> {
    let levels = match control.access() {
        Some(_) => put(put_log_level),
        None => {
            put(|| async { (StatusCode::FORBIDDEN, "only users can have `admin: [control]`: see access.users_file\n") })
        }
    };
    Router::new().route("/log/level", levels)
}

/// Runs what may wait, for a disk or for a drain to end, on another thread than the one that serves all requests.
pub(super) async fn elsewhere<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T, StatusCode> {
    tokio::task::spawn_blocking(read).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

async fn metrics(Extract(control): Extract<Control>) -> Result<impl IntoResponse, StatusCode> {
    let asked = control.clone();
    let look = async {
        let turn = DISK.acquire().await;
        elsewhere(move || {
            let _turn = turn;
            SlowReadings::read(&asked)
        })
        .await
    };
    let slow = tokio::time::timeout(DISK_PATIENCE, look).await;
    let slow = slow.ok().and_then(Result::ok).unwrap_or_default();
    let text = elsewhere(move || prometheus::text(&Readings::with(&control.report(), slow))).await?;
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text))
}

async fn report(Extract(control): Extract<Control>) -> Result<impl IntoResponse, StatusCode> {
    elsewhere(move || control.report()).await.map(Json)
}

async fn readiness(Extract(control): Extract<Control>) -> Result<impl IntoResponse, StatusCode> {
    let obstacles = elsewhere(move || control.obstacles()).await?;
    let status = if obstacles.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((status, Json(obstacles)))
}

/// Responds with the status of `/readyz`, without its reasons.
async fn ready(Extract(control): Extract<Control>) -> Result<impl IntoResponse, StatusCode> {
    let is_ready = elsewhere(move || control.obstacles().is_empty()).await?;
    Ok(if is_ready { (StatusCode::OK, "ready") } else { (StatusCode::SERVICE_UNAVAILABLE, "not ready") })
}

async fn put_log_level(Extract(control): Extract<Control>, levels: String) -> (StatusCode, String) {
    match elsewhere(move || control.set_log_levels(levels.trim())).await {
        Ok(Ok(levels)) => (StatusCode::OK, levels + "\n"),
        Ok(Err(why)) => (StatusCode::BAD_REQUEST, why + "\n"),
        Err(status) => (status, String::new()),
    }
}
