//! Live subscriptions without a log: completed events are delivered to matching subscribers.

use std::io::Write as _;
use std::process::{Command, Stdio};

use eventstream_core::frame::Priority;
use eventstream_support::process::Process;
use eventstream_tests::client::{connect, event};
use eventstream_tests::engine_process::Setup;
use eventstream_tests::subscriber::{Incoming, NO_OFFSET, Subscriber};

use super::publish;

#[test]
fn each_subscription_gets_only_matching_events() {
    let engine = Setup::default().start();
    let mut all = Subscriber::connect(engine.tcp_port());
    all.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let mut some = Subscriber::connect(engine.tcp_port());
    some.subscribe(r#"{"sub":7,"filter":"a/+"}"#);
    some.subscribe(r#"{"sub":8,"filter":"a/x","classes":["batch"]}"#);
    let mut publisher = connect(engine.tcp_port());
    let sent = [("a/x", Priority::High), ("b", Priority::Medium), ("a/y/z", Priority::Low), ("a/x", Priority::Batch)];
    for (number, (topic, priority)) in sent.iter().enumerate() {
        publish(&mut publisher, *priority, topic, number as u64..number as u64 + 1);
    }
    let mut got: Vec<_> =
        all.events(4).iter().map(|event| (event.number(), event.topic.clone(), event.class)).collect();
    got.sort();
    let wanted = [(0, "a/x", 0), (1, "b", 1), (2, "a/y/z", 1), (3, "a/x", 2)];
    assert_eq!(got, wanted.map(|(number, topic, class)| (number, topic.to_owned(), class)));
    let mut got: Vec<_> = some.events(3).iter().map(|event| (event.sub, event.number(), event.offset)).collect();
    got.sort_unstable();
    assert_eq!(got, [(7, 0, NO_OFFSET), (7, 3, NO_OFFSET), (8, 3, NO_OFFSET)]);

    // No more events arrive after unsubscribing.
    some.ask("$esc/unsubscribe", r#"{"sub":7}"#);
    assert!(matches!(some.receive(), Some(Incoming::Control(topic, _)) if topic == "$esc/ok"));
    publish(&mut publisher, Priority::Batch, "a/x", 9..10);
    let event = some.event();
    assert_eq!((event.sub, event.number()), (8, 9));
    assert_eq!(all.event().number(), 9);
    // The subscription number can be reused, and its counters start from zero.
    some.subscribe(r#"{"sub":7,"filter":"nothing"}"#);
    some.ask("$esc/count", r#"{"sub":7}"#);
    let Some(Incoming::Control(_, count)) = some.receive() else { panic!("no count") };
    assert_eq!(count["delivered"].as_u64(), Some(0));
    some.ask("$esc/count", r#"{"sub":8}"#);
    let Some(Incoming::Control(_, count)) = some.receive() else { panic!("no count") };
    assert_eq!(
        (count["delivered"].as_u64(), count["dropped"].as_u64(), count["waiting"].as_u64()),
        (Some(2), Some(0), Some(0))
    );

    drop((all, some, publisher));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/subscriptions/matched"), ended.count("/subscriptions/delivered")), (9, 9));
}

#[test]
fn a_hundred_subscribers_get_each_event_once_and_in_order() {
    const EVENTS: u64 = 2_000;
    let engine = Setup::default().start();
    let mut subscribers: Vec<_> = (0..100).map(|_| Subscriber::connect(engine.tcp_port())).collect();
    for (number, subscriber) in subscribers.iter_mut().enumerate() {
        // Vary the subscription number, so that only some subscribers receive identical bytes.
        subscriber.subscribe(&format!(r#"{{"sub":{},"filter":"fan/+"}}"#, number % 7));
    }
    publish(&mut connect(engine.tcp_port()), Priority::High, "fan/out", 0..EVENTS);
    for subscriber in &mut subscribers {
        let numbers: Vec<u64> = subscriber.events(EVENTS as usize).iter().map(|event| event.number()).collect();
        assert!(numbers.into_iter().eq(0..EVENTS));
    }
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/subscriptions/delivered"), 100 * EVENTS);
}

/// Events in flight are still delivered during shutdown.
#[test]
fn events_accepted_before_the_end_are_sent() {
    const EVENTS: u64 = 20_000;
    let engine = Setup::default().start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let reader = std::thread::spawn(move || {
        let (mut numbers, mut dropped) = (Vec::new(), 0);
        while let Some(heard) = subscriber.receive() {
            match heard {
                Incoming::Event(event) => numbers.push(event.number()),
                Incoming::Control(_, notice) => dropped += notice["count"].as_u64().expect("a count of dropped events"),
            }
        }
        (numbers, dropped)
    });
    let mut publisher = connect(engine.tcp_port());
    publish(&mut publisher, Priority::High, "end", 0..EVENTS);
    let ended = engine.drain();
    ended.assert_balanced();
    let (numbers, dropped) = reader.join().unwrap();
    // Events that overflow the delivery agent's queue are counted; workers never wait for it.
    assert_eq!(
        (numbers.len() as u64 + dropped, dropped),
        (ended.processed(), ended.count("/subscriptions/overflowed"))
    );
    assert!(numbers.is_sorted_by(|before, after| before < after));
}

#[test]
fn the_documented_example_prints_what_is_published() {
    let page = include_str!("../../../docs/internals/protocol.md");
    let page = page.split_once("## Subscriptions").expect("the section on subscriptions").1;
    let example = page.split_once("```python\n").expect("an example").1.split_once("```").expect("a closing fence").0;
    let engine = Setup::default().start();
    let script = example.replace("8081", &engine.tcp_port().to_string());
    assert_ne!(script, example, "the default port");
    let mut python = Command::new("python3");
    let mut python =
        Process::spawn(python.args(["-u", "-c", &script]).stdout(Stdio::piped())).expect("python3 is installed");
    engine.wait_until("the subscription", |status| status["counters"]["subscriptions_opened"].as_u64() == Some(1));
    let mut publisher = connect(engine.tcp_port());
    publisher.write_all(&event(Priority::High, "sensor/temp", b"23.5")).expect("the write succeeds");
    publisher.write_all(&event(Priority::High, "elsewhere", b"0")).expect("the write succeeds");
    engine.wait_until("both are handled", |status| {
        status["ledger"]["events"]["processed"]["realtime"].as_u64() == Some(2)
    });
    engine.drain().assert_balanced();
    assert!(python.wait().success());
    assert_eq!(python.stdout.text(), "$esc/ok b'{\"sub\":1}'\nsensor/temp b'23.5'\n");
}
