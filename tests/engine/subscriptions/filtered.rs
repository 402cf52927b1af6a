//! Subscriptions with a `where` filter.

use std::io::Write as _;
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_tests::binaries;
use eventstream_tests::bridge::{engine, group, wait_until};
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::subscriber::{Incoming, Subscriber};
use serde_json::{Value, json};

const SUBSCRIBE: &str = "$esc/subscribe";

/// Publishes `{"n": N}` for each number, and then a payload that is not JSON.
fn publish(engine: &Engine, priority: Priority, numbers: std::ops::Range<u64>) {
    let payloads = numbers.map(|number| json!({"n": number}).to_string()).chain(["n".to_owned()]);
    let topic = if priority == Priority::Critical { "a/realtime" } else { "a" };
    let frames: Vec<u8> = payloads.flat_map(|payload| event(priority, topic, payload.as_bytes())).collect();
    connect(engine.tcp_port()).write_all(&frames).unwrap();
}

fn request(filter: &str, mut keys: Value) -> Value {
    (keys["sub"], keys["filter"], keys["where"]) = (1.into(), "a/#".into(), filter.into());
    keys
}

fn number(payload: &[u8]) -> u64 {
    serde_json::from_slice::<Value>(payload).unwrap()["n"].as_u64().unwrap()
}

fn numbers<const N: usize>(consumer: &mut Subscriber) -> [u64; N] {
    [(); N].map(|()| number(&consumer.next_event().unwrap().payload))
}

#[test]
fn every_kind_of_subscription_receives_only_matching_events() {
    const FILTER: &str = "n in {3, 13, 23} or text matches 'x+'";
    let dir = DataDir::new();
    let engine = Setup::default().config(&(dir.storage("") + "topics: [{name: a/realtime, class: realtime}]")).start();
    let subscribe = |keys| Subscriber::subscribed(engine.tcp_port(), request(FILTER, keys));
    publish(&engine, Priority::Low, 0..10);
    let mut replay = subscribe(json!({"start": "earliest"}));
    assert_eq!(numbers(&mut replay), [3]);
    engine.wait_until("the first events", |report| count(report, "/subscriptions/filtered") == 10);
    let mut live = [subscribe(json!({})), subscribe(json!({}))];
    let mut unfiltered = Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "a/#"}));
    // Without a filter, this many consumers would share a reader.
    let named = [("durable", "a"), ("durable", "b"), ("group", "c"), ("group", "d")];
    let mut named = named.map(|(kind, name)| subscribe(json!({kind: name, "start": "earliest"})));
    publish(&engine, Priority::Low, 10..20);
    assert_eq!((numbers(&mut replay), live.each_mut().map(numbers)), ([13], [[13]; 2]));
    assert_eq!(named.each_mut().map(numbers), [[3, 13]; 4]);
    publish(&engine, Priority::Critical, 20..30);
    assert_eq!(live.each_mut().map(numbers), [[23]; 2]);
    (0..22).for_each(|_| _ = unfiltered.next_event().unwrap());
    engine.wait_until("all filtered events", |report| count(report, "/subscriptions/filtered") == 7 * 20);
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!((exited.count("/subscriptions/matched"), exited.count("/subscriptions/filtered")), (7 * 2 + 22, 7 * 20));
}

#[test]
fn a_group_keeps_its_filter_and_its_position_advances_without_matches() {
    let dir = DataDir::new();
    let member = |filter| request(filter, json!({"group": "g", "max_in_flight": 1}));
    let first = engine(&dir);
    let mut consumer = Subscriber::subscribed(first.tcp_port(), member("n == 0"));
    let mut resuming =
        Subscriber::subscribed(first.tcp_port(), request("x", json!({"start": "earliest", "resume": {}})));
    publish(&first, Priority::Low, 0..10_000);
    assert_eq!(number(&consumer.take(1, 1)[0].payload), 0);
    wait_until("the group's position", || group(&first)["position"]["offset"] == 10_001);
    while !matches!(resuming.try_receive().unwrap(), Incoming::Control(topic, at) if topic == "$esc/position" && at["offset"] == 10_001)
    {
    }
    first.drain().assert_balanced();

    let second = engine(&dir);
    assert_eq!([&group(&second)["where"], &group(&second)["lag"]], [&json!("n == 0"), &json!(0)]);
    assert!(second.ask(&["subscriptions", "list"]).contains("a/# where n == 0"));
    let mut consumer = Subscriber::connect(second.tcp_port());
    for other in [member("n == 1"), json!({"sub": 1, "filter": "a/#", "group": "g"})] {
        let refusal = consumer.request(SUBSCRIBE, &other).unwrap_err();
        assert!(refusal["code"] == "group_mismatch" && refusal.to_string().contains("n == 0"), "{refusal}");
    }
    consumer.request(SUBSCRIBE, member("n == 0")).unwrap();
    publish(&second, Priority::Low, 5..9);
    publish(&second, Priority::Low, 0..1);
    assert_eq!(numbers(&mut consumer), [0]);
    second.drain().assert_balanced();
}

#[test]
fn invalid_and_excess_filters_are_refused_in_request_order() {
    let engine = Setup::default().start();
    let mut consumer = Subscriber::connect(engine.tcp_port());
    for (filter, advice) in [
        ("n = 1", "where: column 3: unknown operator `=`; did you mean `==`?"),
        ("severity < warnin", "column 12: expected a number"),
        ("n matches '(a|b)*a(a|b){200}'", "column 11: the regular expression needs more than"),
        (&"n".repeat(4097), "the limit is 4096"),
    ] {
        let refusal = consumer.request(SUBSCRIBE, request(filter, json!({}))).unwrap_err();
        assert!(refusal["code"] == "bad_where" && refusal["message"].as_str().unwrap().contains(advice), "{refusal}");
    }
    for sub in 0..33 {
        let filter = if sub % 2 == 0 { "n matches 'a'" } else { "n" };
        consumer.ask(SUBSCRIBE, &json!({"sub": sub, "filter": "a", "where": filter}).to_string());
    }
    consumer.ask("$esc/unsubscribe", &json!({"sub": 0}).to_string());
    for sub in (0..33).chain([0]) {
        let Incoming::Control(_, response) = consumer.try_receive().unwrap() else { panic!("expected a response") };
        assert_eq!((&response["sub"], response["code"] == "too_many_subscriptions"), (&json!(sub), sub == 32));
    }
    consumer.request(SUBSCRIBE, json!({"sub": 32, "filter": "a", "where": "é".repeat(2048)})).unwrap();
    engine.drain().assert_balanced();
}

/// Returns a filter that compares each key of a [`large_event`] with many field names.
fn costly_filter() -> String {
    Vec::from_iter((0..63).map(|field| format!("b{field}"))).join(" or ")
}

fn large_event(priority: Priority, last_key: &str) -> Vec<u8> {
    event(priority, "a", format!("{{{}\"{last_key}\":1}}", "\"a\":1,".repeat(10_000)).as_bytes())
}

#[test]
fn costly_filters_miss_no_logged_events() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let mut consumers = [json!({}), json!({"durable": "d"})]
        .map(|keys| Subscriber::subscribed(engine.tcp_port(), request(&costly_filter(), keys)));
    let frames = [large_event(Priority::Low, "n").repeat(19), large_event(Priority::Low, "b0")].concat();
    connect(engine.tcp_port()).write_all(&frames.repeat(3)).unwrap();
    for consumer in &mut consumers {
        assert_eq!([(); 3].map(|()| consumer.next_event().unwrap().offset), [19, 39, 59]);
    }
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.count("/subscriptions/filtered"), 2 * 57);
}

#[test]
fn costly_filters_lose_live_events_and_other_subscribers_do_not() {
    let engine = Setup::default().start();
    let mut costly = Subscriber::connect(engine.tcp_port());
    for sub in 0..32 {
        costly.request(SUBSCRIBE, json!({"sub": sub, "filter": "a", "where": costly_filter()})).unwrap();
    }
    let mut cheap = Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "b", "where": "n"}));
    let mut unfiltered = Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "a"}));
    let large = large_event(Priority::Critical, "n");
    let frames = [large, event(Priority::Critical, "b", br#"{"n":1}"#)].concat();
    let mut publisher = connect(engine.tcp_port());
    let notice = (0..10_000).find_map(|_| {
        publisher.write_all(&frames).unwrap();
        assert!(
            [&mut cheap, &mut unfiltered]
                .into_iter()
                .all(|other| matches!(other.try_receive(), Ok(Incoming::Event(_))))
        );
        costly.received_within(std::time::Duration::from_micros(1))
    });
    assert!(matches!(&notice, Some(Incoming::Control(_, dropped)) if dropped["at_most"] == true), "{notice:?}");
    let exited = engine.drain();
    exited.assert_balanced();
    let withheld = exited.count("/subscriptions/filtered") + exited.count("/subscriptions/dropped/filter_time");
    assert_eq!(withheld, 32 * exited.processed() / 2);
}

#[test]
fn tail_takes_a_filter() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(&engine, Priority::Low, 0..10);
    let tail = |filter| {
        let mut command = Command::new(binaries::engine());
        command.args(["tail", "a", "--start=earliest", "-n2", "--payload", "--timeout=30", "--where", filter]);
        command.arg(format!("--address=127.0.0.1:{}", engine.tcp_port())).output().unwrap()
    };
    assert_eq!(String::from_utf8(tail("n > 7").stdout).unwrap(), "{\"n\":8}\n{\"n\":9}\n");
    let invalid = tail("severity < warnin");
    assert!(String::from_utf8_lossy(&invalid.stderr).contains("did you mean `warning`?"), "{invalid:?}");
    assert_eq!(invalid.status.code(), Some(2));
    engine.drain().assert_balanced();
}
