//! Tests for `/livez`, and for the reasons that `/readyz` reports when the engine is not ready.

use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, publish};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::held::Held;
use eventstream_tests::http::{self, Answer};
use eventstream_tests::users::Users;
use serde_json::Value;

/// Polls `/readyz` until it reports exactly `reasons`, and checks that `/livez` succeeds throughout.
fn wait_for(port: u16, reasons: &[&str]) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let Answer { status, body } = http::get(port, "/readyz").unwrap();
        let reported: Value = serde_json::from_str(&body).unwrap();
        let reported: Vec<&str> =
            reported.as_array().unwrap().iter().map(|one| one["reason"].as_str().unwrap()).collect();
        assert_eq!(status, if reported.is_empty() { 200 } else { 503 }, "{body}");
        assert_eq!(http::get(port, "/livez").unwrap().status, 200);
        if reported == reasons {
            return;
        }
        assert!(Instant::now() < deadline, "{body} instead of {reasons:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns a setup with the smallest log buffers, which fill up quickly.
fn set_up(dir: &mut DataDir) -> Setup {
    let config = dir.storage("fsync: always, buffer_bytes: 2097152");
    Setup::default().with_http().config(&config).environment("EVENTSTREAM_DISK_FAULT", &dir.next_run())
}

#[test]
fn a_paused_engine_is_not_ready() {
    let engine = Setup::default().with_http().start();
    wait_for(engine.http_port(), &[]);
    engine.set_state("paused");
    wait_for(engine.http_port(), &["paused"]);
    engine.set_state("running");
    wait_for(engine.http_port(), &[]);
    engine.drain().assert_balanced();
}

#[test]
fn an_engine_whose_data_thread_hangs_is_neither_alive_nor_ready() {
    let engine = Setup::default().with_http().config("layout: {mode: shared, cpus: [0]}\n").start();
    let get = |path| http::get(engine.http_port(), path).unwrap();
    let held = Held::data_thread(&engine);
    assert!(engine.wait_for_log("a data thread hangs", WAIT_TIMEOUT).is_some());
    assert_eq!(get("/livez"), Answer { status: 503, body: "hung".into() });
    assert!(get("/readyz").body.contains("thread_hung"));
    assert!(get("/metrics").body.contains("\neventstream_hung_threads 1\n"));
    drop(held);
    engine.wait_until("the thread to resume", |report| report["hung_threads"].is_null());
    wait_for(engine.http_port(), &[]);
    engine.drain().assert_balanced();
}

#[test]
fn a_probe_without_a_token_learns_only_whether_the_engine_is_ready() {
    let users = Users::new();
    let engine = Setup::default().config(&users.section("")).with_http().start();
    let get = |path| http::get(engine.http_port(), path).unwrap();
    assert_eq!((get("/ready").status, get("/readyz").status), (200, 401));
    engine.set_state("paused");
    assert_eq!(get("/ready"), Answer { status: 503, body: "not ready".into() });
    engine.drain().assert_balanced();
}

#[test]
fn an_engine_whose_disk_is_full_or_hangs_is_not_ready() {
    let mut dir = DataDir::new();
    let engine = set_up(&mut dir).start();
    dir.fault("write=ENOSPC");
    publish(engine.tcp_port(), Priority::Medium, 10);
    wait_for(engine.http_port(), &["disk_full"]);
    dir.fault("");
    wait_for(engine.http_port(), &[]);
    // A slow write stalls the log without failing.
    dir.fault("slow_ms=5000");
    let port = engine.tcp_port();
    let publisher = std::thread::spawn(move || publish(port, Priority::Medium, 200_000));
    wait_for(engine.http_port(), &["log_stalled"]);
    assert!(http::get(engine.http_port(), "/metrics").unwrap().body.contains("\neventstream_log_stalled 1\n"));
    dir.fault("");
    publisher.join().unwrap();
    wait_for(engine.http_port(), &[]);
    for text in ["the event log is stalled", "the event log is making progress again"] {
        assert!(engine.wait_for_log(text, Duration::from_secs(10)).is_some(), "{text}");
    }
    engine.drain().assert_balanced();
}

#[test]
fn a_draining_engine_is_not_ready() {
    let mut dir = DataDir::new();
    let engine = set_up(&mut dir).start();
    let port = engine.http_port();
    // Make the drain take at least a second.
    dir.fault("slow_ms=1000");
    publish(engine.tcp_port(), Priority::Medium, 10);
    engine.wait_until("all events to arrive", |report| report["ledger"]["events"]["accepted"] == 10);
    let draining = std::thread::spawn(move || engine.drain());
    wait_for(port, &["draining"]);
    dir.fault("");
    draining.join().unwrap().assert_balanced();
}
