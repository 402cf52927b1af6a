//! Integration with a service manager such as systemd: readiness, status and shutdown notifications, and watchdog pings
//! while the data threads make progress.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_tests::binaries;
use eventstream_tests::client::{WAIT_TIMEOUT, publish};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::held::Held;
use eventstream_tests::supervisor::Supervisor;

/// Returns a setup with one data thread and a one-minute watchdog.
fn setup(supervisor: &Supervisor) -> Setup {
    Setup::default()
        .config("layout: {mode: shared, cpus: [0]}\n")
        .environment("NOTIFY_SOCKET", &supervisor.path().display().to_string())
        .environment("WATCHDOG_USEC", "60000000")
}

#[test]
fn the_supervisor_receives_status_notifications() {
    let supervisor = Supervisor::new();
    let engine = setup(&supervisor).start();
    let ready = supervisor.wait_for("READY=1");
    assert!(ready.contains("\nSTATUS=") && ready.contains("running") && ready.contains("events/s"), "{ready}");
    publish(engine.tcp_port(), Priority::Medium, 10);
    engine.drain().assert_balanced();
    let end = supervisor.wait_for("STOPPING=1");
    assert!(
        end.contains("EXTEND_TIMEOUT_USEC=50000000"),
        "five seconds each for the drain and the handlers, plus the rest of the shutdown: {end}"
    );
}

#[test]
fn the_watchdog_is_fed_only_while_all_data_threads_make_progress() {
    let supervisor = Supervisor::new();
    let engine = setup(&supervisor).start();
    (0..3).for_each(|_| drop(supervisor.wait_for("WATCHDOG=1")));
    let held = Held::data_thread(&engine);
    // The thread may have made progress since the last message.
    supervisor.wait_for("stalled threads: data");
    for _ in 0..3 {
        let message = supervisor.next();
        assert!(message.contains("stalled threads: data") && !message.contains("WATCHDOG"), "{message}");
    }
    drop(held);
    supervisor.wait_for("WATCHDOG=1");
    engine.drain().assert_balanced();
}

#[test]
fn a_failed_start_has_error_priority_and_is_retried_only_if_that_can_help() {
    let unit = include_str!("../../packaging/eventstream.service");
    let setting = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).expect(key);
    let final_code: i32 = setting("RestartPreventExitStatus=").parse().unwrap();
    let (variable, value) = setting("Environment=").split_once('=').unwrap();
    let dir = DataDir::new();
    let [config, journal] = ["config.yaml", "journal"].map(|name| dir.path().with_file_name(name));
    let start = |program: &std::path::Path, verb: &str, text: &str, value: &str| {
        fs::write(&config, text).unwrap();
        let stream = File::create(&journal).unwrap();
        let metadata = stream.metadata().unwrap();
        let mut command = Command::new(program);
        command.args([verb, "--config"]).arg(&config).env(variable, value).stderr(stream);
        let status = command.env("JOURNAL_STREAM", format!("{}:{}", metadata.dev(), metadata.ino())).status().unwrap();
        let log = fs::read_to_string(&journal).unwrap();
        assert!(log.lines().last().is_some_and(|line| line.starts_with("<3>")), "{log}");
        assert!(log.lines().all(|line| line.starts_with('<')), "{log}");
        status.code().unwrap()
    };
    for invalid in ["topcis: []\ninptus: []", "process: {user: no-such-user}"] {
        assert_eq!(start(binaries::engine(), "run", invalid, value), final_code, "{invalid}");
    }
    assert_eq!(start(binaries::gateway(), "bridge", "brigdes: []", value), final_code);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let in_use = format!("listen: {{udp_port: 0, tcp_port: {}}}", taken.local_addr().unwrap().port());
    assert_eq!(start(binaries::engine(), "run", &in_use, value), 75);
    assert_eq!(start(binaries::engine(), "run", &in_use, ""), 2, "outside the unit");
}

#[test]
fn a_supervisor_that_reads_nothing_or_is_gone_costs_nothing() {
    let supervisor = Supervisor::new();
    // Ping so often that the supervisor's socket fills up quickly.
    let engine = setup(&supervisor).environment("WATCHDOG_USEC", "2000").start();
    assert!(engine.wait_for_log("cannot send the status to the supervisor", WAIT_TIMEOUT).is_some());
    publish(engine.tcp_port(), Priority::Medium, 10);
    engine.drain().assert_balanced();
    drop(supervisor);
    let engine = Setup::default().environment("NOTIFY_SOCKET", "/nonexistent/notify").start();
    assert!(engine.wait_for_log("/nonexistent/notify", WAIT_TIMEOUT).is_some());
    publish(engine.tcp_port(), Priority::Medium, 10);
    engine.drain().assert_balanced();
}
