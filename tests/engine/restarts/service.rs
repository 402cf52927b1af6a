//! A service manager's restart cannot be refused. It loses nothing, even if the disk fails or the next start does.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::UdpSocket;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::time::Duration;

use eventstream_core::frame::{FLAG_ACK, FrameHeader, Priority, encode};
use eventstream_storage::log::Trust;
use eventstream_support::process::Process;
use eventstream_tests::binaries;
use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::numbered::{number_of, total};
use eventstream_tests::ports::free_ports;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

fn start(dir: &mut DataDir, config: &str) -> Engine {
    let parent = dir.path().parent().unwrap().display().to_string();
    let setup = Setup::default().wrapped_by(&["python3", "-c", include_str!("service.py"), &parent]);
    setup.config(config).environment("EVENTSTREAM_DISK_FAULT", &dir.next_run()).start()
}

/// Restarts the service, calls `meanwhile`, and waits for the next run.
pub(super) fn restart(engine: &Engine, meanwhile: impl FnOnce()) {
    let run_id = engine.status()["run_id"].as_str().unwrap().to_owned();
    kill_process(engine.pid(), Signal::INT).unwrap();
    meanwhile();
    assert!(engine.wait_for_log(&format!("previous_run={run_id}"), WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
}

/// Stops the service, checks that the log has the `sent` events in order, and returns the reports of all runs.
fn stop(engine: Engine, dir: &DataDir, sent: u64) -> Vec<Value> {
    engine.drain().assert_balanced();
    let text = fs::read_to_string(dir.path().with_file_name("reports")).unwrap();
    let reports: Vec<Value> = serde_json::Deserializer::from_str(&text).into_iter().map(Result::unwrap).collect();
    reports.iter().for_each(|report| assert_eq!(report["ledger"]["balanced"], true, "{:#}", report["ledger"]));
    assert!(reports[1..].iter().all(|report| report["restart"]["previous_run_lost_events"] == 0));
    let log = dir.path().join("log/default");
    let (numbers, _) = map_records(&log, Trust::Nothing, |record| number_of(record.event().payload()));
    assert_eq!(numbers, Vec::from_iter(0..sent));
    assert_eq!(total(&reports, "/events/processed/transactional"), sent);
    reports
}

fn send(socket: &UdpSocket, port: u16, numbers: Range<u64>) {
    for number in numbers {
        socket.send_to(format!("{number:0100}").as_bytes(), ("127.0.0.1", port)).unwrap();
    }
}

#[test]
fn events_and_dead_letters_survive_two_restarts_on_a_full_disk_and_an_invalid_configuration() {
    let (mut dir, [port, json_port], socket) = (DataDir::new(), free_ports(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let config = format!(
        "{}inputs: [{{udp_port: {port}, format: datagram, topic: a, priority: medium}}, \
         {{udp_port: {json_port}, decode: json, invalid: drop, topic: b}}]\n",
        dir.storage("")
    );
    let engine = start(&mut dir, &config);
    let dead_letters = || {
        let stats: Value = serde_json::from_str(&engine.ask(&["dlq", "stats", "--json"])).unwrap();
        ["letters", "waiting_for_disk"].map(|key| stats[0][key].as_u64().unwrap())
    };
    dir.fault("write=ENOSPC");
    socket.send_to(b"{broken", ("127.0.0.1", json_port)).unwrap();
    let send_and_wait = |numbers| {
        send(&socket, port, numbers);
        engine.wait_until("the events", |report| {
            [count(report, "/events/accepted"), count(report, "/dlq/held")] == [50, 1]
        });
        assert_eq!(dead_letters(), [1, 1]);
        let warning = engine.command(&["dlq", "list"]).output().unwrap().stderr;
        assert!(String::from_utf8_lossy(&warning).contains("1 matching dead letters"));
    };
    send_and_wait(0..50);
    restart(&engine, || ());
    send_and_wait(50..100);
    engine.rewrite_config("inptus: []\n");
    restart(&engine, || {
        assert!(engine.wait_for_log("systemd keeps the queued datagrams", WAIT_TIMEOUT).is_some());
        send(&socket, port, 100..150);
        engine.rewrite_config(&config);
    });
    dir.fault("");
    engine.wait_until("the recovery", |report| {
        report["disk_troubles"].is_null() && count(report, "/events/processed/transactional") == 150
    });
    assert_eq!(dead_letters(), [1, 0]);
    let reports = stop(engine, &dir, 150);
    let passed = |report| [count(report, "/events/inherited"), count(report, "/events/handed_over")];
    assert_eq!(Vec::from_iter(reports.iter().map(passed)), [[0, 50], [50, 100], [100, 0]]);
}

#[test]
fn an_input_that_is_down_keeps_its_datagrams_through_restarts_or_counts_them() {
    let (dir, [port], socket) = (DataDir::new(), free_ports(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let table = dir.path().with_file_name("sites.csv");
    let repair = || fs::write(&table, "source,site\n127.0.0.1,lab\n").unwrap();
    repair();
    let input = format!(
        "inputs: [{{udp_port: {port}, decode: syslog, topic: a, lookup: [{{key: source, table: {table:?}}}]}}]"
    );
    let parent = dir.path().parent().unwrap().display().to_string();
    let setup = Setup::default().wrapped_by(&["python3", "-c", include_str!("service.py"), &parent]);
    let engine = setup.config(&(dir.storage("") + &input)).environment("EVENTSTREAM_EXIT_TEMPFAIL", "1").start();
    let restart_without_table = |numbers| {
        let _ = fs::remove_file(&table);
        restart(&engine, || ());
        send(&socket, port, numbers);
        assert_eq!(engine.status()["down_parts"][0]["kind"], "input");
    };
    restart_without_table(0..10);
    restart_without_table(10..20);
    assert_eq!(count(&engine.status(), "/events/accepted"), 0);
    repair();
    engine.wait_until("the queued datagrams", |report| count(report, "/events/accepted") == 20);
    restart_without_table(20..25);
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.count("/datagrams/socket_dropped"), 5);
    let exported =
        Command::new(binaries::engine()).args(["log", "export", "--text", "--directory"]).arg(dir.path()).output();
    assert_eq!(String::from_utf8_lossy(&exported.unwrap().stdout).matches("lab").count(), 20);
}

#[test]
fn datagrams_that_waited_for_an_input_are_in_a_window_that_covers_the_wait() {
    let (dir, [port], socket) = (DataDir::new(), free_ports(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let table = dir.path().with_file_name("sites.csv");
    let repair = || fs::write(&table, "source,site\n127.0.0.1,lab\n").unwrap();
    repair();
    let input = format!(
        "inputs: [{{udp_port: {port}, decode: syslog, keep: none, lookup: [{{key: source, table: {table:?}}}], \
         summaries: [{{topic: sum, every: 1s}}]}}]"
    );
    let parent = dir.path().parent().unwrap().display().to_string();
    let setup = Setup::default().wrapped_by(&["python3", "-c", include_str!("service.py"), &parent]);
    let engine = setup.config(&(dir.storage("") + &input)).environment("EVENTSTREAM_EXIT_TEMPFAIL", "1").start();
    fs::remove_file(&table).unwrap();
    restart(&engine, || ());
    send(&socket, port, 0..10);
    std::thread::sleep(Duration::from_millis(1200));
    restart(&engine, || ());
    repair();
    engine.wait_until("the row", |report| count(report, "/events/accepted") == 1);
    engine.drain().assert_balanced();
    let export =
        Command::new(binaries::engine()).args(["log", "export", "--text", "--directory"]).arg(dir.path()).output();
    let event: Value = serde_json::from_slice(&export.unwrap().stdout).unwrap();
    let row: Value = serde_json::from_str(event["payload"].as_str().unwrap()).unwrap();
    let second = |key: &str| row[key].as_str().unwrap()[17..].trim_end_matches('Z').parse::<f64>().unwrap();
    assert!((second("end") - second("start")).rem_euclid(60.0) >= 1.2, "{row}");
    assert!(row["count"] == 10 && row["partial"] == true && row["lossless"].is_null(), "{row}");
}

#[test]
fn events_that_a_publisher_sends_again_are_not_handed_over_too() {
    let mut dir = DataDir::new();
    let config = dir.storage("") + "dedup: {classes: []}\n";
    let engine = start(&mut dir, &config);
    dir.fault("write=ENOSPC");
    let mut client = Command::new(binaries::engine());
    client.args(["send", "--address", &format!("127.0.0.1:{}", engine.tcp_port()), "--lines", "jobs"]);
    let mut client = Process::spawn(client.stdin(Stdio::piped())).unwrap();
    let mut lines = client.take_stdin();
    (0..50).for_each(|number| writeln!(lines, "{number:0100}").unwrap());
    engine.wait_until("the events", |report| count(report, "/events/accepted") == 50);
    restart(&engine, || ());
    dir.fault("");
    drop(lines);
    assert!(client.wait().success());
    assert_eq!(total(&stop(engine, &dir, 50), "/events/returned"), 50);
}

#[test]
fn a_duplicate_is_not_acknowledged_until_its_handed_over_original_is_stored() {
    let mut dir = DataDir::new();
    let config = dir.storage("");
    let engine = start(&mut dir, &config);
    let publish = |flags| {
        let header = FrameHeader { id: Some([1; 16]), flags, ..FrameHeader::new(Priority::Medium) };
        let (mut frame, mut client) = (Vec::new(), connect(engine.tcp_port()));
        encode(&mut frame, &header, b"jobs", &[b'0'; 100]);
        client.write_all(&frame).unwrap();
        client
    };
    dir.fault("write=ENOSPC");
    drop(publish(0));
    engine.wait_until("the original", |report| count(report, "/events/accepted") == 1);
    restart(&engine, || ());
    let mut client = publish(FLAG_ACK);
    engine.wait_until("the duplicate", |report| count(report, "/events/duplicate") == 1);
    client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert_eq!(client.read(&mut [0; 256]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    dir.fault("");
    client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert_ne!(client.read(&mut [0; 256]).unwrap(), 0);
    drop(client);
    assert_eq!(total(&stop(engine, &dir, 1), "/events/inherited"), 1);
}
