//! A takeover loses no datagram, whatever changes in the configuration and however the successor fails.

mod changes;
mod connections;
pub mod failures;
mod handlers;
mod service;
mod sockets;
mod state;
mod stops;

use eventstream_support::process::{capture, tool};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Exited, Setup, count};
use eventstream_tests::http;
use eventstream_tests::numbered::{self, Sender, assert_each_once, restart_load, total};
use eventstream_tests::veth::Veth;
use serde_json::Value;

/// Returns a setup whose engines take over from each other, and store their events in `dir`.
fn setup(dir: &DataDir) -> Setup {
    Setup::default().taking_over(&dir.path().with_extension("sock")).config(&dir.storage(""))
}

/// Like [`setup`], with the receive buffer of the systemd service.
fn buffered(dir: &DataDir) -> Setup {
    setup(dir).config("udp: {receive_buffer_bytes: 134217728}\n")
}

/// Returns whether the engine can get that buffer. Otherwise it reports `test` as skipped.
fn can_buffer(test: &str) -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        eventstream_tests::skipped(test, "it needs root for a receive buffer above net.core.rmem_max");
    }
    is_root
}

/// Replaces `engine` with a new one, and returns the old one's final report.
fn take_over(engine: &mut Engine, setup: &Setup) -> Value {
    balanced(std::mem::replace(engine, setup.start()).exited())
}

fn balanced(exited: Exited) -> Value {
    exited.assert_balanced();
    exited.report
}

/// Runs consecutive takeovers while `sender` sends, and returns the reports of all runs.
fn take_over_repeatedly(dir: &DataDir, setup: &Setup, mut engine: Engine, sender: Sender) -> Vec<Value> {
    let mut reports = Vec::new();
    for _ in 0..restart_load().0 {
        sender.send_more();
        reports.push(take_over(&mut engine, setup));
    }
    sender.send_more();
    let sent = sender.stop();
    reports.push(balanced(engine.drain()));
    assert_each_once(&dir.path(), &reports, sent);
    for (earlier, later) in reports.iter().zip(&reports[1..]) {
        let restart = &later["restart"];
        assert_eq!(restart["previous_run_id"], earlier["run_id"]);
        assert!(restart["gap_seconds"].is_f64() && restart["is_after_crash"] == false, "{restart}");
    }
    reports
}

#[test]
fn consecutive_takeovers_lose_nothing_on_the_socket() {
    if !can_buffer("consecutive_takeovers_lose_nothing_on_the_socket") {
        return;
    }
    let dir = DataDir::new();
    let setup = buffered(&dir).with_http();
    let mut engine = setup.start();
    let ports = |engine: &Engine| [engine.udp_port(), engine.tcp_port(), engine.http_port()];
    let before = ports(&engine);
    take_over(&mut engine, &setup);
    assert_eq!(ports(&engine), before, "port 0 keeps the inherited port");
    let metrics = http::get(engine.http_port(), "/metrics").unwrap().body;
    assert!(metrics.contains("\neventstream_restart_gap_seconds "), "{metrics}");
    let sender = Sender::local(engine.udp_port(), restart_load().1);
    take_over_repeatedly(&dir, &setup, engine, sender);
    assert!(!dir.path().with_extension("sock").exists(), "a shutdown removes the control socket");
}

#[test]
fn consecutive_takeovers_lose_nothing_with_xdp() {
    let Some(link) = Veth::create("consecutive_takeovers_lose_nothing_with_xdp") else { return };
    let dir = DataDir::new();
    // The rings cover the stalls of a shared machine.
    let setup = buffered(&dir).interface(&link.iface).config("xdp: {frames: 16384, rx_ring: 16384}\n");
    let engine = setup.start();
    let sockets = link.in_namespace(numbered::sockets).unwrap();
    let sender = Sender::start(sockets, (link.engine_ip, engine.udp_port()).into(), restart_load().1);
    let reports = take_over_repeatedly(&dir, &setup, engine, sender);
    assert!(reports.iter().all(|report| count(report, "/datagrams/consumed") > 0), "every run uses AF_XDP");
    assert!(reports[1..].iter().all(|report| report["restart"]["xdp_gap_seconds"].is_f64()));
    assert!(total(&reports, "/datagrams/socket_received") > 0, "the kernel socket covers the gaps");
    let shown = capture(tool("ip").args(["link", "show", &link.iface])).unwrap();
    assert!(!shown.contains("xdp"), "the last engine detaches the link: {shown}");
}

#[test]
fn drops_in_the_gap_are_counted_once_by_the_successor() {
    if !can_buffer("drops_in_the_gap_are_counted_once_by_the_successor") {
        return;
    }
    let dir = DataDir::new();
    let setup = setup(&dir).config("udp: {receive_buffer_bytes: 16384}\n");
    let mut engine = setup.start();
    let sender = Sender::local(engine.udp_port(), 10_000);
    let mut reports: Vec<Value> = (0..2).map(|_| take_over(&mut engine, &setup)).collect();
    let doctor = engine.command(&["doctor"]).output().unwrap().stdout;
    let doctor = String::from_utf8_lossy(&doctor);
    assert!(doctor.contains("at the current") && doctor.contains("set udp.receive_buffer_bytes to"), "{doctor}");
    let sent = sender.stop();
    reports.push(balanced(engine.drain()));
    let dropped = total(&reports, "/datagrams/socket_dropped");
    assert_eq!(dropped + total(&reports, "/datagrams/socket_received"), sent);
    assert_eq!(dropped, numbered::missing(&dir.path(), sent).len() as u64);
    for report in &reports[1..] {
        let in_gap = count(report, "/datagrams/socket_restart_dropped");
        assert!((1..=count(report, "/datagrams/socket_dropped")).contains(&in_gap), "{:#}", report["ledger"]);
    }
}

#[test]
fn a_paused_and_lingering_engine_leaves_working_sockets() {
    if !can_buffer("a_paused_and_lingering_engine_leaves_working_sockets") {
        return;
    }
    let dir = DataDir::new();
    let old = setup(&dir).arguments(&["--linger"]).start();
    old.set_state("paused");
    let new = setup(&dir).start();
    assert!(old.wait_for_log("waiting for SIGTERM", eventstream_tests::client::WAIT_TIMEOUT).is_some());
    assert_eq!(new.status()["state"], "paused");
    new.set_state("running");
    let sender = Sender::local(new.udp_port(), 1000);
    sender.send_more();
    let sent = sender.stop();
    assert!(!old.log().iter().any(|line| line.contains("has exited")));
    // The lingering process exits once no engine is left.
    assert_each_once(&dir.path(), &[balanced(new.drain()), balanced(old.exited())], sent);
}

#[test]
fn a_lingering_engine_waits_for_a_successor_with_another_control_socket() {
    let dir = DataDir::new();
    let old = setup(&dir).arguments(&["--linger"]).start();
    let socket = old.socket().display().to_string();
    let new = Setup::default().config(&dir.storage("")).arguments(&["--take-over", &socket]).start();
    assert!(old.wait_for_log("waiting for SIGTERM", eventstream_tests::client::WAIT_TIMEOUT).is_some());
    assert!(old.wait_for_log("has exited", std::time::Duration::from_millis(600)).is_none());
    balanced(new.drain());
    balanced(old.exited());
}
