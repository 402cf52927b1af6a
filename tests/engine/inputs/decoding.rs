//! Inputs with a decoder: records are filtered, summarized and all counted, across reloads and at shutdown.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::{Duration, SystemTime};

use eventstream_support::wait;
use eventstream_tests::binaries;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use eventstream_tests::veth::Veth;
use serde_json::{Value, json};

use super::{flow, wait_for_events};

/// Sends a datagram from a new source port, so that all of the input's sockets receive some.
pub fn send(port: u16, datagram: &[u8]) {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().send_to(datagram, (Ipv4Addr::LOCALHOST, port)).unwrap();
}

/// Returns the record counts of the input at `index`.
pub(super) fn records(report: &Value, index: usize) -> &Value {
    &report["ledger"]["inputs"][index]["records"]
}

pub(super) fn wait_for_messages(engine: &Engine, index: usize, count: u64) -> Value {
    engine.wait_until(&format!("{count} messages"), |report| records(report, index)["messages"] == count);
    // A report can count a message before its outcome.
    engine.status()
}

/// Builds a NetFlow v5 datagram with one flow of 100 bytes from 10.0.0.N for each N in `hosts`.
pub fn netflow5(sequence: u32, hosts: std::ops::Range<u8>) -> Vec<u8> {
    let mut datagram = [&[0, 5, 0, hosts.len() as u8][..], &[0; 12], &sequence.to_be_bytes(), &[0; 4]].concat();
    for host in hosts {
        let mut record = [0; 48];
        record[..4].copy_from_slice(&[10, 0, 0, host]);
        (record[19], record[23]) = (1, 100);
        // The flow lasts 250 ms.
        record[31] = 250;
        datagram.extend(record);
    }
    datagram
}

/// Builds a NetFlow v5 datagram with one flow of 100 bytes, which has no duration, and ended `age` before the export.
pub(super) fn dated_netflow5(sequence: u32, exported_at: SystemTime, age: Duration) -> Vec<u8> {
    let export = exported_at.duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let header = [250 + age.as_millis() as u32, export.as_secs() as u32, export.subsec_nanos()];
    let mut datagram = netflow5(sequence, 0..1);
    datagram[4..16].copy_from_slice(header.map(u32::to_be_bytes).as_flattened());
    datagram[51] = 250;
    datagram
}

/// Returns the topic and payload of each event in the log of an engine that has exited.
pub(super) fn logged(dir: &DataDir) -> Vec<(String, Value)> {
    let text = run(&["log", "export", "--text", "--directory", dir.path().to_str().unwrap()]);
    let event = |line: &str| {
        let event: Value = serde_json::from_str(line).unwrap();
        (event["topic"].as_str().unwrap().to_owned(), serde_json::from_str(event["payload"].as_str().unwrap()).unwrap())
    };
    text.lines().map(event).collect()
}

pub(super) fn run(arguments: &[&str]) -> String {
    let output = std::process::Command::new(binaries::engine()).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn records_are_filtered_and_get_their_topic_over_udp_and_tcp() {
    let [udp, tcp, lines] = free_ports();
    let syslog = "decode: syslog, topic: 'syslog/{hostname}', where: 'severity <= info'";
    let config = format!(
        "inputs: [{{udp_port: {udp}, {syslog}}}, {{tcp_port: {tcp}, {syslog}}}, \
         {{udp_port: {lines}, decode: json, topic: 'json/{{a.b}}', where: 'n > 1', invalid: drop, name: json}}]\n"
    );
    let engine = Setup::default().config(&config).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let message = |priority: u8, host: &str| format!("<{priority}>1 2026-01-02T03:04:05Z {host} app - - - \"text\"");
    let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, tcp)).unwrap();
    for priority in [15, 14, 15] {
        send(udp, message(priority, "a/#").as_bytes());
        writeln!(client, "{}", message(priority, "b")).unwrap();
    }
    send(udp, b"");
    send(lines, b"{\"n\":1}\n{\"n\":2,\"a\":{\"b\":\"x\"}}\n{broken\n");
    let events = subscriber.events(3).into_iter();
    let events: BTreeMap<String, Value> =
        events.map(|event| (event.topic, serde_json::from_slice(&event.payload).unwrap())).collect();
    assert_eq!(Vec::from_iter(events.keys()), ["json/x", "syslog/a__", "syslog/b"]);
    assert_eq!(events["json/x"], json!({"n": 2, "a": {"b": "x"}}));
    assert_eq!([&events["syslog/b"]["message"], &events["syslog/b"]["source"]], ["\"text\"", "127.0.0.1"]);
    (0..3).for_each(|index| _ = wait_for_messages(&engine, index, 3));
    drop((client, subscriber));
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(flow(&exited.report, &format!("udp-{udp}")), [4, 3, 1, 1]);
    for index in 0..2 {
        assert_eq!(["decoded", "kept", "filtered"].map(|term| &records(&exited.report, index)[term]), [3, 1, 2]);
    }
    assert_eq!(records(&exited.report, 2)["undecodable"], json!({"syntax": 1}));
}

#[test]
fn a_filter_that_meets_the_wrong_type_is_logged() {
    let [port] = free_ports();
    let input = format!("inputs: [{{udp_port: {port}, decode: json, topic: t, where: 'a != 1'}}]\n");
    let engine = Setup::default().config(&input).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r#"{"sub":1,"filter":"t","where":"b == '2'"}"#);
    send(port, br#"{"a":"one","b":2}"#);
    for warning in ["the field `a` is text", "bridge, the field `b` is a number"] {
        assert!(engine.wait_for_log(warning, WAIT_TIMEOUT).is_some(), "{warning}");
    }
    drop(subscriber);
    engine.drain().assert_balanced();
}

#[test]
fn a_tcp_sender_whose_messages_are_all_filtered_is_not_idle() {
    let [port] = free_ports();
    let input = format!("{{tcp_port: {port}, decode: syslog, topic: t, where: 'severity <= err'}}");
    let engine = Setup::default().config(&format!("tcp: {{idle_timeout_ms: 1000}}\ninputs: [{input}]\n")).start();
    let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    for _ in 0..100 {
        client.write_all(b"<15>noise\n").unwrap();
        std::thread::sleep(std::time::Duration::from_millis(30));
    }
    assert_eq!(records(&wait_for_messages(&engine, 0, 100), 0)["filtered"], 100);
    drop(client);
    engine.drain().assert_balanced();
}

#[test]
fn only_a_sample_of_undecodable_datagrams_is_dead_lettered() {
    let ([port], dir) = (free_ports(), DataDir::new());
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows, name: routers}}]\n");
    let engine = Setup::default().config(&(dir.storage("") + &input)).start();
    (0..30).for_each(|_| send(port, b"not a flow"));
    wait_for_messages(&engine, 0, 30);
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(records(&exited.report, 0)["undecodable"], json!({"unknown_version": 30}));
    assert_eq!((exited.count("/dlq/held"), exited.count("/events/accepted")), (10, 0));
    let listed = run(&["dlq", "list", "--directory", dir.path().to_str().unwrap()]);
    assert!(listed.contains("undecodable/routers") && listed.contains("unknown_version"), "{listed}");
}

#[test]
fn summaries_stay_exact_across_sockets_windows_reloads_and_shutdown() {
    wait::for_open_window(wait::DAY);
    let ([port], dir) = (free_ports(), DataDir::new());
    let config = |keep: &str| {
        let summaries = "[{topic: short, every: 100ms, by: [src_addr], sum: [bytes], top: 2}, \
             {topic: long, every: 24h}, \
             {topic: held, every: 100ms, by: [src_addr], sum: [bytes], spread: 300ms}]";
        let input = format!("{{udp_port: {port}, decode: flow, topic: flows, keep: {keep}, summaries: {summaries}}}");
        format!("{}udp: {{sockets: 3}}\ninputs: [{input}]\n", dir.storage(""))
    };
    let engine = Setup::default().config(&config("none")).start();
    send(port, &netflow5(0, 0..10));
    engine.wait_until("a closed window", |report| records(report, 0)["rows"]["published"].as_u64() >= Some(3));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 1..300 {
                send(port, &netflow5(number * 10, 0..10));
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        });
        for keep in ["1/10", "none", "all"] {
            engine.rewrite_config(&config(keep));
            engine.ask(&["reload"]);
        }
    });
    send(port, &netflow5(3000, 0..10));
    wait_for_messages(&engine, 0, 301);
    let exited = engine.drain();
    exited.assert_balanced();
    let (events, records) = (logged(&dir), records(&exited.report, 0));
    let of = |topic: &'static str| events.iter().filter(move |event| event.0 == topic).map(|event| &event.1);
    let total = |topic, field: &str| of(topic).map(|row| row[field].as_u64().unwrap()).sum::<u64>();
    assert_eq!([total("short", "count"), total("short", "bytes"), total("long", "count")], [3010, 301_000, 3010]);
    assert_eq!([total("held", "count"), total("held", "bytes")], [3010, 301_000]);
    let path = dir.path();
    let options =
        ["--every", "100ms", "--spread", "1s", "--sum", "bytes", "--json", "--directory", path.to_str().unwrap()];
    let rows = run(&[&["search", "flows", "--where", "not sampling_rate > 1"], &options[..]].concat());
    let bytes =
        Vec::from_iter(rows.lines().filter_map(|row| serde_json::from_str::<Value>(row).unwrap()["bytes"].as_u64()));
    let unsampled = of("flows").filter(|flow| flow["sampling_rate"].as_u64() <= Some(1)).count() as u64;
    assert!(bytes.iter().sum::<u64>() == 100 * unsampled && (unsampled == 0 || bytes.len() >= 3), "{rows}");
    assert!(of("long").all(|row| row["whole_end"].as_str().is_some_and(|due| due.ends_with(":00:00.000Z"))));
    assert!((1..of("long").count()).contains(&of("long").filter(|row| row["whole_start"].is_string()).count()));
    assert!(of("long").all(|row| row["partial"] == true) && of("short").any(|row| row["other"] == true));
    assert_eq!([&records["decoded"], &records["kept"]], [3010, of("flows").count()]);
    assert_eq!(records["rows"]["published"], of("short").chain(of("long")).chain(of("held")).count());
}

#[test]
fn rows_are_shed_neither_in_a_pause_nor_in_an_emergency() {
    let ([port], dir) = (free_ports(), DataDir::new());
    let input = format!("{{udp_port: {port}, decode: flow, topic: flows, summaries: [{{topic: rows, every: 500ms}}]}}");
    let engine = Setup::default().config(&format!("{}inputs: [{input}]\n", dir.storage(""))).start();
    for (round, state) in (1..).zip(["paused", "emergency"]) {
        engine.set_state(state);
        send(port, &netflow5(round * 10, 0..10));
        engine.wait_until("the row", |report| records(report, 0)["rows"]["published"] == round);
    }
    engine.drain().assert_balanced();
    let (rows, flows): (Vec<_>, Vec<_>) = logged(&dir).into_iter().partition(|(topic, _)| topic == "rows");
    assert!(rows.len() == 2 && rows.iter().all(|(_, row)| row["count"] == 10), "{rows:?}");
    assert_eq!(flows.len(), 10, "only the pause keeps its flows");
}

#[test]
fn statsd_series_are_flushed_at_shutdown_and_gauges_survive_a_reload() {
    let ([port], dir) = (free_ports(), DataDir::new());
    let config = |topic: &str| {
        format!(
            "{}inputs: [{{udp_port: {port}, decode: statsd, topic: '{topic}/{{name}}', flush: 24h}}]\n",
            dir.storage("")
        )
    };
    let engine = Setup::default().config(&config("old")).start();
    send(port, b"hits:1|c\nhits:2|c|@0.5\nlevel:10|g");
    wait_for_messages(&engine, 0, 1);
    engine.rewrite_config(&config("new"));
    engine.ask(&["reload"]);
    engine.wait_until("the old series", |report| records(report, 0)["rows"]["published"] == 2);
    send(port, b"level:+5|g");
    wait_for_messages(&engine, 0, 2);
    engine.drain().assert_balanced();
    let values: BTreeMap<_, _> = logged(&dir).into_iter().map(|(topic, row)| (topic, row["value"].clone())).collect();
    assert_eq!(json!(values), json!({"old/hits": 5, "old/level": 10, "new/level": 15}));
}

#[test]
fn records_that_exceed_a_umem_frame_are_decoded_over_af_xdp() {
    const DATAGRAMS: u32 = 200;
    let Some(link) = Veth::create("records_that_exceed_a_umem_frame_are_decoded_over_af_xdp") else { return };
    let [flows, syslog] = free_ports();
    let config = format!(
        "inputs: [{{udp_port: {flows}, decode: flow, topic: flows, name: flows}}, \
         {{udp_port: {syslog}, decode: syslog, topic: syslog, name: syslog}}]\n"
    );
    let engine = Setup::default().interface(&link.iface).config(&config).start();
    link.in_namespace(|| {
        let socket = UdpSocket::bind((link.peer_ip, 0)).unwrap();
        for number in 0..DATAGRAMS {
            socket.send_to(&netflow5(number * 30, 0..30), (link.engine_ip, flows)).unwrap();
            socket.send_to(b"<14>short", (link.engine_ip, syslog)).unwrap();
            socket.send_to(b"<14>short", (link.engine_ip, syslog)).unwrap();
            // Each of these control characters takes six bytes in JSON.
            socket.send_to(&[1; 1400], (link.engine_ip, syslog)).unwrap();
        }
    })
    .unwrap();
    let count = u64::from(DATAGRAMS);
    wait_for_events(&engine, "syslog", 3 * count);
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.count("/datagrams/steered"), 4 * count);
    assert_eq!(flow(&exited.report, "flows"), [count, count, 0, 30 * count]);
    assert_eq!(["kept", "shortened"].map(|term| &records(&exited.report, 1)[term]), [3 * count, 0]);
    assert_eq!(exited.processed(), 33 * count);
}

#[test]
fn invalid_decoder_settings_are_rejected_at_their_position() {
    let parse = |keys: &str| {
        let text = format!("inputs:\n- topic: t\n  {}", keys.replace("; ", "\n  "));
        eventstream_config::Config::parse(&text, "c.yaml").map_err(|errors| errors.to_string())
    };
    for (keys, expected) in [
        ("udp_port: 1; decode: syslog; where: sevrity < 3", "5:10: inputs[0].where: column 1: unknown field `sevrity`"),
        (
            "udp_port: 1; decode: flow; summaries: [{topic: s, every: 1s, sum: [byts]}]",
            "summaries[0].sum: unknown field",
        ),
        ("udp_port: 1; decode: flow; summaries: [{topic: s}]", "summaries[0].every: is missing"),
        ("udp_port: 1; format: lines; where: a", "needs a decoder"),
        ("udp_port: 1; decode: flow; format: lines", "cannot be split into lines"),
        ("tcp_port: 1; decode: flow", "only decoded over UDP"),
        ("udp_port: 1; decode: json; id: payload", "cannot be combined with decode"),
        ("udp_port: 1; decode: json; flush: 1s", "only to an input with `decode: statsd`"),
        ("udp_port: 1; decode: syslog; time_zone: Mars/Olympus", "no zone of that name"),
        ("udp_port: 1; decode: syslog; encoding: ebcdic", "unknown encoding"),
        ("tcp_port: 1; decode: syslog; encoding: utf-16le", "UTF-16 cannot be split into lines"),
        ("udp_port: 1; decode: statsd; percentiles: [101]", "expected a percentile"),
        ("udp_port: 1; decode: statsd; percentiles: [99.9, 99.90]", "p99_9 is listed twice"),
    ] {
        let error = parse(keys).unwrap_err();
        assert!(error.contains(expected) && error.lines().count() == 1, "{keys}: {error}");
    }
    let valid = "udp_port: 1; decode: flow; keep: 1/5; elements: [{name: e, id: 148, type: string}]; where: e; \
                 max_held_bytes: 1MiB; summaries: [{topic: 's/{e}', every: 1m, by: [e], top: 3}]";
    for keys in [
        valid,
        "udp_port: 1; decode: syslog; raw: true; where: raw; time_zones: [{network: 10.0.0.0/8, time_zone: Japan}]",
        "udp_port: 1; decode: statsd; dialect: dogstatsd; percentiles: [50, 99.9]",
        "udp_port: 1; decode: json; invalid: keep; encoding: gbk",
    ] {
        assert_eq!(parse(keys).unwrap().validate(), Ok(()));
    }
}
