//! Aggregates count the rows of a summary in their own windows.

use std::net::UdpSocket;
use std::process::Command;

use eventstream_support::process::capture;
use eventstream_support::wait;
use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use serde_json::json;

use super::{Printed, address, search};

#[test]
fn rows_count_in_their_windows_and_their_gaps_are_reported() {
    let time = |hour: u64, minute: u64| format!("2026-03-14T{hour:02}:{minute:02}:00.000Z");
    let line = |topic, stored: String, payload: String| {
        let time_ns = eventstream_search::time::parse(&stored).unwrap();
        format!("{}\n", json!({"topic": topic, "payload": payload, "received_time_ns": time_ns}))
    };
    // Each row is stored ten minutes after its hour, and after a record of the next one.
    let lines = (0..).zip(["", "", "", r#","other":true"#, r#","partial":true"#]).map(|(hour, mark)| {
        let (start, end, bytes) = (time(hour, 0), time(hour + 1, 0), 100 << hour);
        let row = format!(r#"{{"start":"{start}","end":"{end}","port":1,"count":1,"bytes":{bytes}{mark}}}"#);
        line("records", time(hour + 1, 5), r#"{"bytes":1}"#.into()) + &line("rows", time(hour + 1, 10), row)
    });
    let (dir, file) = (DataDir::new(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, String::from_iter(lines)).unwrap();
    let (mut import, directory) = (Command::new(binaries::engine()), dir.path());
    capture(import.args(["log", "import", "--text", "--directory"]).arg(dir.path()).arg(file.path())).unwrap();

    for (arguments, expected, warning) in [
        ("rows --csv --since T00:00 --until T01:00", "1,100", ""),
        ("rows --csv --since T01:00 --until T04:00", "3,1400", ""),
        ("rows --csv --until T04:00 --every 2h", "00:00,2,300, 02:00,2,1200,", ""),
        ("rows --csv --until T01:00 --every 30m", "00:00,0,50, 00:30,1,50,", ""),
        ("# --csv --since T01:00 --until T03:00 --every 1h", "01:00,2,201, 02:00,2,401,", "twice; narrow"),
        ("rows --csv --until T01:00 --every 30m --spread 0", "00:00,1,100,", "cut through"),
        ("rows --csv --since T00:30 --until T02:00", "1,200", "cut through"),
        ("rows --csv --until T04:00 --where port==2", "0,0", "`other`"),
        ("rows --csv --since T04:00 --until T05:00", "1,1600", "`partial`"),
        ("rows --csv --until T01:00 --every 2h", "00:00,1,100,true", ""),
        ("rows --until T01:00 --every 2h", "00:00 1 100 (partial)", ""),
    ] {
        let arguments = arguments.replace('T', "2026-03-14T") + " --sum bytes --directory";
        let found = search(&Vec::from_iter(arguments.split(' ').chain(directory.to_str())));
        let text = found.stdout.replace("2026-03-14T", "").replace(":00.000Z", "").replace(":00Z", "").replace('█', "");
        assert_eq!(
            Vec::from_iter(text.lines().skip(1).flat_map(str::split_whitespace)).join(" "),
            expected,
            "{arguments}"
        );
        let has_only_that = found.stderr.contains(warning) && found.stderr.lines().count() == warning.len().min(1);
        let is_mixed = arguments.starts_with('#');
        assert!(has_only_that && found.code == Some(is_mixed.into()), "{arguments}: {found:?}");
    }
}

#[test]
fn a_directory_search_finds_the_rows_of_a_backlog() {
    let line = |hour: u64, stored_hour: u64| {
        let [start, end, stored] = [hour, hour + 1, stored_hour].map(|hour| format!("2026-03-14T{hour:02}:00:00.000Z"));
        let row = format!(r#"{{"start":"{start}","end":"{end}","count":1,"bytes":100}}"#);
        let time_ns = eventstream_search::time::parse(&stored).unwrap();
        format!("{}\n", json!({"topic": "rows", "payload": row, "received_time_ns": time_ns}))
    };
    let dir = DataDir::new();
    let directory = dir.path();
    let file = tempfile::NamedTempFile::new().unwrap();
    // The second hour's rows keep the late one out of the first block after the range.
    std::fs::write(&file, [line(0, 1), line(1, 2).repeat(40_000), line(0, 9)].concat()).unwrap();
    let mut import = Command::new(binaries::engine());
    capture(import.args(["log", "import", "--text", "--directory"]).arg(dir.path()).arg(file.path())).unwrap();
    let arguments = "rows --csv --until 2026-03-14T01:00 --sum bytes --directory";
    let found = search(&Vec::from_iter(arguments.split(' ').chain(directory.to_str())));
    assert_eq!(found.stdout.lines().nth(1), Some("2,200"), "{found:?}");
}

#[test]
fn a_crash_or_restore_leaves_a_named_gap_and_a_restart_none() {
    wait::for_open_window(wait::HOUR);
    let (dir, copy, [port, flow_port]) = (DataDir::new(), DataDir::new(), free_ports());
    let input = format!(
        "inputs: [{{udp_port: {port}, decode: json, topic: a, summaries: [{{topic: rows, every: 1h}}]}}, \
         {{udp_port: {flow_port}, decode: flow, topic: flows}}]"
    );
    let start = |dir: &DataDir| Setup::default().config(&format!("{}{input}\n", dir.storage(""))).start();
    let count = |engine: &Engine, arguments: &[&str]| {
        search(&[arguments, &["--count", "--csv", "--address", &address(engine)]].concat())
    };
    // The first run of all lacks the start of its window.
    start(&dir).drain().assert_balanced();
    for sent in ["1", "2"] {
        let engine = start(&dir);
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"{}", ("127.0.0.1", port)).unwrap();
        engine.wait_until("the record", |_| count(&engine, &["a"]).stdout.contains(sent));
        engine.drain().assert_balanced();
    }
    let engine = start(&dir);
    let rows = count(&engine, &["rows"]);
    assert!(rows.stdout.contains('2') && rows.stderr.is_empty(), "{rows:?}");
    // NetFlow v5 with one flow, in which every byte is 1.
    let export = [&[0_u8, 5, 0, 1][..], &[0; 20], &[1; 48]].concat();
    for router in ["1", "2"] {
        UdpSocket::bind(format!("127.0.0.{router}:0")).unwrap().send_to(&export, ("127.0.0.1", flow_port)).unwrap();
        engine.wait_until("the flow", |_| count(&engine, &["flows"]).stdout.contains(router));
        for (by, adds_routers) in [("protocol", router == "2"), ("resource", router == "2"), ("exporter", false)] {
            let sum = search(&["flows", "--sum", "bytes", "--by", by, "--address", &address(&engine)]);
            assert_eq!(sum.stderr.contains("two routers"), adds_routers, "{sum:?}");
        }
    }

    engine.kill();
    let unrecorded = search(&["rows", "--count", "--directory", dir.path().to_str().unwrap()]);
    assert!(unrecorded.code == Some(1) && unrecorded.stderr.contains("crashed"), "{unrecorded:?}");
    let engine = start(&dir);
    let Printed { code, stderr: warning, .. } = count(&engine, &["rows"]);
    assert_eq!(code, Some(1));
    assert!(warning.contains(":00:00.000Z to 2") && warning.contains("crashed"), "{warning}");
    let sum = search(&["flows", "--sum", "bytes", "--address", &address(&engine)]);
    assert!(sum.code == Some(1) && sum.stderr.contains("flows may be missing from"), "{sum:?}");
    for unaffected in [&["a"][..], &["flows"], &["rows", "--until", "3h"]] {
        assert_eq!(count(&engine, unaffected).stderr, "");
    }
    capture(Command::new(binaries::engine()).args(["backup", "--directory"]).arg(dir.path()).arg(copy.path())).unwrap();
    engine.drain().assert_balanced();

    start(&copy).drain().assert_balanced();
    let restored = search(&["rows", "--count", "--directory", copy.path().to_str().unwrap()]).stderr;
    assert!(restored.contains("restored from a backup") && restored.contains(&warning), "{restored}");
}
