//! Tests that unacknowledged events are resent with the same id, and that each event completes exactly once.

use std::time::Duration;

use serde_json::json;

use super::fake::{self, ack};
use crate::endpoint::Secret;
use crate::error::Error;
use crate::heartbeat::Watch;
use crate::message::{EventIds, Message};
use crate::publisher::Publisher;
use crate::publishing::Publishing;
use crate::receipt::{Receipt, Receipts};
use crate::types::{Acknowledgement, Priority, Status};
use crate::wire::{FLAG_ACK, encode_hello};

struct Core {
    state: Publishing,
    ids: EventIds,
    receipts: Receipts,
}

struct Published {
    receipt: Receipt,
    frame: Vec<u8>,
}

impl Published {
    fn outcome(&self) -> Option<Result<Acknowledgement, Error>> {
        self.receipt.wait_for(Duration::ZERO)
    }

    fn status(&self) -> Option<Status> {
        self.outcome().map(|outcome| outcome.unwrap().status)
    }
}

impl Core {
    fn new() -> Self {
        Self { state: Publishing::default(), ids: EventIds::default(), receipts: Receipts::default() }
    }

    fn publish(&mut self, payload: &[u8]) -> Published {
        let mut frame = Vec::new();
        let message = Message::new("t", payload).priority(Priority::Low);
        let id = message.encode(&mut frame, &mut self.ids, FLAG_ACK).unwrap();
        let (settler, receipt) = self.receipts.issue(id);
        self.state.publish(id, frame.clone(), settler);
        Published { receipt, frame }
    }

    fn output(&mut self) -> Vec<u8> {
        let mut output = Vec::new();
        self.state.take_output(&mut output);
        output
    }

    /// Completes the greeting, and returns the bytes sent after the hello frame.
    fn connect(&mut self) -> Vec<u8> {
        self.state.connection_made(None).unwrap();
        let output = self.output();
        self.state.receive(&fake::greeting()).unwrap();
        output.strip_prefix(&hello()[..]).expect("the output should start with a hello frame").to_vec()
    }
}

fn hello() -> Vec<u8> {
    let mut hello = Vec::new();
    encode_hello(&mut hello).unwrap();
    hello
}

fn frames<'a>(published: impl IntoIterator<Item = &'a Published>) -> Vec<u8> {
    published.into_iter().flat_map(|one| one.frame.clone()).collect()
}

#[test]
fn ids_share_a_producer_prefix_and_increment() {
    let mut core = Core::new();
    let (first, second) = (core.publish(b"").receipt.id(), core.publish(b"").receipt.id());
    assert_eq!((&first[..8], &first[8..], second[15]), (&second[..8], &[0; 8][..], 1));
    assert_ne!(first[..8], EventIds::default().next()[..8]);
}

#[test]
fn events_are_sent_once_per_connection_and_settled_by_ordinal() {
    let mut core = Core::new();
    let first = core.publish(b"1");
    assert_eq!(core.connect(), first.frame);
    let second = core.publish(b"2");
    assert_eq!(core.output(), second.frame);
    assert!(!core.state.has_output());
    core.state.receive(&ack(&[(3, 0, 1, second.receipt.id())])).unwrap();
    assert_eq!((first.outcome(), second.status()), (None, Some(Status::Processed)));
    core.state.receive(&ack(&[(0x81, 0, 0, first.receipt.id())])).unwrap();
    let result = first.receipt.wait().unwrap();
    assert_eq!((result.status, result.is_duplicate, core.state.outstanding()), (Status::Durable, true, 0));
}

#[test]
fn a_new_connection_gets_unacknowledged_events_in_order() {
    let mut core = Core::new();
    let mut published: Vec<_> = (0..4).map(|number| core.publish(&[number])).collect();
    core.connect();
    let acknowledged = published.remove(2);
    core.state.receive(&ack(&[(1, 0, 2, acknowledged.receipt.id())])).unwrap();
    core.state.connection_lost();
    published.push(core.publish(b"while away"));
    assert_eq!(core.connect(), frames(&published));
    // Ordinals restart at 0 on a new connection.
    let answers: Vec<_> = (0..).zip(&published).map(|(ordinal, one)| (1, 0, ordinal, one.receipt.id())).collect();
    core.state.receive(&ack(&answers)).unwrap();
    assert!(published.iter().all(|one| one.status() == Some(Status::Durable)));
}

#[test]
fn an_unexpected_ack_is_an_error_and_keeps_earlier_acks() {
    for wrong in 0..3 {
        let mut core = Core::new();
        let (first, second) = (core.publish(b""), core.publish(b""));
        core.connect();
        let good = (1, 0, 0, first.receipt.id());
        let bad = [(1, 0, 7, second.receipt.id()), good, (1, 0, 1, [b'x'; 16])][wrong];
        assert!(matches!(core.state.receive(&ack(&[good, bad])), Err(Error::Protocol(_))));
        assert_eq!((first.status(), second.outcome()), (Some(Status::Durable), None));
        assert_eq!(core.state.outstanding(), 1);
    }
}

#[test]
fn fail_all_and_drop_settle_every_receipt() {
    let mut core = Core::new();
    let (first, second) = (core.publish(b""), core.publish(b""));
    core.connect();
    core.state.receive(&ack(&[(3, 0, 0, first.receipt.id())])).unwrap();
    let error = Error::Unreachable("far".into());
    core.state.fail_all(&error);
    assert_eq!((first.status(), second.outcome()), (Some(Status::Processed), Some(Err(error))));
    let last = core.publish(b"");
    drop(core);
    assert_eq!(last.outcome(), Some(Err(Error::Closed)));
}

#[test]
fn a_malformed_frame_fails_and_the_others_are_resent() {
    for is_last_byte in [false, true] {
        let mut core = Core::new();
        let published: Vec<_> = (0..4).map(|number| core.publish(&vec![0; 10 * number])).collect();
        core.connect();
        let before = hello().len() + frames(&published[..2]).len();
        let at_byte = before + if is_last_byte { published[2].frame.len() - 1 } else { 0 };
        let error = json!({"code": "malformed", "message": "too long", "at_byte": at_byte, "fatal": true});
        core.state.receive(&fake::control("$esc/error", &error)).unwrap();
        assert!(matches!(published[2].outcome(), Some(Err(Error::PublishRefused { .. }))));
        // Earlier events are still acked. New events wait for the next connection.
        core.state.receive(&ack(&[(3, 0, 0, published[0].receipt.id())])).unwrap();
        let later = core.publish(b"later");
        assert!(!core.state.has_output());
        core.state.connection_lost();
        assert_eq!(core.connect(), frames([&published[1], &published[3], &later]));
    }
}

#[test]
fn a_malformed_stream_without_a_culprit_is_an_error() {
    let mut core = Core::new();
    core.publish(b"");
    core.connect();
    let error = json!({"code": "malformed", "message": "?", "at_byte": 1, "fatal": true});
    assert!(core.state.receive(&fake::control("$esc/error", &error)).is_err());
}

#[test]
fn other_fatal_errors_are_recorded_and_settle_nothing() {
    let mut core = Core::new();
    let published = core.publish(b"");
    core.connect();
    assert_eq!(core.state.close_reason(), None);
    let error = json!({"code": "acks_unread", "message": "read", "at_byte": 9, "fatal": true});
    core.state.receive(&fake::control("$esc/error", &error)).unwrap();
    assert!(core.state.close_reason().unwrap().contains("acks_unread"));
    assert_eq!(published.outcome(), None);
    core.state.connection_lost();
    assert_eq!(core.connect(), published.frame);
}

#[test]
fn an_engine_that_refuses_the_greeting_is_an_error() {
    let mut core = Core::new();
    core.state.connection_made(None).unwrap();
    let error = json!({"code": "malformed", "message": "version", "at_byte": 0, "fatal": true});
    assert!(core.state.receive(&fake::control("$esc/error", &error)).is_err());
}

fn auth(token: &str) -> Vec<u8> {
    fake::control("$esc/auth", &json!({"token": token}))
}

#[test]
fn the_token_is_sent_before_events_if_the_engine_requires_it() {
    for asks in [true, false] {
        let mut core = Core::new();
        let published = [core.publish(b"1"), core.publish(b"2")];
        core.state.connection_made(Some(Secret("t".into()))).unwrap();
        assert_eq!(core.output(), hello(), "no event should be sent before the engine replies");
        core.state.receive(&if asks { fake::unauthenticated_greeting() } else { fake::greeting() }).unwrap();
        let wanted = [if asks { auth("t") } else { Vec::new() }, frames(&published)].concat();
        assert_eq!((core.output(), core.state.is_greeted()), (wanted, !asks));
        core.state.receive(&fake::greeting()).unwrap();
        assert!(core.state.is_greeted());
        // The engine's byte positions include the auth frame.
        let at_byte = hello().len() + if asks { auth("t").len() } else { 0 } + published[0].frame.len();
        let error = json!({"code": "malformed", "message": "?", "at_byte": at_byte, "fatal": true});
        core.state.receive(&fake::control("$esc/error", &error)).unwrap();
        assert!(matches!(published[1].outcome(), Some(Err(Error::PublishRefused { .. }))));
        assert_eq!(published[0].outcome(), None);
    }
}

#[test]
fn auth_errors_are_final_unless_the_client_was_authenticated() {
    let refusal = |code: &str| fake::control("$esc/error", &json!({"code": code, "message": "why", "fatal": false}));
    for code in ["auth_required", "auth_failed"] {
        let mut core = Core::new();
        let result = core.state.connection_made(None).and_then(|()| core.state.receive(&refusal(code)));
        assert_eq!(result, Err(Error::AccessRefused { code: code.into(), message: "why".into() }));
    }
    for (code, was_authenticated) in [("too_many_attempts", false), ("auth_required", true)] {
        let mut core = Core::new();
        core.state.connection_made(Some(Secret("t".into()))).unwrap();
        core.state.receive(&fake::unauthenticated_greeting()).unwrap();
        if was_authenticated {
            core.state.receive(&fake::greeting()).unwrap();
        }
        core.state.receive(&refusal(code)).unwrap();
        assert!(core.state.close_reason().is_some_and(|reason| reason.contains(code)));
    }
}

/// Status 5 is `lost`. Its reasons 3, 6 and 7 are `forgotten`, `log_disk` and `not_allowed`.
#[test]
fn a_lost_event_is_resent_unless_it_is_forbidden_or_overdue() {
    let mut core = Core::new();
    let [lost, forbidden, later] = [b"1", b"2", b"3"].map(|payload| core.publish(payload));
    core.connect();
    core.state.receive(&ack(&[(5, 6, 0, lost.receipt.id()), (5, 7, 1, forbidden.receipt.id())])).unwrap();
    assert!(matches!(forbidden.outcome(), Some(Err(Error::PublishRefused { code, .. })) if code == "not_allowed"));
    assert_eq!((lost.outcome(), core.state.outstanding(), core.output()), (None, 2, Vec::new()));
    core.state.resend_lost();
    assert_eq!(core.output(), lost.frame);
    core.state.receive(&ack(&[(5, 3, 3, lost.receipt.id())])).unwrap();
    core.state.connection_lost();
    assert_eq!(core.connect(), [lost.frame, later.frame].concat());
    assert_eq!((core.state.late_resends(), core.state.unseen.take()), (1, None));

    let mut core = Core { state: Publishing::new(Watch::Off, Some(Duration::ZERO)), ..Core::new() };
    let overdue = core.publish(b"");
    core.connect();
    core.state.receive(&ack(&[(5, 6, 0, overdue.receipt.id())])).unwrap();
    assert_eq!(core.state.unseen.take(), Some((Error::Lost("log_disk".into()), 1)));
}

#[test]
fn a_dropped_publisher_resends_until_its_event_is_stored() {
    const ID: [u8; 16] = [7; 16];
    let engine = fake::FakeEngine::start(vec![Box::new(|peer| {
        peer.send(&fake::greeting());
        for (ordinal, (status, reason)) in (0..).zip([(5, 6), (5, 1), (1, 0)]) {
            while peer.read().unwrap().0 != "t" {}
            peer.send(&ack(&[(status, reason, ordinal, ID)]));
        }
        peer.wait_for_end();
    })]);
    let receipt = Publisher::new(&engine.address).unwrap().publish(Message::new("t", "x").id(ID)).unwrap();
    assert_eq!(receipt.wait().map(|ack| ack.status), Ok(Status::Durable));
    engine.end();
}
