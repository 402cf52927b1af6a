//! Tests for subscribers and publishers over real sockets, against a mock engine.

use std::sync::mpsc;
use std::time::Duration;

use serde_json::json;

use super::fake::{self, FakeEngine, NOT_LOGGED, Peer, Script, TIMEOUT, all_delivered, delivered};
use crate::{Delivery, Error, Event, Message, Options, Publisher, Start, Subscriber, Subscription};

fn script(work: impl FnOnce(&mut Peer) + Send + 'static) -> Script {
    Box::new(work)
}

/// Returns an address with no listener.
fn unused_address() -> String {
    FakeEngine::start(Vec::new()).address
}

fn take(subscriber: &mut Subscriber, count: usize) -> Vec<Delivery> {
    (0..count).map(|_| subscriber.next_within(TIMEOUT).unwrap().expect("timed out waiting for a delivery")).collect()
}

fn events(deliveries: &[Delivery]) -> Vec<&Event> {
    deliveries
        .iter()
        .filter_map(|delivery| if let Delivery::Event(event) = delivery { Some(event) } else { None })
        .collect()
}

fn offsets(deliveries: &[Delivery]) -> Vec<Option<u64>> {
    events(deliveries).iter().map(|event| event.offset).collect()
}

#[test]
fn a_logged_subscription_resumes_at_its_position() {
    let first = script(|peer| {
        assert_eq!(peer.grant()["start"], "earliest");
        peer.send(&all_delivered([0, 1]));
        peer.send(&delivered(2)[..40]);
    });
    let second = script(|peer| {
        assert_eq!(peer.grant()["resume"], json!({"default": [1, 2]}));
        peer.send(&delivered(2));
        peer.wait_for_end();
    });
    let engine = FakeEngine::start(vec![first, second]);
    let mut subscriber = Subscriber::new(&engine.address, Subscription::new("a/#").start(Start::Earliest)).unwrap();
    assert_eq!(offsets(&take(&mut subscriber, 3)), [Some(0), Some(1), Some(2)]);
    assert_eq!(subscriber.next_within(Duration::from_millis(10)), Ok(None));
    drop(subscriber);
    engine.end();
}

#[test]
fn a_live_subscription_reports_a_reconnect() {
    let once = || {
        script(|peer| {
            peer.grant();
            peer.send(&delivered(NOT_LOGGED));
        })
    };
    let engine = FakeEngine::start(vec![once(), once()]);
    let mut subscriber = Subscriber::new(&engine.address, Subscription::new("a/#")).unwrap();
    let taken = take(&mut subscriber, 3);
    assert_eq!(taken[1], Delivery::Reconnected { is_truncated: false });
    assert_eq!(offsets(&taken), [None, None]);
    engine.end();
}

#[test]
fn done_reaches_the_engine_while_no_thread_reads() {
    let engine = FakeEngine::start(vec![script(|peer| {
        assert_eq!(peer.grant()["durable"], "d");
        peer.send(&all_delivered(0..3));
        assert_eq!(peer.done(), [0, 1, 2]);
        peer.send(&delivered(3));
        assert_eq!(peer.done(), [3]);
        peer.wait_for_end();
    })]);
    let mut subscriber = Subscriber::new(&engine.address, Subscription::new("a/#").durable("d")).unwrap();
    let three = take(&mut subscriber, 3);
    subscriber.done(&events(&three)).unwrap();
    let last = take(&mut subscriber, 1);
    let handle = subscriber.handle();
    std::thread::spawn(move || handle.done(&events(&last))).join().unwrap().unwrap();
    drop(subscriber);
    engine.end();
}

#[test]
fn individual_acks_are_batched() {
    const COUNT: u64 = 1000;
    let (sender, frames) = mpsc::channel();
    let engine = FakeEngine::start(vec![script(move |peer| {
        peer.grant();
        peer.send(&all_delivered(0..COUNT));
        let mut done = Vec::new();
        while done.len() < COUNT as usize {
            done.extend(peer.done());
            sender.send(()).unwrap();
        }
        assert!(done.into_iter().eq(0..COUNT));
        drop(sender);
        peer.wait_for_end();
    })]);
    let mut subscriber = Subscriber::new(&engine.address, Subscription::new("a/#").durable("d")).unwrap();
    for delivery in take(&mut subscriber, COUNT as usize) {
        subscriber.done(&events(&[delivery])).unwrap();
    }
    let count = frames.iter().count();
    assert!(count < COUNT as usize / 2, "{count} frames for {COUNT} events");
    drop(subscriber);
    engine.end();
}

#[test]
fn a_single_ack_is_flushed_without_further_calls() {
    let once = |ends: fn(&mut Peer)| {
        script(move |peer| {
            peer.grant();
            peer.send(&all_delivered(0..3));
            assert_eq!(peer.done(), [0]);
            ends(peer);
        })
    };
    let engine = FakeEngine::start(vec![once(|_| ()), once(Peer::wait_for_end)]);
    let subscribe = || Subscriber::new(&engine.address, Subscription::new("a/#").durable("d")).unwrap();
    let mut subscriber = subscribe();
    let three = take(&mut subscriber, 3);
    // The engine waits for this ack, which must be flushed without any further calls.
    subscriber.done(&events(&three[..1])).unwrap();
    let mut other = subscribe();
    let three = take(&mut other, 3);
    other.done(&events(&three[..1])).unwrap();
    drop(other);
    drop(subscriber);
    engine.end();
}

#[test]
fn close_stops_an_iterator_in_another_thread() {
    let engine = FakeEngine::start(vec![script(|peer| {
        peer.grant();
        peer.send(&delivered(0));
        peer.wait_for_end();
    })]);
    let subscriber = Subscriber::new(&engine.address, Subscription::new("a/#")).unwrap();
    let handle = subscriber.handle();
    let (sender, taken) = mpsc::channel();
    let reading =
        std::thread::spawn(move || subscriber.map(Result::unwrap).for_each(|delivery| sender.send(delivery).unwrap()));
    let first = taken.recv_timeout(TIMEOUT).unwrap();
    handle.close();
    reading.join().unwrap();
    assert_eq!((offsets(&[first]), taken.try_iter().count()), (vec![Some(0)], 0));
    engine.end();
}

#[test]
fn refusals_and_foreign_servers_fail_immediately() {
    let refuse = script(|peer| {
        peer.read_subscribe();
        peer.send(&fake::refusal("no_log"));
        peer.wait_for_end();
    });
    let engine = FakeEngine::start(vec![refuse, script(|peer| peer.send(b"HTTP/1.1 400 Bad Request\r\n"))]);
    let subscribe = || Subscriber::new(&engine.address, Subscription::new("a").start(Start::Earliest)).unwrap_err();
    assert!(subscribe().to_string().contains("storage.directory"));
    assert!(matches!(subscribe(), Error::Protocol(_)));
    engine.end();
}

#[test]
fn clients_give_up_when_the_engine_is_unreachable() {
    let timeout = Some(Duration::from_millis(200));
    let refused = Subscriber::with_patience(&unused_address(), Subscription::new("a"), timeout).unwrap_err();
    assert!(matches!(refused, Error::Unreachable(_)), "{refused:?}");
    let options = Options { give_up_after: timeout, ..Options::default() };
    let publisher = Publisher::with_options(&unused_address(), options).unwrap();
    for _ in 0..2 {
        let result = publisher.publish(Message::new("t", "x")).unwrap().wait_for(TIMEOUT).unwrap();
        assert!(matches!(result, Err(Error::Unreachable(_))), "{result:?}");
    }
}

#[test]
fn closing_a_publisher_fails_waiting_events() {
    let options = Options { give_up_after: None, max_outstanding: 1 };
    let publisher = Publisher::with_options(&unused_address(), options).unwrap();
    let receipt = publisher.publish(Message::new("t", "x")).unwrap();
    assert_eq!((receipt.wait_for(Duration::from_millis(100)), publisher.outstanding()), (None, 1));
    assert_eq!(publisher.close_within(Duration::ZERO), Err(Error::Closed));
    assert_eq!(receipt.wait(), Err(Error::Closed));
    // Pending events also fail if the connection is open but the engine never replies.
    let engine = FakeEngine::start(vec![script(Peer::wait_for_end)]);
    let publisher = Publisher::new(&engine.address).unwrap();
    let receipt = publisher.publish(Message::new("t", &vec![0; 8 << 20])).unwrap();
    assert_eq!(receipt.wait_for(Duration::from_millis(100)), None);
    assert_eq!(publisher.close_within(Duration::ZERO), Err(Error::Closed));
    assert_eq!(receipt.wait(), Err(Error::Closed));
    engine.end();
}
