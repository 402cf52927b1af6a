//! Events as messages of a JetStream stream of NATS. Their keys are the messages' ids, by which the server drops what it has already.

use std::error::Error as _;
use std::future::IntoFuture as _;
use std::sync::Arc;
use std::time::Duration;

use async_nats::connection::State;
use async_nats::jetstream::context::{Context, ContextBuilder, PublishError, PublishErrorKind};
use async_nats::jetstream::{self, ErrorCode};
use async_nats::{ConnectOptions, HeaderMap, header};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, timeout_at};

use super::http::read_secret;
use super::{Answer, Target, Verdict, documents};
use crate::config::NatsTarget;
use crate::item::Item;
use crate::template::DottedNames;

/// How long one attempt may take, the connection included.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// More than a batch has.
const IN_FLIGHT_MAX: usize = 1 << 17;

pub struct Nats {
    config: Arc<NatsTarget>,
    /// The client is an asynchronous one, and answers the server's pings between batches.
    runtime: Runtime,
    session: Option<Context>,
    names: DottedNames,
}

impl Nats {
    pub fn new(config: &Arc<NatsTarget>) -> Result<Self, String> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("nats").enable_all().build();
        let runtime = runtime.map_err(|error| format!("no thread can be started: {error}"))?;
        let names = DottedNames::new(|of| !of.is_whitespace() && !of.is_control() && !".*>".contains(of));
        Ok(Self { config: config.clone(), runtime, session: None, names })
    }
}

impl Target for Nats {
    fn send(&mut self, items: &[Arc<Item>]) -> Answer {
        let Self { config, runtime, session, names } = self;
        runtime.block_on(async {
            let deadline = Instant::now() + ANSWER_WITHIN;
            // A broken connection's messages would wait in it, and be there twice.
            let is_connected = |session: &Context| session.client().connection_state() == State::Connected;
            let context = match session.take().filter(is_connected) {
                Some(context) => context,
                None => match timeout_at(deadline, connect(config)).await {
                    Ok(Ok(context)) => context,
                    Ok(Err(reason)) => return Answer::Later(reason),
                    Err(_) => return Answer::Later("the server does not answer".to_owned()),
                },
            };
            let verdicts = publish(&context, config, names, items, deadline).await;
            *session = Some(context);
            Answer::Each(verdicts)
        })
    }
}

async fn connect(config: &NatsTarget) -> Result<Context, String> {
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
    if let Some(tls) = &config.tls {
        let tls = tls.settings().client_config().map_err(|error| error.to_string())?;
        options = options.tls_client_config(tls).require_tls(true);
    }
    let client = options.connect(&config.url[..]).await.map_err(|error| told(&error))?;
    Ok(ContextBuilder::new().ack_timeout(ANSWER_WITHIN).max_ack_inflight(IN_FLIGHT_MAX).build(client))
}

/// Sends all events, and then waits for the answers.
async fn publish(
    context: &Context,
    config: &NatsTarget,
    names: &mut DottedNames,
    items: &[Arc<Item>],
    deadline: Instant,
) -> Vec<Verdict> {
    let mut sent = Vec::with_capacity(items.len());
    for item in items {
        let event = &item.event;
        let subject = names.of(&config.subject, &event.topic).to_owned();
        let mut headers = HeaderMap::new();
        headers.insert(header::NATS_MESSAGE_ID, item.key());
        headers.insert("Eventstream-Topic", event.topic.as_str());
        if let Some(id) = event.id {
            headers.insert("Eventstream-Id", documents::hex(&id));
        }
        let ack = context.publish_with_headers(subject, headers, event.payload.clone().into());
        sent.push(timeout_at(deadline, ack).await);
    }
    let mut verdicts = Vec::with_capacity(items.len());
    for (item, ack) in items.iter().zip(sent) {
        let answer = match ack {
            Ok(Ok(ack)) => timeout_at(deadline, ack.into_future()).await,
            Ok(Err(error)) => Ok(Err(error)),
            Err(late) => Err(late),
        };
        verdicts.push(match answer {
            Ok(Ok(_)) => Verdict::Done,
            Ok(Err(error)) => verdict(&error, names.of(&config.subject, &item.event.topic)),
            Err(_) => Verdict::Later("the server does not answer".to_owned()),
        });
    }
    verdicts
}

fn verdict(error: &PublishError, subject: &str) -> Verdict {
    let refused = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
    let is_too_large = refused.is_some_and(|refused| refused.error_code() == ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM);
    match error.kind() {
        PublishErrorKind::MaxPayloadExceeded => Verdict::Refused(told(error)),
        _ if is_too_large => Verdict::Refused(told(error)),
        PublishErrorKind::StreamNotFound => Verdict::Later(format!("no stream of the server takes subject {subject}")),
        _ => Verdict::Later(told(error)),
    }
}

/// With what it comes from.
fn told(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}
