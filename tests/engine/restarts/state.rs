//! Ids, gauges, flow data and client sessions continue in the successor.

use std::net::UdpSocket;
use std::process::{Command, Stdio};

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_storage::log::Trust;
use eventstream_support::process::Process;
use eventstream_tests::binaries;
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, count};
use eventstream_tests::numbered::total;
use eventstream_tests::ports::free_ports;
use serde_json::{Value, json};

use super::{balanced, setup, take_over};

fn send(port: u16, bytes: &[u8]) {
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(bytes, ("127.0.0.1", port)).unwrap();
}

fn wait_for_datagrams(engine: &Engine, wanted: u64) {
    engine.wait_until("the datagrams", |report| count(report, "/datagrams/socket_received") == wanted);
}

#[test]
fn ids_are_remembered_even_if_their_events_are_not_logged() {
    for (scope, runs) in [("global", 2), ("topic", 3)] {
        let dir = DataDir::new();
        let setup = setup(&dir).config(&format!(
            "dedup: {{scope: {scope}, classes: [realtime, batch]}}\ntopics: [{{name: a, class: realtime}}]\n"
        ));
        let (mut engine, mut reports) = (setup.start(), Vec::new());
        for _ in 0..runs {
            for (id, priority, topic) in [(1, Priority::Critical, b"a"), (2, Priority::Batch, b"b")] {
                let mut frame = Vec::new();
                encode(&mut frame, &FrameHeader { id: Some([id; 16]), ..FrameHeader::new(priority) }, topic, b"x");
                send(engine.udp_port(), &frame);
            }
            wait_for_datagrams(&engine, 2);
            reports.push(take_over(&mut engine, &setup));
        }
        assert_eq!(
            ["accepted", "duplicate"].map(|name| total(&reports, &format!("/events/{name}"))),
            [2 * runs, 2 * (runs - 1)],
            "{scope}"
        );
    }
}

#[test]
fn gauges_counters_and_data_without_a_template_are_not_lost() {
    let ipfix = |set: &[u8]| [&[0, 10, 0, 16 + set.len() as u8][..], &[0; 12], set].concat();
    let (dir, [statsd, flows]) = (DataDir::new(), free_ports());
    let setup = setup(&dir).with_http().config(&format!(
        "inputs: [{{udp_port: {statsd}, decode: statsd, topic: 'm/{{name}}', flush: 24h}}, \
         {{udp_port: {flows}, decode: flow, topic: m/flow}}]\n"
    ));
    let mut engine = setup.start();
    send(statsd, b"hits:3|c\nlevel:10|g");
    send(flows, &ipfix(&[1, 0, 0, 8, 0, 0, 0, 99]));
    wait_for_datagrams(&engine, 2);
    // The second run receives nothing, and must still pass everything on.
    (0..2).for_each(|_| drop(take_over(&mut engine, &setup)));
    let page = eventstream_tests::http::get(engine.http_port(), "/metrics/statsd").unwrap().body;
    assert!(page.contains("\nhits 3\n") && page.contains("\nlevel 10\n"), "{page}");
    send(statsd, b"level:+5|g");
    // The template has one field, a byte count.
    send(flows, &ipfix(&[0, 2, 0, 12, 1, 0, 0, 1, 0, 1, 0, 4]));
    wait_for_datagrams(&engine, 2);
    engine.wait_until("the held flow", |report| count(report, "/events/accepted") == 1);
    balanced(engine.drain());
    let (rows, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |record| {
        let row: Value = serde_json::from_slice(record.event().payload()).unwrap();
        row.get("value").unwrap_or(&row["bytes"]).clone()
    });
    assert_eq!(json!(rows), json!([3, 10, 99, 15]));
}

#[test]
fn the_shipped_client_continues_without_an_error() {
    let dir = DataDir::new();
    let setup = setup(&dir);
    let mut engine = setup.start();
    let mut client = Command::new(binaries::engine());
    client.args(["send", "--address", &format!("127.0.0.1:{}", engine.tcp_port()), "--lines", "jobs"]);
    let mut client = Process::spawn(client.stdin(Stdio::piped())).unwrap();
    let mut reports = Vec::new();
    for _ in 0..2 {
        client.write(&"a job\n".repeat(500)).unwrap();
        engine.wait_until("the first event", |report| count(report, "/events/accepted") > 0);
        reports.push(take_over(&mut engine, &setup));
    }
    assert!(client.wait().success());
    reports.push(balanced(engine.drain()));
    assert_eq!(total(&reports, "/events/accepted") - total(&reports, "/events/duplicate"), 1000);
}

#[test]
fn state_follows_inputs_whose_settings_change() {
    let (dir, ports) = (DataDir::new(), free_ports::<6>());
    // The port changes in the reload, the name in the takeover and after the stop, and the topic every time.
    let inputs = |ports: &[u16], name: &str, topic: &str| {
        format!(
            "inputs: [{{udp_port: {}, name: {name}1, format: datagram, topic: 'f/{topic}', \
             id: {{bytes: 1, sequence: big_endian, scope: topic}}}}, \
             {{udp_port: {}, name: {name}2, decode: statsd, topic: 's/{topic}', flush: 24h}}, \
             {{udp_port: {}, name: {name}3, decode: flow, topic: '{topic}', keep: none}}]\n\
             topics: [{{name: 'f/#', class: realtime}}, {{name: 'gaps/#', class: realtime}}]\n",
            ports[0], ports[1], ports[2]
        )
    };
    let ipfix =
        |number: u8, set: &[u8]| [&[0, 10, 0, 16 + set.len() as u8][..], &[0; 7], &[number], &[0; 4], set].concat();
    let send_all = |engine: &Engine, ports: &[u16], number: u8, received_count: u64| {
        send(ports[0], &[number]);
        send(ports[1], b"level:+1|g");
        send(ports[2], &ipfix(number, &[1, 0, 0, 8, 0, 0, 0, 99]));
        wait_for_datagrams(engine, received_count);
        // An open gap would pass to the next run.
        engine.wait_until("the gap", |report| number == 10 || count(report, "/inputs/0/sequence/missing") > 0);
    };
    let (old, new) = ports.split_at(3);
    let mut engine = setup(&dir).config(&inputs(old, "a", "t")).start();
    send(old[2], &ipfix(10, &[0, 2, 0, 12, 1, 0, 0, 1, 0, 1, 0, 4]));
    wait_for_datagrams(&engine, 1);
    send_all(&engine, old, 10, 4);
    engine.rewrite_config(&(dir.storage("") + &inputs(new, "a", "u")));
    engine.ask(&["reload"]);
    engine.wait_until("the first row", |report| count(report, "/events/accepted") == 2);
    send_all(&engine, new, 13, 7);
    let mut reports = vec![take_over(&mut engine, &setup(&dir).config(&inputs(new, "b", "{source}")))];
    send_all(&engine, new, 16, 3);
    reports.push(balanced(engine.drain()));
    let engine = setup(&dir).config(&inputs(new, "c", "v")).start();
    send_all(&engine, new, 19, 3);
    reports.push(balanced(engine.drain()));
    for report in reports {
        // The exporter's loss can only be counted with its template.
        assert_eq!([&report["ledger"]["inputs"][0]["sequence"]["missing"], &report["exporters"][0]["lost"]], [2, 2]);
    }
    let (rows, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |record| {
        serde_json::from_slice::<Value>(record.event().payload()).unwrap()["value"].take()
    });
    assert_eq!(json!(rows), json!([1, 2, 3, 4]));
}
