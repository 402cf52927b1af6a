//! Requests with events. Each event's answer says what the engine's acknowledgement says.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use eventstream_client::{Acknowledgement, Error, Message, Status};
use serde::{Deserialize, Serialize, Serializer};

use super::Gateway;
use super::body::{Announced, Limit};
use super::caller::Caller;
use super::engine::Outcome;
use super::lines::{self, NewEvent};
use super::parameters::Parameters;
use super::problem::Problem;

/// After which a caller is told that the engine has not acknowledged yet.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// What one event's answer takes, mostly.
const ANSWER_BYTES: usize = 96;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventParameters {
    topic: String,
    priority: Option<String>,
    id: Option<String>,
}

/// What became of an event.
#[derive(Serialize)]
struct Answer {
    status: &'static str,
    duplicate: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<Id>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<Cow<'static, str>>,
}

/// Written as 32 hexadecimal digits.
struct Id([u8; 16]);

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut digits = [0; 32];
        for (pair, byte) in digits.chunks_exact_mut(2).zip(self.0) {
            pair.copy_from_slice(&[byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
        }
        serializer.serialize_str(std::str::from_utf8(&digits).unwrap_or_default())
    }
}

#[derive(Serialize)]
struct Answers {
    /// Events that were processed.
    ok: usize,
    events: Vec<Answer>,
}

const fn name_of(status: Status) -> &'static str {
    match status {
        Status::Durable => "durable",
        Status::Written => "written",
        Status::Processed => "processed",
        Status::DeadLettered => "dead_lettered",
        Status::Lost => "lost",
    }
}

impl From<Acknowledgement> for Answer {
    fn from(acknowledgement: Acknowledgement) -> Self {
        let Acknowledgement { id, status, reason, is_duplicate } = acknowledgement;
        Self { status: name_of(status), duplicate: is_duplicate, id: Some(Id(id)), reason }
    }
}

impl From<Outcome> for Answer {
    fn from(outcome: Outcome) -> Self {
        let error = match outcome {
            Ok(acknowledgement) => return acknowledgement.into(),
            Err(error) => error,
        };
        let is_refused = matches!(error, Error::PublishRefused { .. } | Error::Usage(_));
        let status = if is_refused { "refused" } else { "unknown" };
        Self { status, duplicate: false, id: None, reason: Some(Problem::from(error).message.into()) }
    }
}

/// `POST /v1/events?topic=...`: the body is the payload.
pub async fn event(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    Parameters(parameters): Parameters<EventParameters>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let priority = lines::priority(parameters.priority.as_deref())?;
    let id = lines::id(parameters.id.as_deref())?;
    let topic = parameters.topic;
    NewEvent { topic: Cow::Borrowed(&topic), payload: Cow::Borrowed(b""), priority, id }.check(&gateway.limits)?;
    let body = Announced::check(&headers, body, Limit("limits.payload_bytes", gateway.limits.payload_bytes))?;
    gateway.engine.authenticate(&caller).await?;
    let held = body.read(gateway.memory.of(&caller)).await?;
    let engine = gateway.engine.clone();
    let outcomes = finish(async move {
        let _share = held.share;
        let event = NewEvent { topic: topic.into(), payload: Cow::Borrowed(&held.bytes), priority, id };
        engine.submit(&caller, &[event.message()]).await?.outcomes().await
    });
    let Some(acknowledgement) = outcomes.await?.pop().transpose()? else { return Err(Error::Closed.into()) };
    let status = match (acknowledgement.status, acknowledgement.reason.as_deref()) {
        (Status::Lost, Some("not_allowed")) => {
            let message = "this token's user may not publish to the topic";
            return Err(Problem::new(StatusCode::FORBIDDEN, "not_allowed", message));
        }
        (Status::Lost, reason) => {
            let reason = reason.unwrap_or("no reason given");
            let message = format!("the engine has lost the event ({reason}); publish it again");
            return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, "lost", message));
        }
        // It is kept, and can be replayed.
        (Status::DeadLettered, _) => StatusCode::ACCEPTED,
        _ => StatusCode::OK,
    };
    Ok((status, Json(Answer::from(acknowledgement))).into_response())
}

/// `POST /v1/events/lines`: a line of JSON for each event.
pub async fn lines(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let limits = gateway.limits;
    let body = Announced::check(&headers, body, Limit("limits.body_bytes", limits.body_bytes))?;
    gateway.engine.authenticate(&caller).await?;
    let held = body.read(gateway.memory.of(&caller)).await?;
    let engine = gateway.engine.clone();
    let outcomes = finish(async move {
        let _share = held.share;
        let events = lines::parse(&held.bytes, &limits)?;
        let messages: Vec<Message<'_>> = events.iter().map(NewEvent::message).collect();
        engine.submit(&caller, &messages).await?.outcomes().await
    });
    let outcomes = outcomes.await?;
    let ok = outcomes.iter().flatten().filter(|acknowledgement| acknowledgement.is_ok()).count();
    let status = if ok == outcomes.len() { StatusCode::OK } else { StatusCode::MULTI_STATUS };
    let mut text = Vec::with_capacity(ANSWER_BYTES * (outcomes.len() + 1));
    let events = outcomes.into_iter().map(Answer::from).collect();
    // Neither these types nor a vector can fail.
    let _ = serde_json::to_writer(&mut text, &Answers { ok, events });
    Ok((status, [(CONTENT_TYPE, "application/json")], text).into_response())
}

/// Goes on to the end also when the caller does not wait for it: what was given to the engine has its places until it is acknowledged.
async fn finish(
    publishing: impl Future<Output = Result<Vec<Outcome>, Problem>> + Send + 'static,
) -> Result<Vec<Outcome>, Problem> {
    match tokio::time::timeout(ANSWER_WITHIN, tokio::spawn(publishing)).await {
        Ok(Ok(outcomes)) => outcomes,
        Ok(Err(_)) => Err(Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", "the gateway's log says more")),
        Err(_) => {
            let message = "the engine has not acknowledged yet; publish again with the same ids, and it will not process an event twice";
            Err(Problem::new(StatusCode::GATEWAY_TIMEOUT, "not_acknowledged", message))
        }
    }
}
