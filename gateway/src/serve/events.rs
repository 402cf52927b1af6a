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
use eventstream_client::{Position, Start};
use futures_util::stream;
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::Gateway;
use super::caller::Caller;
use super::engine::upstream::Upstream;
use super::parameters::Parameters;
use super::problem::Problem;
use super::source::{Source, SubscriptionOptions, position};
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
    let wanted = SubscriptionOptions { filter, payload_filter, start, stream, classes };
    gateway.engine.authenticate(&caller).await?;
    let slot = gateway.subscription_slot()?;
    let mut first = b": subscribed\n\n".to_vec();
    let source = match wanted.is_logged() {
        true => {
            let upstream = logged(&gateway, &caller, &wanted, last_event_id(&headers)?, &mut first).await?;
            let left_out = upstream.session().left_out();
            if wanted.stream.is_none() && !left_out.is_empty() {
                text::append_left_out(&mut first, left_out);
            }
            Source::own(upstream, true)
        }
        false => Source::Shared(gateway.engine.listen(&caller, wanted.topics()?).await?),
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

/// The last event that a reconnecting caller has received.
struct LastEvent<'a> {
    position: (u32, u64),
    /// ID of the event's log. If `None`, the position is used without checking that the log is the same.
    log: Option<&'a str>,
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<LastEvent<'_>>, Problem> {
    let Some(value) = headers.get(LAST_EVENT_ID).filter(|value| !value.is_empty()) else { return Ok(None) };
    let id = value.to_str().unwrap_or_default();
    let (id, log) = id.split_once('@').map_or((id, None), |(id, log)| (id, Some(log)));
    let position = position(id)
        .ok_or_else(|| Problem::invalid("Last-Event-ID is not a valid event id; expected a value such as 3:17"))?;
    Ok(Some(LastEvent { position, log }))
}

/// Subscribes to one stream of the log, resuming after `last` if there is one. Appends any notices to `first`.
async fn logged(
    gateway: &Gateway,
    caller: &Caller,
    wanted: &SubscriptionOptions,
    last: Option<LastEvent<'_>>,
    first: &mut Vec<u8>,
) -> Result<Upstream, Problem> {
    let (stream, start) = (wanted.stream(), wanted.start()?);
    let subscription = wanted.subscription()?.stream(stream);
    let subscribe = |start| gateway.engine.subscribe(caller, subscription.clone().start(start));
    let at = |(epoch, offset)| Start::At(Position { stream: stream.to_owned(), epoch, offset });
    let Some(LastEvent { position: (epoch, offset), log }) = last else { return subscribe(start).await };
    let resumed = subscribe(at((epoch, offset.saturating_add(1)))).await;
    // The engine reports the stream's log only when it accepts a subscription.
    let is_same_log = |upstream: &Upstream| upstream.session().log().as_deref() == log;
    if log.is_some() && !resumed.as_ref().is_ok_and(is_same_log) {
        // A position in `start` belongs to the old log too.
        let restarted = subscribe(if matches!(start, Start::At(_)) { Start::Earliest } else { start }).await?;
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
    match resumed {
        Err(Problem { first_valid: Some(valid), .. }) => {
            text::append_truncated(first);
            subscribe(at(valid)).await
        }
        resumed => resumed,
    }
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
