//! Listens on `status.address`, until the process exits.
//!
//! - **Overload**: at the limit, a new connection evicts the oldest, so that idle clients cannot block a probe.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

const CONNECTIONS_MAX: usize = 128;
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Delay after an `accept` error, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

static ERROR: Mutex<Option<String>> = Mutex::new(None);

/// Returns the reason why the port is not open yet.
pub fn error() -> Option<String> {
    ERROR.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Serves `/livez` and the routes of `router`, now or as soon as the port can be opened. Returns the end of the `READY`
/// line, which has the bound address if there is one.
pub async fn listen(address: SocketAddr, router: Router) -> String {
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
    *ERROR.lock().unwrap_or_else(PoisonError::into_inner) = error;
    bound.ok()
}

async fn accept(listener: TcpListener, router: Router) {
    let (mut http, mut connections) = (Builder::new(TokioExecutor::new()), Vec::<JoinHandle<_>>::new());
    http.http1().max_buf_size(HEAD_BYTES_MAX);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        connections.retain(|task| !task.is_finished());
        if connections.len() >= CONNECTIONS_MAX {
            connections[0].abort();
            let _ = connections.remove(0).await;
        }
        let service = TowerToHyperService::new(router.clone());
        connections.push(tokio::spawn(http.serve_connection(TokioIo::new(stream), service).into_owned()));
    }
}
