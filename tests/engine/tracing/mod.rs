//! Tests OpenTelemetry tracing of individual events through the pipeline. If the collector is down or hangs, only spans
//! are lost.

mod collector;

use std::io::Write as _;
use std::time::Duration;

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::client::{WAIT_TIMEOUT, connect, publish};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;

use collector::{Behavior, Collector};

fn setup(collector: &Collector) -> Setup {
    Setup::default().config(&format!("tracing: {{endpoint: '{}', events_per_s: 1000}}\n", collector.address()))
}

fn counter(engine: &Engine, name: &str) -> u64 {
    engine.status()["counters"][name].as_u64().unwrap_or(0)
}

fn attribute<'a>(span: &'a Span, key: &str) -> Option<&'a str> {
    let found = span.attributes.iter().find(|attribute| attribute.key == key)?;
    match &found.value.as_ref()?.value {
        Some(Value::StringValue(text)) => Some(text),
        _ => None,
    }
}

/// Publishes one event with an ID.
fn publish_with_id(engine: &Engine, priority: Priority, topic: &str, id: [u8; 16]) {
    let mut bytes = Vec::new();
    encode(&mut bytes, &FrameHeader { id: Some(id), ..FrameHeader::new(priority) }, topic.as_bytes(), b"payload");
    connect(engine.tcp_port()).write_all(&bytes).unwrap();
}

#[test]
fn an_events_trace_has_its_id_and_a_span_for_each_stage() {
    let (collector, dir) = (Collector::start(Behavior::Answers), DataDir::new());
    let engine = setup(&collector).config(&dir.storage("fsync: always")).start();
    let begun = collector::unix_now();
    let id = *b"0123456789abcdef";
    publish_with_id(&engine, Priority::Medium, "orders/new", id);
    let spans = collector.wait_for(5, |span| span.trace_id == id);
    let root = spans.iter().find(|span| span.parent_span_id.is_empty()).expect("a root");
    assert_eq!(attribute(root, "messaging.destination.name"), Some("orders/new"));
    assert_eq!(attribute(root, "eventstream.outcome"), Some("processed"));
    assert_eq!(attribute(root, "messaging.message.id"), Some("30313233343536373839616263646566"));
    let mut at = root.start_time_unix_nano;
    assert!(at >= begun - 1_000_000_000 && root.end_time_unix_nano <= collector::unix_now() + 1_000_000_000);
    for stage in ["dispatch", "queue", "handle", "log"] {
        let span = spans.iter().find(|span| span.name == stage).unwrap_or_else(|| panic!("{stage}: {spans:#?}"));
        assert_eq!((&span.parent_span_id, span.start_time_unix_nano), (&root.span_id, at), "{stage}");
        assert!(span.end_time_unix_nano >= at);
        at = span.end_time_unix_nano;
    }
    assert_eq!(at, root.end_time_unix_nano);

    // A duplicate joins the same trace, with the outcome `duplicate`.
    std::thread::sleep(Duration::from_millis(10));
    publish_with_id(&engine, Priority::Medium, "orders/new", id);
    let is_duplicate = |span: &Span| attribute(span, "eventstream.outcome") == Some("duplicate");
    assert_eq!(collector.wait_for(1, is_duplicate)[0].trace_id, id);
    engine.drain().assert_balanced();
}

#[test]
fn events_of_a_flood_are_sampled_and_the_last_traces_arrive_at_the_end() {
    let collector = Collector::start(Behavior::Answers);
    let engine = setup(&collector).start();
    publish(engine.tcp_port(), Priority::Low, 200_000);
    let ended = engine.drain();
    ended.assert_balanced();
    let roots = collector.wait_for(1, |span| span.parent_span_id.is_empty());
    let ids: std::collections::BTreeSet<_> = roots.iter().map(|span| &span.trace_id).collect();
    assert!(ids.len() == roots.len() && ids.len() < 20_000, "{} traces, {} ids", roots.len(), ids.len());
    assert_eq!(ended.report["counters"]["traces_sent"].as_u64(), Some(roots.len() as u64));
    assert!(ended.report["counters"]["traces_lost"].as_u64().is_none_or(|lost| lost == 0));
}

#[test]
fn a_collector_that_is_down_or_hangs_costs_only_the_traces() {
    for behavior in [Behavior::Refuses, Behavior::Hangs, Behavior::IsDown] {
        let collector = Collector::start(behavior);
        let engine = setup(&collector).start();
        publish(engine.tcp_port(), Priority::Medium, 1000);
        if behavior != Behavior::Hangs {
            engine.wait_until("lost traces", |_| counter(&engine, "traces_lost") > 0);
            assert!(engine.wait_for_log("the collector is not accepting traces", WAIT_TIMEOUT).is_some());
        }
        publish(engine.tcp_port(), Priority::Medium, 100_000);
        let ended = engine.drain();
        ended.assert_balanced();
        assert_eq!(ended.processed(), 101_000, "{behavior:?}");
    }
}

#[test]
fn spans_rejected_in_a_partial_success_count_as_lost() {
    let collector = Collector::start(Behavior::RejectsSpans);
    let engine = setup(&collector).start();
    publish_with_id(&engine, Priority::Medium, "orders/new", [1; 16]);
    engine.wait_until("the lost trace", |_| counter(&engine, "traces_lost") == 1);
    assert!(engine.wait_for_log("quota", WAIT_TIMEOUT).is_some());
    assert_eq!(counter(&engine, "traces_sent"), 0);
    engine.drain().assert_balanced();
}

#[test]
fn nothing_is_sent_before_retry_after_has_passed() {
    let collector = Collector::start(Behavior::Throttles);
    let engine = setup(&collector).start();
    publish_with_id(&engine, Priority::Medium, "orders/new", [1; 16]);
    engine.wait_until("the lost trace", |_| counter(&engine, "traces_lost") == 1);
    publish_with_id(&engine, Priority::Medium, "orders/new", [2; 16]);
    engine.wait_until("both events", |status| status["ledger"]["events"]["accepted"] == 2);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.report["counters"]["traces_lost"], 2);
    assert!(collector.wait_for(0, |span| span.trace_id == [2; 16]).is_empty());
}
