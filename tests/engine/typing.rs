//! Command-line usability: configuration files with variables or typos, time arguments, and escaping of event text on a
//! terminal.

use std::process::{Command, Output};

use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;

fn eventstream(arguments: &[&str]) -> Output {
    Command::new(binaries::engine()).args(arguments).output().expect("the program starts")
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("text")
}

/// Runs a command on a terminal and returns its output.
fn on_terminal(arguments: &[&str]) -> String {
    let mut python = Command::new("python3");
    python.args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])"]).arg(binaries::engine()).args(arguments);
    text(&python.output().expect("python3 is installed").stdout).to_owned()
}

#[test]
fn commands_reach_the_engine_without_its_variables_and_despite_a_typo() {
    let config = "dedup: {window_ms: '${EVENTSTREAM_TEST_WINDOW}'}";
    let (status, refusal) = Setup::default().config(config).launch().refused();
    assert!(!status.success() && refusal.contains("variable EVENTSTREAM_TEST_WINDOW is not set"), "{refusal}");

    let engine = Setup::default().config(config).environment("EVENTSTREAM_TEST_WINDOW", "2m").start();
    let run = |arguments: &[&str]| engine.command(arguments).output().expect("the program starts");
    let state = run(&["state", "get"]);
    assert_eq!((text(&state.stdout), text(&state.stderr)), ("running\n", ""));
    assert!(run(&["reload"]).status.success());
    for typo in ["dedupe: {}", "dedup: {window_ms: 5"] {
        engine.rewrite_config(typo);
        for command in [&["status"][..], &["subscriptions", "list"], &["state", "get"]] {
            let output = run(command);
            let warnings = text(&output.stderr);
            assert!(output.status.success() && warnings.matches("warning").count() == 1, "{command:?}: {warnings}");
        }
        assert_eq!(run(&["reload"]).status.code(), Some(2), "the engine refuses the file");
    }
    engine.drain().assert_balanced();
}

#[test]
fn senders_text_is_escaped_on_a_terminal_and_raw_in_a_pipe() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("fsync: always")).start();
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    let (topic, payload) = ("a/\x1b[1m", "one\x1b[2J\ntwo\u{9b}");
    assert!(eventstream(&["send", "--address", &address, topic, payload]).status.success());
    let tail = ["tail", "a/#", "--address", &address, "--start", "1h", "-n", "1", "--timeout", "1m"];
    assert_eq!(text(&eventstream(&tail).stdout), format!("{topic} {payload}\n"));
    assert_eq!(on_terminal(&tail), "a/\\u{1b}[1m one\\u{1b}[2J\\ntwo\\u{9b}\r\n");
    let json = on_terminal(&[&tail[..], &["--json"]].concat());
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), 1);

    let directory = dir.path().display().to_string();
    let export = ["log", "export", "--directory", &directory];
    for json in [json, on_terminal(&[&export[..], &["--text"]].concat())] {
        assert!(!json.trim_end().contains(char::is_control), "{json:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap()["payload"], payload);
    }
    let frames = on_terminal(&[&export[..], &["--format", "frames"]].concat());
    assert!(frames.contains("two") && !frames.trim_end().contains(char::is_control), "{frames:?}");
}
