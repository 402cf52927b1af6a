//! Ownership, listing and deletion of durable subscriptions.

use eventstream_tests::bridge::wait_until;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::subscriber::{Incoming, Subscriber};
use serde_json::{Value, json};

use super::{LIMITS, publish, start};

fn durable(sub: u32) -> Value {
    json!({"sub": sub, "filter": "a/+", "durable": "books", "start": "earliest"})
}

fn listed(engine: &Engine) -> Vec<Value> {
    serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).expect("a list")
}

#[test]
fn a_durable_subscription_has_one_owner_and_one_definition() {
    let dir = DataDir::new();
    let engine = start(&dir, "subscriptions: {names: 2}\n");
    let port = engine.tcp_port();
    let mut owner = Subscriber::subscribed(port, durable(1));
    let mut other = Subscriber::connect(port);
    let mut refused = |more: Value| {
        let mut asked = durable(7);
        more.as_object().expect("an object").iter().for_each(|(key, value)| asked[key] = value.clone());
        other.refusal("$esc/subscribe", &asked)
    };
    assert_eq!(refused(json!({})), "durable_in_use");
    assert_eq!(refused(json!({"filter": "a/b"})), "durable_mismatch");
    assert_eq!(refused(json!({"classes": ["batch"]})), "durable_mismatch");
    assert_eq!(refused(json!({"stream": "other"})), "no_such_stream");
    assert_eq!(refused(json!({"durable": "late", "start": {"epoch": 900, "offset": 1}})), "truncated");
    // A group with the same name is a separate subscription, and reaches the limit of two.
    let mut member = Subscriber::subscribed(port, json!({"sub": 1, "filter": "a/+", "group": "books"}));
    assert_eq!(refused(json!({"durable": "third"})), "too_many_names");
    let error = json!({"sub": 3, "filter": "b", "group": "books"});
    assert_eq!(member.refusal("$esc/subscribe", &error), "group_mismatch");
    publish(&engine, "a/b", &[b"1", b"2"]);
    assert_eq!(owner.take(1, 2)[1].payload, b"2");
    let count = owner.request("$esc/count", json!({"sub": 1})).unwrap();
    assert_eq!(count, json!({"sub": 1, "delivered": 2, "dropped": 0, "waiting": 0}));
    owner.unsubscribe(1);
    assert_eq!(owner.refusal("$esc/unsubscribe", json!({"sub": 1})), "no_such_sub");
    // The subscription is now free, and resumes from its position.
    other.request("$esc/subscribe", durable(7)).unwrap();
    publish(&engine, "a/b", &[b"3"]);
    assert_eq!(other.take(7, 1)[0].payload, b"3");
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.report["counters"]["subscription_names_refused"], 1);
}

#[test]
fn subscriptions_are_listed_persisted_and_deleted() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    publish(&engine, "a/b", &[b"1", b"2", b"3"]);
    let mut owner = Subscriber::subscribed(engine.tcp_port(), durable(1));
    let events: Vec<_> = (0..3).map(|_| owner.next_event().unwrap()).collect();
    owner.ack(1, &[events[0].offset, events[2].offset]).unwrap();
    owner.request("$esc/count", json!({"sub": 1})).unwrap();
    let name = &listed(&engine)[0];
    let shown = ["kind", "name", "filter", "stream", "members", "in_flight"].map(|key| name[key].clone());
    assert_eq!(shown, [json!("durable"), json!("books"), json!("a/+"), json!("default"), json!(1), json!(1)]);
    assert_eq!((&name["position"]["offset"], &name["lag"]), (&json!(events[1].offset), &json!(2)));
    drop(owner);
    engine.drain().assert_balanced();

    let engine = start(&dir, "");
    assert_eq!(listed(&engine)[0]["position"]["offset"], json!(events[1].offset));
    // `start` applies only to a new subscription.
    let mut owner = Subscriber::subscribed(engine.tcp_port(), {
        let mut asked = durable(1);
        asked["start"] = json!("live");
        asked
    });
    publish(&engine, "a/b", &[b"4"]);
    let got = owner.take(1, 2);
    assert_eq!((&got[0].payload[..], got[0].delivery, &got[1].payload[..]), (&b"2"[..], 2, &b"4"[..]));
    owner.unsubscribe(1);
    assert!(engine.ask(&["subscriptions", "list"]).contains("durable  books"), "{:?}", listed(&engine));
    assert_eq!(engine.ask(&["subscriptions", "delete", "books"]).trim(), "durable books deleted");
    assert_eq!(listed(&engine), [] as [Value; 0]);
    // A deleted subscription starts over.
    owner.request("$esc/subscribe", durable(1)).unwrap();
    assert_eq!(owner.take(1, 1)[0].payload, b"1");
    engine.drain().assert_balanced();
}

#[test]
fn acknowledgements_just_before_a_half_close_are_applied() {
    // The delivery agent needs several duty cycles for that many requests, and meanwhile writes to the closed socket.
    const COUNT: usize = 1000;
    const ROUNDS: usize = 5;
    let dir = DataDir::new();
    let engine = start(&dir, "");
    publish(&engine, "a/b", &[&b"1"[..]; (ROUNDS + 1) * COUNT]);
    for round in 1..=ROUNDS {
        let mut owner = Subscriber::subscribed(engine.tcp_port(), durable(1));
        let events = owner.take(1, COUNT);
        owner.finish(1, events.iter().map(|event| event.offset));
        wait_until("the owner to leave", || listed(&engine)[0]["members"] == 0);
        assert_eq!(listed(&engine)[0]["position"]["offset"], round * COUNT);
    }
    engine.drain().assert_balanced();
}

#[test]
fn deleted_records_are_reported_as_a_gap() {
    let dir = DataDir::new();
    let storage = dir.storage("segment_bytes: 1048576, retention_bytes: 2097152, compression: none") + LIMITS;
    let engine = Setup::default().config(&storage).start();
    publish(&engine, "a/b", &[b"first"]);
    let mut owner = Subscriber::subscribed(engine.tcp_port(), durable(1));
    let first = owner.next_event().unwrap();
    owner.unsubscribe(1);
    let large = vec![7; 200_000];
    publish(&engine, "a/b", &vec![&large[..]; 40]);
    engine.wait_until("deleted segments", |status| status["counters"]["log_segments_removed"].as_u64() > Some(2));
    owner.request("$esc/subscribe", durable(2)).unwrap();
    let Incoming::Control(topic, gap) = owner.try_receive().unwrap() else { panic!("no gap") };
    assert_eq!((&topic[..], &gap["sub"], &gap["from"]), ("$esc/gap", &json!(2), &json!(first.offset)), "{gap}");
    let to = gap["to"].as_u64().unwrap();
    assert_eq!(gap["count"].as_u64(), Some(to - first.offset));
    let Incoming::Event(next) = owner.try_receive().unwrap() else { panic!("another gap") };
    assert!(next.offset >= to && next.payload == large);
    engine.drain().assert_balanced();
}
