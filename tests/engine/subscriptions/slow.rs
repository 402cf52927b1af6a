//! A subscriber that stops reading does not delay others.

use std::io::Write as _;
use std::time::Duration;

use eventstream_core::frame::Priority;
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, sum};
use eventstream_tests::subscriber::{Incoming, Subscriber};

use super::publish;

/// More events than the socket buffers and the backlog can hold.
const EVENTS: u64 = 300_000;
const SMALL: &str = "subscriptions: {backlog_bytes: 65536}\n";

#[test]
fn live_events_are_dropped_only_for_the_slow_subscriber_with_a_notice() {
    let engine = Setup::default().config(SMALL).start();
    let port = engine.tcp_port();
    let mut stopped = Subscriber::connect(port);
    stopped.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let mut disconnecting = Subscriber::connect(port);
    disconnecting.subscribe(r##"{"sub":1,"filter":"#","slow":"disconnect"}"##);
    let mut good = Subscriber::connect(port);
    good.subscribe(r##"{"sub":1,"filter":"#"}"##);
    // The good subscriber sets the pace: a batch fits its backlog, so it loses nothing however long a thread stalls.
    let mut publisher = connect(port);
    publisher.set_nodelay(true).unwrap();
    for batch in 0..EVENTS / 1000 {
        let numbers = batch * 1000..(batch + 1) * 1000;
        publish(&mut publisher, Priority::High, "slow", numbers.clone());
        for number in numbers {
            assert_eq!(good.event().number(), number);
        }
    }
    drop(publisher);

    // The stalled subscriber receives its backlog, and notices with the number of dropped events.
    let (mut got, mut missed, mut last) = (0, 0, None);
    while got + missed < EVENTS {
        match stopped.receive().expect("an open connection") {
            Incoming::Event(event) => {
                assert!(last.is_none_or(|last| last < event.number()));
                last = Some(event.number());
                got += 1;
            }
            Incoming::Control(topic, reported) => {
                assert_eq!((topic.as_str(), reported["sub"].as_u64()), ("$esc/dropped", Some(1)));
                missed += reported["count"].as_u64().unwrap();
            }
        }
    }
    assert!(got > 0 && missed > 0, "{got} {missed}");
    assert_eq!(got + missed, EVENTS);
    let more = stopped.read_until_idle(Duration::from_millis(500));
    assert!(more.is_empty(), "{more:?}");
    let mut until_the_end = 0;
    while disconnecting.receive().is_some() {
        until_the_end += 1;
    }
    assert!(until_the_end < EVENTS);

    drop((stopped, good));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.report["counters"]["subscribers_disconnected"].as_u64().unwrap_or(0), 1);
    assert!(sum(&ended.report, "/subscriptions/dropped") > missed);
}

/// Publishes far more than one thread can deliver, so that most events are dropped before they are matched to
/// subscribers.
#[test]
fn each_subscriber_gets_a_notice_of_all_events_left_out() {
    const TOPICS: [&str; 2] = ["much/a", "much/b"];
    const EACH: u64 = 600;
    let engine = Setup::default().start();
    let port = engine.tcp_port();
    let readers: Vec<_> = (0..12)
        .map(|number| {
            let mut subscriber = Subscriber::connect(port);
            // Half of the subscribers match all events, and the rest match every second one.
            let (filter, wanted) = if number % 2 == 0 { ("much/#", 2 * EACH) } else { ("+/b", EACH) };
            subscriber.subscribe(&format!(r#"{{"sub":{number},"filter":"{filter}"}}"#));
            std::thread::spawn(move || {
                let (mut got, mut missed) = (0, 0);
                while got + missed < wanted {
                    match subscriber.receive().expect("an open connection") {
                        Incoming::Event(_) => got += 1,
                        Incoming::Control(topic, notice) => {
                            assert_eq!((topic.as_str(), notice["sub"].as_u64()), ("$esc/dropped", Some(number)));
                            missed += notice["count"].as_u64().unwrap();
                        }
                    }
                }
                assert_eq!(got + missed, wanted, "subscriber {number}");
                subscriber
            })
        })
        .collect();
    let mut stream = connect(port);
    let payload = vec![7; 60_000];
    for _ in 0..EACH {
        TOPICS.iter().for_each(|topic| stream.write_all(&event(Priority::High, topic, &payload)).unwrap());
    }
    let subscribers: Vec<Subscriber> = readers.into_iter().map(|reader| reader.join().unwrap()).collect();
    drop(subscribers);
    let ended = engine.drain();
    ended.assert_balanced();
    assert!(ended.count("/subscriptions/overflowed") > 0, "the engine kept up, so the test proves nothing");
}

#[test]
fn a_slow_subscriber_catches_up_from_the_log() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&format!("{SMALL}{}", dir.storage("fsync: every"))).start();
    let port = engine.tcp_port();
    let mut stopped = Subscriber::connect(port);
    stopped.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let mut good = Subscriber::connect(port);
    good.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let publisher = std::thread::spawn(move || publish(&mut connect(port), Priority::Medium, "slow", 0..EVENTS));
    for number in 0..EVENTS {
        assert_eq!(good.event().number(), number);
    }
    publisher.join().unwrap();
    for number in 0..EVENTS {
        assert_eq!(stopped.event().number(), number);
    }
    // Both subscribers have caught up.
    publish(&mut connect(port), Priority::Medium, "slow", EVENTS..EVENTS + 1);
    assert_eq!((good.event().number(), stopped.event().number()), (EVENTS, EVENTS));
    drop((stopped, good));
    let ended = engine.drain();
    ended.assert_balanced();
    assert!(ended.report["counters"]["subscriptions_fell_behind"].as_u64().unwrap_or(0) > 0);
    assert_eq!(ended.count("/subscriptions/delivered"), 2 * (EVENTS + 1));
}

#[test]
fn a_live_subscription_starts_at_the_end_while_others_lag() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&format!("{SMALL}{}", dir.storage("fsync: every"))).start();
    let port = engine.tcp_port();
    let mut stopped = Subscriber::connect(port);
    stopped.subscribe(r##"{"sub":1,"filter":"#"}"##);
    publish(&mut connect(port), Priority::Medium, "slow", 0..EVENTS);
    engine.wait_until("a lagging subscriber and all events in the log", |status| {
        status["counters"]["subscriptions_fell_behind"].as_u64() > Some(0)
            && status["ledger"]["events"]["processed"]["transactional"].as_u64() == Some(EVENTS)
    });
    let mut live = Subscriber::connect(port);
    live.subscribe(r##"{"sub":1,"filter":"#"}"##);
    publish(&mut connect(port), Priority::Medium, "slow", EVENTS..EVENTS + 1);
    assert_eq!(live.event().number(), EVENTS);
    for number in 0..=EVENTS {
        assert_eq!(stopped.event().number(), number);
    }
    drop((stopped, live));
    engine.drain().assert_balanced();
}
