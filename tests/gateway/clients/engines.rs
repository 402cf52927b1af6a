//! Tests subscriptions against an engine that has a different log, has several streams, or is frozen.

use std::io::BufRead as _;

use eventstream_tests::bridge::engine;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use rustix::process::{Signal, kill_process};
use serde_json::json;

use super::lines;

const EARLIEST: &str = "/v1/events?filter=orders/%23&start=earliest";

#[test]
fn an_event_id_resumes_only_in_its_own_log() {
    let mut last_id = None;
    // The id is first beyond the end of the next log, and then within it.
    for count in [5, 2, 4] {
        let dir = DataDir::new();
        let engine = engine(&dir);
        let gateway = Gateway::start(&engine, "");
        let publish = |numbers: std::ops::Range<u32>| {
            assert_eq!(gateway.post("/v1/events/lines", &lines(numbers.map(|number| number.to_string()))).status, 200);
        };
        publish(0..count);
        if let Some(id) = last_id.as_deref() {
            let mut events = gateway.subscribe(EARLIEST, &[("Last-Event-ID", id)]);
            assert_eq!(events.next().unwrap().data["reconnected"]["log_changed"], true);
            assert_eq!(events.next().unwrap().data["payload"], "0");
        }
        // Like a browser, keep the last `id` field.
        let id = gateway
            .get(EARLIEST, &[])
            .1
            .lines()
            .filter_map(|line| line.unwrap().strip_prefix("id: ").map(str::to_owned))
            .nth(2 * count as usize - 1);
        publish(100..101);
        let mut events = gateway.subscribe(EARLIEST, &[("Last-Event-ID", id.as_deref().unwrap())]);
        assert_eq!(events.next().unwrap().data["payload"], "100");
        last_id = id;
        engine.drain().assert_balanced();
    }
}

#[test]
fn a_replay_reads_every_stream_and_resumes_in_each() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("streams: [{name: audit, topics: ['orders/audit/#']}]")).start();
    let gateway = Gateway::start(&engine, "");
    let mut last_id = String::new();
    for round in ["1", "2"] {
        for topic in ["orders/audit/new", "orders/new"] {
            assert_eq!(gateway.post(&format!("/v1/events?topic={topic}"), round).status, 200);
        }
        let mut events = gateway.subscribe(EARLIEST, &[("Last-Event-ID", &last_id)]);
        let [first, second] = [(); 2].map(|()| events.next().unwrap());
        assert!(
            first.data["topic"] != second.data["topic"]
                && [&first, &second].iter().all(|it| it.data["payload"] == round)
        );
        last_id = second.id.unwrap();
    }
    assert_eq!(
        gateway.subscribe("/v1/events?filter=orders/%23&start=1:0", &[]).next().unwrap().data,
        json!({"left_out": ["audit"]})
    );
    for query in ["filter=orders/%23&start=earliest", "filter=orders/%23&group=billing"] {
        assert_eq!(super::socket::Socket::open(&gateway, query).next()["subscribed"]["left_out"], json!([]));
    }
    engine.drain().assert_balanced();
}

#[test]
fn a_frozen_engine_closes_subscriptions_and_fails_readiness() {
    let engine = Setup::default().start();
    // With several addresses, the idle timeout is 5 s instead of 30 s.
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    let gateway = Gateway::start_at(&format!("{address},{address}"), "", "", "status: {address: '127.0.0.1:0'}");
    let mut events = gateway.subscribe("/v1/events?filter=a", &[]);
    assert_eq!(gateway.status("/readyz").status, 200);
    kill_process(engine.pid(), Signal::STOP).unwrap();
    // The engine's threads stop one by one, so it may still respond to a first probe.
    let failed = (0..100).map(|_| gateway.status("/readyz")).find(|response| response.status != 200);
    let (readiness, last) = (failed.expect("the gateway stays ready"), events.next());
    kill_process(engine.pid(), Signal::CONT).unwrap();
    assert!(readiness.status == 503 && readiness.body.contains("no response"), "{readiness:?}");
    assert_eq!(last.unwrap().data["error"]["code"], "engine_unreachable");
    eventstream_tests::bridge::wait_until("readiness", || gateway.status("/readyz").status == 200);
    engine.drain().assert_balanced();
}

#[test]
fn a_batch_rejects_only_parameters_that_look_like_event_keys() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "");
    for (name, status) in [("priority", 400), ("Topics", 400), ("prioirty", 400), ("id", 400), ("_", 200), ("sid", 200)]
    {
        let response = gateway.post(&format!("/v1/events/lines?{name}=1"), &lines(std::iter::once(String::new())));
        assert_eq!(response.status, status, "{name}: {response:?}");
    }
    let ended = engine.drain();
    assert_eq!(ended.processed(), 2);
    ended.assert_balanced();
}
