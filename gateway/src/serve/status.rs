//! The Prometheus metrics of `serve`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use eventstream_text::prometheus::Family;

use super::Gateway;

/// The name, type and help text of each metric.
pub const METRICS: [(&str, &str, &str); 3] = [
    ("answers_total", "counter", "HTTP responses, by status class."),
    ("connections", "gauge", "Open client connections."),
    ("buffered_bytes", "gauge", "Bytes buffered for the bodies of requests in flight."),
];

/// Response counts, indexed by the first digit of the HTTP status.
#[derive(Default)]
pub struct ResponseCounts([AtomicU64; 6]);

/// Middleware that counts each response.
pub async fn count(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    let class = usize::from(response.status().as_u16() / 100);
    if let Some(count) = gateway.responses.0.get(class) {
        count.fetch_add(1, Ordering::Relaxed);
    }
    response
}

pub fn metrics(gateway: &Gateway) -> String {
    let mut text = String::new();
    let [(name, kind, help), gauges @ ..] = METRICS;
    let name = format!("eventstream_gateway_{name}");
    let mut responses = Family::new(&mut text, &name, kind, help);
    for (class, count) in gateway.responses.0.iter().enumerate().skip(1) {
        responses.sample([("status", &*format!("{class}xx"))], count.load(Ordering::Relaxed));
    }
    let connections = gateway.limits.connections - gateway.connection_slots.available_permits();
    let buffered = gateway.limits.buffered_bytes - gateway.memory.free_bytes();
    for ((name, kind, help), value) in gauges.into_iter().zip([connections, buffered]) {
        Family::new(&mut text, &format!("eventstream_gateway_{name}"), kind, help).sample([], value);
    }
    text
}
