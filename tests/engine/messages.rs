//! Engine logging: text and JSON formats, per-module levels that can change at run time, and rate limiting to one
//! repeat per minute.

use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::http::put_as;
use eventstream_tests::users::Users;
use serde_json::Value;

fn pause_and_resume(engine: &Engine) {
    engine.set_state("paused");
    engine.set_state("running");
}

/// Counts the state changes in the log.
fn changes(log: &[String]) -> usize {
    log.iter().filter(|line| line.contains("eventstream::engine::shared: state from=")).count()
}

#[test]
fn json_has_one_object_a_line_with_the_fields_of_the_message() {
    let engine = Setup::default().config("log: {format: json}\n").start();
    pause_and_resume(&engine);
    let log = engine.drain().log;
    let lines: Vec<Value> = log.iter().map(|line| serde_json::from_str(line).expect(line)).collect();
    let change = lines.iter().find(|line| line["message"] == "state").expect("a change of the state");
    assert_eq!(
        (&change["level"], &change["from"], &change["to"]),
        (&"INFO".into(), &"running".into(), &"paused".into())
    );
    assert_eq!(change["target"], "eventstream::engine::shared");
    assert!(change["timestamp"].as_str().unwrap().ends_with('Z') && change["shed_in_from"].is_u64(), "{change}");
}

#[test]
fn fatal_errors_are_logged_as_json() {
    let engine = Setup::default().config("log: {format: json}\n").start();
    let taken =
        format!("inputs: [{{udp_port: {}, format: lines, topic: a}}]\nlog: {{format: json}}\n", engine.udp_port());
    let (_, last) = Setup::default().config(&taken).launch().refused();
    let last: Value = serde_json::from_str(&last).expect(&last);
    assert!(last["level"] == "ERROR" && last["message"].as_str().unwrap().starts_with("eventstream: "), "{last}");
}

#[test]
fn a_message_that_repeats_is_held_back_and_counted() {
    for (format, counted) in [("text", " held_back=2"), ("json", ",\"held_back\":2}")] {
        let engine = Setup::default().config(&format!("log: {{format: {format}}}\n")).start();
        (0..4).for_each(|_| pause_and_resume(&engine));
        let log = engine.drain().log;
        let paused: Vec<&String> =
            log.iter().filter(|line| line.contains("paused") && line.contains("operator")).collect();
        // For each direction, the first message is logged immediately and the last one at shutdown.
        assert_eq!(paused.len(), 4, "{log:#?}");
        assert_eq!(paused.iter().filter(|line| line.ends_with(counted)).count(), 2, "{log:#?}");
    }
}

#[test]
fn a_reload_changes_levels_and_format() {
    let engine = Setup::default().config("log: {level: warn}\n").start();
    pause_and_resume(&engine);
    engine.rewrite_config("log: {level: 'warn, engine=info'}\n");
    assert_eq!(engine.ask(&["reload"]).trim(), "configuration reloaded");
    engine.set_state("dropping");
    assert!(engine.wait_for_log("to=\"dropping\"", WAIT_TIMEOUT).is_some());
    engine.rewrite_config("log: {level: 'warn, engine=info', format: json}\n");
    engine.ask(&["reload"]);
    engine.set_state("emergency");
    assert!(engine.wait_for_log("\"to\":\"emergency\"", WAIT_TIMEOUT).is_some());
    assert_eq!(changes(&engine.log()), 1, "{:#?}", engine.log());
    engine.drain().assert_balanced();
}

#[test]
fn authorized_users_can_change_levels_over_http() {
    let users = Users::new();
    let [operator, reader] = ["control", "report"].map(|right| users.add(right, &["--admin", right]));
    let engine = Setup::default().config(&users.section("")).config("log: {level: warn}\n").with_http().start();
    let put = |levels: &str, token: Option<&str>| put_as(engine.http_port(), "/log/level", levels, token).unwrap();
    assert_eq!(put("info", None).status, 401);
    let refused = put("info", Some(&reader));
    assert!(refused.status == 403 && refused.body.contains("admin: [control]"), "{refused:?}");
    let refused = put("loud", Some(&operator));
    assert!(refused.status == 400 && refused.body.contains("error | warn | info"), "{refused:?}");
    pause_and_resume(&engine);
    assert_eq!(changes(&engine.log()), 0);
    assert_eq!(put("warn,engine=info\n", Some(&operator)).body, "warn, engine=info\n");
    engine.set_state("dropping");
    assert!(engine.wait_for_log("to=\"dropping\"", WAIT_TIMEOUT).is_some());
    // A reload restores the levels from the configuration file.
    engine.ask(&["reload"]);
    engine.set_state("running");
    let log = engine.drain().log;
    assert_eq!(changes(&log), 1, "{log:#?}");
    assert!(!log.iter().any(|line| line.contains(&operator) || line.contains(&reader)), "{log:#?}");
}

#[test]
fn levels_cannot_be_changed_over_http_without_users() {
    let engine = Setup::default().with_http().start();
    assert_eq!(put_as(engine.http_port(), "/log/level", "debug", None).unwrap().status, 403);
    engine.drain().assert_balanced();
}

#[test]
fn the_journal_gets_priorities() {
    // Set the variable to identify the stderr stream, as systemd does.
    let journal = "export JOURNAL_STREAM=$(stat -Lc %d:%i /proc/self/fd/2); exec \"$@\"";
    let engine = Setup::default().wrapped_by(&["sh", "-c", journal, "sh"]).start();
    engine.set_state("paused");
    let log = engine.drain().log;
    assert!(log.iter().any(|line| line.starts_with("<6>") && line.contains("to=\"paused\"")), "{log:#?}");
    assert!(log.iter().all(|line| line.starts_with('<')), "{log:#?}");
}
