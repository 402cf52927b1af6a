//! Listens on `status.address`, until the process exits.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use axum::serve::Listener;
use axum::{Extension, Router};
use eventstream_http::Connections;
use tokio::net::TcpListener;

use crate::certificates;
use crate::config::Status;
use crate::sync::lock;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

static ERROR: Mutex<Option<String>> = Mutex::new(None);

/// Returns the reason why the port is not open yet.
pub fn error() -> Option<String> {
    lock(&ERROR).clone()
}

/// Serves `/metrics`, `/livez` and `/readyz`, now or as soon as the port can be opened. `readiness` fails with one line
/// for each problem. Returns the end of the `READY` line, which has the bound address if there is one.
pub async fn listen<F: Future<Output = Result<(), String>> + Send + 'static>(
    status: Option<Status>,
    metrics: impl FnOnce() -> String + Clone + Send + Sync + 'static,
    readiness: impl FnOnce() -> F + Clone + Send + Sync + 'static,
) -> String {
    let Some(Status { address }) = status else { return String::new() };
    let head = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let metrics = async move || (head, metrics() + &certificates::metrics());
    let readiness = async move |Extension(client): Extension<SocketAddr>| match readiness().await {
        Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
        // A problem can name a topic, or a file that is named after an event's fields.
        Err(problems) if client.ip().to_canonical().is_loopback() => (StatusCode::SERVICE_UNAVAILABLE, problems),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "not ready; the gateway's log has the reason\n".to_owned()),
    };
    let router = Router::new().route("/metrics", get(metrics)).route("/readyz", get(readiness));
    let router = router.route("/livez", get(|| async { "alive\n" }));
    if let Some((listener, bound)) = bind(address).await {
        tokio::spawn(accept(listener, router));
        return format!(", status on http://{bound}");
    }
    tracing::error!(error = %error().unwrap_or_default(), "running without the status port; retrying");
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if let Some((listener, address)) = bind(address).await {
                tracing::info!(%address, "serving the status port");
                return accept(listener, router).await;
            }
        }
    });
    String::new()
}

async fn bind(address: SocketAddr) -> Option<(TcpListener, SocketAddr)> {
    let bound = TcpListener::bind(address).await.and_then(|listener| listener.local_addr().map(|at| (listener, at)));
    let error = bound.as_ref().err().map(|error| format!("status.address {address}: {error}"));
    *lock(&ERROR) = error;
    bound.ok()
}

async fn accept(mut listener: TcpListener, router: Router) {
    let mut connections = Connections::default();
    loop {
        let (stream, client) = Listener::accept(&mut listener).await;
        connections.serve(stream, router.clone().layer(Extension(client)), Default::default()).await;
    }
}
