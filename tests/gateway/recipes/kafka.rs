//! The recipes that send syslog and flows to Kafka.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use eventstream_tests::bridge::wait_until;
use eventstream_tests::recipe::Recipe;
use eventstream_tools::devices::{Flows, Generator, Traffic};
use rdkafka::Message as _;
use serde_json::{Value, json};

use crate::bridges::brokers::Brokers;

/// Number of partitions in a topic that the mock cluster creates automatically.
const PARTITIONS: i32 = 4;

/// Returns the timestamps and values of a topic's records.
fn read(brokers: &Brokers, topic: &str, count: u64) -> Vec<(i64, Value)> {
    let (consumer, mut records) = (brokers.consumer_of([topic.to_owned()], PARTITIONS), Vec::new());
    wait_until("the records", || {
        while let Some(Ok(record)) = consumer.poll(Duration::from_millis(10)) {
            let value = serde_json::from_slice(record.payload().unwrap()).unwrap();
            records.push((record.timestamp().to_millis().unwrap(), value));
        }
        records.len() as u64 == count
    });
    records
}

#[test]
fn syslog_to_kafka() {
    let (brokers, recipe) = (Brokers::start(0), Recipe::install("syslog-to-kafka"));
    let engine = recipe.replace("127.0.0.1:9092", &brokers.addresses).engine().start();
    let gateway = recipe.gateway(&engine);
    let sent_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
    recipe.send(514, b"<187>1 2026-03-14T09:26:53.5Z sw1 ifmgr 7 - - link down");
    recipe.send(514, b"<14>no header");
    wait_until("the records", || gateway.metric_of("kafka", "events_delivered_total") == 2);
    let syslog =
        json!({"appname": "ifmgr", "procid": "7", "severity": {"code": 3}, "facility": {"code": 23, "name": "local7"}});
    let expected = json!({
        "@timestamp": "2026-03-14T09:26:53.500000+00:00", "message": "link down", "source": {"ip": "127.0.0.1"},
        "host": {"name": "sw1"}, "log": {"level": "err", "syslog": syslog}, "event": {"dataset": "network.syslog"},
        "labels": {"site": "headquarters"},
    });
    let (timestamp_ms, record) = read(&brokers, "syslog-err", 1).remove(0);
    assert_eq!(record, expected);
    assert!(timestamp_ms >= sent_ms - 60_000, "Kafka's timestamp {timestamp_ms} is not the arrival time");
    assert_eq!(read(&brokers, "syslog-info", 1)[0].1["host"]["name"], "127.0.0.1");
    engine.drain().assert_balanced();
}

#[test]
fn flows_to_kafka() {
    let (brokers, recipe) = (Brokers::start(0), Recipe::install("flows-to-kafka"));
    let engine = recipe.replace("127.0.0.1:9092", &brokers.addresses).engine().start();
    let (gateway, mut routers) = (recipe.gateway(&engine), Generator::new(Traffic::Flows(Flows::default()), 1));
    let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64;
    (0..20).for_each(|_| recipe.send(2055, routers.next(now_ns).0));
    let sent = routers.totals();
    wait_until("the flows", || gateway.metric_of("kafka", "events_delivered_total") == sent.records);
    let records = read(&brokers, "flows", sent.records);
    assert!(sent.records > 0);
    assert_eq!(records.iter().map(|(_, flow)| flow["octets"].as_u64().unwrap()).sum::<u64>(), sent.flow_bytes);
    for (_, flow) in &records {
        assert!(flow["time_received"].as_str().is_some_and(|time| time.ends_with('Z')), "{flow}");
        let mut names: Vec<_> = flow.as_object().unwrap().keys().collect();
        names.sort();
        assert_eq!(
            names,
            [
                "dport",
                "dst_ip",
                "octets",
                "proto",
                "sampler_address",
                "sport",
                "src_ip",
                "time_flow_end",
                "time_received"
            ]
        );
    }
    engine.drain().assert_balanced();
}
