//! Payload fields in record keys, names and labels.

use std::time::Duration;

use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{Gateway, engine, publish_to, wait_until};
use eventstream_tests::data_directory::DataDir;
use rdkafka::Message as _;
use serde_json::{Value, json};

use super::brokers::Brokers;

/// Returns events whose payloads end with a NUL, as those of many senders do.
fn events(payloads: impl IntoIterator<Item = Value>) -> impl Iterator<Item = (String, Vec<u8>)> {
    payloads.into_iter().map(|payload| ("orders/all".to_owned(), format!("{payload}\0").into()))
}

#[test]
fn kafka_topics_and_keys_use_fields() {
    let (brokers, dir) = (Brokers::start(2), DataDir::new());
    let (engine, consumer) = (engine(&dir), brokers.consumer(2));
    publish_to(&engine, events([json!({"shard": 0, "user": {"name": "a/b"}}), json!({"shard": 1})]));
    let options = "topic: '{1}.{payload.shard}', key: '{payload.user.name}'";
    let _gateway = Gateway::start(&engine, "", &format!("kafka: {{brokers: '{}', {options}}}", brokers.addresses));
    let mut records = Vec::new();
    wait_until("both records", || {
        let record = consumer.poll(Duration::from_millis(10)).and_then(Result::ok);
        records.extend(record.map(|record| (record.topic().to_owned(), record.key().map(<[u8]>::to_vec))));
        records.len() == 2
    });
    records.sort();
    assert_eq!(records, [("orders.0".to_owned(), Some(b"a/b".to_vec())), ("orders.1".to_owned(), None)]);
    engine.drain().assert_balanced();
}

#[test]
fn loki_labels_use_a_limited_number_of_field_values() {
    let (dir, server) = (DataDir::new(), Server::new());
    let engine = engine(&dir);
    publish_to(&engine, events(["a", "b\"", "c", "d", "a"].map(|app| json!({"app": app}))));
    let target = format!("http: {{url: '{}', format: loki, labels: {{app: '{{payload.app}}'}}}}", server.url());
    let server = server.answer(|_| Reply { status: 204, body: String::new() });
    let gateway = Gateway::start(&engine, "max_field_values: 2", &target);
    wait_until("all events", || gateway.metric("events_delivered_total") == 5);
    let pushes = server.requests().into_iter().map(|request| serde_json::from_str::<Value>(&request.body).unwrap());
    let streams = pushes.flat_map(|push| push["streams"].as_array().unwrap().clone());
    let labels: std::collections::BTreeSet<_> =
        streams.map(|stream| stream["stream"]["app"].as_str().unwrap().to_owned()).collect();
    assert!(labels.iter().eq(["a", "b\"", "other"]), "{labels:?}");
    assert_eq!(gateway.metric("events_over_value_limit_total"), 2);
    engine.drain().assert_balanced();
}

#[test]
fn a_missing_index_holds_only_the_events_with_its_field_value() {
    let (dir, server) = (DataDir::new(), Server::new());
    let engine = engine(&dir);
    publish_to(&engine, events((0..200).map(|number| json!({"app": if number % 2 == 0 { "Known" } else { "new" }}))));
    let target = format!("http: {{url: '{}', format: elasticsearch, index: 'logs-{{payload.app}}'}}", server.url());
    server.listen(|request| {
        let item = |action: &str| json!({"create": {"status": if action.contains("logs-known") { 201 } else { 404 }}});
        let items: Vec<_> = request.body.lines().step_by(2).map(item).collect();
        Reply { status: 200, body: json!({"errors": true, "items": items}).to_string() }
    });
    let gateway = Gateway::start(&engine, "max_in_flight: 20", &target);
    wait_until("the events of the other index", || gateway.metric("events_delivered_total") == 100);
    assert_eq!(gateway.metric("events_rejected_total"), 0);
    engine.drain().assert_balanced();
}
