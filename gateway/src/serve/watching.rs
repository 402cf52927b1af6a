//! What operators watch: metrics for Prometheus and readiness, at an address of their own.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::Next;
use axum::response::Response;
use axum::routing::get;
use eventstream_text::prometheus::Family;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use super::Gateway;
use super::listener::Listening;

const CONNECTIONS_MAX: usize = 128;
const ENGINE_ANSWERS_WITHIN: Duration = Duration::from_secs(2);

/// Answers by the first digit of their status.
#[derive(Default)]
pub struct Answers([AtomicU64; 6]);

/// Counts a request's answer.
pub async fn count(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    let class = usize::from(response.status().as_u16() / 100);
    if let Some(count) = gateway.answers.0.get(class) {
        count.fetch_add(1, Ordering::Relaxed);
    }
    response
}

/// Serves `/metrics`, `/livez` and `/readyz`. Returns the bound address.
pub async fn serve(address: SocketAddr, gateway: Arc<Gateway>) -> Result<SocketAddr, String> {
    let failed = |error: std::io::Error| format!("status.address {address}: {error}");
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    let metrics = |State(gateway): State<Arc<Gateway>>| async move {
        ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], metrics(&gateway))
    };
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(readiness))
        .with_state(gateway);
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let listening = Listening { listener, tls: None, router, places, connections_max: CONNECTIONS_MAX };
    tokio::spawn(async move {
        // It serves until the process exits, also during a graceful shutdown.
        let (_stop, is_stopping) = watch::channel(false);
        listening.serve(is_stopping).await;
    });
    Ok(bound)
}

/// Whether an engine accepts connections.
async fn readiness(State(gateway): State<Arc<Gateway>>) -> (StatusCode, String) {
    let mut obstacles = String::new();
    for address in &gateway.engine_addresses {
        let why = match timeout(ENGINE_ANSWERS_WITHIN, TcpStream::connect(address)).await {
            Ok(Ok(_)) => return (StatusCode::OK, "ready\n".to_owned()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        // Writing to a string cannot fail.
        let _ = writeln!(obstacles, "no engine at {address}: {why}");
    }
    (StatusCode::SERVICE_UNAVAILABLE, obstacles)
}

fn metrics(gateway: &Gateway) -> String {
    let mut text = String::new();
    let help = "Answers to requests, by the first digit of their status.";
    let mut answers = Family::new(&mut text, "eventstream_gateway_answers_total", "counter", help);
    for (class, count) in gateway.answers.0.iter().enumerate().skip(1) {
        answers.sample([("status", &*format!("{class}xx"))], count.load(Ordering::Relaxed));
    }
    let connections = gateway.limits.connections - gateway.places.available_permits();
    let buffered = gateway.limits.buffered_bytes - gateway.memory.free_bytes();
    for (name, help, value) in [
        ("connections", "Callers that are connected.", connections),
        ("buffered_bytes", "Bodies of requests that are not answered yet.", buffered),
    ] {
        Family::new(&mut text, &format!("eventstream_gateway_{name}"), "gauge", help).sample([], value);
    }
    text
}
