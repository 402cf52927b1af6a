//! Tests for failover between nodes, and for where a subscription resumes afterwards.

use std::time::Duration;

use serde_json::{Value, json};

use super::fake::{ack, control, delivered, features, grant, greeting_of, unauthenticated_greeting};
use crate::error::Failure;
use crate::heartbeat::Watch;
use crate::message::{EventIds, Message};
use crate::publishing::Publishing;
use crate::receipt::Receipts;
use crate::subscribing::Subscribing;
use crate::subscription::{Start, Subscription};
use crate::types::Delivery;
use crate::wire::{Decoder, FLAG_ACK};

fn heartbeat(unavailable: bool) -> Vec<u8> {
    control("$esc/heartbeat", &if unavailable { json!({"unavailable": true}) } else { json!({}) })
}

/// Returns a publisher with one unacknowledged event, on a new connection.
fn publisher(watch: Watch) -> Publishing {
    let (mut state, mut frame) = (Publishing::new(watch, None), Vec::new());
    let id = Message::new("t", "x").encode(&mut frame, &mut EventIds::default(), FLAG_ACK).unwrap();
    state.publish(id, frame, Receipts::default().issue(id).0);
    state.connection_made(None).unwrap();
    state
}

fn sent_topics(state: &mut Publishing) -> Vec<String> {
    let mut output = Vec::new();
    state.take_output(&mut output);
    Decoder::default().feed(&output).unwrap().into_iter().map(|frame| frame.topic).collect()
}

#[test]
fn a_resend_after_the_deduplication_window_is_counted() {
    let late_resends = |window_ms: u64, is_resent: bool, status: u8| {
        let (mut state, mut frame) = (Publishing::default(), Vec::new());
        let id = Message::new("t", "x").encode(&mut frame, &mut EventIds::default(), FLAG_ACK).unwrap();
        state.publish(id, frame, Receipts::default().issue(id).0);
        (0..=u8::from(is_resent)).for_each(|_| state.connection_made(None).unwrap());
        let greeting = json!({"version": 1, "features": features(), "dedup_window_ms": window_ms});
        state.receive(&control("$esc/ok", &greeting)).unwrap();
        state.receive(&ack(&[(status, 0, 0, id)])).unwrap();
        state.late_resends()
    };
    assert_eq!(late_resends(0, true, 1), 1);
    assert_eq!([late_resends(3_600_000, true, 1), late_resends(0, false, 1), late_resends(0, true, 0x81)], [0; 3]);
}

#[test]
fn the_idle_timeout_depends_on_the_addresses_and_the_first_heartbeat() {
    let limit = |watch, received: &[Vec<u8>]| {
        let mut state = publisher(watch);
        state.receive(&received.concat()).unwrap();
        (0..100).find(|seconds| state.heartbeats().timed_out(Duration::from_secs(*seconds)).is_some())
    };
    let (offered, beating) = ([greeting_of("a")], [greeting_of("a"), heartbeat(false)]);
    let cases: [&[Vec<u8>]; 3] = [&[], &offered, &beating];
    assert_eq!(cases.map(|received| limit(Watch::SeveralAddresses, received)), [Some(3), Some(3), Some(5)]);
    // With one address there is no greeting deadline, because the announcement may be queued behind unread events.
    assert_eq!(cases.map(|received| limit(Watch::OneAddress, received)), [None, None, Some(30)]);
}

#[test]
fn a_publisher_leaves_an_unavailable_node_and_sends_again_only_to_an_available_one() {
    let mut state = publisher(Watch::SeveralAddresses);
    state.receive(&greeting_of("a")).unwrap();
    assert_eq!(sent_topics(&mut state), ["$esc/hello", "$esc/hello"]);
    state.receive(&heartbeat(true).repeat(2)).unwrap();
    assert_eq!((sent_topics(&mut state), state.is_searching()), (vec!["t".to_owned()], false));
    state.receive(&heartbeat(true)).unwrap();
    assert!(state.is_searching());
    for unavailable in [true, false] {
        state.connection_lost();
        state.connection_made(None).unwrap();
        state.receive(&[greeting_of("b"), heartbeat(unavailable)].concat()).unwrap();
        assert_eq!(
            (state.is_searching(), sent_topics(&mut state).contains(&"t".to_owned())),
            (unavailable, !unavailable)
        );
    }
}

#[test]
fn a_publisher_without_a_required_token_does_not_wait_for_a_heartbeat() {
    let mut state = publisher(Watch::SeveralAddresses);
    state.receive(&unauthenticated_greeting()).unwrap();
    assert_eq!(sent_topics(&mut state), ["$esc/hello", "t"]);
}

/// Reconnects and returns the subscribe request.
fn reconnect(state: &mut Subscribing, greeting: &[u8], response: &[u8]) -> Value {
    state.connection_lost();
    state.connection_made(None).unwrap();
    state.receive(&[greeting, response].concat()).unwrap();
    let frames = Decoder::default().feed(&state.take_output()).unwrap();
    serde_json::from_slice(&frames.iter().find(|frame| frame.topic == "$esc/subscribe").unwrap().payload).unwrap()
}

/// Returns an event frame tagged with a stream index.
fn tagged(stream: u8, offset: u64) -> Vec<u8> {
    let mut frame = delivered(offset);
    frame[4 + 3 + 24 + 7] = stream;
    frame
}

fn streams(replicated: Value) -> Vec<u8> {
    let streams = json!([{"name": "r", "replicated": true, "position": replicated}, {"name": "default"}]);
    control("$esc/ok", &json!({"sub": 1, "replicated": true, "streams": streams}))
}

#[test]
fn a_position_is_sent_only_to_nodes_that_have_its_stream() {
    let mut state = Subscribing::new(Subscription::new("#").start(Start::Earliest)).unwrap();
    assert_eq!(reconnect(&mut state, &greeting_of("a"), &streams(Value::Null))["resume"], json!({}));
    state.receive(&[tagged(0, 7), tagged(1, 2)].concat()).unwrap();
    assert_eq!(reconnect(&mut state, &greeting_of("b"), &streams(json!([1, 8])))["resume"], json!({"r": [1, 8]}));
    assert_eq!(
        std::iter::from_fn(|| state.next_delivery()).nth(2),
        Some(Delivery::Reconnected { is_truncated: false })
    );
    state.receive(&tagged(0, 8)).unwrap();
    assert_eq!(reconnect(&mut state, &greeting_of("a"), &[])["resume"], json!({"r": [1, 9], "default": [1, 3]}));
}

#[test]
fn only_a_reader_of_replicated_topics_leaves_an_unavailable_node() {
    for (response, leaves) in [(streams(Value::Null), true), (grant(), false)] {
        let subscription = Subscription::new("a/#").start(Start::Earliest);
        let mut state = Subscribing::new(subscription).unwrap().with_watch(Watch::SeveralAddresses);
        reconnect(&mut state, &greeting_of("a"), &response);
        state.receive(&[heartbeat(true), delivered(0), heartbeat(true), heartbeat(true)].concat()).unwrap();
        assert_eq!(matches!(state.receive(&heartbeat(true)), Err(Failure::Broken(_))), leaves);
    }
}

#[test]
fn a_replayed_dead_letter_is_not_rejected_again_after_a_failover() {
    let mut state = Subscribing::new(Subscription::new("a/#").group("g")).unwrap().with_watch(Watch::SeveralAddresses);
    let joined = || control("$esc/ok", &json!({"sub": 1, "log": "cluster"}));
    reconnect(&mut state, &greeting_of("a"), &[joined(), delivered(0)].concat());
    let Some(Delivery::Event(event)) = state.next_delivery() else { panic!("no event") };
    state.reject(&event, "down").unwrap();
    reconnect(&mut state, &greeting_of("b"), &[joined(), heartbeat(false).repeat(2), delivered(0)].concat());
    assert_eq!(state.next_delivery(), Some(Delivery::Event(event)));
}
