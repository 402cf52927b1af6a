//! Input files in the encodings that editors, spreadsheets and other systems produce. Each is either read correctly or
//! rejected with a reason.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use eventstream_config::Config;
use eventstream_support::process::{feed, workspace_root};
use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::forms::{same, windows_1252};

const SHOP: &str = "# Größen und Preise
topics:
  - name: größe/neu
    class: transactional
    order: strict
  - {name: clicks, class: batch, window: {max_events: 1000, max_ms: 50}}
batch:
  max_events: 500
  max_bytes: 1_048_576
";
const NIC: &str = "xdp:
  interface: eth0
  queues: [0, 1]
  multicast_groups: [239.1.2.3]
listen: {udp_port: 514, tcp_address: '::'}
control:
  dropping: {loss_per_million: off}
";
const DATABASE: &str = "storage:
  directory: /var/lib/eventstream
  fsync: always
  streams:
    - name: orders
      topics: ['orders/#']
dedup: {window_ms: 3600000}
";

fn run(arguments: &[&str], input: &[u8]) -> Output {
    feed(Command::new(binaries::engine()).args(arguments), input).unwrap().0
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

fn assert_exits(output: &Output, code: i32, says: &str) {
    let reported = text(&output.stderr);
    assert!(output.status.code() == Some(code) && reported.contains(says), "no `{says}`: {output:?}");
}

#[test]
fn configurations_are_read_in_every_form() {
    let dir = DataDir::new();
    fs::create_dir_all(dir.path()).unwrap();
    let path = dir.path().join("engine.yaml");
    let read = |name: &str| fs::read_to_string(workspace_root().join("configs").join(name)).unwrap();
    let configurations = [
        read("default.yaml"),
        read("dedicated.yaml"),
        read("low-latency.yaml"),
        SHOP.into(),
        NIC.into(),
        DATABASE.into(),
    ];
    for configuration in &configurations {
        let wanted = Config::parse(configuration, "as it is").unwrap();
        for form in same(configuration) {
            fs::write(&path, &form.bytes).unwrap();
            let loaded = Config::load(&path).unwrap_or_else(|errors| panic!("{}: {errors}", form.name));
            assert_eq!(loaded, wanted, "{}", form.name);
        }
    }
    fs::write(&path, windows_1252(SHOP)).unwrap();
    let refused = Config::load(&path).unwrap_err().to_string();
    assert!(refused.contains("engine.yaml:1:5: not UTF-8") && refused.contains("windows-1252"), "{refused}");
}

#[test]
fn an_import_reads_every_form() {
    let lines = "{\"class\": \"batch\", \"topic\": \"größe\", \"payload\": \"b3Blbg==\", \"time_ns\": 7}\n\
                 {\"class\": \"transactional\", \"topic\": \"a/b\", \"payload_base64\": \"AAH/\", \"time_ns\": 8}\n";
    let dir = DataDir::new();
    let mut exported = Vec::new();
    for (number, form) in same(lines).into_iter().enumerate() {
        let directory = dir.path().join(number.to_string());
        let directory = directory.to_str().unwrap();
        assert_exits(&run(&["log", "import", "--directory", directory], &form.bytes), 0, "");
        exported.push((form.name, text(&run(&["log", "export", "--directory", directory], b"").stdout)));
    }
    let (_, first) = &exported[0];
    assert_eq!(first.lines().count(), 2);
    assert!(exported.iter().all(|(_, other)| other == first), "{exported:#?}");
    let directory = dir.path().join("page");
    let import = |more: &[&str]| {
        let arguments = [&["log", "import", "--directory", directory.to_str().unwrap()], more].concat();
        run(&arguments, &windows_1252(lines))
    };
    assert_exits(&import(&[]), 2, "line 1: not UTF-8 text");
    assert_exits(&import(&["--encoding", "windows-1252"]), 0, "");
    assert!(text(&run(&["log", "export", "--directory", directory.to_str().unwrap()], b"").stdout).contains("größe"));
}

fn send(engine: &Engine, arguments: &[&str], input: &[u8]) -> Output {
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    run(&[&["send", "--address", &address], arguments].concat(), input)
}

/// Returns the first `count` payloads of a topic, one per line.
fn payloads(engine: &Engine, topic: &str, count: usize) -> String {
    let (address, count) = (format!("127.0.0.1:{}", engine.tcp_port()), count.to_string());
    let arguments = ["tail", topic, "--address", &address, "--start", "earliest", "--payload", "-n", &count];
    text(&run(&arguments, b"").stdout)
}

#[test]
fn lines_are_sent_as_they_are_in_every_form() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("fsync: always")).start();
    let lines = "Größe 7\n\n  zwei Worte \nletzte\n";
    for (number, form) in same(lines).into_iter().enumerate() {
        let topic = format!("form/{number}");
        assert_exits(&send(&engine, &[&topic, "--lines"], &form.bytes), 0, "");
        // Send a marker, which reveals any extra or missing lines.
        assert_exits(&send(&engine, &[&topic, "end"], b""), 0, "");
        assert_eq!(payloads(&engine, &topic, 5), format!("{lines}end\n"), "{}", form.name);
    }
    // Windows-1252 input is sent unchanged with a warning, unless `--encoding` is given.
    assert_exits(&send(&engine, &["page", "--lines"], &windows_1252(lines)), 0, "standard input:1: not UTF-8");
    let named = ["page", "--lines", "--encoding", "windows-1252"];
    assert_exits(&send(&engine, &named, &windows_1252(lines)), 0, "");
    let tail = ["tail", "page", "--start", "earliest", "--payload", "-n", "8"];
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    let got = run(&[&tail[..], &["--address", &address]].concat(), b"").stdout;
    assert_eq!(got, [windows_1252(lines), lines.as_bytes().to_vec()].concat());
    engine.drain().assert_balanced();
}

#[test]
fn a_bad_line_does_not_lose_valid_lines() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("fsync: always")).start();
    let event = |number: usize| format!("{{\"topic\": \"json\", \"payload\": \"{number}\"}}\n");
    let lines: String =
        (1..=1000).map(|number| if number == 873 { "{\"topic\n".to_owned() } else { event(number) }).collect();
    let sent = send(&engine, &["--json"], lines.as_bytes());
    assert_exits(&sent, 2, "standard input:873: ");
    assert_eq!(text(&sent.stdout).lines().count(), 872, "each good line before it is acknowledged");
    let sent = send(&engine, &["--json", "--skip-bad"], lines.as_bytes());
    assert_exits(&sent, 0, "standard input:873: ");
    assert_eq!(text(&sent.stdout).lines().count(), 999);
    // The line number is also reported when the engine rejects the event.
    let long = format!("one\n{}\nthree\n", "x".repeat(2 << 20));
    assert_exits(&send(&engine, &["lines", "--lines"], long.as_bytes()), 2, "standard input:2: ");
    assert_exits(&send(&engine, &["lines", "--lines", "--skip-bad"], long.as_bytes()), 0, "standard input:2: ");
    let ended = engine.drain();
    ended.assert_balanced();
    assert!(ended.processed() >= 872 + 999 + 3, "{}", ended.processed());
}

#[test]
fn command_output_is_valid_input_for_other_commands() {
    let (dir, copy) = (DataDir::new(), DataDir::new());
    let engine = Setup::default().config(&dir.storage("fsync: always")).start();
    let lines = "{\"topic\": \"a/text\", \"payload\": \"open\", \"priority\": \"batch\"}\n\
                 {\"topic\": \"a/bytes\", \"payload_base64\": \"/wA=\", \"id\": \"000102030405060708090a0b0c0d0e0f\"}\n";
    assert_exits(&send(&engine, &["--json"], lines.as_bytes()), 0, "");
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    let tail = ["tail", "--json", "a/#", "--start", "earliest", "-n", "2", "--address", &address];
    let printed = run(&tail, b"").stdout;
    let other = Setup::default().config(&copy.storage("fsync: always")).start();
    assert_exits(&send(&other, &["--json"], &printed), 0, "");
    let without = |line: &str| {
        let mut line: serde_json::Value = serde_json::from_str(line).unwrap();
        for key in ["offset", "sent_time_ns", "received_time_ns"] {
            line[key].take();
        }
        line
    };
    // Workers of different classes may write the two in either order, so offsets differ too.
    let lines_of = |bytes: &[u8]| {
        let mut lines: Vec<_> = text(bytes).lines().map(without).collect();
        lines.sort_by_key(|line| line["topic"].to_string());
        lines
    };
    let address = format!("127.0.0.1:{}", other.tcp_port());
    let again = run(&[&tail[..8], &[&address]].concat(), b"").stdout;
    assert_eq!(lines_of(&again), lines_of(&printed), "class, priority and id are kept");
    engine.drain().assert_balanced();
    let records = run(&["log", "export", "--topic", "a/text", "--directory", dir.path().to_str().unwrap()], b"").stdout;
    let mut record: serde_json::Value = serde_json::from_slice(&records).unwrap();
    (record["topic"], record["id"]) = ("copy".into(), "123e4567-e89b-12d3-a456-426614174000".into());
    let object = r#"{"topic": "copy", "payload": {"a": 1}, "priority": "batch"}"#;
    assert_exits(&send(&other, &["--json"], format!("{record}\n{object}").as_bytes()), 0, "");
    assert_eq!(payloads(&other, "copy", 2), "open\n{\"a\": 1}\n");
    other.drain().assert_balanced();

    // Export the event log in the same format, and import it again.
    let directory = |path: &Path| path.to_str().unwrap().to_owned();
    let exported = run(&["log", "export", "--text", "--directory", &directory(&dir.path())], b"").stdout;
    assert!(text(&exported).contains(r#""payload":"open""#) && text(&exported).contains(r#""payload_base64":"/wA=""#));
    let third = directory(&copy.path().join("third"));
    assert_exits(&run(&["log", "import", "--text", "--directory", &third], &exported), 0, "");
    assert_eq!(run(&["log", "export", "--text", "--directory", &third], b"").stdout, exported);
    // Without `--text`, such a line is rejected, and text that happens to be valid base64 causes a warning.
    assert_exits(&run(&["log", "import", "--directory", &third], &exported), 2, "--text");
    let open = br#"{"class": "batch", "topic": "a", "payload": "open"}"#;
    assert_exits(&run(&["log", "import", "--directory", &third], open), 0, "line 1: the payload was decoded as base64");
}

#[test]
fn a_repeated_import_stores_nothing_twice() {
    let dir = DataDir::new();
    let directory = dir.path().to_str().unwrap().to_owned();
    let line = |number: usize| {
        format!("{{\"class\": \"batch\", \"topic\": \"t\", \"payload\": \"\", \"time_ns\": {}}}\n", number / 2 + 1)
    };
    let good: Vec<String> = (0..10).map(line).collect();
    let import = |lines: &str| run(&["log", "import", "--directory", &directory], lines.as_bytes());
    let count = || text(&run(&["log", "export", "--directory", &directory], b"").stdout).lines().count();
    for (broken, stored) in [(4, 4), (7, 7)] {
        let mut lines = good.clone();
        lines.insert(broken, "{\"class\": \"batch\", \"topic\": \"a/+\", \"payload\": \"\"}\n".to_owned());
        assert_exits(&import(&lines.concat()), 2, &format!("line {}: topic `a/+`", broken + 1));
        assert_eq!(count(), stored);
    }
    let imported = import(&good.concat());
    assert_exits(&imported, 0, "");
    assert!(
        text(&imported.stdout).contains("3 records imported")
            && text(&imported.stdout).contains("; 7 were already stored"),
        "{imported:?}"
    );
    assert_eq!(count(), 10);
    // The import has finished, so the same lines now count as new records.
    assert_exits(&import(&good.concat()), 0, "");
    assert_eq!(count(), 20);
}

#[test]
fn a_file_that_is_too_large_is_refused_before_it_is_read() {
    // This file has no end, so a command that reads all of it fails differently, or never.
    const ENDLESS: &str = "/dev/zero";
    let list = format!("bad={ENDLESS}");
    for arguments in [
        &["send", "logs", "--file", ENDLESS][..],
        &["search", "#", "--list", &list, "--where", "host in @bad"],
        &["check", "--config", ENDLESS],
    ] {
        assert_exits(&run(arguments, b""), 2, "larger than the limit");
    }
}

#[test]
fn a_state_file_in_a_newer_format_stops_the_start_and_is_kept() {
    let dir = DataDir::new();
    Setup::default().config(&dir.storage("")).start().drain().assert_balanced();
    let newer = eventstream_storage::checked_line::encode(&serde_json::json!({"format": 2, "changed": []}));
    for name in ["input-state", "alerts", "senders", "runs"] {
        let path = dir.path().join(name);
        fs::write(&path, &newer).unwrap();
        let (status, error) = Setup::default().config(&dir.storage("")).launch().refused();
        assert!(!status.success() && error.contains(name) && error.contains("format version 2"), "{error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), newer);
        fs::remove_file(path).unwrap();
    }
}
