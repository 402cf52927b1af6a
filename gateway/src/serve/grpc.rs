//! The gRPC API: streaming publish and subscribe, health checks and reflection.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderName, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::routing::any_service;
use eventstream_client::{Acknowledgement, Delivery, Error, Event, Gap, Message, Priority};
use eventstream_json::NewEvent;
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, poll_fn, unfold};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming};

use self::proto::event_stream_server::{EventStream, EventStreamServer};
use self::proto::subscribe_request::Request as RequestKind;
use self::proto::subscription::Keeper;
use self::proto::{
    Answer, Outcome, PublishRequest, PublishResponse, SubscribeRequest, SubscribeResponse, Subscription,
};
use super::Gateway;
use super::body::{BODY_TIMEOUT, BufferedBody, Encoding, Limit, UNCOUNTED_BYTES};
use super::caller::Caller;
use super::engine;
use super::engine::upstream::Upstream;
use super::lines;
use super::messages::{Messages, Reader};
use super::problem::Problem;
use super::source::SubscriptionOptions;
use crate::sync::lock;

mod proto {
    #![allow(clippy::all, clippy::undocumented_unsafe_blocks)]
    tonic::include_proto!("eventstream.v1");

    pub const DESCRIPTION: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/eventstream.fds"));
}

/// Maximum number of requests per stream that may await their acks. At the limit the gateway stops reading, and HTTP/2
/// flow control applies backpressure.
const REQUESTS_MAX: usize = 64;
/// Target payload size of one subscribe response, in bytes. It is far below the 4 MiB that gRPC clients accept by
/// default.
const RESPONSE_BYTES: usize = 64 << 10;
/// Maximum request size for the health and reflection services, which require no token.
const OPEN_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Time allowed for reading the acks that a subscriber sent before its call finished.
const LAST_ACKS_TIMEOUT: Duration = Duration::from_millis(200);
const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

struct Service(Arc<Gateway>);

/// Adds the routes for all gRPC services.
pub async fn add_to(router: Router, gateway: Arc<Gateway>) -> Result<Router, String> {
    let (health, health_server) = tonic_health::server::health_reporter();
    health.set_serving::<EventStreamServer<Service>>().await;
    let describe = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTION)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let wrong = |error: tonic_reflection::server::Error| format!("invalid gRPC service descriptor: {error}");
    let service =
        any_service(EventStreamServer::new(Service(gateway.clone()))).layer(from_fn_with_state(gateway, admit));
    let reflection = describe().build_v1().map_err(wrong)?.max_decoding_message_size(OPEN_MESSAGE_BYTES_MAX);
    let alpha = describe().build_v1alpha().map_err(wrong)?.max_decoding_message_size(OPEN_MESSAGE_BYTES_MAX);
    Ok(router
        .route("/eventstream.v1.EventStream/{method}", service)
        .route_service(
            "/grpc.health.v1.Health/{method}",
            health_server.max_decoding_message_size(OPEN_MESSAGE_BYTES_MAX),
        )
        .route_service("/grpc.reflection.v1.ServerReflection/{method}", reflection)
        .route_service("/grpc.reflection.v1alpha.ServerReflection/{method}", alpha))
}

/// Request extension that carries an authenticated call's caller and body. tonic itself receives an empty body.
#[derive(Clone)]
struct Admitted(Arc<Mutex<Option<(Caller, Reader)>>>);

/// Authenticates a call before any of its messages is read.
async fn admit(
    State(gateway): State<Arc<Gateway>>,
    request: axum::extract::Request,
    next: Next,
) -> axum::response::Response {
    let (mut parts, body) = request.into_parts();
    let checked = async {
        let encoding = Encoding::of(&parts.headers, &GRPC_ENCODING)?;
        let caller = Caller::new(&parts)?;
        gateway.engine.authenticate(&caller).await?;
        Ok::<_, Problem>((caller, encoding))
    };
    let (caller, encoding) = match checked.await {
        Ok(checked) => checked,
        Err(problem) => return Status::from(problem).into_http(),
    };
    let limit = Limit("limits.body_bytes", gateway.limits.body_bytes);
    let reader = Reader { body, memory: gateway.memory.of(&caller), limit, encoding };
    parts.headers.remove(GRPC_ENCODING);
    parts.extensions.insert(Admitted(Arc::new(Mutex::new(Some((caller, reader))))));
    next.run(axum::extract::Request::from_parts(parts, Body::empty())).await
}

fn admitted<T>(request: Request<T>) -> Result<(Caller, Reader), Status> {
    let take = |Admitted(call): &Admitted| lock(call).take();
    request.extensions().get().and_then(take).ok_or_else(|| Status::internal("the call was not authenticated"))
}

fn decode<M: prost::Message + Default>(bytes: Bytes) -> Result<M, Problem> {
    M::decode(bytes).map_err(|error| Problem::invalid(error.to_string()))
}

fn stopping() -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "stopping", "the gateway is shutting down; retry the call")
}

impl From<Problem> for Status {
    fn from(problem: Problem) -> Self {
        let code = match problem.status {
            StatusCode::UNAUTHORIZED => Code::Unauthenticated,
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            StatusCode::CONFLICT => Code::FailedPrecondition,
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::REQUEST_TIMEOUT => Code::DeadlineExceeded,
            StatusCode::UNSUPPORTED_MEDIA_TYPE => Code::Unimplemented,
            StatusCode::PAYLOAD_TOO_LARGE | StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
            StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
            StatusCode::INTERNAL_SERVER_ERROR => Code::Internal,
            _ => Code::InvalidArgument,
        };
        let mut status = Self::new(code, problem.message);
        if let Ok(value) = problem.code.parse() {
            status.metadata_mut().insert("eventstream-code", value);
        }
        status
    }
}

type Answers = Result<PublishResponse, Status>;

#[tonic::async_trait]
impl EventStream for Service {
    type PublishStream = BoxStream<'static, Answers>;
    type SubscribeStream = BoxStream<'static, Result<SubscribeResponse, Status>>;

    async fn publish(
        &self,
        request: Request<Streaming<PublishRequest>>,
    ) -> Result<Response<Self::PublishStream>, Status> {
        let (caller, reader) = admitted(request)?;
        let (answers, waiting) = mpsc::channel::<JoinHandle<Answers>>(REQUESTS_MAX);
        let gateway = self.0.clone();
        let mut requests = reader.messages(0);
        tokio::spawn(async move {
            loop {
                let request = tokio::select! {
                    biased;
                    () = gateway.stopped() => Err(stopping()),
                    request = requests.next() => match request {
                        Some(request) => request,
                        None => return,
                    },
                };
                let submitted = async { submit(&gateway, &caller, request?).await }.await;
                let is_over = submitted.is_err();
                // Spawn a task so that the events keep their in-flight permits until they are acked, even if the caller
                // cancels.
                let answer = tokio::spawn(async move { submitted?.await });
                if answers.send(answer).await.is_err() || is_over {
                    return;
                }
            }
        });
        let answers = unfold(Some(waiting), |waiting| async move {
            let mut waiting = waiting?;
            let answer = waiting
                .recv()
                .await?
                .await
                .unwrap_or_else(|_| Err(Status::internal("internal error; see the gateway's log")));
            let rest = answer.is_ok().then_some(waiting);
            Some((answer, rest))
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (caller, reader) = admitted(request)?;
        let slot = self.0.subscription_slot()?;
        let mut requests = reader.messages(UNCOUNTED_BYTES);
        let first = timeout(BODY_TIMEOUT, requests.next())
            .await
            .map_err(|_| Problem::too_slow("the subscription", BODY_TIMEOUT))?;
        let first = first.map(|held| decode::<SubscribeRequest>(held?.bytes)).transpose()?;
        let Some(RequestKind::Subscription(wanted)) = first.and_then(|request| request.request) else {
            return Err(Problem::invalid("the first request must contain a subscription").into());
        };
        let upstream = self.0.engine.subscribe(&caller, options(wanted).subscription()?).await?;
        let left_out = upstream.session().left_out().join(",");
        let subscriber = Subscriber { upstream, requests: requests.fuse(), next: None };
        let (sender, mut responses) = mpsc::channel(1);
        let gateway = self.0.clone();
        // Use a separate task, so that acks still reach the engine if the caller stops reading or cancels the call.
        tokio::spawn(async move {
            let ended = subscriber.serve(&sender, &gateway).await;
            drop(slot);
            if let Err(problem) = ended {
                let _ = sender.send(Err(problem.into())).await;
            }
        });
        let mut response =
            Response::<Self::SubscribeStream>::new(Box::pin(poll_fn(move |context| responses.poll_recv(context))));
        if let Some(streams) = left_out.parse().ok().filter(|_| !left_out.is_empty()) {
            response.metadata_mut().insert("eventstream-left-out", streams);
        }
        // Protobuf ignores unknown fields, so a client needs a way to tell that its filter applies.
        response.metadata_mut().insert("eventstream-features", tonic::metadata::MetadataValue::from_static("where"));
        Ok(response)
    }
}

/// Counts the events in a request without decoding it. An empty event is two bytes on the wire, but fifty times that
/// size when decoded.
fn count_events(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while let Ok((tag, wire_type)) = decode_key(&mut bytes)
        && skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).is_ok()
    {
        count += usize::from(tag == 1);
        if bytes.is_empty() {
            break;
        }
    }
    count
}

/// Submits the events of a request. Returns a future with the response, which holds the request's memory reservation.
async fn submit(
    gateway: &Gateway,
    caller: &Caller,
    BufferedBody { bytes, share }: BufferedBody,
) -> Result<impl Future<Output = Answers> + use<>, Status> {
    let (limits, count) = (&gateway.limits, count_events(&bytes));
    let events = if count > limits.events { Vec::new() } else { decode::<PublishRequest>(bytes)?.events };
    if events.is_empty() {
        let message =
            format!("the request has {count} events; it must have between 1 and {} (limits.events)", limits.events);
        return Err(Problem::invalid(message).into());
    }
    let read = events.iter().enumerate().map(|(number, event)| {
        let at = |problem: Problem| Problem { message: format!("events[{number}]: {}", problem.message), ..problem };
        let id = match event.id.len() {
            0 => None,
            _ => Some(event.id[..].try_into().map_err(|_| at(Problem::invalid("id: must be exactly 16 bytes")))?),
        };
        let event = NewEvent {
            topic: event.topic.as_str().into(),
            payload: event.payload[..].into(),
            priority: match event.priority() {
                proto::Priority::Batch => Priority::Batch,
                proto::Priority::Low => Priority::Low,
                proto::Priority::Unspecified | proto::Priority::Medium => Priority::Medium,
                proto::Priority::High => Priority::High,
                proto::Priority::Critical => Priority::Critical,
            },
            id,
        };
        lines::check(&event, limits).map_err(at)?;
        Ok(event)
    });
    let read = read.collect::<Result<Vec<NewEvent<'_>>, Problem>>()?;
    let messages: Vec<Message<'_>> = read.iter().map(NewEvent::message).collect();
    let outcomes = gateway.engine.submit(caller, &messages).await?;
    Ok(async move {
        let _share = share;
        Ok(PublishResponse { answers: outcomes.await?.into_iter().map(answer).collect() })
    })
}

fn answer(outcome: engine::Outcome) -> Answer {
    let (outcome, duplicate, id, reason) = match outcome {
        Ok(Acknowledgement { id, status, reason, is_duplicate }) => {
            // The enum values match the status codes of the engine's protocol.
            let outcome = Outcome::try_from(status as i32).unwrap_or_default();
            (outcome, is_duplicate, id.to_vec(), reason.unwrap_or_default().into_owned())
        }
        Err(error) => {
            let is_refused = matches!(error, Error::PublishRefused { .. } | Error::Usage(_));
            let outcome = if is_refused { Outcome::Refused } else { Outcome::Unspecified };
            (outcome, false, Vec::new(), Problem::from(error).message)
        }
    };
    Answer { outcome: outcome.into(), duplicate, id: id.into(), reason }
}

/// Converts a request, in which an empty text or a zero stands for an option that is not set.
fn options(wanted: Subscription) -> SubscriptionOptions {
    let text = |text: String| (!text.is_empty()).then_some(text);
    let number = |number: u32| (number > 0).then_some(number);
    let (durable, group) = match wanted.keeper {
        Some(Keeper::Durable(name)) => (Some(name), None),
        Some(Keeper::Group(name)) => (None, Some(name)),
        None => (None, None),
    };
    SubscriptionOptions {
        filter: wanted.filter,
        payload_filter: text(wanted.r#where),
        start: text(wanted.start),
        stream: text(wanted.stream),
        classes: text(wanted.classes),
        durable,
        group,
        take_over: wanted.take_over,
        max_in_flight: number(wanted.max_in_flight),
        ack_wait_ms: number(wanted.ack_wait_ms),
        max_deliveries: number(wanted.max_deliveries),
    }
}

type Responses = mpsc::Sender<Result<SubscribeResponse, Status>>;

struct Subscriber {
    upstream: Upstream,
    requests: futures_util::stream::Fuse<Messages>,
    /// A delivery that did not fit into the last response.
    next: Option<Delivery>,
}

impl Subscriber {
    /// Delivers events until the call finishes, then forwards the final acks to the engine.
    async fn serve(mut self, responses: &Responses, gateway: &Gateway) -> Result<(), Problem> {
        let ended = tokio::select! {
            problem = self.deliver(responses) => Err(problem),
            () = responses.closed() => Ok(()),
            () = gateway.stopped() => Err(stopping()),
        };
        let last_acks = async {
            while let Some(Ok(request)) = self.requests.next().await
                && self.apply_request(request).await.is_ok()
            {}
        };
        let _ = timeout(LAST_ACKS_TIMEOUT, last_acks).await;
        self.upstream.finish().await;
        ended
    }

    /// Delivers events and forwards acks until an error occurs, and returns that error.
    async fn deliver(&mut self, responses: &Responses) -> Problem {
        loop {
            let Self { upstream, requests, next } = self;
            let delivery = async {
                let slot = responses.reserve().await.ok();
                match next.take() {
                    Some(delivery) => (slot, Ok(delivery)),
                    None => (slot, upstream.next().await),
                }
            };
            let step = tokio::select! {
                (slot, delivery) = delivery => delivery.map(|first| {
                    if let Some(slot) = slot {
                        slot.send(Ok(self.response(first)));
                    }
                }),
                Some(request) = requests.next() => async { self.apply_request(request?).await }.await,
            };
            if let Err(problem) = step {
                return problem;
            }
        }
    }

    /// Builds a response from `first` and any later deliveries that are already available.
    fn response(&mut self, first: Delivery) -> SubscribeResponse {
        let (mut response, mut bytes) = (SubscribeResponse::default(), 0);
        let mut delivery = Some(first);
        while let Some(one) = delivery {
            match one {
                Delivery::Event(event) => {
                    bytes += event.topic.len() + event.payload.len();
                    response.events.push(event.into());
                }
                // A response's loss counts refer to the time before its events, so defer this notice to the next
                // response.
                notice if !response.events.is_empty() => {
                    self.next = Some(notice);
                    break;
                }
                Delivery::Dropped(count) => response.dropped += count,
                Delivery::Gap(Gap { count, .. }) => response.gone += count,
                Delivery::Reconnected { .. } => {}
            }
            delivery = if bytes < RESPONSE_BYTES { self.upstream.ready() } else { None };
        }
        response
    }

    async fn apply_request(&mut self, request: BufferedBody) -> Result<(), Problem> {
        let request_kind = decode::<SubscribeRequest>(request.bytes)?.request;
        let acknowledged = self.upstream.acknowledge(|session| match request_kind {
            Some(RequestKind::Done(done)) => session.done(&done.offsets),
            Some(RequestKind::Working(working)) => session.working(&working.offsets),
            Some(RequestKind::Reject(rejection)) => session.reject(rejection.offset, &rejection.reason),
            Some(RequestKind::Retry(retry)) => {
                session.retry(retry.offset, Duration::from_millis(retry.delay_ms.into()))
            }
            Some(RequestKind::Subscription(_)) => Err(Error::Usage("a call can have only one subscription".to_owned())),
            None => Err(Error::Usage("the request is empty; set one of its fields".to_owned())),
        });
        acknowledged.await
    }
}

impl From<Event> for proto::Event {
    fn from(event: Event) -> Self {
        let priority = match event.priority {
            Priority::Batch => proto::Priority::Batch,
            Priority::Low => proto::Priority::Low,
            Priority::Medium => proto::Priority::Medium,
            Priority::High => proto::Priority::High,
            Priority::Critical => proto::Priority::Critical,
        };
        Self {
            topic: event.topic,
            payload: event.payload.into(),
            priority: priority.into(),
            class: event.class.as_str().to_owned(),
            id: event.id.map(|id| id.to_vec()).unwrap_or_default().into(),
            sent_time_ns: event.sent_time_ns.unwrap_or_default(),
            received_time_ns: event.received_time_ns,
            epoch: event.epoch,
            offset: event.offset,
            delivery: event.delivery_count.into(),
        }
    }
}
