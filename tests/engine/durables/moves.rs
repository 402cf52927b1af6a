//! Consumers follow their topics to other streams.

use std::collections::HashSet;
use std::time::Duration;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::subscriber::{Delivered, Subscriber};
use serde_json::{Value, json};

use super::{LIMITS, publish};

const ALL: &str = "{name: orders, topics: ['orders/#']}";
const EU: &str = "{name: eu, topics: [orders/eu]}";

pub(super) fn start(dir: &DataDir, streams: &str) -> Engine {
    Setup::default().config(&(dir.storage(&format!("segment_bytes: 1048576, streams: [{streams}]")) + LIMITS)).start()
}

fn restart(engine: Engine, dir: &DataDir, streams: &str) -> Engine {
    engine.drain().assert_balanced();
    start(dir, streams)
}

fn join(engine: &Engine, stream: Option<&str>) -> Subscriber {
    let request = json!({"sub": 1, "filter": "orders/#", "group": "g", "max_in_flight": 2, "stream": stream});
    Subscriber::subscribed(engine.tcp_port(), request)
}

fn listed(engine: &Engine) -> Value {
    serde_json::from_str::<Value>(&engine.ask(&["subscriptions", "list", "--json"])).unwrap()[0].take()
}

fn text(events: &[Delivered]) -> String {
    events.iter().map(|event| String::from_utf8_lossy(&event.payload)).collect()
}

#[test]
fn an_absent_group_receives_the_events_of_several_moves_in_order() {
    let dir = DataDir::new();
    let mut engine = start(&dir, "");
    publish(&engine, "orders/eu", &[b"done"]);
    let mut member = join(&engine, None);
    member.take(1, 1);
    member.unsubscribe(1);
    for (payload, streams) in [(b"a", ALL), (b"b", ""), (b"c", "{name: sales, topics: ['orders/#']}")] {
        publish(&engine, "orders/eu", &[payload, payload]);
        engine = restart(engine, &dir, streams);
    }
    publish(&engine, "other", &[b"no lag"]);
    publish(&engine, "orders/eu", &[b"d"]);
    assert_eq!(listed(&engine)["lag"], 7);
    let events = join(&engine, None).take(1, 7);
    assert_eq!(text(&events), "aabbccd");
    assert_eq!(events.iter().map(|event| event.offset).collect::<HashSet<_>>().len(), 7);
    engine.wait_until("the acks", |_| listed(&engine)["lag"] == 0);

    let engine = restart(engine, &dir, "");
    publish(&engine, "orders/eu", &[b"e"]);
    assert_eq!(listed(&engine)["lag"], 1);
    assert_eq!(text(&join(&engine, None).take(1, 1)), "e");
    engine.drain().assert_balanced();
}

#[test]
fn a_split_group_shares_its_limit_and_keeps_its_topics_and_positions() {
    let (dir, both) = (DataDir::new(), "{name: far, topics: [orders/asia, orders/eu]}");
    let engine = start(&dir, "{name: far, topics: [orders/asia]}");
    join(&engine, Some("default")).unsubscribe(1);
    let engine = restart(engine, &dir, both);
    publish(&engine, "orders/asia", &[b"left out"]);
    publish(&engine, "orders/eu", &[b"a", b"b"]);
    let mut member = join(&engine, None);
    let held = [member.next_event().unwrap(), member.next_event().unwrap()];
    publish(&engine, "orders/us", &[b"c"]);
    assert!(text(&held) == "ab" && member.is_silent(Duration::from_millis(50)));
    // Gateways read ahead like this.
    let after = json!({"epoch": held[0].epoch, "offset": held[0].offset + 1});
    let mut ahead = Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "orders/#", "start": after}));
    assert_eq!(ahead.next_event().unwrap().offset, held[1].offset);
    member.ack(1, &[held[0].offset]).unwrap();
    assert_eq!(text(&member.take(1, 1)), "c");
    member.unsubscribe(1);
    drop((member, ahead));

    let engine = restart(engine, &dir, both);
    let again = join(&engine, None).next_event().unwrap();
    assert_eq!((again.epoch, again.offset, again.delivery), (held[1].epoch, held[1].offset, 2));

    // With only one stream, no topic is left out.
    let engine = restart(engine, &dir, "");
    publish(&engine, "orders/asia", &[b"d"]);
    assert_eq!(text(&join(&engine, None).take(1, 2)), "bd");
    engine.drain().assert_balanced();
}

#[test]
fn a_removed_stream_that_ends_with_other_topics_does_not_hold_up_the_next() {
    let dir = DataDir::new();
    let engine = start(&dir, "{name: shop, topics: ['orders/#', pay]}");
    join(&engine, Some("shop")).unsubscribe(1);
    publish(&engine, "pay", &[b"other"]);
    engine.drain().assert_balanced();
    // Older versions write neither this file nor the layouts, which are the first record.
    std::fs::remove_file(dir.path().join("retention")).unwrap();
    let positions = dir.path().join("subscriptions/positions");
    let name = std::fs::read_to_string(&positions).unwrap().split_inclusive('\n').nth(2).unwrap().to_owned();
    std::fs::write(positions, eventstream_storage::checked_line::encode(&json!({"format": 2, "names": 1})) + &name)
        .unwrap();
    let engine = start(&dir, "");
    publish(&engine, "orders/eu", &[b"a"]);
    assert_eq!(text(&join(&engine, Some("shop")).take(1, 1)), "a");
    engine.drain().assert_balanced();
}

#[test]
fn subscriptions_to_one_stream_are_reported_and_others_resume_in_the_new_one() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    join(&engine, Some("default")).unsubscribe(1);
    let engine = restart(engine, &dir, EU);
    publish(&engine, "orders/eu", &[b"a", b"b"]);
    join(&engine, Some("default")).unsubscribe(1);
    assert_eq!(json!([listed(&engine)["unread_streams"], listed(&engine)["lag"]]), json!([["eu"], 2]));
    Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "#", "stream": "default"}));
    let resumed = json!({"sub": 1, "filter": "#", "start": "latest", "resume": {"default": [1, 0]}});
    assert_eq!(Subscriber::subscribed(engine.tcp_port(), resumed).next_event().unwrap().payload, b"a");
    assert_eq!(text(&join(&engine, None).take(1, 2)), "ab");
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.report["counters"]["subscriptions_missing_moved_topics"], 1);
}

#[test]
fn a_group_receives_the_events_of_a_run_that_could_not_save_its_streams() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    join(&engine, None).unsubscribe(1);
    engine.drain().assert_balanced();
    // A run's first save goes through a file with this name.
    let obstacle = dir.path().join("subscriptions/positions.new");
    std::fs::create_dir(&obstacle).unwrap();
    let engine = start(&dir, ALL);
    publish(&engine, "orders/eu", &[b"a"]);
    engine.kill();
    std::fs::remove_dir(obstacle).unwrap();
    let engine = start(&dir, "");
    publish(&engine, "orders/eu", &[b"b"]);
    assert_eq!(text(&join(&engine, None).take(1, 2)), "ab");
    engine.drain().assert_balanced();
}

#[test]
fn a_new_name_has_the_earlier_events_as_lag_unless_it_chooses_a_stream() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    publish(&engine, "orders/eu", &[b"a", b"b"]);
    let engine = restart(engine, &dir, ALL);
    publish(&engine, "orders/eu", &[b"c"]);
    for (name, filter, stream, left_out, expected) in [
        ("a", "orders/#", None, json!(null), ""),
        ("b", "orders/#", Some("orders"), json!(["default"]), "c"),
        ("c", "orders/us", Some("orders"), json!(null), ""),
    ] {
        let request =
            json!({"sub": 1, "filter": filter, "group": name, "start": "earliest", "stream": stream, "hold_ms": 9});
        let mut member = Subscriber::connect(engine.tcp_port());
        let response = member.request("$esc/subscribe", &request).unwrap();
        assert_eq!((&response["stream"], &response["left_out"]), (&json!("orders"), &left_out), "{name}");
        assert_eq!(text(&member.take(1, expected.len())), expected);
        assert!(name != "a" || listed(&engine)["hold_ms"] == 9);
    }
    assert_eq!(listed(&engine)["lag"], 3);
    engine.drain().assert_balanced();
}
