//! Tests that a consumer group's positions are used only with the log that they came from.

use serde_json::json;

use super::fake::{FakeEngine, Peer, TIMEOUT, all_delivered, control};
use crate::{Delivery, Event, Subscriber, Subscription};

fn deliver(peer: &mut Peer, log: &str) {
    peer.read_subscribe();
    peer.send(&[control("$esc/ok", &json!({"sub": 1, "log": log})), all_delivered(0..3)].concat());
}

fn three_events(subscriber: &mut Subscriber) -> [Event; 3] {
    [0, 1, 2].map(|offset| match subscriber.next_within(TIMEOUT).unwrap() {
        Some(Delivery::Event(event)) if event.offset == Some(offset) => event,
        other => panic!("expected offset {offset}: {other:?}"),
    })
}

#[test]
fn outcomes_in_one_log_do_not_apply_to_another() {
    let engine = FakeEngine::start(vec![
        Box::new(|peer| {
            deliver(peer, "old");
            assert_eq!(peer.done(), [0]);
        }),
        Box::new(|peer| {
            deliver(peer, "new");
            assert_eq!(peer.done(), [2]);
        }),
    ]);
    let mut subscriber = Subscriber::new(&engine.address, Subscription::new("a/#").group("g")).unwrap();
    let (old, old_handle) = (three_events(&mut subscriber), subscriber.handle().for_log("old".into()));
    old_handle.done(&[&old[0]]).unwrap();
    let new = three_events(&mut subscriber);
    for handle in [old_handle, subscriber.handle()] {
        handle.working(&[&old[1]]).unwrap();
        handle.reject(&old[2], "late").unwrap();
        handle.done(&[&old[1]]).unwrap();
    }
    subscriber.handle().for_log("new".into()).done(&[&new[2]]).unwrap();
    engine.end();
}

#[test]
fn outcomes_apply_only_to_the_events_that_a_restored_copy_shares() {
    let connection = |runs: serde_json::Value, acked: u64| {
        Box::new(move |peer: &mut Peer| {
            peer.read_subscribe();
            peer.send(&control("$esc/runs", &json!({"sub": 1, "runs": runs})));
            peer.send(&[control("$esc/ok", &json!({"sub": 1})), all_delivered(0..3)].concat());
            assert_eq!(peer.done(), [acked]);
        })
    };
    let engine = FakeEngine::start(vec![connection(json!([[0, "a"]]), 2), connection(json!([[0, "a"], [1, "b"]]), 0)]);
    let mut subscriber = Subscriber::new(&engine.address, Subscription::new("a/#").group("g").with_runs()).unwrap();
    let (old, old_ids) = (three_events(&mut subscriber), subscriber.log_ids());
    subscriber.done(&[&old[2]]).unwrap();
    let (_, ids) = (three_events(&mut subscriber), subscriber.log_ids());
    assert!(ids.continues(&old_ids, Some(0)) && !ids.continues(&old_ids, Some(1)));
    subscriber.handle().for_log("a".into()).done(&[&Event { sub: 0, ..old[1].clone() }]).unwrap();
    subscriber.done(&[&old[0], &old[1]]).unwrap();
    assert_eq!([0, 2].map(|offset| ids.at(offset).unwrap().to_string()), ["a", "b"]);
    engine.end();
}
