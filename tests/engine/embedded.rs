//! The embedded engine: publishing, subscribing and reading dead letters through the in-process API.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use eventstream_client::{Message, Priority, Status};
use eventstream_config::Config;
use eventstream_control::engine::{Control, Engine, ReloadError};
use eventstream_core::frame::Class;
use eventstream_storage::letters::LetterFilter;
use eventstream_subscribe::{Delivered, Events, Item, SubscribeError, Subscription};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::local::config;
use eventstream_tests::ports;
use eventstream_worker::{EventView, Handler, Outcome, WindowView};

fn publish(control: &Control, topic: &str, payloads: &[&str]) -> Vec<Status> {
    let publisher = control.publisher().unwrap();
    let receipts: Vec<_> =
        payloads.iter().map(|payload| publisher.publish(Message::new(topic, *payload)).unwrap()).collect();
    receipts
        .iter()
        .map(|receipt| receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").unwrap().status)
        .collect()
}

fn next(events: &mut Events) -> Delivered {
    match events.next_within(WAIT_TIMEOUT).unwrap() {
        Item::Event(event) => event,
        other => panic!("{other:?} instead of an event"),
    }
}

fn next_payload(events: &mut Events) -> String {
    String::from_utf8(next(events).payload).unwrap()
}

#[test]
fn a_durable_subscription_keeps_unacknowledged_events() {
    let dir = DataDir::new();
    let engine = Engine::builder().config(config(&dir.storage("fsync: always"))).start().unwrap();
    let control = engine.control();
    let wanted = || Subscription::to("orders/#").durable("billing").from_earliest();
    let mut billing = control.events(wanted()).unwrap();
    assert_eq!(publish(&control, "orders/new", &["1", "2", "3"]), [Status::Durable; 3]);
    let first = next(&mut billing);
    billing.done(&first).unwrap();
    assert_eq!((first.payload.as_slice(), next_payload(&mut billing).as_str()), (&b"1"[..], "2"));
    let refused = control.events(wanted()).unwrap_err();
    assert!(matches!(&refused, SubscribeError::Refused { code, .. } if code == "durable_in_use"), "{refused:?}");
    let mut taken = control.events(wanted().take_over()).unwrap();
    assert_eq!([next_payload(&mut taken), next_payload(&mut taken)], ["2", "3"]);
    // The error follows any event that was already in flight.
    let ended = std::iter::repeat_with(|| billing.next_within(WAIT_TIMEOUT)).find_map(Result::err);
    assert!(matches!(&ended, Some(SubscribeError::Refused { code, .. }) if code == "taken_over"), "{ended:?}");
    drop((billing, taken));
    assert!(engine.drain().ledger.balanced);
}

#[test]
fn a_filtered_subscription_receives_only_matching_events() {
    let engine = Engine::builder().config(config("")).start().unwrap();
    let control = engine.control();
    let refused = control.events(Subscription::to("#").where_("n = 1")).unwrap_err();
    assert!(refused.to_string().starts_with("where: column 3: "), "{refused}");
    let mut events = control.events(Subscription::to("#").where_("n matches 'b'")).unwrap();
    publish(&control, "a", &[r#"{"n":"a"}"#, r#"{"n":"b"}"#]);
    assert_eq!(next_payload(&mut events), r#"{"n":"b"}"#);
    drop(events);
    assert!(engine.drain().ledger.balanced);
}

#[test]
fn members_of_a_group_share_events_and_reject_them() {
    let dir = DataDir::new();
    let engine = Engine::builder().config(config(&dir.storage("fsync: always"))).start().unwrap();
    let control = engine.control();
    let member = || control.events(Subscription::to("jobs").group("workers").max_in_flight(1)).unwrap();
    let mut members = [member(), member()];
    publish(&control, "jobs", &["a", "b"]);
    let jobs = members.each_mut().map(next);
    let mut payloads = jobs.each_ref().map(|job| job.payload.clone());
    payloads.sort();
    assert_eq!(payloads, [b"a", b"b"]);
    members[0].done(&jobs[0]).unwrap();
    members[1].reject(&jobs[1], "no such job").unwrap();
    assert_eq!(rejections(&control, 1), BTreeMap::from([(jobs[1].payload.clone(), Some("no such job".to_owned()))]));
    drop(members);
    assert!(engine.drain().ledger.balanced);
}

#[test]
fn a_subscription_begins_with_the_last_event_or_reads_one_stream() {
    let dir = DataDir::new();
    let storage = dir.storage("fsync: always, streams: [{name: orders, topics: ['orders/#']}]");
    let engine = Engine::builder().config(config(&storage)).start().unwrap();
    let control = engine.control();
    publish(&control, "orders/new", &["1", "2"]);
    publish(&control, "clicks", &["3"]);
    let all = || Subscription::to("#");
    assert_eq!(next_payload(&mut control.events(Subscription::to("orders/#").from_latest()).unwrap()), "2");
    let mut orders = control.events(all().stream("orders").from_earliest()).unwrap();
    assert_eq!([next_payload(&mut orders), next_payload(&mut orders)], ["1", "2"]);
    assert_eq!(orders.next_within(Duration::from_millis(50)), Err(SubscribeError::Timeout));
    publish(&control, "orders/new", &["4"]);
    assert_eq!(next_payload(&mut orders), "4", "the subscription continues after a timeout");
    let unknown = control.events(all().stream("nowhere").from_earliest()).unwrap_err();
    assert!(matches!(&unknown, SubscribeError::Refused { code, .. } if code == "no_such_stream"), "{unknown:?}");
    drop(orders);
    assert!(engine.drain().ledger.balanced);
}

#[test]
fn another_thread_ends_a_subscription() {
    let engine = Engine::builder().config(config("")).start().unwrap();
    let mut events = engine.control().events(Subscription::to("#")).unwrap();
    let handle = events.handle();
    let waiting = std::thread::spawn(move || (events.next().is_none(), events.next_within(WAIT_TIMEOUT)));
    handle.close();
    assert_eq!(waiting.join().unwrap(), (true, Err(SubscribeError::Ended)));
    assert!(engine.drain().ledger.balanced);
}

/// A handler that rejects events based on their payload: immediately, on the second attempt, or within a window.
struct Strict;

impl Handler for Strict {
    fn handle(&mut self, event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        match event.payload() {
            b"no" => Outcome::Reject("no means no"),
            b"later" if event.attempt() == 1 => Outcome::Retry,
            b"later" => Outcome::Reject("tried\ntwice"),
            _ => Outcome::Done,
        }
    }

    fn handle_window(&mut self, window: &WindowView<'_>) -> Outcome {
        let bad = window.events().filter(|event| event.payload() == b"window");
        bad.for_each(|event| event.settle(Outcome::Reject("one of a window")));
        Outcome::Done
    }
}

/// Waits for `count` dead letters, and returns their payloads and rejection messages.
fn rejections(control: &Control, count: usize) -> BTreeMap<Vec<u8>, Option<String>> {
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        let mut found = BTreeMap::new();
        let letters = control.dead_letters().expect("storage is configured");
        let visited = letters.visit(None, &LetterFilter::default(), |_, letter| {
            found.insert(letter.event().payload().to_vec(), letter.rejection.map(str::to_owned));
            true
        });
        visited.unwrap();
        if found.len() >= count {
            return found;
        }
        assert!(std::time::Instant::now() < deadline, "{found:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn the_text_of_a_rejection_is_in_the_dead_letter() {
    let dir = DataDir::new();
    let windows =
        "topics: [{name: w, class: batch, window: {max_events: 2, max_ms: 20}}]\nretry: {backoff_initial_ms: 1}\n";
    let config = config(&(dir.storage("fsync: always") + windows));
    let engine = Engine::builder().config(config).handlers(|_: Class, _: usize| Strict).start().unwrap();
    let control = engine.control();
    let acked = publish(&control, "t", &["yes", "no", "fine", "later"]);
    assert_eq!(acked, [Status::Durable, Status::DeadLettered, Status::Durable, Status::DeadLettered]);
    assert_eq!(publish(&control, "w", &["good", "window"]), [Status::Durable, Status::DeadLettered]);
    let text = |payload: &[u8], text: &str| (payload.to_vec(), Some(text.to_owned()));
    let wanted = [text(b"no", "no means no"), text(b"later", "tried twice"), text(b"window", "one of a window")];
    assert_eq!(rejections(&control, 3), BTreeMap::from(wanted));
    assert!(engine.drain().ledger.balanced);
}

#[test]
#[allow(clippy::useless_conversion, reason = "released programs convert between the two paths of `Priority`")]
fn an_embedded_publisher_fails_after_shutdown() {
    // The publisher reconnects after the drain, and must not find another test's engine at the port.
    let mut config = config("");
    config.listen.tcp_port = ports::reserved();
    let engine = Engine::builder().config(config).start().unwrap();
    let publisher = engine.control().publisher().unwrap();
    let urgent = Message::new("t", "1").priority(eventstream_core::frame::Priority::Critical.into());
    assert_eq!(publisher.publish(urgent).unwrap().wait().unwrap().status, Status::Processed);
    assert_eq!(Priority::from(eventstream_core::frame::Priority::Low), Priority::Low);
    let report = engine.drain();
    assert!(report.ledger.balanced && report.ledger.acks.asked == 1);
    let refused =
        publisher.publish(Message::new("t", "2")).unwrap().wait_for(WAIT_TIMEOUT).expect("an ack before the timeout");
    assert!(refused.is_err(), "{refused:?}");
}

#[test]
fn a_configuration_that_a_program_has_changed_is_checked() {
    let change = |change: fn(&mut Config)| {
        let mut config = config("");
        change(&mut config);
        config
    };
    let wrong = [
        (change(|config| config.udp.batch = 0), "udp.batch: value 0 is outside 1..=1024"),
        (change(|config| config.queues.spsc_depth = 1000), "queues.spsc_depth: value 1000 is not a power of two"),
        (change(|config| (config.xdp.frames, config.xdp.rx_ring) = (4096, 8192)), "the rx ring"),
        (change(|config| config.limits.topic_bytes = 0), "limits.topic_bytes"),
    ];
    for (config, why) in &wrong {
        let refused = Engine::builder().config(config.clone()).start().err().expect(why).to_string();
        assert!(refused.contains(why), "{refused}");
    }
    let engine = Engine::builder().config(config("")).start().unwrap();
    let refused: ReloadError = engine.control().reload(wrong[0].0.clone()).unwrap_err();
    let refused: Box<dyn Error> = refused.into();
    assert!(refused.to_string().contains("udp.batch"), "{refused}");
    assert!(engine.drain().ledger.balanced);
}
