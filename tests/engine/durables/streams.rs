//! Stream selection for durable subscriptions.

use eventstream_support::process::capture;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::subscriber::Subscriber;
use serde_json::{Value, json};

use super::{LIMITS, publish};

const STREAMS: &str = "segment_bytes: 1048576, streams: [{name: orders, topics: ['orders/#']}, {name: pay, topics: ['pay/#', 'orders/paid']}]";

fn start(dir: &DataDir) -> Engine {
    Setup::default().config(&(dir.storage(STREAMS) + LIMITS)).start()
}

fn asked(filter: &str, name: &str) -> Value {
    json!({"sub": 1, "filter": filter, "durable": name, "start": "earliest"})
}

#[test]
fn a_new_subscription_reads_the_stream_that_stores_its_topics() {
    let dir = DataDir::new();
    let engine = start(&dir);
    publish(&engine, "orders/new", &[b"order"]);
    publish(&engine, "other/new", &[b"other"]);
    for (filter, stream, left_out, first) in [
        ("orders/#", "orders", json!(null), &b"order"[..]),
        ("other/#", "default", json!(null), b"other"),
        ("+/new", "default", json!(["orders", "pay"]), b"other"),
    ] {
        let mut consumer = Subscriber::connect(engine.tcp_port());
        let name = filter.replace(['/', '+', '#'], "-");
        let answer = consumer.request("$esc/subscribe", asked(filter, &name)).unwrap();
        assert_eq!((&answer["stream"], &answer["left_out"]), (&json!(stream), &left_out), "{filter}");
        assert_eq!(consumer.take(1, 1)[0].payload, first, "{filter}");
        // Unsubscribe explicitly. The engine is slow to notice a closed connection, and the subscription is in use
        // until then.
        consumer.unsubscribe(1);
        drop(consumer);
        // An existing subscription is found by its name, regardless of the current streams.
        Subscriber::subscribed(engine.tcp_port(), asked(filter, &name));
    }
    engine.drain().assert_balanced();
}

#[test]
fn tail_reads_a_durable_name_from_its_own_stream_and_names_those_left_out() {
    let dir = DataDir::new();
    let engine = start(&dir);
    publish(&engine, "orders/new", &[b"order"]);
    publish(&engine, "pay/new", &[b"payment"]);
    publish(&engine, "other/new", &[b"other"]);
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    let tail = |more: &[&str]| {
        let mut command = std::process::Command::new(eventstream_tests::binaries::engine());
        command
            .args(["tail", "--address", &address, "--start", "earliest", "-n", "1", "--timeout", "20", "-p"])
            .args(more);
        command
    };
    assert_eq!(capture(&mut tail(&["--durable", "d", "orders/#"])).unwrap().trim(), "order");
    assert_eq!(capture(&mut tail(&["--group", "g", "--stream", "pay", "+/new"])).unwrap().trim(), "payment");
    let output = tail(&["--durable", "all", "+/new"]).output().unwrap();
    let reported = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.stdout, b"other\n");
    assert!(reported.contains("stream default only") && reported.contains("orders, pay"), "{reported}");
    engine.drain().assert_balanced();
}
