//! `eventstream send` and `eventstream tail`, as used interactively and from scripts.

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use eventstream_support::process::{Process, feed};
use eventstream_support::wait;
use eventstream_tests::binaries;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use serde_json::Value;

fn eventstream(engine: &Engine, arguments: &[&str]) -> Command {
    let mut command = Command::new(binaries::engine());
    command.args(arguments).args(["--address", &format!("127.0.0.1:{}", engine.tcp_port())]);
    command
}

/// Runs a command to completion with `input` on stdin.
fn run(engine: &Engine, arguments: &[&str], input: &str) -> Output {
    feed(&mut eventstream(engine, arguments), input.as_bytes()).unwrap().0
}

fn code(output: &Output) -> i32 {
    output.status.code().expect("no signal")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

#[test]
fn tail_prints_sent_events_in_lines() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("fsync: always")).start();
    assert_eq!(code(&run(&engine, &["send", "room/1", "warm"], "")), 0);
    assert_eq!(code(&run(&engine, &["send", "room/2", "--lines"], "one\ntwo\n")), 0);
    assert_eq!(code(&run(&engine, &["send", "room/3"], "all\nof it")), 0);
    let line = r#"{"topic":"room/4","payload_base64":"AAH/","priority":"low","id":"000102030405060708090a0b0c0d0e0f"}"#;
    for duplicate in [false, true] {
        let response = run(&engine, &["send", "--json"], line);
        let response: Value = serde_json::from_slice(&response.stdout).expect("JSON");
        let wanted = serde_json::json!({
            "id": "000102030405060708090a0b0c0d0e0f", "status": "durable", "reason": null, "duplicate": duplicate
        });
        assert_eq!(response, wanted);
    }
    let out = run(&engine, &["tail", "room/1", "room/2", "--start", "earliest", "-n", "3"], "");
    let mut lines: Vec<String> = text(&out.stdout).lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!((code(&out), lines), (0, ["room/1 warm", "room/2 one", "room/2 two"].map(str::to_owned).to_vec()));
    let out = run(&engine, &["tail", "room/3", "--start", "earliest", "-n", "1", "--payload"], "");
    assert_eq!(text(&out.stdout), "all\nof it\n");
    let out = run(&engine, &["tail", "#", "--start", "1:4", "-n", "1", "--json"], "");
    let event: Value = serde_json::from_slice(&out.stdout).expect("JSON");
    assert_eq!(
        (&event["topic"], &event["payload_base64"], event["offset"].as_u64()),
        (&"room/4".into(), &"AAH/".into(), Some(4))
    );
    assert_eq!((&event["class"], &event["id"]), (&"transactional".into(), &"000102030405060708090a0b0c0d0e0f".into()));
    engine.drain().assert_balanced();
}

#[test]
fn tail_takes_the_address_from_a_configuration_file() {
    let dir = DataDir::new();
    let engine = Setup::default().same_tcp_port().config(&dir.storage("fsync: always")).start();
    assert_eq!(code(&run(&engine, &["send", "a", "b"], "")), 0);
    let mut tail = engine.command(&["tail", "#", "--start", "earliest", "-n", "1"]);
    assert_eq!(text(&tail.output().unwrap().stdout), "a b\n");
    let overridden = tail.args(["--address", &format!("localhost:{}", engine.tcp_port())]).output().unwrap();
    assert!(text(&overridden.stderr).contains("--config has no effect"), "{overridden:?}");
    engine.drain().assert_balanced();
}

#[test]
fn send_prints_an_ack_without_waiting_for_the_next_line() {
    let engine = Setup::default().start();
    let mut send = eventstream(&engine, &["send", "--json"]);
    let mut send = Process::spawn(send.stdin(Stdio::piped()).stdout(Stdio::piped())).unwrap();
    for _ in 0..2 {
        send.write("{\"topic\":\"a\",\"payload\":\"x\"}\n").unwrap();
        assert!(send.expect_line("", WAIT_TIMEOUT).unwrap().contains("processed"));
    }
    assert!(send.wait().success());
    engine.drain().assert_balanced();
}

#[test]
fn send_reports_a_refused_line_without_waiting_for_the_next() {
    let engine = Setup::default().start();
    let mut send = eventstream(&engine, &["send", "a", "--lines"]);
    let mut send = send.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut input = send.stdin.take().unwrap();
    // The default limit for a frame is 1 MiB.
    writeln!(input, "{}", "x".repeat(2 << 20)).unwrap();
    assert!(wait::until(WAIT_TIMEOUT, 10, || send.try_wait().unwrap().is_some()));
    assert_eq!(send.wait().unwrap().code(), Some(2));
    engine.drain().assert_balanced();
}

#[test]
fn udp_is_sent_to_one_address() {
    let arguments = ["send", "--udp", "--address", "127.0.0.1:8082,127.0.0.2:8082", "a", "x"];
    let out = Command::new(binaries::engine()).args(arguments).output().unwrap();
    assert!(code(&out) == 2 && text(&out.stderr).contains("--udp sends to one address"), "{out:?}");
}

#[test]
fn invalid_input_is_refused_with_its_line() {
    let engine = Setup::default().start();
    for (arguments, input, wanted) in [
        (&["send", "--json"][..], "{\"topic\":\"a\",\"payload\":\"x\"}\n{\"topic\":\"a\"}\n", "standard input:2:"),
        (&["send", "--json"], "{\"topic\":\"a\",\"payload\":\"x\",\"id\":\"7\"}", "32 hexadecimal digits"),
        (&["send", "a/+", "x"], "", "topic"),
        (&["send"], "x", "specify a topic"),
        (&["tail", "a#"], "", "bad_filter"),
        (&["tail", "a", "--start", "earliest"], "", "no_log"),
    ] {
        let out = run(&engine, arguments, input);
        assert!(code(&out) == 2 && text(&out.stderr).contains(wanted), "{arguments:?}: {out:?}");
    }
    // No event arrives before the timeout. The timeout includes subscribing; `tail` exits with 2 if it has not
    // subscribed by then.
    assert_eq!(code(&run(&engine, &["tail", "a", "--timeout", "2"], "")), 1);
    engine.drain().assert_balanced();
}

#[test]
fn tail_exits_cleanly_on_a_closed_pipe() {
    let engine = Setup::default().start();
    let (mut tail, output) = Process::spawn_piped(&mut eventstream(&engine, &["tail", "#"])).unwrap();
    drop(output);
    engine.wait_until("the subscription", |status| status["counters"]["subscriptions_opened"].as_u64() == Some(1));
    // Stdout is buffered, so `tail` notices the closed pipe only when the buffer fills.
    let lines = "x\n".repeat(200_000);
    assert_eq!(code(&run(&engine, &["send", "a", "--lines"], &lines)), 0);
    assert_eq!(tail.wait().code(), Some(0));
    engine.drain().assert_balanced();
}

#[test]
fn reload_reports_its_result() {
    let engine = Setup::default().config("topics: [{name: a, class: batch}]\n").start();
    let path = engine.socket().with_file_name("config.yaml");
    let config = std::fs::read_to_string(&path).expect("the configuration is readable");
    let reload = |config: &str| {
        std::fs::write(&path, config).expect("the directory is writable");
        let out = engine.command(&["reload"]).output().expect("the program starts");
        (code(&out), text(&out.stdout) + &text(&out.stderr))
    };
    assert_eq!(reload(&config), (0, "configuration reloaded\n".to_owned()));
    let changed = format!("{config}dedup: {{capacity: 4096}}\n");
    for _ in 0..2 {
        let wanted = "configuration reloaded; these changes need a restart: dedup.capacity\n";
        assert_eq!(reload(&changed), (0, wanted.to_owned()), "reported until the engine restarts");
    }
    let without_topics: String =
        config.lines().filter(|line| !line.starts_with("topics")).map(|line| format!("{line}\n")).collect();
    // The command reads the socket path from its configuration, so give it a valid copy while the engine's own file is
    // broken.
    let elsewhere = path.with_file_name("asker.yaml");
    std::fs::write(&elsewhere, &config).expect("the directory is writable");
    for (wrong, why) in [
        ("", "the file is empty"),
        (&*without_topics, "to remove them all, write `topics: []`"),
        ("udp: 5", "expected a mapping"),
    ] {
        std::fs::write(&path, wrong).expect("the directory is writable");
        let out =
            Command::new(binaries::engine()).args(["reload", "--config"]).arg(&elsewhere).output().expect("starts");
        assert!(code(&out) == 2 && text(&out.stderr).contains(why), "{out:?}");
    }
    assert_eq!(reload(&format!("{without_topics}topics: []\n")).0, 0);
    engine.drain().assert_balanced();
}

#[test]
fn a_timed_out_command_reports_the_cause() {
    // Keep the port reserved, so that another test's engine cannot take it after the drain.
    let engine = Setup::default().same_tcp_port().start();
    let ends = |arguments: &[&str], wanted: &str| {
        let out = run(&engine, arguments, "");
        assert!(code(&out) == 2 && text(&out.stderr).contains(wanted), "{arguments:?}: {out:?}");
    };
    engine.set_state("paused");
    ends(&["send", "a", "x", "--timeout", "2"], "timed out after 2 s: the engine at 127.0.0.1");
    ends(&["tail", "a", "--timeout", "2"], "is paused");
    engine.set_state("running");
    assert_eq!(code(&run(&engine, &["send", "a", "x", "--timeout", "30"], "")), 0);
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    engine.drain().assert_balanced();
    for arguments in [["send", "a", "x", "--timeout", "1"], ["tail", "a", "b", "--timeout", "1"]] {
        let out =
            Command::new(binaries::engine()).args(arguments).args(["--address", &address]).output().expect("starts");
        assert!(code(&out) == 2 && text(&out.stderr).contains("cannot reach an engine at"), "{arguments:?}: {out:?}");
    }
}

#[test]
fn an_unwritable_report_fails_at_startup() {
    let dir = DataDir::new();
    std::fs::create_dir_all(dir.path()).expect("the directory is writable");
    let run = |report: &str| {
        let mut command = Command::new(binaries::engine());
        command.args(["run", "--seconds", "0", "--quiet", "--config"]).arg(dir.path().join("engine.yaml"));
        command.arg("--report").arg(dir.path().join(report)).output().expect("the program starts")
    };
    let socket = dir.path().join("control.sock");
    let config = format!(
        "listen: {{udp_port: 0, tcp_port: 0}}\nadmin: {{enabled: false}}\ncontrol: {{socket: {}}}\n",
        socket.display()
    );
    std::fs::write(dir.path().join("engine.yaml"), config).expect("the directory is writable");
    for report in ["nowhere/report.json", "."] {
        let out = run(report);
        assert!(code(&out) == 2 && text(&out.stderr).contains("--report") && out.stdout.is_empty(), "{out:?}");
    }
    assert_eq!(code(&run("report.json")), 0);
    let report = std::fs::read(dir.path().join("report.json")).expect("written");
    assert!(serde_json::from_slice::<Value>(&report).is_ok());
}

#[test]
fn long_commands_show_their_progress_on_a_terminal() {
    let dir = DataDir::new();
    let line = r#"{"class": "batch", "topic": "a", "payload": ""}"#;
    let (program, directory) = (binaries::engine().display(), dir.path());
    let import = format!("(echo '{line}'; sleep 10) | {program} log import --directory {}", directory.display());
    let mut terminal = Command::new("python3");
    terminal.args(["-c", "import pty, sys; sys.exit(pty.spawn(sys.argv[1:]))", "sh", "-c", &import]);
    let shown = text(&terminal.output().expect("python3 is installed").stdout);
    assert!(shown.contains("1 records imported in ") && shown.contains("offsets 0 to 1 (exclusive)"), "{shown:?}");
}
