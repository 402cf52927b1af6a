//! The NATS JetStream target. Each event's key is used as the message id, so that the server discards duplicates.
//!
//! A JetStream publish is a plain one with a reply subject. The client's `jetstream` feature is not used, because one of
//! its dependencies turns on tokio's test clock for the whole binary.

use std::sync::Arc;
use std::time::Duration;

use async_nats::client::PublishErrorKind;
use async_nats::connection::State;
use async_nats::{Client, ConnectOptions, Event, HeaderMap, Message, StatusCode, Subscriber, header};
use eventstream_json::hex;
use foldhash::HashSet;
use futures_util::StreamExt as _;
use serde::Deserialize;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Failure, Fault, Response, Target, classify, read_secret, tls};
use crate::config::NatsTarget;
use crate::item::Item;
use crate::template::{Names, Naming};

/// Timeout for connecting, and for the acks of a batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on unacknowledged publishes, set higher than any batch size.
const IN_FLIGHT_MAX: usize = 1 << 17;

pub struct Nats {
    config: Arc<NatsTarget>,
    /// Runtime for the async client, which must reply to the server's pings between batches.
    runtime: Runtime,
    session: Option<Session>,
    names: Names,
    errors: watch::Sender<ServerErrors>,
}

struct Session {
    client: Client,
    /// Prefix of the reply subjects. Each ends with the number of its message in this session.
    inbox: String,
    replies: Subscriber,
    sent_count: usize,
}

/// A reply from JetStream: `JSPubAckResponse` in nats-server's `server/stream.go`.
#[derive(Deserialize)]
struct Ack {
    seq: Option<u64>,
    error: Option<AckError>,
}

#[derive(Deserialize)]
struct AckError {
    #[serde(default)]
    err_code: u64,
    description: String,
}

/// The `-ERR` messages received during a batch. The server sends one instead of an ack if the client may not publish to
/// a subject: <https://docs.nats.io/reference/reference-protocols/nats-protocol#ok-err>.
#[derive(Default)]
struct ServerErrors {
    denied_subjects: HashSet<String>,
    /// The most recent error that is not specific to a subject.
    other: Option<String>,
}

impl ServerErrors {
    fn add(&mut self, error: String) {
        if let Some((_, subject)) = error.split_once("Permissions Violation for Publish to \"") {
            self.denied_subjects.extend(subject.split('"').next().map(str::to_owned));
        } else if error.contains("Permissions Violation for Subscription") {
            self.other = Some(format!("{error}; allow the NATS user to subscribe to _INBOX.>, which is used for acks"));
        } else {
            self.other = Some(error);
        }
    }

    /// Explains why an event with this subject was not acked.
    fn cause(&self, subject: &str) -> &str {
        if self.denied_subjects.contains(subject) {
            "permission denied; allow the NATS user to publish to this subject"
        } else {
            self.other.as_deref().unwrap_or("the server is not responding")
        }
    }
}

impl Nats {
    pub fn new(config: &Arc<NatsTarget>) -> Result<Self, String> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("nats").enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start a thread: {error}"))?;
        let names = Names::new(Naming::Nats);
        Ok(Self { config: config.clone(), runtime, session: None, names, errors: watch::Sender::default() })
    }
}

impl Target for Nats {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let Self { config, runtime, session, names, errors } = self;
        runtime.block_on(async {
            // Discard a disconnected client. It would buffer the messages and send them later as duplicates.
            let is_connected = |session: &Session| session.client.connection_state() == State::Connected;
            let mut current = match session.take().filter(is_connected) {
                Some(current) => current,
                None => match timeout(RESPONSE_TIMEOUT, connect(config, errors.clone())).await {
                    Ok(Ok(current)) => current,
                    Ok(Err(reason)) => return Response::unavailable(reason),
                    Err(_) => return Response::unavailable("cannot connect: the server is not responding"),
                },
            };
            let acks = publish(&mut current, config, names, items, errors.subscribe()).await;
            // If nothing was acked, drop the connection, which may be dead without the client having noticed.
            if acks.iter().any(Option::is_some) {
                *session = Some(current);
            }
            let errors = errors.send_replace(ServerErrors::default());
            let results = items.iter().zip(acks).map(|(item, ack)| {
                ack.unwrap_or_else(|| {
                    let subject = names.of(&config.subject, item.route());
                    Err(Fault::Destination.because(format!("subject {subject}: {}", errors.cause(subject))))
                })
            });
            Response::Each(results.collect())
        })
    }
}

/// Builds the connection options, reading the secrets and certificates.
pub fn options(config: &NatsTarget) -> Result<ConnectOptions, String> {
    let mut options = ConnectOptions::new().name("eventstream-gateway");
    if let (Some(username), Some(path)) = (&config.username, &config.password_file) {
        options = options.user_and_password(username.clone(), read_secret(path)?);
    }
    if let Some(path) = &config.token_file {
        options = options.token(read_secret(path)?);
    }
    if let Some(path) = &config.credentials_file {
        options = options.credentials(&read_secret(path)?).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    if let Some(files) = &config.tls {
        let tls = files.settings().client_config().map_err(|error| error.to_string())?;
        options = options.tls_client_config(tls).require_tls(true);
        if let Some(name) = &files.server_name {
            options = options.tls_server_name(name);
        }
    }
    Ok(options)
}

async fn connect(config: &NatsTarget, errors: watch::Sender<ServerErrors>) -> Result<Session, String> {
    let options = options(config)?.subscription_capacity(IN_FLIGHT_MAX).event_callback(move |event| {
        if let Event::ServerError(error) = event {
            errors.send_modify(|errors| errors.add(error.to_string()));
        }
        std::future::ready(())
    });
    let client = options.connect(&config.url[..]).await.map_err(|error| describe(&error))?;
    let inbox = client.new_inbox();
    let replies = client.subscribe(format!("{inbox}.*")).await.map_err(|error| describe(&error))?;
    Ok(Session { client, inbox, replies, sent_count: 0 })
}

/// Sends all events, then waits for the acks. A `None` result means that the ack timed out or was denied.
async fn publish(
    session: &mut Session,
    config: &NatsTarget,
    names: &mut Names,
    items: &[Item<'_>],
    mut errors: watch::Receiver<ServerErrors>,
) -> Vec<Option<Result<(), Failure>>> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let (mut acks, first) = (Vec::with_capacity(items.len()), session.sent_count);
    session.sent_count += items.len();
    for (number, item) in (first..).zip(items) {
        let event = &item.event;
        let subject = names.of(&config.subject, item.route());
        let mut headers = HeaderMap::new();
        headers.insert(header::NATS_MESSAGE_ID, item.key());
        if config.has_envelope {
            headers.insert("Eventstream-Topic", event.topic);
        }
        if let Some(id) = event.id.filter(|_| config.has_envelope) {
            headers.insert("Eventstream-Id", hex(&id));
        }
        let (reply, payload) = (format!("{}.{number}", session.inbox), event.payload.to_vec().into());
        let sent = session.client.publish_with_reply_and_headers(subject.to_owned(), reply, headers, payload);
        acks.push(timeout_at(deadline, sent).await.ok().and_then(Result::err).map(|error| {
            let fault =
                if error.kind() == PublishErrorKind::MaxPayloadExceeded { Fault::Event } else { Fault::Destination };
            Err(fault.because(format!("subject {subject}: {}", describe(&error))))
        }));
    }
    for (awaited, item) in items.iter().enumerate() {
        while acks[awaited].is_none() {
            // Do not wait for the ack of a denied subject, because the lane's other topics would wait too.
            let is_denied = |errors: &ServerErrors| {
                let denied = &errors.denied_subjects;
                !denied.is_empty() && denied.contains(names.of(&config.subject, item.route()))
            };
            let reply = tokio::select! {
                biased;
                reply = timeout_at(deadline, session.replies.next()) => reply,
                _ = errors.wait_for(is_denied) => break,
            };
            let Ok(Some(reply)) = reply else { return acks };
            // A late reply to an earlier batch is ignored.
            let number = reply.subject.rsplit('.').next().and_then(|number| number.parse::<usize>().ok());
            if let Some(index) = number.and_then(|number| number.checked_sub(first)).filter(|index| *index < acks.len())
            {
                acks[index] = Some(outcome(&reply, names.of(&config.subject, items[index].route())));
            }
        }
    }
    acks
}

fn outcome(reply: &Message, subject: &str) -> Result<(), Failure> {
    if reply.status == Some(StatusCode::NO_RESPONDERS) {
        return Err(Fault::Destination.because(format!("no JetStream stream on the server matches subject {subject}")));
    }
    match serde_json::from_slice(&reply.payload) {
        Ok(Ack { error: Some(AckError { err_code, description }), .. }) => {
            Err(classify::nats(err_code).because(format!("subject {subject}: {description} (error code {err_code})")))
        }
        Ok(Ack { seq: Some(_), .. }) => Ok(()),
        _ => Err(Fault::Destination.because(format!("subject {subject}: the reply is not a JetStream ack"))),
    }
}

/// Returns the message of the error's source, or of the error itself if it has none.
fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    tls::SERVER.explain_cause(error).unwrap_or_else(|| error.source().unwrap_or(error).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The messages are from `pubPermissionViolation` and `subPermissionViolation` in nats-server's `server/client.go`.
    #[test]
    fn a_permission_error_applies_only_to_its_subject() {
        let mut errors = ServerErrors::default();
        errors.add(r#"nats: Permissions Violation for Publish to "a.b""#.to_owned());
        assert!(errors.cause("a.b").contains("permission denied") && errors.cause("a.c").contains("not responding"));
        errors.add(r#"nats: Permissions Violation for Subscription to "_INBOX.x.*""#.to_owned());
        assert!(errors.cause("a.c").contains("subscribe to _INBOX.>"));
    }
}
