//! HTTP, gRPC and WebSocket clients of the gateway with a real engine: publishing, subscribing and permissions.

mod certificates;
mod dead;
mod engines;
mod grpc;
mod idle;
mod limits;
mod origins;
mod permissions;
mod rates;
mod search;
mod socket;

use eventstream_support::wait;
use eventstream_tests::bridge::engine;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use serde_json::json;

/// Waits until `eventstream_gateway_buffered_bytes` satisfies `is_wanted`.
fn wait_for_buffered(gateway: &Gateway, is_wanted: impl Fn(usize) -> bool) {
    let found = wait::poll(eventstream_tests::client::WAIT_TIMEOUT, 10, || {
        let metrics = gateway.status("/metrics").body;
        let bytes = metrics.lines().find_map(|line| line.strip_prefix("eventstream_gateway_buffered_bytes "));
        is_wanted(bytes.unwrap().parse().unwrap()).then_some(()).ok_or(metrics)
    });
    found.unwrap_or_else(|metrics| panic!("{metrics}"));
}

/// Returns JSON lines with these payloads, all for the same topic.
fn lines(payloads: impl Iterator<Item = String>) -> String {
    payloads.map(|payload| format!("{}\n", json!({"topic": "orders/new", "payload": payload}))).collect()
}

#[test]
fn each_event_is_answered_with_its_status() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    let path = "/v1/events?topic=orders/new&id=000102030405060708090a0b0c0d0e0f";
    for is_duplicate in [false, true] {
        let answer = gateway.post(path, "23.5");
        assert_eq!(answer.status, 200, "{answer:?}");
        let wanted = json!({"status": "durable", "duplicate": is_duplicate, "id": "000102030405060708090a0b0c0d0e0f"});
        assert_eq!(answer.json(), wanted);
    }
    let answer = gateway.post("/v1/events/lines", &lines((0..100).map(|number| number.to_string())));
    assert_eq!((answer.status, &answer.json()["ok"]), (200, &json!(100)), "{answer:?}");
    let ended = engine.drain();
    assert_eq!(ended.count("/events/duplicate") + ended.processed(), 102, "{:#}", ended.report);
    ended.assert_balanced();
}

#[test]
fn invalid_requests_are_explained_and_publish_nothing() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "limits: {payload_bytes: 8, body_bytes: 300, events: 2}");
    for (path, body, status, named) in [
        ("/v1/events?topic=a/%23", "", 400, "topic: "),
        ("/v1/events?topic=%FF", "", 400, "topic: the value is not UTF-8"),
        ("/v1/events", "", 400, "missing field `topic`"),
        ("/v1/events?topic=a&colour=1", "", 400, "unknown field `colour`"),
        ("/v1/events?topic=a", "123456789", 413, "limits.payload_bytes"),
        (
            "/v1/events/lines",
            "{\"topic\":\"a\",\"payload\":1}\n{\"topic\":\"a\"}\n",
            400,
            "line 2: an event must have either",
        ),
        (
            "/v1/events/lines",
            &"{\"topic\":\"a\",\"payload\":1}\n".repeat(3),
            400,
            "line 3: the number of events exceeds",
        ),
        ("/v1/events/lines", &" ".repeat(301), 413, "limits.body_bytes"),
        ("/v1/socket?filter=a", "", 405, "/v1/socket does not support POST"),
        ("/v2", "", 404, "see /v1/openapi.json"),
    ] {
        let answer = gateway.post(path, body);
        let message = answer.json()["error"]["message"].as_str().unwrap_or_default().to_owned();
        assert!(answer.status == status && message.contains(named), "{path} {body}: {answer:?}");
    }
    let ended = engine.drain();
    assert_eq!(ended.processed(), 0);
    ended.assert_balanced();
}

#[test]
fn a_log_subscriber_resumes_after_its_last_event() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    assert_eq!(gateway.post("/v1/events/lines", &lines((0..50).map(|number| number.to_string()))).status, 200);
    let path = "/v1/events?filter=orders/%23&start=earliest";
    let mut first = gateway.subscribe(path, &[]);
    let events: Vec<_> = (0..20).map(|_| first.next().unwrap()).collect();
    let payloads: Vec<&str> = events.iter().filter_map(|event| event.data["payload"].as_str()).collect();
    assert_eq!(payloads, (0..20).map(|number| number.to_string()).collect::<Vec<_>>());
    drop(first);
    let last = events.last().and_then(|event| event.id.clone()).expect("events of the log have positions");
    let mut second = gateway.subscribe(path, &[("Last-Event-ID", &last)]);
    for number in 20..50 {
        assert_eq!(second.next().unwrap().data["payload"], number.to_string());
    }
    // When the engine shuts down, the subscriber receives an error.
    engine.drain().assert_balanced();
    assert_eq!(second.next().unwrap().data["error"]["code"], "engine_unreachable");
    assert!(second.next().is_none());
}

#[test]
fn a_slow_subscriber_gets_drop_notices_and_does_not_affect_others() {
    const EVENTS: usize = 400;
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "");
    let path = "/v1/events?filter=orders/%23";
    let mut slow = gateway.subscribe(path, &[]);
    let mut quick = gateway.subscribe(path, &[]);
    let payload = "x".repeat(100_000);
    // The fast subscriber reads each event before the next is published, so that a machine stall cannot make it lag.
    for _ in 0..EVENTS {
        assert_eq!(gateway.post("/v1/events?topic=orders/new", &payload).status, 200);
        assert_eq!(quick.next().unwrap().data["topic"], "orders/new", "the fast subscriber misses nothing");
    }
    let (mut events, mut dropped) = (0, 0);
    while events + dropped < EVENTS as u64 {
        let event = slow.next().unwrap();
        match event.data["dropped"].as_u64() {
            Some(count) => dropped += count,
            None => events += 1,
        }
    }
    assert!(dropped > 0 && events + dropped == EVENTS as u64, "{events} events, {dropped} dropped");
    engine.drain().assert_balanced();
}

#[test]
fn a_gateway_that_stops_ends_subscriptions_and_answers_requests() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "");
    let mut subscriber = gateway.subscribe("/v1/events?filter=a", &[]);
    assert!(gateway.stop().success());
    assert!(subscriber.next().is_none());
}

#[test]
fn operators_see_whether_the_gateway_works() {
    // Reserve the port, so that another test's server cannot take it after the engine exits.
    let engine = Setup::default().same_tcp_port().start();
    let gateway = Gateway::start(&engine, "status: {address: '127.0.0.1:0'}");
    assert_eq!(gateway.post("/v1/events?topic=a", "").status, 200);
    assert_eq!(gateway.post("/v1/events", "").status, 400);
    assert_eq!(gateway.status("/readyz").body, "ready\n");
    let metrics = gateway.status("/metrics").body;
    for line in ["answers_total{status=\"2xx\"} 1", "answers_total{status=\"4xx\"} 1", "buffered_bytes 0"] {
        assert!(metrics.contains(&format!("\neventstream_gateway_{line}\n")), "{line}: {metrics}");
    }
    engine.drain().assert_balanced();
    let ready = gateway.status("/readyz");
    assert!(ready.status == 503 && ready.body.starts_with("cannot reach the engine at 127.0.0.1:"), "{ready:?}");
}
