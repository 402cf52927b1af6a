//! Listens on `status.address`, until the process exits.
//!
//! - **Overload**: at the limit, a new connection evicts the oldest, so that idle clients cannot block a probe.

use std::net::SocketAddr;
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

/// Serves `/livez` and the routes of `router`. Returns the bound address.
pub async fn listen(address: SocketAddr, router: Router) -> Result<SocketAddr, String> {
    let failed = |error: std::io::Error| format!("status.address {address}: {error}");
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    tokio::spawn(accept(listener, router.route("/livez", get(|| async { "alive\n" }))));
    Ok(bound)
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
