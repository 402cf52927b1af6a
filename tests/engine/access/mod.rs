//! Authentication and authorization: permitted operations succeed, and all others fail with an explicit error.

mod admin;
mod certificates;
mod defaults;
mod host;
mod ids;
mod isolation;
mod limits;
mod locality;
mod ports;
mod reload;
mod unauthenticated;
mod users;
mod visibility;

use std::time::{Duration, Instant};

use eventstream_client::{
    Acknowledgement, Delivery, Endpoint, Error, Message, Options, Priority, Publisher, Start, Status, Subscriber,
    Subscription,
};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::local;
use eventstream_tests::users::Users;

fn endpoint(engine: &Engine, token: &str) -> Endpoint {
    Endpoint::new(format!("127.0.0.1:{}", engine.tcp_port())).token(token)
}

/// Returns a publisher that reports a refusal as the engine acknowledges it.
fn publisher(engine: &Endpoint) -> Publisher {
    Publisher::connect(engine, Options { give_up_after: Some(WAIT_TIMEOUT), ..Options::default() }).unwrap().relaying()
}

fn publish(publisher: &Publisher, topic: &str) -> Result<Acknowledgement, Error> {
    publisher.publish(Message::new(topic, "1")).unwrap().wait_for(WAIT_TIMEOUT).expect("an ack before the timeout")
}

fn is_allowed(publisher: &Publisher, topic: &str) -> bool {
    let answer = publish(publisher, topic).unwrap();
    match (answer.status, answer.reason.as_deref()) {
        (Status::Processed | Status::Durable, None) => true,
        (Status::Lost, Some("not_allowed")) => false,
        other => panic!("{topic}: {other:?}"),
    }
}

fn subscriber(engine: &Endpoint, subscription: Subscription) -> Result<Subscriber, Error> {
    Subscriber::connect(engine, subscription, Some(WAIT_TIMEOUT))
}

/// Returns the error code with which the engine rejected a client or subscription.
fn code<T: std::fmt::Debug>(refused: Result<T, Error>) -> String {
    match refused {
        Err(Error::AccessRefused { code, .. } | Error::SubscriptionRefused { code, .. }) => code,
        other => panic!("{other:?}"),
    }
}

fn topic_of_next(subscriber: &mut Subscriber) -> String {
    match subscriber.next_within(WAIT_TIMEOUT).unwrap() {
        Some(Delivery::Event(event)) => event.topic,
        other => panic!("{other:?} instead of an event"),
    }
}

#[test]
fn each_event_is_authorized_separately_and_the_ledger_balances() {
    const EVENTS: usize = 3000;
    let (users, dir) = (Users::new(), DataDir::new());
    let token = users.add("press", &["--publish", "press/+/temp", "--publish", "alarm"]);
    let engine = Setup::default().config(&(users.section("") + &dir.storage("fsync: every"))).start();
    let publisher = publisher(&endpoint(&engine, &token));
    // Mix runs of the same topic, isolated events, and payloads larger than a slot.
    let topics = ["press/7/temp", "press/7/temp", "press/7/state", "alarm", "alarm/x", "press/8/temp"];
    let large = vec![7; 200_000];
    let payload = |n: usize| if n.is_multiple_of(500) { &large[..] } else { b"21" };
    let receipts: Vec<_> = (0..EVENTS)
        .map(|n| publisher.publish(Message::new(topics[n / 3 % topics.len()], payload(n))).unwrap())
        .collect();
    let mut allowed = 0;
    for (n, receipt) in receipts.iter().enumerate() {
        let answer = receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").unwrap();
        let may = !["press/7/state", "alarm/x"].contains(&topics[n / 3 % topics.len()]);
        let wanted = if may { (Status::Durable, None) } else { (Status::Lost, Some("not_allowed")) };
        assert_eq!((answer.status, answer.reason.as_deref()), wanted, "event {n}");
        allowed += u64::from(may);
    }
    drop(publisher);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/accepted"), allowed);
    assert_eq!(ended.count("/tcp_frames/refused"), EVENTS as u64 - allowed);
    let logged = ended.log.iter().filter(|line| line.contains("refused an event")).count();
    assert_eq!(logged, 1, "logged at most once a minute: {:#?}", ended.log);
}

#[test]
fn a_subscription_requires_permission_for_its_whole_filter() {
    let (users, dir) = (Users::new(), DataDir::new());
    let token = users.add("press", &["--publish", "#", "--subscribe", "press/#", "--subscribe", "alarm"]);
    let engine = Setup::default().config(&(users.section("") + &dir.storage("fsync: every"))).start();
    let engine_address = endpoint(&engine, &token);
    let publisher = publisher(&engine_address);
    for topic in ["secret", "press/7/temp", "alarm"] {
        assert!(is_allowed(&publisher, topic));
    }
    let earliest = |filter: &str| Subscription::new(filter).start(Start::Earliest);
    for wanted in [earliest("press/#"), earliest("press/+/temp"), earliest("press/#").durable("press")] {
        let mut subscriber = subscriber(&engine_address, wanted).unwrap();
        assert_eq!(topic_of_next(&mut subscriber), "press/7/temp");
    }
    let mut live = subscriber(&engine_address, Subscription::new("alarm")).unwrap();
    assert!(is_allowed(&publisher, "alarm"));
    assert_eq!(topic_of_next(&mut live), "alarm");
    for filter in ["#", "+", "secret", "+/7/temp", "alarm/#"] {
        for wanted in [earliest(filter), Subscription::new(filter), earliest(filter).group("workers")] {
            let refused = subscriber(&engine_address, wanted).map(|_| ());
            let reported = refused.as_ref().unwrap_err().to_string();
            assert!(reported.contains("user `press` may subscribe to `press/#`, `alarm`"), "{reported}");
            assert_eq!(code(refused), "not_allowed", "{filter}");
        }
    }
    drop((publisher, live));
    engine.drain().assert_balanced();
}

#[test]
fn clients_without_a_known_token_can_do_nothing() {
    let users = Users::new();
    users.add("press", &["--publish", "#", "--subscribe", "#"]);
    let engine = Setup::default().config(&users.section("")).start();
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    for (client, wanted) in
        [(Endpoint::new(&address), "auth_required"), (Endpoint::new(&address).token("esc_0"), "auth_failed")]
    {
        assert_eq!(code(publish(&publisher(&client), "a")), wanted);
        assert_eq!(code(subscriber(&client, Subscription::new("a"))), wanted);
    }
    assert!(engine.wait_for_log("refused a client", WAIT_TIMEOUT).is_some());
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/events/accepted"), ended.count("/tcp_frames/accepted")), (0, 0));
    assert!(ended.report["counters"]["auth_failures"].as_u64() >= Some(4));
}

#[test]
fn a_higher_priority_than_allowed_is_lowered() {
    let users = Users::new();
    let all = ["--publish", "#", "--subscribe", "#"];
    let limited = users.add("limited", &[&all[..], &["--max-priority", "low"]].concat());
    let free = users.add("free", &all);
    let engine = Setup::default().config(&users.section("")).start();
    let mut seen = subscriber(&endpoint(&engine, &free), Subscription::new("#")).unwrap();
    for (token, sent, wanted) in [
        (&limited, Priority::Critical, Priority::Low),
        (&limited, Priority::Batch, Priority::Batch),
        (&free, Priority::Critical, Priority::Critical),
    ] {
        let publisher = publisher(&endpoint(&engine, token));
        let receipt = publisher.publish(Message::new("a", "1").priority(sent)).unwrap();
        assert_eq!(
            receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").unwrap().status,
            Status::Processed
        );
        let Some(Delivery::Event(event)) = seen.next_within(WAIT_TIMEOUT).unwrap() else { panic!("no event") };
        assert_eq!(event.priority, wanted);
    }
    drop(seen);
    engine.drain().assert_balanced();
}

#[test]
fn a_user_publishes_at_its_rate_and_loses_nothing() {
    let users = Users::new();
    let by_events = users.add("events", &["--publish", "#", "--events-per-s", "100"]);
    let by_bytes = users.add("bytes", &["--publish", "#", "--bytes-per-s", "100000"]);
    let engine = Setup::default().config(&users.section("")).start();
    // Send four seconds' worth of events. The first second's worth is accepted as a burst.
    for (token, events, bytes) in [(&by_events, 400, 10), (&by_bytes, 400, 1000)] {
        // Two connections share the rate of their user.
        let publishers = [(); 2].map(|()| publisher(&endpoint(&engine, token)));
        let started = Instant::now();
        let payload = vec![0; bytes];
        let receipts: Vec<_> =
            (0..events).map(|n: usize| publishers[n % 2].publish(Message::new("a", &payload)).unwrap()).collect();
        for receipt in receipts {
            assert_eq!(
                receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").unwrap().status,
                Status::Processed
            );
        }
        assert!(started.elapsed() > Duration::from_secs(2), "{:?}", started.elapsed());
    }
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/accepted"), 800);
}

#[test]
fn an_embedded_publisher_needs_no_user() {
    let users = Users::new();
    let engine =
        eventstream_control::engine::Engine::builder().config(local::config(&users.section(""))).start().unwrap();
    let publisher = engine.control().publisher().unwrap();
    assert_eq!(publish(&publisher, "own").unwrap().status, Status::Processed);
    drop(publisher);
    assert!(engine.drain().ledger.balanced);
}
