//! `eventstream-gateway serve`: HTTP for clients that do not speak the engine's protocol.
//!
//! ```text
//! caller ─► listener ─► origin ─► publish ────────► engine::publishers ─► engine
//!                                 events, socket ─► engine::feeds, engine::upstream
//! ```
//!
//! The modules, each using only those above it:
//!
//! ```text
//! problem     why a request failed, as JSON
//! caller      the token that a request shows
//! text        events as text
//! engine      the engine, as callers with their own tokens reach it
//! parameters  what stands in the address
//! memory      limits.buffered_bytes, and each token's part of it
//! body        what is sent, within limits
//! messages    the same for the messages of a gRPC call
//! connection  one caller's socket, and the memory of its WebSocket
//! lines       a line of JSON for each event
//! publish     requests with events
//! source      what a subscription delivers, as text
//! events      subscriptions by server-sent events
//! socket      subscriptions by WebSocket, with names that the engine keeps
//! grpc        the same as streams
//! origin      which pages may use the gateway from a browser
//! tls         the gateway's certificate
//! listener    connections of callers
//! watching    metrics and readiness
//! ```
//!
//! Everything runs on tokio's threads, and nothing on them waits for a socket or the engine but by `await`.

mod body;
mod caller;
mod connection;
mod engine;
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
mod socket;
mod source;
mod text;
mod tls;
mod watching;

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
use self::listener::Listening;
use self::memory::Memory;
use self::problem::Problem;
use self::tls::Tls;
use self::watching::Answers;
use crate::config::{Limits, ServeConfig};

/// How often connections to the engine are looked at that nobody may need any more.
const TIDIES_EVERY: Duration = Duration::from_secs(10);

/// What all requests share.
struct Gateway {
    engine: Arc<Engine>,
    limits: Limits,
    origins: Vec<String>,
    /// Only this machine's own callers can reach it.
    is_local: bool,
    /// For the bodies of requests that are not answered yet.
    memory: Memory,
    /// Of callers' connections.
    places: Arc<Semaphore>,
    /// For subscriptions, of which one HTTP/2 connection can have many.
    subscriptions: Arc<Semaphore>,
    answers: Answers,
    engine_addresses: Vec<String>,
    is_stopping: watch::Receiver<bool>,
}

impl Gateway {
    fn subscription_slot(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let slot = self.subscriptions.clone().try_acquire_owned();
        slot.map_err(|_| Problem::busy("there are as many subscriptions as limits.connections allows"))
    }

    /// Returns when subscriptions have to end.
    async fn stopped(&self) {
        listener::stopped(self.is_stopping.clone()).await;
    }
}

/// Serves until `end` is ready.
pub async fn run(path: &Path, config: ServeConfig, end: impl Future<Output = ()>) -> Result<(), String> {
    let in_file = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let ServeConfig { engine, listen, status, origins, limits, .. } = config;
    let engine_addresses = engine.addresses().map(|(address, _)| address.to_owned()).collect();
    let engine = Arc::new(Engine::new(engine).map_err(|error| in_file(&error))?);
    let tls = listen.tls.map(Tls::new).transpose().map_err(|error| in_file(&error))?.map(Arc::new);
    listener::raise_limit_of_files(2 * limits.connections as u64);
    let bound = async {
        let listener = TcpListener::bind(listen.address).await?;
        listener.local_addr().map(|address| (listener, address))
    };
    let (listener, address) =
        bound.await.map_err(|error| in_file(&format!("listen.address {}: {error}", listen.address)))?;
    if tls.is_none() && !address.ip().is_loopback() {
        tracing::warn!(%address, "callers' tokens cross the network in the clear; set listen.tls");
    }
    let (stop, is_stopping) = watch::channel(false);
    let gateway = Arc::new(Gateway {
        engine: engine.clone(),
        limits,
        origins,
        is_local: address.ip().is_loopback(),
        memory: Memory::new(&limits),
        places: Arc::new(Semaphore::new(limits.connections)),
        subscriptions: Arc::new(Semaphore::new(limits.connections)),
        answers: Answers::default(),
        engine_addresses,
        is_stopping: is_stopping.clone(),
    });
    let scheme = if tls.is_some() { "https" } else { "http" };
    let bound = match status {
        Some(status) => format!(", status on http://{}", watching::serve(status.address, gateway.clone()).await?),
        None => String::new(),
    };
    let places = gateway.places.clone();
    let listening = Listening {
        listener,
        tls: tls.clone(),
        router: router(gateway.clone()).await?,
        places,
        connections_max: limits.connections,
    };
    let serving = tokio::spawn(listening.serve(is_stopping));
    println!("READY {scheme}://{address}{bound}");
    crate::tell_supervisor(&[sd_notify::NotifyState::Ready]);
    let mut tidies = tokio::time::interval(TIDIES_EVERY);
    tokio::pin!(end);
    loop {
        tokio::select! {
            () = &mut end => break,
            _ = tidies.tick() => {
                engine.tidy();
                gateway.memory.tidy();
                tls.iter().for_each(|tls| tls.renew());
            }
        }
    }
    crate::tell_supervisor(&[sd_notify::NotifyState::Stopping]);
    let _ = stop.send(true);
    if tokio::time::timeout(crate::STOP_WITHIN, serving).await.is_err() {
        tracing::warn!("some requests are not answered yet; their events may have been published");
    }
    Ok(())
}

/// All that is served. `openapi.json` describes what is under `/v1`.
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
        ("/v1/socket", get(socket::subscribe)),
    ]
}

async fn router(gateway: Arc<Gateway>) -> Result<Router, String> {
    let router = routes().into_iter().fold(Router::new(), |router, (path, methods)| router.route(path, methods));
    let not_found = |uri: Uri| async move {
        let message = format!("there is nothing at {}; /v1/openapi.json describes what there is", uri.path());
        Problem::new(StatusCode::NOT_FOUND, "not_found", message)
    };
    let wrong_method = |method: Method, uri: Uri| async move {
        let message = format!("{} does not take {method}", uri.path());
        Problem::new(StatusCode::METHOD_NOT_ALLOWED, "wrong_method", message)
    };
    let router = router.method_not_allowed_fallback(wrong_method).fallback(not_found).with_state(gateway.clone());
    let router = grpc::add_to(router, gateway.clone()).await?;
    let router = router.layer(from_fn_with_state(gateway.clone(), origin::guard));
    Ok(router.layer(from_fn_with_state(gateway, watching::count)))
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
