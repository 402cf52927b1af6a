//! Subscriptions over server-sent events: `GET /v1/events?filter=...`.
//!
//! The id of a logged event is its position. Each event is followed by a second id that also identifies the log. A
//! browser sends the last id when it reconnects, and resumes after that event if the log is the same.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName};
use axum::response::{IntoResponse as _, Response};
use eventstream_client::{Delivery, Position, Start};
use futures_util::stream;
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::Gateway;
use super::caller::Caller;
use super::engine::upstream::Upstream;
use super::event_ids::{self, EventIds};
use super::parameters::Parameters;
use super::problem::Problem;
use super::source::{Source, SubscriptionOptions};
use super::text;

/// Interval between keepalive comments. Proxies often close a connection after a minute of inactivity.
const HEARTBEAT: Duration = Duration::from_secs(20);
const LAST_EVENT_ID: &str = "last-event-id";
/// Header that disables response buffering in nginx.
pub const NO_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventsParameters {
    filter: String,
    #[serde(rename = "where")]
    payload_filter: Option<String>,
    start: Option<String>,
    stream: Option<String>,
    classes: Option<String>,
    for_ms: Option<u64>,
}

struct Events {
    source: Source,
    /// Text to send before the first event.
    first: Option<Bytes>,
    end: Option<Instant>,
    gateway: Arc<Gateway>,
    _slot: OwnedSemaphorePermit,
}

pub async fn subscribe(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    headers: HeaderMap,
    Parameters(parameters): Parameters<EventsParameters>,
) -> Result<Response, Problem> {
    let EventsParameters { filter, payload_filter, start, stream, classes, for_ms } = parameters;
    let wanted = SubscriptionOptions { filter, payload_filter, start, stream, classes, ..Default::default() };
    gateway.engine.authenticate(&caller).await?;
    let slot = gateway.subscription_slot()?;
    let mut first = b": subscribed\n\n".to_vec();
    let source = if wanted.is_shareable() {
        Source::Shared(gateway.engine.listen(&caller, wanted.topics()?).await?)
    } else {
        let upstream =
            logged(&gateway, &caller, &wanted, last_event_id(&headers, wanted.stream())?, &mut first).await?;
        let left_out = upstream.session().left_out();
        if wanted.stream.is_none() && !left_out.is_empty() {
            text::append_left_out(&mut first, left_out);
        }
        let ids = EventIds::new(upstream.session(), wanted.stream());
        Source::own(upstream, Some(ids))
    };
    let end = for_ms.and_then(|for_ms| Instant::now().checked_add(Duration::from_millis(for_ms)));
    let events = Events { source, first: Some(first.into()), end, gateway, _slot: slot };
    let body = stream::unfold(events, |mut events| async move {
        let blocks = events.next().await?;
        Some((Ok::<_, Infallible>(blocks), events))
    });
    let head = [(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-store"), (NO_BUFFERING, "no")];
    Ok((head, Body::from_stream(body)).into_response())
}

/// The positions of a reconnecting caller, and their log. Without a log, they are used unchecked.
type LastEvent<'a> = (Vec<Position>, Option<&'a str>);

fn last_event_id<'a>(headers: &'a HeaderMap, main_stream: &str) -> Result<Option<LastEvent<'a>>, Problem> {
    let Some(value) = headers.get(LAST_EVENT_ID).filter(|value| !value.is_empty()) else { return Ok(None) };
    let last = event_ids::parse(value.to_str().unwrap_or_default(), main_stream);
    last.map(Some)
        .ok_or_else(|| Problem::invalid("Last-Event-ID is not a valid event id; expected a value such as 3:17"))
}

/// Subscribes to the log, resuming after `last` if there is one. Appends any notices to `first`.
async fn logged(
    gateway: &Gateway,
    caller: &Caller,
    wanted: &SubscriptionOptions,
    last: Option<LastEvent<'_>>,
    first: &mut Vec<u8>,
) -> Result<Upstream, Problem> {
    let (start, subscription) = (wanted.start()?, wanted.subscription()?);
    let subscribe = |start, positions: &[Position]| {
        gateway.engine.subscribe(caller, subscription.clone().start(start).resume(positions))
    };
    let (mut positions, log) = last.unwrap_or_default();
    let resumed = subscribe(start.clone(), &positions).await;
    // The engine reports the stream's log only when it accepts a subscription.
    let is_same_log = |upstream: &Upstream| upstream.session().log().as_deref() == log;
    if log.is_some() && !resumed.as_ref().is_ok_and(is_same_log) {
        // Another node of a cluster has its own log, but the same replicated stream.
        let starts = resumed.as_ref().map_or(&[][..], |upstream| upstream.session().starts());
        let is_shared = |name: &str| starts.iter().any(|stream| stream.name == name && stream.is_replicated);
        positions.retain(|at| wanted.stream.is_none() && is_shared(&at.stream));
        // A position in `start` belongs to the old log too.
        let restarted =
            subscribe(if matches!(start, Start::At(_)) { Start::Earliest } else { start }, &positions).await?;
        if !is_same_log(&restarted) {
            text::append_log_changed(first);
            return Ok(restarted);
        }
        if resumed.is_ok() {
            return Err(Problem::busy(
                "the connection switched to another engine node while the subscription was resuming; try again",
            ));
        }
    }
    if resumed.as_ref().is_ok_and(|upstream| upstream.session().starts().iter().any(|stream| stream.is_truncated)) {
        text::append(first, &Delivery::Reconnected { is_truncated: true });
    }
    resumed
}

impl Events {
    async fn next(&mut self) -> Option<Bytes> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        let end = async {
            match self.end {
                Some(end) => tokio::time::sleep_until(end).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            blocks = self.source.next() => blocks,
            () = tokio::time::sleep(HEARTBEAT) => Some(Bytes::from_static(b": waiting\n\n")),
            () = end => None,
            () = self.gateway.stopped() => None,
        }
    }
}
