//! The NATS JetStream target. Each event's key is used as the message id, so that the server discards duplicates.

use std::error::Error as _;
use std::future::IntoFuture as _;
use std::sync::Arc;
use std::time::Duration;

use async_nats::connection::State;
use async_nats::jetstream;
use async_nats::jetstream::context::{Context, ContextBuilder, PublishError, PublishErrorKind};
use async_nats::{ConnectOptions, Event, HeaderMap, header};
use eventstream_json::hex;
use foldhash::HashSet;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Failure, Fault, Response, Target, classify, read_secret};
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
    session: Option<Context>,
    names: Names,
    errors: watch::Sender<ServerErrors>,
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
    fn send(&mut self, items: &[Arc<Item>]) -> Response {
        let Self { config, runtime, session, names, errors } = self;
        runtime.block_on(async {
            // Discard a disconnected client. It would buffer the messages and send them later as duplicates.
            let is_connected = |session: &Context| session.client().connection_state() == State::Connected;
            let context = match session.take().filter(is_connected) {
                Some(context) => context,
                None => match timeout(RESPONSE_TIMEOUT, connect(config, errors.clone())).await {
                    Ok(Ok(context)) => context,
                    Ok(Err(reason)) => return Response::unavailable(reason),
                    Err(_) => return Response::unavailable("cannot connect: the server is not responding"),
                },
            };
            let acks = publish(&context, config, names, items, errors.subscribe()).await;
            // If nothing was acked, drop the connection, which may be dead without the client having noticed.
            if acks.iter().any(Option::is_some) {
                *session = Some(context);
            }
            let errors = errors.send_replace(ServerErrors::default());
            let results = items.iter().zip(acks).map(|(item, ack)| {
                if matches!(ack, Some(Ok(()))) {
                    return Ok(());
                }
                let subject = names.of(&config.subject, item.route());
                let cause = errors.cause(subject);
                Err(match ack {
                    Some(Err(error)) => failure(&error, subject),
                    _ => Fault::Destination.because(format!("subject {subject}: {cause}")),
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

async fn connect(config: &NatsTarget, errors: watch::Sender<ServerErrors>) -> Result<Context, String> {
    let options = options(config)?.event_callback(move |event| {
        if let Event::ServerError(error) = event {
            errors.send_modify(|errors| errors.add(error.to_string()));
        }
        std::future::ready(())
    });
    let client = options.connect(&config.url[..]).await.map_err(|error| describe(&error))?;
    Ok(ContextBuilder::new().ack_timeout(2 * RESPONSE_TIMEOUT).max_ack_inflight(IN_FLIGHT_MAX).build(client))
}

/// Sends all events, then waits for the acks. A `None` result means that the ack timed out or was denied.
async fn publish(
    context: &Context,
    config: &NatsTarget,
    names: &mut Names,
    items: &[Arc<Item>],
    mut errors: watch::Receiver<ServerErrors>,
) -> Vec<Option<Result<(), PublishError>>> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let mut sent = Vec::with_capacity(items.len());
    for item in items {
        let event = &item.event;
        let subject = names.of(&config.subject, item.route()).to_owned();
        let mut headers = HeaderMap::new();
        headers.insert(header::NATS_MESSAGE_ID, item.key());
        if config.has_envelope {
            headers.insert("Eventstream-Topic", event.topic.as_str());
        }
        if let Some(id) = event.id.filter(|_| config.has_envelope) {
            headers.insert("Eventstream-Id", hex(&id));
        }
        let ack = context.publish_with_headers(subject, headers, event.payload.clone().into());
        sent.push(timeout_at(deadline, ack).await);
    }
    let mut acks = Vec::with_capacity(items.len());
    for (item, ack) in items.iter().zip(sent) {
        // Do not wait for the ack of a denied subject, because the lane's other topics would wait too.
        let is_denied = |errors: &ServerErrors| {
            let denied = &errors.denied_subjects;
            !denied.is_empty() && denied.contains(names.of(&config.subject, item.route()))
        };
        acks.push(match ack {
            Ok(Ok(ack)) => tokio::select! {
                biased;
                ack = timeout_at(deadline, ack.into_future()) => ack.ok().map(|ack| ack.map(drop)),
                _ = errors.wait_for(is_denied) => None,
            },
            Ok(Err(error)) => Some(Err(error)),
            Err(_) => None,
        });
    }
    acks
}

fn failure(error: &PublishError, subject: &str) -> Failure {
    let details = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
    classify::nats(error.kind(), details.map(jetstream::Error::error_code)).because(match error.kind() {
        PublishErrorKind::StreamNotFound => format!("no JetStream stream on the server matches subject {subject}"),
        _ => format!("subject {subject}: {}", describe(error)),
    })
}

/// Returns the message of the error's source, or of the error itself if it has none.
fn describe(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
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
