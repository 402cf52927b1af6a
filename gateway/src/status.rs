//! What bridges have done, and what keeps them from it: metrics for Prometheus, and readiness.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use eventstream_client::Handle;
use eventstream_text::prometheus::Family;
use tokio::net::TcpListener;

use crate::item::Item;
use crate::lane::Lane;

/// Minimum time between two log lines of one kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Limits one kind of log line to one per [`LOG_INTERVAL`].
#[derive(Default)]
struct LogLimit(Mutex<Option<Instant>>);

impl LogLimit {
    fn allows(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|last| last.elapsed() >= LOG_INTERVAL);
        last.is_none().then(|| *last = Some(Instant::now())).is_some()
    }
}

/// Counters of a bridge. Every event that was read ends as delivered or rejected, or is held.
pub struct Status {
    pub name: String,
    pub read: AtomicU64,
    pub delivered: AtomicU64,
    pub rejected: AtomicU64,
    /// Payloads of events that are neither delivered nor rejected.
    pub held_bytes: AtomicU64,
    /// Batches that had to be sent again.
    pub failed_attempts: AtomicU64,
    /// Events that had left the engine's log before they were read.
    pub missed: AtomicU64,
    pub lanes: Vec<Arc<Lane>>,
    /// Once the engine has accepted the subscription.
    pub subscription: OnceLock<Handle>,
    /// By lane, why its target does not take events.
    troubles: Mutex<BTreeMap<usize, String>>,
    trouble_log: LogLimit,
    rejection_log: LogLimit,
}

impl Status {
    pub fn new(name: String, lanes: Vec<Arc<Lane>>) -> Self {
        Self {
            name,
            read: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            held_bytes: AtomicU64::new(0),
            failed_attempts: AtomicU64::new(0),
            missed: AtomicU64::new(0),
            lanes,
            subscription: OnceLock::new(),
            troubles: Mutex::default(),
            trouble_log: LogLimit::default(),
            rejection_log: LogLimit::default(),
        }
    }

    /// Events that the engine has heard nothing of.
    pub fn unsettled(&self) -> u64 {
        let settled = [&self.delivered, &self.rejected].map(|count| count.load(Ordering::Relaxed));
        self.read.load(Ordering::Relaxed).saturating_sub(settled.iter().sum())
    }

    /// Counts a dead letter, and logs it with a rate limit.
    pub fn note_rejected(&self, item: &Item, reason: &str) {
        let total = self.rejected.fetch_add(1, Ordering::Relaxed) + 1;
        if self.rejection_log.allows() {
            let (topic, offset) = (&item.event.topic, item.offset());
            tracing::warn!(
                bridge = self.name,
                topic,
                offset,
                reason,
                total,
                "the target rejected an event; it is now a dead letter"
            );
        }
    }

    /// Records why a lane holds events. Logs when the target starts to fail, with a rate limit while it fails, and when it recovers.
    pub fn note(&self, lane: usize, trouble: Option<&str>) {
        let mut troubles = self.troubles.lock().unwrap_or_else(PoisonError::into_inner);
        match trouble {
            Some(reason) => {
                if self.trouble_log.allows() || troubles.is_empty() {
                    tracing::warn!(
                        bridge = self.name,
                        reason,
                        "the target does not take events; they wait, and are sent again"
                    );
                }
                troubles.insert(lane, reason.to_owned());
            }
            None => {
                if troubles.remove(&lane).is_some() && troubles.is_empty() {
                    tracing::info!(bridge = self.name, "the target takes events again");
                }
            }
        }
    }

    fn is_subscribed(&self) -> bool {
        self.subscription.get().is_some_and(Handle::is_subscribed)
    }

    /// Why events do not flow now.
    fn obstacles(&self) -> Vec<String> {
        let engine = (!self.is_subscribed()).then(|| format!("bridge {}: no connection to the engine\n", self.name));
        let troubles = self.troubles.lock().unwrap_or_else(PoisonError::into_inner);
        let target =
            troubles.values().next().map(|reason| format!("bridge {}: the target fails: {reason}\n", self.name));
        engine.into_iter().chain(target).collect()
    }

    fn has_trouble(&self) -> bool {
        !self.troubles.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }
}

/// Serves `/metrics`, `/livez` and `/readyz`. Returns the bound address.
pub async fn serve(address: SocketAddr, statuses: Vec<Arc<Status>>) -> Result<SocketAddr, String> {
    let listener = TcpListener::bind(address).await.map_err(|error| format!("status.address {address}: {error}"))?;
    let bound = listener.local_addr().map_err(|error| format!("status.address {address}: {error}"))?;
    let asked = statuses.clone();
    let metrics =
        move || async move { ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], metrics(&asked)) };
    let readiness = move || async move {
        let obstacles: String = statuses.iter().flat_map(|status| status.obstacles()).collect();
        let is_ready = obstacles.is_empty();
        if is_ready { (StatusCode::OK, "ready\n".to_owned()) } else { (StatusCode::SERVICE_UNAVAILABLE, obstacles) }
    };
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(readiness));
    tokio::spawn(async move { axum::serve(listener, router).await });
    Ok(bound)
}

fn metrics(statuses: &[Arc<Status>]) -> String {
    type Read = fn(&Status) -> u64;
    let families: [(&str, &str, &str, Read); 8] = [
        ("events_read_total", "counter", "Events that the engine has delivered.", |s| s.read.load(Ordering::Relaxed)),
        ("events_delivered_total", "counter", "Events that the target has confirmed.", |s| {
            s.delivered.load(Ordering::Relaxed)
        }),
        (
            "events_rejected_total",
            "counter",
            "Events that the target has refused; they are dead letters of the engine.",
            |s| s.rejected.load(Ordering::Relaxed),
        ),
        ("events_missed_total", "counter", "Events that had left the engine's log before they were read.", |s| {
            s.missed.load(Ordering::Relaxed)
        }),
        ("failed_attempts_total", "counter", "Batches that had to be sent again.", |s| {
            s.failed_attempts.load(Ordering::Relaxed)
        }),
        ("held_events", "gauge", "Events that were read, and are neither delivered nor rejected.", Status::unsettled),
        ("target_up", "gauge", "1 unless the last attempt of a lane has failed.", |s| u64::from(!s.has_trouble())),
        ("engine_up", "gauge", "1 while the engine delivers to the bridge.", |s| u64::from(s.is_subscribed())),
    ];
    let mut text = String::new();
    for (name, kind, help, read) in families {
        let name = format!("eventstream_gateway_{name}");
        let mut family = Family::new(&mut text, &name, kind, help);
        statuses.iter().for_each(|status| family.sample([("bridge", &*status.name)], read(status)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_family_has_help_and_a_value_for_each_bridge() {
        let statuses = ["a", "b\"c"].map(|name| Arc::new(Status::new(name.to_owned(), Vec::new())));
        statuses[0].read.store(3, Ordering::Relaxed);
        statuses[1].note(0, Some("down"));
        let text = metrics(&statuses);
        assert!(text.contains("\neventstream_gateway_events_read_total{bridge=\"a\"} 3\n"), "{text}");
        assert!(text.contains("\neventstream_gateway_target_up{bridge=\"b\\\"c\"} 0\n"), "{text}");
        assert_eq!((text.matches("# HELP").count(), text.lines().count()), (8, 8 * 4));
        assert_eq!(statuses[1].obstacles().len(), 2, "neither engine nor target");
        statuses[1].note(0, None);
        assert_eq!(statuses[1].obstacles().len(), 1);
    }
}
