//! Publishing and subscribing over gRPC.

use std::sync::Arc;

use eventstream_tests::bridge::engine;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use eventstream_tests::users::Users;
use futures_util::stream::{self, Stream, StreamExt as _};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::limits::{begin, status};
use super::{lines, wait_for_buffered};

/// A subset of the fields in `gateway/proto/eventstream.proto`, with the same tags.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NewEvent {
    #[prost(string, tag = "1")]
    pub topic: String,
    #[prost(bytes = "vec", tag = "2")]
    pub payload: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct PublishRequest {
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<NewEvent>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Answer {
    #[prost(int32, tag = "1")]
    pub outcome: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct PublishResponse {
    #[prost(message, repeated, tag = "1")]
    pub answers: Vec<Answer>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Subscription {
    #[prost(string, tag = "1")]
    filter: String,
    #[prost(string, tag = "2")]
    start: String,
    #[prost(string, tag = "5")]
    durable: String,
    #[prost(string, tag = "11")]
    r#where: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Offsets {
    #[prost(uint64, repeated, tag = "1")]
    offsets: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SubscribeRequest {
    #[prost(message, optional, tag = "1")]
    subscription: Option<Subscription>,
    #[prost(message, optional, tag = "2")]
    done: Option<Offsets>,
    #[prost(message, optional, tag = "5")]
    retry: Option<Retry>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Retry {
    #[prost(uint64, tag = "1")]
    offset: u64,
    #[prost(uint32, tag = "2")]
    delay_ms: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Event {
    #[prost(bytes = "vec", tag = "2")]
    payload: Vec<u8>,
    #[prost(uint64, optional, tag = "9")]
    offset: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SubscribeResponse {
    #[prost(message, repeated, tag = "1")]
    events: Vec<Event>,
}

/// A connection to the gateway.
pub struct Client(Grpc<Channel>);

impl Client {
    pub async fn connect(gateway: &Gateway) -> Self {
        Self(Grpc::new(Channel::from_shared(gateway.url("")).unwrap().connect().await.unwrap()))
    }

    async fn call<Q, A>(
        &mut self,
        method: &str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.0.ready().await.unwrap();
        let path = format!("/{method}").parse().unwrap();
        let answers = self.0.streaming(Request::new(requests), path, ProstCodec::<Q, A>::default()).await?;
        Ok(answers.into_inner())
    }

    pub async fn publish(
        &mut self,
        requests: impl Stream<Item = PublishRequest> + Send + 'static,
    ) -> Result<Streaming<PublishResponse>, Status> {
        self.call("eventstream.v1.EventStream/Publish", requests).await
    }

    /// Starts a durable subscription that never acknowledges, and returns what keeps it open.
    pub async fn subscribe(mut self, filter: &str, durable: &str) -> impl Sized + use<> {
        let wanted = Subscription { filter: filter.into(), durable: durable.into(), ..Subscription::default() };
        let requests = stream::iter([SubscribeRequest { subscription: Some(wanted), ..Default::default() }]);
        let call = self.call("eventstream.v1.EventStream/Subscribe", requests.chain(stream::pending()));
        let answers: Streaming<SubscribeResponse> = call.await.unwrap();
        (self, answers)
    }
}

#[test]
fn unacknowledged_events_are_redelivered_over_grpc() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    assert_eq!(gateway.post("/v1/events/lines", &lines((0..10).map(|number| number.to_string()))).status, 200);
    Runtime::new().unwrap().block_on(async {
        let wanted = Subscription {
            filter: "orders/#".into(),
            start: "earliest".into(),
            durable: "billing".into(),
            r#where: String::new(),
        };
        for first in [0, 6] {
            let (say, reported) = tokio::sync::mpsc::unbounded_channel();
            say.send(SubscribeRequest { subscription: Some(wanted.clone()), ..Default::default() }).unwrap();
            let requests =
                stream::unfold(reported, |mut reported| async move { Some((reported.recv().await?, reported)) });
            let mut client = Client::connect(&gateway).await;
            let mut answers: Streaming<SubscribeResponse> =
                client.call("eventstream.v1.EventStream/Subscribe", requests).await.unwrap();
            let mut events = Vec::new();
            while events.len() < 10 - first {
                events.extend(answers.message().await.unwrap().unwrap().events);
            }
            let payloads: Vec<String> =
                events.iter().map(|event| String::from_utf8_lossy(&event.payload).into()).collect();
            assert_eq!(payloads, (first..10).map(|number| number.to_string()).collect::<Vec<_>>());
            let retry = Retry { offset: events[1].offset.unwrap(), delay_ms: 10 };
            say.send(SubscribeRequest { retry: Some(retry), ..Default::default() }).unwrap();
            assert_eq!(answers.message().await.unwrap().unwrap().events, events[1..2]);
            let done = events.iter().take(6).filter_map(|event| event.offset).collect();
            say.send(SubscribeRequest { done: Some(Offsets { offsets: done }), ..Default::default() }).unwrap();
            let left = if first == 0 { "4" } else { "0" };
            engine.wait_until("the engine to record the acks", |_| {
                let names = engine.ask(&["subscriptions", "list"]);
                // The columns are kind, name, stream, epoch, offset and lag.
                names.lines().any(|line| line.contains("billing") && line.split_whitespace().nth(5) == Some(left))
            });
            // The subscription stays in use until the engine notices that this call has closed.
            drop((say, answers, client));
            engine.wait_until("the name to be free", |_| {
                let names: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
                names[0]["members"] == 0
            });
        }
    });
}

#[test]
fn where_filters_events_over_grpc_sse_and_websocket() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    let query = |filter: &str| format!("filter=orders/%23&where={filter}");
    let mut feeds = ["n==1", "n==2"].map(|filter| gateway.subscribe(&format!("/v1/events?{}", query(filter)), &[]));
    assert_eq!(gateway.post("/v1/events/lines", &lines((0..5).map(|n| format!("{{\"n\":{n}}}")))).status, 200);
    assert_eq!(feeds.each_mut().map(|feed| feed.next().unwrap().data["offset"].clone()), [1, 2]);
    let mut socket = super::socket::Socket::open(&gateway, &(query("n==3") + "&group=g&start=earliest"));
    assert_eq!([socket.next(), socket.next()][1]["offset"], 3);
    let (head, body) = gateway.get(&format!("/v1/events?{}", query("n=1")), &[]);
    let body = std::io::read_to_string(body).unwrap();
    assert!(head.contains(" 400 ") && body.contains("bad_where") && body.contains("column 2"), "{head}{body}");
    Runtime::new().unwrap().block_on(async {
        let mut client = Client::connect(&gateway).await;
        let mut subscribe = async |filter: &str| {
            let (r#where, start) = (filter.to_owned(), "earliest".to_owned());
            let subscription = Some(Subscription { filter: "orders/#".into(), start, durable: "d".into(), r#where });
            let requests =
                stream::iter([SubscribeRequest { subscription, ..Default::default() }]).chain(stream::pending());
            client.call::<_, SubscribeResponse>("eventstream.v1.EventStream/Subscribe", requests).await
        };
        let status = subscribe("n = 4").await.unwrap_err();
        assert!(status.code() == Code::InvalidArgument && status.message().contains("column 3"), "{status:?}");
        let response = subscribe("n == 4").await.unwrap().message().await.unwrap().unwrap();
        assert_eq!(response.events[0].offset, Some(4));
    });
    engine.drain().assert_balanced();
}

#[test]
fn an_invalid_event_fails_the_call_after_earlier_responses() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "");
    Runtime::new().unwrap().block_on(async {
        let request =
            |topic: &str| PublishRequest { events: vec![NewEvent { topic: topic.into(), payload: Vec::new() }] };
        let mut client = Client::connect(&gateway).await;
        let mut answers = client.publish(stream::iter([request("a"), request("a/#")])).await.unwrap();
        assert_eq!(answers.message().await.unwrap().unwrap().answers, [Answer { outcome: 3 }]);
        let status = answers.message().await.unwrap_err();
        assert!(
            status.code() == Code::InvalidArgument && status.message().starts_with("events[0]: topic: "),
            "{status:?}"
        );
    });
    assert_eq!(engine.drain().processed(), 1);
}

#[test]
fn a_call_is_authenticated_before_its_first_message() {
    let users = Users::new();
    let engine = Setup::default().config(&users.section("")).start();
    let gateway = Gateway::start(&engine, "");
    Runtime::new().unwrap().block_on(async {
        let refused = Client::connect(&gateway).await.publish(stream::pending()).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
        assert_eq!(refused.metadata().get("eventstream-code").unwrap(), "auth_required");
    });
}

#[test]
fn messages_have_the_limits_of_bodies() {
    let engine = Setup::default().start();
    let limits = "limits: {body_bytes: 5000000, buffered_bytes: 5000000, events: 5, connections: 8}";
    let gateway = Gateway::start(&engine, &format!("status: {{address: '127.0.0.1:0'}}\n{limits}"));
    // Only the prefix of a message, which announces 5,000,000 bytes.
    let unfinished = begin(&gateway, "/eventstream.v1.EventStream/Publish", "", 100, &[0, 0, 0x4c, 0x4b, 0x40]);
    wait_for_buffered(&gateway, |bytes| bytes == 5_000_000);
    assert_eq!(status(begin(&gateway, "/v1/events?topic=a", "", 1, b"x")), 503);
    drop(unfinished);
    wait_for_buffered(&gateway, |bytes| bytes == 0);
    Runtime::new().unwrap().block_on(async {
        let mut client = Client::connect(&gateway).await;
        for (count, payload_bytes, code) in [
            (5, 900_000, Code::Ok),
            (5, 1_000_000, Code::ResourceExhausted),
            (1, 1_000_001, Code::ResourceExhausted),
            (6, 0, Code::InvalidArgument),
        ] {
            let request =
                PublishRequest { events: vec![NewEvent { topic: "a".into(), payload: vec![0; payload_bytes] }; count] };
            // The second request has to wait for the memory of the first.
            let mut answers = client.publish(stream::iter([request.clone(), request])).await.unwrap();
            let both = answers.message().await.and(answers.message().await);
            assert_eq!(both.map_or_else(|status| status.code(), |_| Code::Ok), code, "{count} of {payload_bytes}");
        }
        let mut calls: Vec<Result<Streaming<SubscribeResponse>, Status>> = Vec::new();
        for _ in 0..9 {
            let subscription = Some(Subscription { filter: "b".into(), ..Subscription::default() });
            let requests = stream::iter([SubscribeRequest { subscription, ..Default::default() }]);
            calls.push(client.call("eventstream.v1.EventStream/Subscribe", requests).await);
        }
        assert_eq!(calls.pop().unwrap().unwrap_err().code(), Code::Unavailable);
        assert!(calls.iter().all(Result::is_ok));
    });
    let ended = engine.drain();
    assert_eq!(ended.processed(), 10);
    ended.assert_balanced();
}

/// Publishes `request` repeatedly over `calls` concurrent calls.
pub fn publish_often(gateway: &Gateway, request: &PublishRequest, calls: usize, requests: usize) {
    Runtime::new().unwrap().block_on(async {
        let request = Arc::new(request.clone());
        let calls = (0..calls).map(|_| {
            let request = request.clone();
            async {
                let mut client = Client::connect(gateway).await;
                let requests = stream::repeat_with(move || (*request).clone()).take(requests);
                let mut answers = client.publish(requests).await.unwrap();
                let mut count = 0;
                while let Some(answer) = answers.message().await.unwrap() {
                    count += answer.answers.iter().filter(|answer| answer.outcome == 3).count();
                }
                count
            }
        });
        let published: usize =
            stream::iter(calls).buffer_unordered(64).fold(0, |sum, count| async move { sum + count }).await;
        assert!(published > 0);
    });
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthAnswer {
    #[prost(int32, tag = "1")]
    status: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReflectionRequest {
    #[prost(string, optional, tag = "7")]
    list_services: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReflectionAnswer {
    #[prost(message, optional, tag = "6")]
    services: Option<Services>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Services {
    /// The listed services. `NewEvent` is reused to decode them, because a service's name and an event's topic are both
    /// protobuf field 1.
    #[prost(message, repeated, tag = "1")]
    names: Vec<NewEvent>,
}

#[test]
fn tools_find_the_service_and_its_health() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "");
    Runtime::new().unwrap().block_on(async {
        let mut client = Client::connect(&gateway).await;
        let service = "eventstream.v1.EventStream".to_owned();
        let asked = NewEvent { topic: service.clone(), payload: Vec::new() };
        let mut health: Streaming<HealthAnswer> =
            client.call("grpc.health.v1.Health/Check", stream::iter([asked])).await.unwrap();
        assert_eq!(health.message().await.unwrap().unwrap().status, 1, "the status is SERVING");
        for version in ["v1", "v1alpha"] {
            let method = format!("grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
            let asked = ReflectionRequest { list_services: Some(String::new()) };
            let mut answers: Streaming<ReflectionAnswer> = client.call(&method, stream::iter([asked])).await.unwrap();
            let names = answers.message().await.unwrap().unwrap().services.unwrap().names;
            assert!(names.iter().any(|one| one.topic == service), "{version}: {names:?}");
        }
    });
}
