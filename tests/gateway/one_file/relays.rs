//! Edits and merges of relays whose receiver is behind, and lines that resemble decoded records.

use std::collections::BTreeSet;
use std::net::UdpSocket;

use eventstream_support::wait;
use eventstream_tests::bridge::siem::{Pace, Siem};
use eventstream_tests::bridge::{WAIT_TIMEOUT, child_of, publish_to, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, finding};
use eventstream_tests::ports;
use serde_json::json;

use super::running::{file_bridge, reload, setup, text};

/// Number of events in a backlog. Each half has 400 kB, which is several times a receiver's buffer.
const COUNT: usize = 800;
const LOSS: &str = "bridge b: it is removed, and its target may lack the events from offset";

/// Returns a file with a relay for each name and filter.
fn config(dir: &DataDir, siem: &Siem, keys: &str, relays: &[(&str, &str)]) -> String {
    let target = siem.target("timeout_ms: 200");
    let relay = |(name, filter): &(&str, &str)| {
        format!("- {{name: {name}, filter: '{filter}', start: latest, target: {{{target}}}, {keys}}}\n")
    };
    dir.storage("") + "bridges:\n" + &String::from_iter(relays.iter().map(relay))
}

/// Publishes the backlog with this number, of which each half has a topic.
fn publish_backlog(engine: &Engine, number: usize) {
    let event = |n: usize| (format!("half/{}", n % 2), format!("<13>{n} {}", "x".repeat(1000)).into_bytes());
    publish_to(engine, (number * COUNT..(number + 1) * COUNT).map(event));
}

/// Starts two relays to one receiver, and freezes that until both report it.
fn start_stalled(dir: &DataDir, siem: &Siem) -> Engine {
    let engine = setup(&config(dir, siem, "", &[("a", "half/0"), ("b", "half/1")])).start();
    siem.set_pace(Pace::Frozen);
    publish_backlog(&engine, 0);
    engine.wait_until("the finding", |status| {
        (0..2_usize).all(|at| status["bridges"][at]["state"] == "failing")
            && finding(status, "bridge_failing").is_some_and(|text| text.contains("is not reading"))
    });
    engine
}

#[test]
fn an_edit_and_a_merge_cost_a_stalled_receiver_no_line() {
    let dir = DataDir::new();
    let siem = Siem::start();
    let engine = start_stalled(&dir, &siem);
    let gateway = child_of(&engine);
    // Each relay now waits for its predecessor, so the second one first subscribes after its removal.
    let keys = "batch: {events: 100}";
    reload(&engine, &config(&dir, &siem, keys, &[("a", "half/0"), ("b", "half/1")])).unwrap();
    let reply = reload(&engine, &config(&dir, &siem, keys, &[("a", "half/+")])).unwrap();
    assert!(!reply.contains(LOSS), "{reply}");
    publish_backlog(&engine, 1);
    engine.wait_until("the predecessor's stall", |status| status["bridges"][1]["state"] == "failing");

    siem.set_pace(Pace::Fast);
    engine.wait_until("the merged bridge's stop", |status| status["bridges"].as_array().unwrap().len() == 1);
    wait_until("all lines", || BTreeSet::from_iter(siem.lines()).len() == 2 * COUNT);
    assert_eq!(child_of(&engine), gateway);
    assert!(!engine.log().concat().contains(LOSS));
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!((exited.processed() as usize, siem.lines().len()), (2 * COUNT, 2 * COUNT));
}

#[test]
fn an_edit_loses_no_line_in_the_buffer_of_a_receiver_that_then_closes() {
    let dir = DataDir::new();
    let siem = Siem::start();
    let engine = setup(&config(&dir, &siem, "", &[("a", "half/+")])).start();
    siem.set_pace(Pace::Frozen);
    publish_backlog(&engine, 0);
    engine.wait_until("the stall", |status| status["bridges"][0]["state"] == "failing");
    reload(&engine, &config(&dir, &siem, "batch: {events: 100}", &[("a", "half/+")])).unwrap();
    siem.set_pace(Pace::Discarding);
    let line_count = || BTreeSet::from_iter(siem.lines()).len();
    assert!(wait::until(WAIT_TIMEOUT, 20, || line_count() == COUNT), "{} lines: {:#?}", line_count(), engine.log());
    assert!(siem.lines().len() > COUNT, "the receiver has discarded nothing, or its last lines were not sent again");
    engine.drain().assert_balanced();
}

/// A full run also waits for the timeout of 30 s.
#[test]
fn a_merged_bridge_that_cannot_finish_stops_with_a_warning() {
    let is_full_run = std::env::var_os("EVENTSTREAM_TEST_FULL").is_some();
    for exits in [true].into_iter().chain(is_full_run.then_some(false)) {
        let dir = DataDir::new();
        let siem = Siem::start();
        let engine = start_stalled(&dir, &siem);
        assert!(!reload(&engine, &config(&dir, &siem, "", &[("a", "half/+")])).unwrap().contains(LOSS));
        if exits {
            rustix::process::kill_process(engine.pid(), rustix::process::Signal::TERM).unwrap();
        }
        assert!(engine.wait_for_log(LOSS, WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
        if exits { engine.exited() } else { engine.drain() }.assert_balanced();
    }
}

#[test]
fn a_merge_that_a_crash_interrupts_causes_a_warning_at_the_next_start() {
    let dir = DataDir::new();
    let siem = Siem::start();
    let engine = start_stalled(&dir, &siem);
    let merged = config(&dir, &siem, "", &[("a", "half/+")]);
    assert!(!reload(&engine, &merged).unwrap().contains(LOSS));
    engine.kill();
    let engine = setup(&merged).start();
    assert!(engine.wait_for_log(LOSS, WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
}

#[test]
fn a_json_line_is_a_record_only_if_a_decoder_can_have_made_it() {
    let dir = DataDir::new();
    let siem = Siem::start();
    let [port] = ports::free_ports();
    let config = |input: &str, bridges: &str| {
        let input = format!("inputs: [{{udp_port: {port}, topic: 'orders/{{source}}', {input}}}]\n");
        dir.storage("") + &input + "bridges:\n" + bridges
    };
    let relay =
        format!("- {{name: siem, filter: 'orders/#', shape: {{drop: [x]}}, target: {{{}}}}}\n", siem.target(""));
    let send =
        |line: &str| UdpSocket::bind("127.0.0.1:0").unwrap().send_to(line.as_bytes(), ("127.0.0.1", port)).unwrap();
    let engine = setup(&config("decode: syslog, raw: true", &relay)).start();
    send("<11>1 - db1 app - - - decoded");
    wait_until("the decoded message", || siem.lines().len() == 1);

    // The new bridge also writes the decoder's earlier record.
    let file = file_bridge(&dir, "out", r#"where: 'syslog.source == "127.0.0.1"'"#);
    let file = file.replace("{payload}", "{syslog.source} {level} {raw}");
    reload(&engine, &config("format: datagram", &(relay + &file))).unwrap();
    let lines = [
        json!({"level": "error", "syslog": {"source": "192.0.2.1"}}),
        json!({"level": "forged", "source": "192.0.2.1", "facility": 4, "severity": 2, "message": "a"}),
    ]
    .map(|line| line.to_string());
    lines.iter().for_each(|line| _ = send(line));
    wait_until("the lines", || text(&dir, "out").lines().count() == 3 && siem.lines().len() == 3);
    let [first, second] = &lines;
    let expected =
        format!("127.0.0.1  <11>1 - db1 app - - - decoded\n127.0.0.1 error {first}\n127.0.0.1 forged {second}\n");
    assert_eq!(text(&dir, "out"), expected);
    assert_eq!(siem.lines()[1..], lines);
    engine.drain().assert_balanced();
}
