//! Log messages over TCP that have several lines, or that exceed the size limit.

use std::io::Write as _;

use eventstream_tests::client::connect;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::ports::free_ports;
use serde_json::{Value, json};

use super::decoding::{logged, records, run};
use super::wait_for_events;

fn start(dir: &DataDir, keys: &str) -> (Engine, u16) {
    let [port] = free_ports();
    let input = format!("inputs: [{{tcp_port: {port}, name: logs, {keys}}}]\n");
    (Setup::default().config(&(dir.storage("") + &input)).start(), port)
}

#[test]
fn the_lines_of_a_stack_trace_share_its_header_topic_and_filter() {
    let dir = DataDir::new();
    let (engine, port) = start(&dir, "decode: syslog, topic: '{hostname|source}', where: 'severity <= notice'");
    let mut sender = connect(port);
    // The connection stays open, so only the deadline releases this line.
    sender.write_all(b"<131>1 2026-01-05T10:00:00Z web1 shop 7 - - failed\n").unwrap();
    wait_for_events(&engine, "logs", 1);
    sender.write_all(b"java.io.IOException: full\r\n\tat Pool.take\n<135>web1 shop[7]: debug\nits trace\n").unwrap();
    wait_for_events(&engine, "logs", 3);
    // Neither another connection nor a whole message continues those lines.
    connect(port).write_all(b"plain\n").unwrap();
    wait_for_events(&engine, "logs", 4);
    connect(port).write_all(b"<135>web1 shop[7]: debug\0plain\0").unwrap();
    wait_for_events(&engine, "logs", 5);
    engine.drain().assert_balanced();

    let trace = ["failed", "java.io.IOException: full", "\tat Pool.take"].map(|message| {
        let record = json!({
            "source": "127.0.0.1", "time": "2026-01-05T10:00:00Z", "facility": 16, "severity": 3, "hostname": "web1",
            "app": "shop", "procid": "7", "message": message,
        });
        ("web1".to_owned(), record)
    });
    let plain =
        ("127.0.0.1".to_owned(), json!({"source": "127.0.0.1", "facility": 1, "severity": 5, "message": "plain"}));
    assert_eq!(logged(&dir), [&trace[..], &[plain.clone(), plain]].concat());
}

#[test]
fn a_decoder_keeps_the_start_of_an_oversized_message_in_any_framing() {
    let long = format!("<11>shop: start {}", "é".repeat(100_000));
    for decoder in ["syslog", "text", "json"] {
        let dir = DataDir::new();
        let (engine, port) = start(&dir, &format!("decode: {decoder}, topic: t"));
        let streams =
            [format!("{long}\n<1>end\n"), format!("{long}\0<1>end\0"), format!("{} {long}6 <1>end", long.len())];
        for (stream, event_count) in streams.iter().zip([2, 4, 6]) {
            connect(port).write_all(stream.as_bytes()).unwrap();
            wait_for_events(&engine, "logs", event_count);
        }
        let exited = engine.drain();
        exited.assert_balanced();
        assert_eq!((&records(&exited.report, 0)["shortened"], exited.count("/inputs/0/lines_refused")), (&json!(3), 0));
        let stored: Vec<Value> = logged(&dir).into_iter().map(|(_, record)| record).collect();
        for [cut, next] in stored.as_chunks().0 {
            let start = cut["message"].as_str().unwrap();
            assert!(cut["truncated"] == true && start.len() > 60_000 && long.contains(start), "{decoder}");
            assert!(next["truncated"].is_null() && next["message"].as_str().unwrap().ends_with("end"), "{next}");
        }
    }
}

#[test]
fn without_a_decoder_each_oversized_message_becomes_a_dead_letter() {
    // Together, they exceed the outbox.
    const COUNT: u64 = 100;
    let dir = DataDir::new();
    let (engine, port) = start(&dir, "format: lines, topic: t");
    let long = format!("start {}\n", "x".repeat(70_000));
    connect(port).write_all((long.repeat(COUNT as usize) + "end\n").as_bytes()).unwrap();
    wait_for_events(&engine, "logs", 1);
    engine.wait_until("the dead letters", |report| count(report, "/dlq/held") == COUNT);
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(
        ["lines_refused", "lines_dead_lettered"].map(|key| exited.count(&format!("/inputs/0/{key}"))),
        [COUNT; 2]
    );
    let listed = run(&["dlq", "list", "--text", "--directory", dir.path().to_str().unwrap()]);
    assert!(["undecodable/logs", "too_long", "start xxx"].iter().all(|text| listed.contains(text)));
}

#[test]
fn only_a_line_without_a_priority_is_continued() {
    let dir = DataDir::new();
    let (engine, port) = start(&dir, "decode: syslog, raw: true, topic: t");
    connect(port).write_all(b"<15>a[1]: x\n\r<10>b[1]: x\n\0 <11>c[1]: x\n<soap:Fault>\n").unwrap();
    wait_for_events(&engine, "logs", 4);
    engine.drain().assert_balanced();
    let stored = logged(&dir).into_iter().map(|(_, it)| json!([it["severity"], it["app"], it["continued"]]));
    assert_eq!(Value::from_iter(stored), json!([[7, "a", null], [2, "b", null], [3, "c", null], [3, "c", true]]));
}

#[test]
fn an_oversized_first_message_of_several_lines_can_end_with_a_nul() {
    let dir = DataDir::new();
    let (engine, port) = start(&dir, "decode: syslog, topic: t");
    let stream = format!("<11>shop: {}\nTraceback\n  ValueError\0<11>a\0<11>b\0", "x".repeat(70_000));
    connect(port).write_all(stream.as_bytes()).unwrap();
    wait_for_events(&engine, "logs", 4);
    engine.drain().assert_balanced();
    let messages = Vec::from_iter(logged(&dir).into_iter().map(|(_, record)| record["message"].clone()));
    assert!(messages.ends_with(&[json!("a"), json!("b")]), "{:?}", &messages[1..]);
}

#[test]
fn an_input_without_a_decoder_can_repeat_a_header() {
    let dir = DataDir::new();
    let (engine, port) = start(&dir, "format: lines, repeat_header: true, topic: t");
    let header = "<11>Jan  8 10:00:00 web1 shop[7]: ";
    connect(port).write_all(format!("plain\n{header}failed\n\tat Pool.take\n").as_bytes()).unwrap();
    wait_for_events(&engine, "logs", 3);
    engine.drain().assert_balanced();
    let stored = run(&["search", "t", "--payload", "--directory", dir.path().to_str().unwrap()]);
    assert_eq!(stored, format!("plain\n{header}failed\n{header}\tat Pool.take\n"));
}

#[test]
fn the_header_of_an_oversized_message_is_repeated_also_on_a_line_that_resembles_a_priority() {
    let dir = DataDir::new();
    let (engine, port) = start(&dir, "format: lines, repeat_header: true, topic: t");
    let header = "<11>Jan  8 10:00:00 web1 shop[7]: ";
    connect(port).write_all(format!("<14>a\n{header}{}\n    <0> first\n", "x".repeat(70_000)).as_bytes()).unwrap();
    wait_for_events(&engine, "logs", 2);
    engine.drain().assert_balanced();
    let stored = run(&["search", "t", "--payload", "--directory", dir.path().to_str().unwrap()]);
    assert_eq!(stored, format!("<14>a\n{header}    <0> first\n"));
}
