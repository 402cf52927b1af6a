//! Serves the connections of the engine's admin port and the gateway's status port.
//!
//! - **Overload**: the number of connections is limited, as are the time and memory used to read request headers. At
//!   the limit, a new connection evicts the oldest unauthenticated one, or else the oldest, so that probes get through.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;

/// Maximum number of connections. This is far more than monitoring needs, and stays within the file descriptor budget.
const CONNECTIONS_MAX: usize = 256;
/// Timeout for reading request headers. Also the idle timeout between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the request headers, in bytes. hyper requires at least 8 KiB.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// The open connections, oldest first, each with whether it has authenticated.
#[derive(Default)]
pub struct Connections(Vec<(Arc<AtomicBool>, JoinHandle<()>)>);

impl Connections {
    /// Spawns a task that serves the client, after evicting another at the limit.
    pub async fn serve(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        router: Router,
        is_authenticated: Arc<AtomicBool>,
    ) {
        self.0.retain(|(_, task)| !task.is_finished());
        if self.0.len() >= CONNECTIONS_MAX {
            let unauthenticated =
                self.0.iter().position(|(is_authenticated, _)| !is_authenticated.load(Ordering::Relaxed));
            let (_, task) = self.0.remove(unauthenticated.unwrap_or(0));
            task.abort();
            let _ = task.await;
        }
        self.0.push((is_authenticated, tokio::spawn(serve_connection(stream, router))));
    }
}

/// Serves the requests on one connection.
pub async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, router: Router) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Errors are caused by the client, which either disconnected or sent invalid HTTP.
    let _ = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)).await;
}
