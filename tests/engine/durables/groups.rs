//! Consumer groups: each event goes to one member, is redelivered if it is not acked, and is eventually dead-lettered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::count;
use eventstream_tests::subscriber::{Delivered, Subscriber};
use serde_json::{Value, json};

use super::{publish, publish_as, start};

fn numbers(range: std::ops::Range<u32>) -> Vec<[u8; 4]> {
    range.map(u32::to_be_bytes).collect()
}

fn slices(payloads: &[[u8; 4]]) -> Vec<&[u8]> {
    payloads.iter().map(|payload| &payload[..]).collect()
}

fn number(event: &Delivered) -> u32 {
    u32::from_be_bytes(event.payload[..].try_into().expect("four bytes"))
}

fn group(more: &Value) -> Value {
    let mut subscription = json!({"sub": 1, "filter": "work/#", "group": "workers"});
    for (key, value) in more.as_object().expect("an object") {
        subscription[key] = value.clone();
    }
    subscription
}

#[test]
fn events_that_a_member_does_not_finish_go_to_others() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let port = engine.tcp_port();
    let member = || Subscriber::subscribed(port, group(&json!({"max_in_flight": 10})));
    let (mut one, mut other) = (member(), member());
    publish(&engine, "work/a", &slices(&numbers(0..20)));
    // The members receive events alternately, until both reach their in-flight limit.
    let ones: Vec<Delivered> = (0..10).map(|_| one.next_event().unwrap()).collect();
    let others = other.take(1, 10);
    let all: BTreeSet<u32> = ones.iter().chain(&others).map(number).collect();
    assert_eq!(all, (0..20).collect());
    assert!(ones.iter().chain(&others).all(|event| event.delivery == 1));
    one.ack(1, &[ones[0].offset]).unwrap();
    // When a member unsubscribes, its unacknowledged events go to the other member immediately.
    one.unsubscribe(1);
    let again = other.take(1, 9);
    assert_eq!(again.iter().map(number).collect::<Vec<_>>(), ones[1..].iter().map(number).collect::<Vec<_>>());
    assert!(again.iter().all(|event| event.delivery == 2), "{again:?}");
    let listed: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
    assert_eq!(listed[0]["members"], 1, "{listed}");
    drop((one, other));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/subscriptions/matched"), ended.count("/subscriptions/redelivered")), (20, 9));
}

#[test]
fn unacknowledged_events_are_redelivered_and_dead_lettered() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let port = engine.tcp_port();
    // The valid event must be acked within three ack timeouts, even on a machine that stalls.
    let wait = json!({"ack_wait_ms": 500, "max_deliveries": 3});
    let (mut one, mut other) = (Subscriber::subscribed(port, group(&wait)), Subscriber::subscribed(port, group(&wait)));
    publish(&engine, "work/poison", &[b"drop"]);
    // Redeliveries alternate between the two members.
    let events = [one.next_event().unwrap(), other.next_event().unwrap(), one.next_event().unwrap()];
    assert_eq!(events.map(|event| event.delivery), [1, 2, 3]);
    // Two different threads publish these counters.
    engine.wait_until("a dead letter", |status| {
        count(status, "/dlq/held") == 1 && count(status, "/subscriptions/dead_lettered") == 1
    });
    let is_nothing_left = |_: &Value| {
        let listed: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
        listed[0]["lag"] == 0
    };
    engine.wait_until("nothing left", is_nothing_left);
    // Another delivery of the poison would precede this event.
    drop(one);
    publish(&engine, "work/good", &[b"good"]);
    assert_eq!(other.take(1, 1)[0].payload, b"good");
    engine.wait_until("the ack", is_nothing_left);
    let stats = engine.ask(&["dlq", "stats", "--reason", "consumer:workers", "--json"]);
    let stats: Value = serde_json::from_str(&stats).unwrap();
    assert_eq!((&stats[0]["reason"], &stats[0]["letters"]), (&json!("consumer:workers"), &json!(1)));
    assert_eq!(engine.ask(&["dlq", "stats", "--reason", "consumer:others", "--json"]).trim(), "[]");
    assert!(engine.ask(&["dlq", "list", "--reason", "consumer:workers"]).contains("consumer:workers"));
    drop(other);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/dlq/received"), 1);
    // After a restart, the dead letter is still stored and the event is not redelivered.
    let engine = start(&dir, "");
    let mut late = Subscriber::subscribed(engine.tcp_port(), group(&wait));
    publish(&engine, "work/new", &[b"new"]);
    assert_eq!(late.take(1, 1)[0].payload, b"new");
    drop(late);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/dlq/held_at_start"), 1);
}

/// A consumer group's dead letter is redelivered only to that group. The event is already in the log, so publishing it
/// again would create a duplicate.
#[test]
fn a_dead_letter_of_a_group_is_replayed_to_that_group() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let member = || Subscriber::subscribed(engine.tcp_port(), group(&json!({"ack_wait_ms": 100, "max_deliveries": 1})));
    let mut idle = member();
    publish_as(&engine, Some(7), "work/a", &[b"known"]);
    publish_as(&engine, None, "work/b", &[b"unknown"]);
    assert_eq!(
        [idle.next_event().unwrap().payload, idle.next_event().unwrap().payload],
        [b"known".to_vec(), b"unknown".to_vec()]
    );
    engine.wait_until("two dead letters", |status| count(status, "/dlq/held") == 2);
    // Unsubscribe explicitly. The engine is slow to notice a closed connection, and would deliver the replayed events
    // to this member.
    idle.unsubscribe(1);
    drop(idle);
    let mut others = Subscriber::subscribed(
        engine.tcp_port(),
        json!({"sub": 1, "filter": "work/#", "group": "others", "start": "live"}),
    );
    let replayed = engine.ask(&["dlq", "replay", "--reason", "consumer:workers"]);
    let reported = "2 letters replayed: 0 processed, 0 duplicates, 0 failed again; 0 kept; 2 returned to their groups";
    assert_eq!(replayed.trim(), reported);
    // The group has no members, so the events wait, even across a restart.
    let (port, ended) = (engine.tcp_port(), engine.drain());
    ended.assert_balanced();
    assert_eq!((ended.count("/dlq/received"), ended.count("/dlq/replayed"), ended.count("/dlq/held")), (2, 2, 0));
    assert!(port > 0 && others.try_receive().is_err());
    let engine = start(&dir, "");
    let mut new_member = Subscriber::subscribed(engine.tcp_port(), group(&json!({"ack_wait_ms": 10_000})));
    let again: Vec<Vec<u8>> = new_member.take(1, 2).into_iter().map(|event| event.payload).collect();
    assert_eq!(again, [b"known".to_vec(), b"unknown".to_vec()]);
    drop(new_member);
    engine.drain().assert_balanced();
}

#[test]
fn a_deleted_groups_dead_letter_is_kept_if_it_would_be_a_duplicate() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let asked = group(&json!({"ack_wait_ms": 100, "max_deliveries": 1}));
    let idle = Subscriber::subscribed(engine.tcp_port(), &asked);
    publish_as(&engine, Some(7), "work/a", &[b"known"]);
    engine.wait_until("a dead letter", |status| count(status, "/dlq/held") == 1);
    drop(idle);
    engine.wait_until("no member", |_| engine.ask(&["subscriptions", "list", "--json"]).contains("\"members\": 0"));
    engine.ask(&["subscriptions", "delete", "workers"]);
    let replayed = engine.command(&["dlq", "replay", "--reason", "consumer:workers"]).output().unwrap();
    assert_eq!(replayed.stdout, b"1 letters replayed: 0 processed, 0 duplicates, 0 failed again; 1 kept\n");
    assert_eq!(replayed.status.code(), Some(1));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/dlq/received"), ended.count("/dlq/held")), (1, 1));
    assert!(ended.log.iter().any(|line| line.contains("replay them after dedup.window_ms")), "{:#?}", ended.log);
}

#[test]
fn events_of_a_topic_are_done_in_order_by_one_member() {
    const TOPICS: u32 = 12;
    const EACH: u32 = 25;
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let port = engine.tcp_port();
    let by_topic = json!({"key": "topic", "start": "earliest"});
    let members: Vec<Subscriber> = (0..3).map(|_| Subscriber::subscribed(port, group(&by_topic))).collect();
    for event in 0..EACH {
        for topic in 0..TOPICS {
            publish(&engine, &format!("work/{topic}"), &[&event.to_be_bytes()]);
        }
    }
    let done = std::sync::atomic::AtomicU32::new(0);
    let got: Vec<Vec<Delivered>> = std::thread::scope(|scope| {
        let work = |mut member: Subscriber| {
            let done = &done;
            scope.spawn(move || {
                let mut mine = Vec::new();
                while done.load(std::sync::atomic::Ordering::SeqCst) < TOPICS * EACH {
                    if member.is_silent(Duration::from_millis(20)) {
                        continue;
                    }
                    mine.extend(member.take(1, 1));
                    done.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
                }
                mine
            })
        };
        let threads: Vec<_> = members.into_iter().map(work).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let mut owners = BTreeMap::new();
    for (member, events) in got.iter().enumerate() {
        let mut next: BTreeMap<&str, u32> = BTreeMap::new();
        for event in events {
            assert_eq!(*owners.entry(event.topic.clone()).or_insert(member), member, "{} has moved", event.topic);
            let next = next.entry(&event.topic).or_default();
            assert_eq!((number(event), event.delivery), (*next, 1), "{}", event.topic);
            *next += 1;
        }
    }
    assert_eq!(owners.len(), TOPICS as usize);
    assert!(owners.values().collect::<BTreeSet<_>>().len() > 1, "one member has all topics: {owners:?}");
    engine.drain().assert_balanced();
}
