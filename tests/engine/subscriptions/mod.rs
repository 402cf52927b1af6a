//! Subscriptions by topic and class, live and from the log. Slow subscribers do not affect others, and the ledger
//! accounts for every delivery.

mod filtered;
mod live;
mod logged;
mod memory;
mod refusals;
mod slow;

use std::io::Write as _;
use std::net::{Shutdown, TcpStream};

use eventstream_core::frame::Priority;
use eventstream_tests::client::{connect, event, read_answers};
use eventstream_tests::engine_process::Setup;

/// Publishes events whose payloads begin with these numbers.
fn publish(stream: &mut TcpStream, priority: Priority, topic: &str, numbers: std::ops::Range<u64>) {
    let mut bytes = Vec::new();
    for number in numbers {
        bytes.extend(event(priority, topic, &number.to_be_bytes()));
        if bytes.len() > 1 << 16 {
            stream.write_all(&bytes).expect("the write succeeds");
            bytes.clear();
        }
    }
    stream.write_all(&bytes).expect("the write succeeds");
}

/// The greeting and the subscription response come from different threads. The events that follow the requests keep the
/// greeting's thread busy, so the subscription response is ready first.
#[test]
fn the_greeting_comes_before_the_answer_to_a_subscription() {
    let engine = Setup::default().start();
    let hello = event(Priority::Medium, "$esc/hello", br#"{"version": 1}"#);
    let subscribe = event(Priority::Medium, "$esc/subscribe", br#"{"sub": 1, "filter": "a"}"#);
    let bytes = [hello, subscribe, event(Priority::Medium, "b", b"").repeat(2000)].concat();
    for _ in 0..100 {
        let mut client = connect(engine.tcp_port());
        client.write_all(&bytes).unwrap();
        client.peek(&mut [0]).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let answers = read_answers(&mut client);
        assert!(answers[0].1["version"].is_u64(), "{answers:?}");
    }
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), 100 * 2000);
}
