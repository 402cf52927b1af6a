//! Tests with many durable subscriptions on one stream, and with many subscription requests.

use std::collections::BTreeMap;
use std::io::Write as _;

use eventstream_core::frame::Priority;
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::subscriber::{Incoming, Subscriber};
use serde_json::{Value, json};

const TOPICS: u64 = 8;
const EVENTS: u64 = 8000;

/// Subscriptions at the same offset share a log reader. Subscriptions with a low in-flight limit repeatedly fall behind
/// the shared reader and rejoin it. The test spans several segments.
#[test]
fn each_of_many_subscriptions_gets_its_events_once_and_in_order() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("segment_bytes: 2097152")).start();
    let (mut publisher, mut subscriber) = (connect(engine.tcp_port()), Subscriber::connect(engine.tcp_port()));
    // Subscriptions 1 to 8 match one topic each, and the next two match all topics.
    let wants = |sub: u32, number: u64| u64::from(sub) > TOPICS || u64::from(sub) == number % TOPICS + 1;
    let in_flight_limits = [3, 1000, 7, 1000, 50, 1000, 1000, 1000, 1000, 64];
    for (sub, room) in (1..).zip(in_flight_limits) {
        let filter = if sub > TOPICS { "a/+".to_owned() } else { format!("a/{sub}") };
        let request = json!({"sub": sub, "filter": filter, "durable": format!("name-{sub}"), "max_in_flight": room});
        subscriber.subscribe(&request.to_string());
    }
    subscriber.subscribe(r#"{"sub": 11, "filter": "a/+", "durable": "other-class", "classes": ["batch"]}"#);
    let mut got = BTreeMap::<u32, Vec<u64>>::new();
    for numbers in (0..EVENTS).collect::<Vec<_>>().chunks(500) {
        for number in numbers {
            let (topic, payload) = (format!("a/{}", number % TOPICS + 1), number.to_be_bytes().repeat(100));
            publisher.write_all(&event(Priority::Medium, &topic, &payload)).unwrap();
        }
        for _ in 0..3 * numbers.len() {
            let event = subscriber.event();
            got.entry(event.sub).or_default().push(event.number());
            subscriber.done(&[(event.sub, vec![event.offset])].into());
        }
    }
    let expected = (1..=10).map(|sub| (sub, (0..EVENTS).filter(|number| wants(sub, *number)).collect()));
    assert!(got == expected.collect(), "{:?}", got.iter().map(|(sub, all)| (sub, all.len())).collect::<Vec<_>>());
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), EVENTS);
}

/// Far more requests arrive than the delivery thread's queue holds, while new subscriptions wait for the disk.
#[test]
fn requests_wait_when_the_queue_is_full() {
    const NAMES: u32 = 300;
    const REQUESTS: usize = 50_000;
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("")).start();
    let request = |topic, payload: Value| event(Priority::Medium, topic, payload.to_string().as_bytes());
    let names = |client: u32| {
        let subscribe = |sub| json!({"sub": sub, "filter": "a", "group": format!("group-{client}-{sub}")});
        (1..=NAMES / 2).flat_map(|sub| request("$esc/subscribe", subscribe(sub))).collect()
    };
    let ask = |client| {
        let working = request("$esc/working", json!({"sub": 1, "offset": 0})).repeat(REQUESTS);
        let mut subscriber = Subscriber::connect(engine.tcp_port());
        subscriber.send(&[names(client), working, request("$esc/unsubscribe", json!({"sub": 1}))].concat());
        for sub in (1..=NAMES / 2).chain([1]) {
            let answer = subscriber.receive();
            let is_ok = matches!(&answer, Some(Incoming::Control(topic, reported)) if topic == "$esc/ok" && reported["sub"] == sub);
            assert!(is_ok, "{sub}: {answer:?}");
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| ask(1));
        ask(2);
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.report["counters"]["tcp_frames_control"], NAMES as usize + 2 * (REQUESTS + 1));
}
