//! Tests for retries, and for moves of a durable name.

use std::sync::mpsc;
use std::time::Duration;

use serde_json::{Value, json};

use super::fake::{FakeEngine, Peer, TIMEOUT, all_delivered, control, delivered, features, grant, greeting};
use crate::subscribing::Subscribing;
use crate::wire::Decoder;
use crate::{Delivery, Error, Event, Session, Subscriber, Subscription};

fn greeting_with_retry() -> Vec<u8> {
    let features = [features(), vec!["retry"]].concat();
    control("$esc/ok", &json!({"version": 1, "features": features, "log": "log"}))
}

fn moved() -> Vec<u8> {
    control("$esc/moved", &json!({"sub": 1, "moved_ns": 5}))
}

fn connect(state: &mut Subscribing, response: &Value) {
    state.connection_lost();
    state.connection_made(None).unwrap();
    state.receive(&[greeting_with_retry(), control("$esc/ok", response)].concat()).unwrap();
    state.take_output();
}

fn deliver(state: &mut Subscribing, count: u64) -> Vec<Event> {
    state.receive(&all_delivered(0..count)).unwrap();
    let event = |delivery| if let Delivery::Event(event) = delivery { event } else { panic!("{delivery:?}") };
    std::iter::from_fn(|| state.next_delivery()).map(event).collect()
}

fn session(greeting: Vec<u8>) -> Session {
    let mut session = Session::new(Subscription::new("#").group("g"), None).unwrap();
    session.receive(&[greeting, grant()].concat()).unwrap();
    session.take_output();
    session
}

#[test]
fn done_after_a_reject_or_a_retry_does_not_hide_the_next_delivery() {
    let mut state = Subscribing::new(Subscription::new("#").group("g")).unwrap();
    connect(&mut state, &json!({"sub": 1}));
    let events = deliver(&mut state, 3);
    state.reject(&events[0], "no").unwrap();
    state.retry(&events[1], Duration::ZERO).unwrap();
    state.done(&Vec::from_iter(&events)).unwrap();
    let again = deliver(&mut state, 3);
    assert_eq!(Vec::from_iter(again.iter().map(|event| event.offset)), [Some(0), Some(1)]);
    state.done(&Vec::from_iter(&again)).unwrap();
    assert!(deliver(&mut state, 3).is_empty());
}

#[test]
fn a_retry_needs_the_feature_and_a_valid_delay() {
    let mut old = session(greeting());
    assert_eq!(old.retry(7, Duration::ZERO), Err(Error::Unsupported("retry".into())));
    assert!(old.take_output().is_empty());
    let mut new = session(greeting_with_retry());
    assert!(matches!(new.retry(7, Duration::from_millis(86_400_001)), Err(Error::Usage(_))));
    new.retry(7, Duration::from_secs(86_400)).unwrap();
    let [frame] = &Decoder::default().feed(&new.take_output()).unwrap()[..] else { panic!("not one frame") };
    let request: Value = serde_json::from_slice(&frame.payload).unwrap();
    assert_eq!((&*frame.topic, request), ("$esc/retry", json!({"sub": 1, "offset": 7, "delay_ms": 86_400_000})));
}

#[test]
fn a_move_voids_earlier_events_and_outcomes() {
    let mut state = Subscribing::new(Subscription::new("#").group("g")).unwrap();
    connect(&mut state, &json!({"sub": 1}));
    let [done, rejected, held] = &deliver(&mut state, 3)[..] else { panic!("not three events") };
    state.reject(rejected, "").unwrap();
    state.take_output();
    state.done(&[done]).unwrap();
    state.receive(&[delivered(3), moved()].concat()).unwrap();
    state.done(&[held]).unwrap();
    state.reject(held, "").unwrap();
    state.retry(held, Duration::ZERO).unwrap();
    state.working(&[held]).unwrap();
    assert!(state.take_output().is_empty());
    assert_eq!(deliver(&mut state, 3).len(), 3);
}

#[test]
fn only_a_new_move_in_the_response_voids_them() {
    let mut state = Subscribing::new(Subscription::new("#").group("g")).unwrap();
    for (moved_ns, count) in [(Some(5), 1), (Some(5), 0), (None, 0), (Some(6), 1)] {
        connect(&mut state, &json!({"sub": 1, "moved_ns": moved_ns}));
        let events = deliver(&mut state, 1);
        assert_eq!(events.len(), count, "{moved_ns:?}");
        state.done(&Vec::from_iter(&events)).unwrap();
    }
}

#[test]
fn a_session_ignores_offsets_that_it_has_not_returned_since_a_move() {
    let mut session = session(greeting_with_retry());
    session.receive(&[all_delivered(0..2), moved(), all_delivered(0..2)].concat()).unwrap();
    session.next_delivery().unwrap();
    session.done(&[1]).unwrap();
    session.reject(1, "").unwrap();
    assert!(session.take_output().is_empty());
    session.done(&[0]).unwrap();
    assert!(!session.take_output().is_empty());
}

#[test]
fn a_slow_member_notices_a_move_before_its_backlog_is_done() {
    const BACKLOG_COUNT: u64 = 100;
    let (begin_move, has_begun) = mpsc::channel();
    let engine = FakeEngine::start(vec![Box::new(move |peer: &mut Peer| {
        peer.grant();
        peer.send(&all_delivered(0..BACKLOG_COUNT));
        has_begun.recv().unwrap();
        peer.send(&[moved(), delivered(BACKLOG_COUNT)].concat());
        peer.wait_for_end();
    })]);
    let mut subscriber = Subscriber::new(&engine.address, Subscription::new("#").group("g")).unwrap();
    subscriber.next_within(TIMEOUT).unwrap().unwrap();
    begin_move.send(()).unwrap();
    let has_noticed = (1..BACKLOG_COUNT).any(|number| {
        // The jobs get slower, so the backlog outlasts any stall of the engine.
        std::thread::sleep(Duration::from_millis(20 * number));
        let delivery = subscriber.next_within(TIMEOUT).unwrap();
        matches!(delivery, Some(Delivery::Event(event)) if event.offset == Some(BACKLOG_COUNT))
    });
    assert!(has_noticed);
    drop(subscriber);
    engine.end();
}
