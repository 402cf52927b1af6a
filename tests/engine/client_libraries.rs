//! The client libraries in `clients/` interoperate with the engine, and their acks stay correct when the engine
//! crashes.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eventstream_client::{
    Delivery, Error, Message, Options, Priority, Publisher, Receipt, Start, Status, Subscriber, Subscription,
    UdpOptions, UdpPublisher, wire,
};
use eventstream_core::frame::{FrameHeader, encode};
use eventstream_support::process::{capture, find_program, workspace_root};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::{DataDir, Logged};
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::flag::SetWhenDropped;
use eventstream_tests::publisher::payload_of;
use eventstream_tests::{binaries, skipped};
use fastrand::Rng;

use crate::tls::next as next_payload;

const KILLS: usize = 5;
/// Events between two kills.
const EVENTS: u64 = 2000;

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Publishes consecutively numbered events until stopped, and collects their receipts.
struct Publishing<'a> {
    publisher: &'a Publisher,
    published: AtomicU64,
    stop: AtomicBool,
}

impl Publishing<'_> {
    fn run(&self) -> Vec<Receipt> {
        let mut receipts = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            let payload = payload_of(receipts.len() as u64);
            receipts.push(self.publisher.publish(Message::new("log/rust", &payload)).unwrap());
            self.published.store(receipts.len() as u64, Ordering::Relaxed);
        }
        receipts
    }

    fn wait_for_more(&self) {
        let (started, wanted) = (Instant::now(), self.published.load(Ordering::Relaxed) + EVENTS);
        while self.published.load(Ordering::Relaxed) < wanted {
            assert!(started.elapsed() < WAIT_TIMEOUT, "the publisher has stalled");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn acknowledged_events_are_in_the_log_once_after_a_kill() {
    let dir = DataDir::new();
    let setup = Setup::default().same_tcp_port().config(&dir.storage("fsync: always, segment_bytes: 4194304"));
    let mut engine = setup.start();
    let options = Options { max_outstanding: 256, give_up_after: Some(WAIT_TIMEOUT) };
    let publisher = Publisher::with_options(&address(engine.tcp_port()), options).unwrap();
    let publishing = Publishing { publisher: &publisher, published: AtomicU64::new(0), stop: AtomicBool::new(false) };
    let (receipts, engine) = std::thread::scope(|scope| {
        let receipts = scope.spawn(|| publishing.run());
        let stop = SetWhenDropped(&publishing.stop);
        for _ in 0..KILLS {
            publishing.wait_for_more();
            engine.kill();
            engine = setup.start();
        }
        publishing.wait_for_more();
        drop(stop);
        (receipts.join().unwrap(), engine)
    });
    let mut duplicates = 0;
    for receipt in &receipts {
        let acked = receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").unwrap();
        assert_eq!((acked.status, acked.id), (Status::Durable, receipt.id()));
        duplicates += u64::from(acked.is_duplicate);
    }
    println!("{} events, {duplicates} of them sent again although they were in the log", receipts.len());
    engine.drain().assert_balanced();
    // The reader also checks that each payload matches its event number.
    let records: Vec<u64> = dir.read().0.iter().map(|record: &Logged| record.id).collect();
    assert!(records.iter().copied().eq(0..receipts.len() as u64), "{} of {}", records.len(), receipts.len());
}

fn subscribe(engine: &Engine, subscription: Subscription) -> Subscriber {
    Subscriber::new(&address(engine.tcp_port()), subscription).unwrap()
}

#[test]
fn a_subscription_gets_logged_events_once_over_a_kill() {
    let dir = DataDir::new();
    let setup = Setup::default().same_tcp_port().config(&dir.storage("fsync: always, segment_bytes: 4194304"));
    let mut engine = setup.start();
    let mut subscriber = subscribe(&engine, Subscription::new("log/#").start(Start::Earliest));
    let publisher = Publisher::new(&address(engine.tcp_port())).unwrap();
    let mut numbers = 0..;
    for round in 1..=KILLS as u64 {
        for number in (round - 1) * EVENTS..round * EVENTS {
            publisher.publish(Message::new("log/rust", &payload_of(number))).unwrap();
        }
        let mut takes = |count: u64| {
            for number in numbers.by_ref().take(count as usize) {
                assert_eq!(next_payload(&mut subscriber), payload_of(number), "event {number}");
            }
        };
        // Kill the engine during delivery, and possibly during publishing.
        takes(EVENTS / 2);
        engine.kill();
        engine = setup.start();
        takes(EVENTS / 2);
        publisher.flush().unwrap();
    }
    assert_eq!(subscriber.next_within(Duration::from_millis(100)), Ok(None));
    drop(subscriber);
    engine.drain().assert_balanced();
}

#[test]
fn a_live_subscription_reports_a_reconnect() {
    let setup = Setup::default().same_tcp_port();
    let engine = setup.start();
    let mut subscriber = subscribe(&engine, Subscription::new("#"));
    engine.kill();
    let engine = setup.start();
    let notice = Delivery::Reconnected { is_truncated: false };
    assert_eq!(subscriber.next_within(WAIT_TIMEOUT), Ok(Some(notice)));
    let publisher = Publisher::new(&address(engine.tcp_port())).unwrap();
    for (priority, payload) in [(Priority::High, "realtime"), (Priority::Medium, "transactional")] {
        publisher.publish(Message::new("a/b", payload).priority(priority)).unwrap().wait().unwrap();
        assert_eq!(next_payload(&mut subscriber), payload.as_bytes());
    }
    drop(subscriber);
    engine.drain().assert_balanced();
}

#[test]
fn a_refused_event_fails_alone() {
    let engine = Setup::default().start();
    let publisher = Publisher::new(&address(engine.tcp_port())).unwrap();
    let publish = |topic: &str| publisher.publish(Message::new(topic, "x")).unwrap();
    let mut receipts: Vec<Receipt> = (0..50).map(|_| publish("t")).collect();
    let wrong = publish(&"t".repeat(300));
    receipts.extend((0..50).map(|_| publish("t")));
    let refused = wrong.wait_for(WAIT_TIMEOUT).unwrap();
    assert!(matches!(refused, Err(Error::PublishRefused { .. })), "{refused:?}");
    publisher.flush().unwrap();
    for receipt in receipts {
        assert_eq!(receipt.wait().unwrap().status, Status::Processed);
    }
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/tcp_frames/malformed/topic_limit"), ended.processed()), (1, 100));
}

#[test]
fn a_publisher_stores_or_reports_events_whose_receipts_are_dropped() {
    let engine = Setup::default().start();
    let publish = |topics: &[&str]| {
        let publisher = Publisher::new(&address(engine.tcp_port())).unwrap();
        topics.iter().for_each(|topic| drop(publisher.publish(Message::new(topic, "x")).unwrap()));
        publisher
    };
    drop(publish(&["t"; 500]));
    let too_long = "t".repeat(300);
    let publisher = publish(&[&too_long, "t"]);
    assert!(matches!(publisher.flush(), Err(Error::PublishRefused { .. })));
    assert_eq!(publisher.close(), Ok(()), "a failure is returned once");
    assert!(matches!(publish(&[&too_long]).close(), Err(Error::PublishRefused { .. })));
    assert_eq!(engine.drain().processed(), 501);
}

#[test]
fn an_event_comes_again_after_a_retry_a_replay_and_a_move() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("fsync: always")).start();
    Publisher::new(&address(engine.tcp_port())).unwrap().publish(Message::new("t", "x")).unwrap().wait().unwrap();
    let mut subscriber = subscribe(&engine, Subscription::new("t").group("g").start(Start::Earliest));
    let handle = subscriber.handle();
    let mut next = || match subscriber.next_within(WAIT_TIMEOUT) {
        Ok(Some(Delivery::Event(event))) => event,
        other => panic!("{other:?}"),
    };
    handle.retry(&next(), Duration::from_millis(10)).unwrap();
    let retried = next();
    assert_eq!(retried.delivery_count, 2);
    handle.reject(&retried, "no card").unwrap();
    engine.wait_until("the dead letter", |_| engine.ask(&["dlq", "list"]).contains("no card"));
    std::thread::scope(|scope| {
        // The command may wait for the event's outcome.
        let mut replay = engine.command(&["dlq", "replay"]);
        scope.spawn(move || capture(&mut replay).unwrap());
        handle.done(&[&next()]).unwrap();
    });
    engine.ask(&["subscriptions", "move", "g", "--to", "earliest"]);
    assert_eq!(next().delivery_count, 1);
    drop(subscriber);
    engine.drain().assert_balanced();
}

#[test]
fn datagrams_are_parsed_whole() {
    let engine = Setup::default().start();
    let options = UdpOptions { linger: Duration::from_secs(3600), ..UdpOptions::default() };
    let publisher = UdpPublisher::with_options(&address(engine.udp_port()), options).unwrap();
    // Send no more than the socket buffer can hold.
    for number in 0..200 {
        publisher.publish(Message::new("t", &payload_of(number)).priority(Priority::High)).unwrap();
    }
    drop(publisher);
    engine.wait_until("the events", |report| count(report, "/events/processed/realtime") == 200);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/accepted"), 200);
}

#[test]
fn client_and_engine_encode_identical_frames() {
    let mut random = Rng::with_seed(1);
    for _ in 0..1000 {
        let (number, flags) = (random.u64(..), if random.bool() { wire::FLAG_ACK } else { 0 });
        let id = random.bool().then(|| u128::from(number).to_be_bytes());
        let sent_time_ns = random.bool().then(|| random.u64(..));
        let (ours, theirs) = *random
            .choice(&[
                (eventstream_core::frame::Priority::Batch, Priority::Batch),
                (eventstream_core::frame::Priority::Medium, Priority::Medium),
                (eventstream_core::frame::Priority::Critical, Priority::Critical),
            ])
            .unwrap();
        let topic = "ü/".repeat(1 + random.usize(..80));
        let payload = payload_of(number);
        let (mut expected, mut encoded) = (Vec::new(), Vec::new());
        encode(&mut expected, &FrameHeader { priority: ours, id, sent_time_ns, flags }, topic.as_bytes(), &payload);
        let header = wire::Header { priority: theirs, id, sent_time_ns, flags };
        wire::encode(&mut encoded, &header, &topic, &payload).unwrap();
        assert_eq!(encoded, expected);
    }
}

fn reported(example: &str, arguments: &[&str]) -> String {
    capture(Command::new(binaries::example(example)).args(arguments))
        .unwrap_or_else(|error| panic!("{example}: {error}"))
}

#[test]
fn the_examples_run() {
    let engine: Engine = Setup::default().start();
    assert_eq!(reported("publish", &[&address(engine.tcp_port())]), "{Processed: 10000}\n");
    assert!(reported("udp", &[&address(engine.udp_port())]).contains("sent"));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/processed/transactional"), 10_000);
}

/// Returns a command that runs Python, if a recent enough version is installed.
pub fn python(test: &str) -> Option<Command> {
    let Some(program) = find_program("python3") else {
        skipped(test, "there is no python3 here");
        return None;
    };
    let version = Command::new(&program).args(["-c", "import sys; sys.exit(sys.version_info < (3, 15))"]).status();
    if !version.is_ok_and(|status| status.success()) {
        skipped(test, "python3 is older than 3.15");
        return None;
    }
    let mut command = Command::new(program);
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    Some(command)
}

/// Returns the first code block in `language` on a manual page.
fn example<'a>(page: &'a str, language: &str) -> &'a str {
    let fence = format!("```{language}\n");
    page.split_once(&fence).expect("an example").1.split_once("```").expect("a closing fence").0
}

#[test]
fn the_documented_rust_example_is_one_that_compiles() {
    let compiled = include_str!("../../clients/rust/examples/first.rs");
    let page = include_str!("../../docs/clients.md");
    assert_eq!(example(page, "rust"), compiled.split_once("\n\n").expect("code after the header comment").1);
}

#[test]
fn the_documented_python_examples_publish() {
    let page = include_str!("../../docs/clients.md");
    let Some(mut command) = python("the_documented_python_examples_publish") else { return };
    let engine = Setup::default().start();
    let script = example(page, "python").replace("8081", &engine.tcp_port().to_string());
    assert_ne!(script, example(page, "python"), "the default port");
    command.args(["-c", &script]).env("PYTHONPATH", "clients/python");
    assert_eq!(capture(command.current_dir(workspace_root())).unwrap(), "PROCESSED None False\n".repeat(3));
    engine.drain().assert_balanced();
}

#[test]
fn the_python_client_passes_its_tests() {
    let Some(mut command) = python("the_python_client_passes_its_tests") else { return };
    command.args(["-m", "unittest", "discover", "--verbose"]).current_dir(workspace_root().join("clients/python"));
    command.env("EVENTSTREAM_BIN", binaries::engine());
    let output = command.output().unwrap();
    let reported = String::from_utf8_lossy(&output.stderr);
    // CI shows only the start of a message, so leave out the list of tests that precedes the tracebacks.
    let failures = reported.find("\n======").map_or(&*reported, |start| &reported[start..]);
    assert!(output.status.success(), "{}:{failures}", output.status);
    let reasons: BTreeSet<&str> =
        reported.lines().filter_map(|line| Some(line.split_once(" ... skipped ")?.1)).collect();
    for reason in reasons {
        skipped("the_python_client_passes_its_tests", &format!("some of them: {reason}"));
    }
    println!("{reported}");
}
