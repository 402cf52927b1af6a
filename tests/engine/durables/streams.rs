//! Stream selection for durable subscriptions.

use std::collections::BTreeSet;
use std::process::Command;

use eventstream_support::process::capture;
use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::subscriber::Subscriber;
use serde_json::{Value, json};

use super::{LIMITS, publish};

const STREAMS: &str =
    "segment_bytes: 1048576, streams: [{name: orders, topics: ['orders/#']}, {name: pay, topics: ['pay/#', '+/paid']}]";

fn start(dir: &DataDir) -> Engine {
    Setup::default().config(&(dir.storage(STREAMS) + LIMITS)).start()
}

fn asked(filter: &str, name: &str) -> Value {
    json!({"sub": 1, "filter": filter, "durable": name, "start": "earliest"})
}

#[test]
fn a_new_subscription_reads_every_stream_that_stores_its_topics_and_keeps_its_positions() {
    let dir = DataDir::new();
    let cases = [
        ("orders/#", "orders", &["orders"][..]),
        ("other/#", "default", &["other"]),
        ("+/new", "default", &["orders", "other", "pay"]),
    ];
    for round in ["1", "2"] {
        let engine = start(&dir);
        ["orders/new", "other/new", "pay/new"].iter().for_each(|topic| publish(&engine, topic, &[round.as_bytes()]));
        for (filter, stream, topics) in cases {
            let mut consumer = Subscriber::connect(engine.tcp_port());
            let answer =
                consumer.request("$esc/subscribe", asked(filter, &filter.replace(['/', '+', '#'], "-"))).unwrap();
            assert_eq!((&answer["stream"], &answer["left_out"]), (&json!(stream), &Value::Null), "{filter}");
            let events =
                BTreeSet::from_iter(consumer.take(1, topics.len()).into_iter().map(|it| (it.topic, it.payload)));
            assert_eq!(events, topics.iter().map(|topic| (format!("{topic}/new"), round.into())).collect());
            consumer.unsubscribe(1);
        }
        engine.drain().assert_balanced();
    }
}

#[test]
fn tail_and_export_read_all_streams_unless_one_is_named() {
    let dir = DataDir::new();
    let engine = start(&dir);
    ["orders", "pay", "other"].iter().for_each(|name| publish(&engine, &format!("{name}/new"), &[name.as_bytes()]));
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    let lines = |words: String| {
        let output = capture(Command::new(binaries::engine()).args(words.split(' '))).unwrap();
        BTreeSet::from_iter(output.lines().map(str::to_owned))
    };
    let tail = |more| lines(format!("tail +/new --address {address} --start earliest --timeout 20 -p {more}"));
    assert!(tail("--group g --stream pay -n 1").iter().eq(["pay"]));
    assert!(tail("--durable all -n 3").iter().eq(["orders", "other", "pay"]));
    let export = |more| lines(format!("log export --directory {}{more}", dir.path().display())).len();
    assert_eq!(["", " --stream pay"].map(export), [3, 1]);
    engine.drain().assert_balanced();
}
