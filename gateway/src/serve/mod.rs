//! `eventstream-gateway serve`: an HTTP server for clients that do not speak the engine's protocol.
//!
//! ```text
//! caller ─► listener ─► origin ─► publish ────────► engine::publishers ─► engine
//!                                 events, socket ─► engine::feeds, engine::upstream
//! ```
//!
//! Each module uses only the modules listed above it:
//!
//! ```text
//! problem     JSON error responses
//! caller      extracts the token from a request
//! text        serializes events
//! engine      access to the engine with each caller's token
//! parameters  query string parsing
//! memory      enforces limits.buffered_bytes, globally and per token
//! body        reads request bodies within the limits
//! messages    reads gRPC messages within the limits
//! connection  a client's socket, and WebSocket memory accounting
//! lines       parses events from JSON lines
//! publish     the publish endpoints
//! source      a subscription's deliveries as text
//! events      subscriptions over server-sent events
//! socket      subscriptions over WebSocket, including durable ones and groups
//! search      searches of the event log, as JSON lines
//! grpc        the gRPC services
//! origin      CORS and origin checks for browsers
//! tls         the gateway's certificate
//! listener    accepts client connections
//! status      metrics
//! ```
//!
//! Everything runs on the tokio runtime, and no task blocks on a socket or on the engine.

mod body;
mod caller;
mod connection;
mod engine;
mod event_ids;
mod events;
mod grpc;
mod lines;
mod listener;
mod memory;
mod messages;
mod origin;
mod parameters;
mod problem;
mod publish;
mod search;
mod socket;
mod source;
mod status;
mod text;
mod tls;
mod watched;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::routing::{MethodRouter, get, post};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use self::engine::Engine;
use self::memory::Memory;
use self::problem::Problem;
#[cfg(test)]
pub use self::status::METRICS;
use self::status::ResponseCounts;
use self::tls::Tls;
use crate::certificates;
use crate::config::{Limits, ServeConfig};

/// Interval for closing idle engine connections, evicting tokens and reloading the certificate.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// State shared by all requests.
struct Gateway {
    engine: Arc<Engine>,
    limits: Limits,
    origins: Vec<String>,
    /// Whether the gateway listens on a loopback address.
    is_local: bool,
    /// The memory budget for the bodies of requests in flight.
    memory: Memory,
    /// Permits for client connections.
    connection_slots: Arc<Semaphore>,
    /// Permits for subscriptions. They are limited separately because one HTTP/2 connection can carry many.
    subscriptions: Arc<Semaphore>,
    responses: ResponseCounts,
    is_stopping: watch::Receiver<bool>,
}

impl Gateway {
    fn subscription_slot(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let slot = self.subscriptions.clone().try_acquire_owned();
        slot.map_err(|_| {
            Problem::busy("the number of subscriptions has reached the connection limit (limits.connections)")
        })
    }

    /// Waits until shutdown is requested.
    async fn stopped(&self) {
        listener::stopped(self.is_stopping.clone()).await;
    }
}

/// Runs the server until `end` resolves, then shuts down gracefully.
pub async fn run(path: &Path, config: ServeConfig, end: impl Future<Output = ()>) -> Result<(), String> {
    let in_file = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let ServeConfig { engine, listen, status, origins, limits, .. } = config;
    let own = listen.tls.iter().map(|tls| ("listen.tls.cert_file".to_owned(), tls.cert_file.clone()));
    certificates::watch(own.chain(certificates::files("engine", engine.tls.as_ref())));
    let engine = Arc::new(Engine::new(engine).map_err(|error| in_file(&error))?);
    let tls = listen.tls.map(Tls::new).transpose().map_err(|error| in_file(&error))?.map(Arc::new);
    listener::raise_file_limit(2 * limits.connections as u64);
    let bound = async {
        let listener = TcpListener::bind(listen.address).await?;
        listener.local_addr().map(|address| (listener, address))
    };
    let (listener, address) =
        bound.await.map_err(|error| in_file(&format!("listen.address {}: {error}", listen.address)))?;
    if tls.is_none() && !address.ip().is_loopback() {
        tracing::warn!(%address, "client tokens are sent over the network in the clear; set listen.tls to \
                                  encrypt them");
    }
    let (stop, is_stopping) = watch::channel(false);
    let gateway = Arc::new(Gateway {
        engine: engine.clone(),
        limits,
        origins,
        is_local: address.ip().is_loopback(),
        memory: Memory::new(&limits),
        connection_slots: Arc::new(Semaphore::new(limits.connections)),
        subscriptions: Arc::new(Semaphore::new(limits.connections)),
        responses: ResponseCounts::default(),
        is_stopping,
    });
    let scheme = if tls.is_some() { "https" } else { "http" };
    let measured = gateway.clone();
    let readiness = async move || engine.connector.probe().await;
    let bound = crate::status::port::listen(status, move || status::metrics(&measured), readiness).await;
    let serving = tokio::spawn(listener::serve(listener, tls.clone(), router(gateway.clone()).await?, gateway.clone()));
    println!("READY {scheme}://{address}{bound}");
    crate::notify_supervisor(&[sd_notify::NotifyState::Ready]);
    let mut cleanups = tokio::time::interval(CLEANUP_INTERVAL);
    tokio::pin!(end);
    loop {
        tokio::select! {
            () = &mut end => break,
            _ = cleanups.tick() => {
                gateway.engine.clean_up();
                gateway.memory.clean_up();
                tls.iter().for_each(|tls| tls.renew());
            }
        }
    }
    crate::notify_supervisor(&[sd_notify::NotifyState::Stopping]);
    let _ = stop.send(true);
    if tokio::time::timeout(crate::SHUTDOWN_TIMEOUT, serving).await.is_err() {
        tracing::warn!("some requests were still in flight at shutdown; their events may have been published");
    }
    Ok(())
}

/// Returns all HTTP routes. `openapi.json` documents those under `/v1`.
fn routes() -> Vec<(&'static str, MethodRouter<Arc<Gateway>>)> {
    const JSON: &str = "application/json";
    const PAGE: [(axum::http::HeaderName, &str); 2] = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (
            CONTENT_SECURITY_POLICY,
            "default-src 'none'; connect-src 'self'; script-src 'unsafe-inline'; style-src 'unsafe-inline'",
        ),
    ];
    vec![
        ("/", get(|| async { (PAGE, include_str!("live.html")) })),
        ("/livez", get(|| async { "alive\n" })),
        ("/v1/openapi.json", get(|| async { ([(CONTENT_TYPE, JSON)], include_str!("openapi.json")) })),
        ("/v1/events", post(publish::event).get(events::subscribe)),
        ("/v1/events/lines", post(publish::lines)),
        ("/v1/search", get(search::by_parameters).post(search::by_body)),
        ("/v1/socket", get(socket::subscribe)),
    ]
}

async fn router(gateway: Arc<Gateway>) -> Result<Router, String> {
    let router = routes().into_iter().fold(Router::new(), |router, (path, methods)| router.route(path, methods));
    let not_found = |uri: Uri| async move {
        let message = format!("{} was not found; see /v1/openapi.json for the available endpoints", uri.path());
        Problem::new(StatusCode::NOT_FOUND, "not_found", message)
    };
    let wrong_method = |method: Method, uri: Uri| async move {
        let message = format!("{} does not support {method}", uri.path());
        Problem::new(StatusCode::METHOD_NOT_ALLOWED, "wrong_method", message)
    };
    let router = router.method_not_allowed_fallback(wrong_method).fallback(not_found).with_state(gateway.clone());
    let router = grpc::add_to(router, gateway.clone()).await?;
    let router = router.layer(from_fn_with_state(gateway.clone(), origin::guard));
    Ok(router.layer(from_fn_with_state(gateway, status::count)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_description_has_every_route() {
        let description: serde_json::Value = serde_json::from_str(include_str!("openapi.json")).unwrap();
        let described: BTreeSet<&str> = description["paths"].as_object().unwrap().keys().map(String::as_str).collect();
        let served: BTreeSet<&str> =
            routes().into_iter().map(|(path, _)| path).filter(|path| path.starts_with("/v1/")).collect();
        assert_eq!(described, served);
    }
}
