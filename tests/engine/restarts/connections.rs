//! Senders that never read their socket lose nothing in a takeover, or the loss is reported.

use std::io::Write as _;
use std::net::TcpStream;

use eventstream_core::frame::Priority;
use eventstream_storage::log::Trust;
use eventstream_tests::certificates::TestCa;
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, count};
use eventstream_tests::numbered::total;
use eventstream_tests::ports::free_ports;
use serde_json::Value;

use super::failures::{blocked_successor, successor_until, wait_for_failures};
use super::{balanced, setup, take_over};
use crate::tls::secure;

/// Returns each stored event as its topic, a space and its payload.
fn stored(dir: &DataDir) -> Vec<String> {
    let (events, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |record| {
        String::from_utf8([record.event().topic_bytes(), b" ", record.event().payload()].concat()).unwrap()
    });
    events
}

fn send(port: u16, bytes: &[u8]) -> TcpStream {
    let mut sender = connect(port);
    sender.write_all(bytes).unwrap();
    sender
}

/// Waits until all runs together have accepted `event_count` events, and stops the last one.
fn finish(engine: Engine, reports: &mut Vec<Value>, event_count: u64) {
    let earlier = total(reports, "/events/accepted");
    engine.wait_until("all events", |report| earlier + count(report, "/events/accepted") >= event_count);
    reports.push(balanced(engine.drain()));
}

#[test]
fn a_stack_trace_keeps_its_header_and_an_oversized_message_its_end() {
    let (dir, [port]) = (DataDir::new(), free_ports());
    let setup = setup(&dir).config(&format!("inputs: [{{tcp_port: {port}, decode: syslog, topic: '{{app}}'}}]\n"));
    let mut engine = setup.start();
    let mut sender = send(port, format!("<11>shop: {}", "x".repeat(70_000)).as_bytes());
    engine.wait_until("the start", |report| count(report, "/events/accepted") == 1);
    let mut reports = vec![take_over(&mut engine, &setup)];
    sender.write_all(b"xxx\nat Pool.take\n").unwrap();
    finish(engine, &mut reports, 2);
    let found = stored(&dir);
    assert!(
        found.len() == 2 && found[1].starts_with("shop ") && found[1].contains("at Pool.take"),
        "{:?}",
        &found[1..]
    );
}

#[test]
fn partial_messages_survive_a_failed_successor_and_new_settings() {
    let (dir, [direct, proxied]) = (DataDir::new(), free_ports());
    let inputs = |topic: &str| {
        setup(&dir).config(&format!(
            "inputs: [{{tcp_port: {direct}, format: lines, topic: {topic}}}, \
             {{tcp_port: {proxied}, format: lines, topic: '{{source}}', proxies: [127.0.0.1]}}]\n"
        ))
    };
    let mut engine = inputs("old").start();
    let frames = [1, 100_000].map(|length| event(Priority::Medium, "native", &vec![b'x'; length]));
    let mut parts: Vec<(u16, &[u8], &[u8])> = vec![
        (direct, b"<13>nul\0<13>two\n<13>li", b"nes\0"),
        (direct, b"11 <13>cou", b"nted"),
        (proxied, b"PROXY TCP4 198.18.0.", b"8 198.18.0.1 40000 601\r\nheader\n"),
        (proxied, b"PROXY TCP4 198.18.0.7 198.18.0.1 40000 601\r\npro", b"xied\n"),
        (engine.tcp_port(), &frames[0][..6], &frames[0][6..]),
        (engine.tcp_port(), &frames[1][..80_000], &frames[1][80_000..]),
    ];
    // These need a second message in the queue.
    parts.extend([(direct, &b"ma"[..], &b"ny\n"[..]); 260]);
    let senders: Vec<_> = parts.iter().map(|(port, start, _)| send(*port, start)).collect();
    engine.wait_until("the senders", |report| {
        report["counters"]["tcp_connections_opened"] == 265 && count(report, "/events/accepted") == 1
    });
    let (successor, _pipe) = blocked_successor(&dir, &inputs("new"));
    successor.kill();
    wait_for_failures(&engine, 1);
    let mut reports = vec![take_over(&mut engine, &inputs("new").config("tcp: {agents: 2}\n"))];
    senders.into_iter().zip(&parts).for_each(|(mut sender, (.., rest))| sender.write_all(rest).unwrap());
    finish(engine, &mut reports, 267);

    let large = format!("native {}", "x".repeat(100_000));
    let mut expected = vec!["198.18.0.7 proxied", "198.18.0.8 header", "native x", &large];
    expected.extend(["new <13>counted", "new <13>two\n<13>lines"]);
    expected.extend(["new many"; 260].into_iter().chain(["old <13>nul"]));
    let mut found = stored(&dir);
    found.sort();
    assert_eq!(found, expected);
    let sent_bytes: usize = parts.iter().filter(|part| part.0 == direct).map(|part| part.1.len() + part.2.len()).sum();
    assert_eq!(total(&reports, "/inputs/0/stream/received_bytes"), sent_bytes as u64);
    let restart = &reports[1]["restart"];
    assert!(restart["kept_connections"] == 266 && restart["interrupted_connections"] == 0, "{restart}");
}

#[test]
fn what_was_written_to_a_paused_engine_is_stored_in_order() {
    let (dir, ca, [plain, tls, removed]) = (DataDir::new(), TestCa::new(), free_ports());
    let keys = ca.sign("127.0.0.1").section("");
    let inputs = |more: &str| {
        setup(&dir).config(&format!(
            "inputs: [{{tcp_port: {plain}, format: lines, topic: plain}}, \
             {{tcp_port: {tls}, format: lines, topic: tls, {}}}, {more}]\n",
            keys.trim_end()
        ))
    };
    let mut engine = inputs(&format!("{{tcp_port: {removed}, format: lines, topic: removed}}")).start();
    let mut senders: [Box<dyn std::io::Write + Send>; 3] =
        [Box::new(connect(plain)), Box::new(secure(connect(tls), &ca, None)), Box::new(connect(removed))];
    senders.iter_mut().for_each(|sender| sender.write_all(b"0\n").unwrap());
    engine.wait_until("the first lines", |report| count(report, "/events/accepted") == 3);
    engine.set_state("paused");
    // This exceeds the receive buffer, so the rest waits at the sender.
    let lines = (1..1000).map(|number| format!("{number:01000}\n")).collect::<Vec<_>>().concat();
    let writers = senders.map(|mut sender| {
        let lines = lines.clone();
        std::thread::spawn(move || sender.write_all(lines.as_bytes()).and_then(|()| sender.flush()).unwrap())
    });
    let mut reports = vec![take_over(&mut engine, &inputs(""))];
    engine.set_state("running");
    finish(engine, &mut reports, 3000);
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    let found = stored(&dir);
    for topic in ["plain ", "tls ", "removed "] {
        assert!(found.iter().filter_map(|event| event.strip_prefix(topic)?.parse::<u32>().ok()).eq(0..1000), "{topic}");
    }
}

#[test]
fn a_publisher_that_an_older_successor_cannot_continue_is_reported() {
    let dir = DataDir::new();
    let engine = setup(&dir).start();
    let publisher = send(engine.tcp_port(), &event(Priority::Medium, "a", b"x"));
    engine.wait_until("the event", |report| count(report, "/events/accepted") == 1);
    drop(successor_until(&engine, "released"));
    assert_eq!(publisher.peek(&mut [0]).unwrap(), 0, "the connection is closed");
    wait_for_failures(&engine, 1);
    assert_eq!(balanced(engine.drain())["restart"]["interrupted_connections"], 1);
}

#[test]
fn a_sender_that_the_new_settings_exclude_is_reported() {
    let (dir, [port]) = (DataDir::new(), free_ports());
    let input = |address: &str| {
        setup(&dir).config(&format!("inputs: [{{tcp_port: {port}, address: {address}, format: lines, topic: a}}]\n"))
    };
    let mut engine = input("127.0.0.1").start();
    let _sender = send(port, b"x\n");
    engine.wait_until("the event", |report| count(report, "/events/accepted") == 1);
    take_over(&mut engine, &input("127.0.0.2"));
    let restart = &balanced(engine.drain())["restart"];
    assert!(restart["kept_connections"] == 0 && restart["interrupted_connections"] == 1, "{restart}");
}
