//! The publish endpoints. The response reports the engine's acknowledgement for each event.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use eventstream_client::{Acknowledgement, Error, Message, Priority, Status};
use eventstream_json::{Id, NewEvent, parse_priority};
use serde::{Deserialize, Serialize};

use super::Gateway;
use super::body::Limit;
use super::caller::Caller;
use super::engine::Outcome;
use super::lines;
use super::parameters::Parameters;
use super::problem::Problem;

/// How long a request waits for the engine's acks before it fails with 504.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Typical size of one event's result in the JSON response, used to preallocate.
const RESPONSE_BYTES: usize = 96;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventParameters {
    topic: String,
    priority: Option<String>,
    id: Option<String>,
}

/// The result of publishing one event.
#[derive(Serialize)]
struct Answer {
    status: &'static str,
    duplicate: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<Id>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<Cow<'static, str>>,
}

#[derive(Serialize)]
struct Answers {
    /// Number of events that were processed successfully.
    ok: usize,
    events: Vec<Answer>,
}

impl From<Outcome> for Answer {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Ok(Acknowledgement { id, status, reason, is_duplicate }) => {
                Self { status: status.as_str(), duplicate: is_duplicate, id: Some(Id(id)), reason }
            }
            Err(error) => {
                let is_refused = matches!(error, Error::PublishRefused { .. } | Error::Usage(_));
                let status = if is_refused { "refused" } else { "unknown" };
                Self { status, duplicate: false, id: None, reason: Some(Problem::from(error).message.into()) }
            }
        }
    }
}

/// Handles `POST /v1/events?topic=...`, which publishes the body as one event's payload.
pub async fn event(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    Parameters(parameters): Parameters<EventParameters>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let priority =
        parameters.priority.as_deref().map_or(Ok(Priority::Medium), parse_priority).map_err(Problem::invalid)?;
    let id = parameters.id.as_deref().map(Id::parse).transpose().map_err(Problem::invalid)?;
    let topic = parameters.topic;
    let empty = NewEvent { topic: Cow::Borrowed(&topic), payload: Cow::Borrowed(b""), priority, id };
    lines::check(&empty, &gateway.limits)?;
    let limit = Limit("limits.payload_bytes", gateway.limits.payload_bytes);
    let held = gateway.read_body(&caller, &headers, body, limit).await?;
    let outcomes = finish(async move {
        let _share = held.share;
        let event = NewEvent { topic: topic.into(), payload: Cow::Borrowed(&held.bytes), priority, id };
        gateway.engine.submit(&caller, &[event.message()]).await?.await
    });
    let Some(acknowledgement) = outcomes.await?.pop().transpose()? else { return Err(Error::Closed.into()) };
    let status = match (acknowledgement.status, acknowledgement.reason.as_deref()) {
        (Status::Lost, Some("not_allowed")) => {
            let message = "the user that owns this token is not allowed to publish to the topic";
            return Err(Problem::new(StatusCode::FORBIDDEN, "not_allowed", message));
        }
        (Status::Lost, reason) => {
            let reason = reason.unwrap_or("no reason given");
            let message = format!("the engine lost the event ({reason}); publish it again");
            return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, "lost", message));
        }
        // The event is stored as a dead letter, and can be replayed.
        (Status::DeadLettered, _) => StatusCode::ACCEPTED,
        _ => StatusCode::OK,
    };
    Ok((status, Json(Answer::from(Ok(acknowledgement)))).into_response())
}

/// Handles `POST /v1/events/lines`, which publishes one event per line of JSON.
pub async fn lines(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    Parameters(parameters): Parameters<Vec<(String, String)>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    parameters.iter().try_for_each(|(name, _)| check_not_event_key(name))?;
    let held =
        gateway.read_body(&caller, &headers, body, Limit("limits.body_bytes", gateway.limits.body_bytes)).await?;
    let outcomes = finish(async move {
        let _share = held.share;
        let events = lines::parse(&held.bytes, &gateway.limits)?;
        let messages: Vec<Message<'_>> = events.iter().map(NewEvent::message).collect();
        gateway.engine.submit(&caller, &messages).await?.await
    });
    let outcomes = outcomes.await?;
    let ok = outcomes.iter().flatten().filter(|acknowledgement| acknowledgement.is_ok()).count();
    let status = if ok == outcomes.len() { StatusCode::OK } else { StatusCode::MULTI_STATUS };
    let mut text = Vec::with_capacity(RESPONSE_BYTES * (outcomes.len() + 1));
    let events = outcomes.into_iter().map(Answer::from).collect();
    // Serializing these types to a `Vec` cannot fail.
    let _ = serde_json::to_writer(&mut text, &Answers { ok, events });
    Ok((status, [(CONTENT_TYPE, "application/json")], text).into_response())
}

/// Rejects a query parameter on a batch request if its name resembles an event field. The caller would expect such a
/// parameter to take effect, but it has none. Other parameters, such as those added by a proxy, are ignored.
fn check_not_event_key(name: &str) -> Result<(), Problem> {
    const KEYS: [&str; 5] = ["topic", "priority", "id", "payload", "payload_base64"];
    let lowercase = name.to_lowercase();
    let Some(key) = KEYS.into_iter().find(|key| is_typo_of(&lowercase, key)) else {
        return Ok(());
    };
    let message = format!("`{name}` has no effect on /v1/events/lines; set `{key}` on each event in the body instead");
    Err(Problem::invalid(format!("invalid query parameters: {message}")))
}

/// Returns whether `name` equals `key` or is a likely typo of it. For keys of at least four bytes, one edit or one
/// transposition counts as a typo.
fn is_typo_of(name: &str, key: &str) -> bool {
    name == key || (key.len() >= 4 && name.is_ascii() && strsim::osa_distance(name, key) == 1)
}

/// Runs `publishing` in a separate task, with a timeout. The task continues if the caller disconnects, so that
/// submitted events keep their in-flight permits until they are acked.
async fn finish(
    publishing: impl Future<Output = Result<Vec<Outcome>, Problem>> + Send + 'static,
) -> Result<Vec<Outcome>, Problem> {
    match tokio::time::timeout(RESPONSE_TIMEOUT, tokio::spawn(publishing)).await {
        Ok(Ok(outcomes)) => outcomes,
        Ok(Err(_)) => {
            Err(Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", "internal error; see the gateway's log"))
        }
        Err(_) => {
            let message = "timed out waiting for the engine's acknowledgement; publish again with the \
                same ids so that the engine does not process an event twice";
            Err(Problem::new(StatusCode::GATEWAY_TIMEOUT, "not_acknowledged", message))
        }
    }
}
