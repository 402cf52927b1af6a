//! Successors that fail at each step leave a running engine, whose ledger covers every datagram.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use eventstream_support::process::{capture, tool};
use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::numbered::{self, Sender, assert_each_once};
use eventstream_tests::ports::free_ports;
use eventstream_tests::veth::Veth;
use rustix::process::{Signal, kill_process};

use super::{balanced, buffered, take_over};

/// Plays a successor until the engine sends a message that contains `last`. It reports `ready` only if it has to.
pub(super) fn successor_until(engine: &Engine, last: &str) -> UnixStream {
    let mut stream = UnixStream::connect(engine.socket()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    writeln!(stream, r#"{{"command": "take_over"}}"#).unwrap();
    for line in BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap) {
        if line.contains(last) {
            return stream;
        }
        if line.contains("offer") {
            writeln!(stream, r#""ready""#).unwrap();
        }
    }
    panic!("the engine did not send `{last}`: {:#?}", engine.log());
}

/// Starts a successor that blocks after the commit point, with the interface, the sockets and the log open. It
/// continues when the returned file is closed.
pub fn blocked_successor(dir: &DataDir, setup: &Setup) -> (Engine, fs::File) {
    let templates = dir.path().join("templates");
    capture(tool("mkfifo").arg(&templates)).unwrap();
    let successor = setup.launch();
    // Opening blocks until the successor reads, and the successor then blocks while the pipe is open.
    let (opened, pipe) = std::sync::mpsc::channel();
    let path = templates.clone();
    std::thread::spawn(move || opened.send(fs::File::create(path).unwrap()));
    let pipe = pipe.recv_timeout(WAIT_TIMEOUT).unwrap_or_else(|_| panic!("{:#?}", successor.log()));
    fs::remove_file(templates).unwrap();
    (successor, pipe)
}

pub fn wait_for_failures(engine: &Engine, count: u64) {
    // A request can time out while a hung successor holds the control socket.
    let resumed = || engine.command(&["state", "get"]).output().unwrap().status.success();
    assert!((0..5).any(|_| resumed()), "{:#?}", engine.log());
    engine.wait_until("the failed takeover", |report| report["failed_takeovers"] == count);
}

#[test]
fn a_successor_that_fails_before_the_commit_point_changes_nothing() {
    if !super::can_buffer("a_successor_that_fails_before_the_commit_point_changes_nothing") {
        return;
    }
    let dir = DataDir::new();
    let engine = buffered(&dir).start();
    let (run_id, sender) = (engine.status()["run_id"].clone(), Sender::local(engine.udp_port(), 1000));
    let taken = std::net::UdpSocket::bind("[::]:0").unwrap();
    let in_use = format!("inputs: [{{udp_port: {}, format: datagram, topic: a}}]", taken.local_addr().unwrap().port());
    let mut failures = 0;
    for (config, expected, has_connected) in [
        ("inptus: []", "unknown key", false),
        ("xdp: {interface: missing0}", "missing0", true),
        (&in_use, "EADDRINUSE", true),
    ] {
        let (status, message) = buffered(&dir).config(config).launch().refused();
        assert!(status.code() == Some(2) && message.contains(expected), "{status}: {message}");
        failures += u64::from(has_connected);
        wait_for_failures(&engine, failures);
    }
    drop(successor_until(&engine, "offer"));
    wait_for_failures(&engine, failures + 1);

    let hung = successor_until(&engine, "offer");
    let (_, message) = buffered(&dir).launch().refused();
    assert!(message.contains("another takeover is in progress"), "{message}");
    // Only the full test waits for the timeout.
    let _hung = std::env::var_os("EVENTSTREAM_TEST_FULL").map(|_| hung);
    wait_for_failures(&engine, failures + 2);
    let preparing = successor_until(&engine, "offer");
    let sent = sender.stop();
    let report = balanced(engine.drain());
    assert_eq!(report["run_id"], run_id);
    assert!(BufReader::new(preparing).lines().next().unwrap().unwrap().contains("shutting down"));
    assert_each_once(&dir.path(), &[report], sent);
}

#[test]
fn the_engine_resumes_if_its_successor_exits_or_hangs_after_the_commit_point() {
    if !super::can_buffer("the_engine_resumes_if_its_successor_exits_or_hangs_after_the_commit_point") {
        return;
    }
    let dir = DataDir::new();
    let setup = buffered(&dir);
    let mut engine = setup.start();
    let sender = Sender::local(engine.udp_port(), 1000);
    for (failures, step) in (1..).zip(["descriptor", "released"]) {
        drop(successor_until(&engine, step));
        wait_for_failures(&engine, failures);
    }
    // Most datagrams go to this successor's new sockets.
    let more_sockets = super::setup(&dir).config("udp: {sockets: 4, receive_buffer_bytes: 134217728}\n");
    let (hung, _pipe) = blocked_successor(&dir, &more_sockets);
    kill_process(hung.pid(), Signal::STOP).unwrap();
    wait_for_failures(&engine, 3);
    assert_eq!(hung.refused().0.code(), None, "the engine kills a hung successor");

    let (cancelled, pipe) = blocked_successor(&dir, &setup);
    kill_process(cancelled.pid(), Signal::TERM).unwrap();
    drop(pipe);
    assert!(cancelled.refused().1.contains("cancelled by a signal"));
    wait_for_failures(&engine, 4);
    let first = take_over(&mut engine, &setup);
    let peer = rustix::net::sockopt::socket_peercred(UnixStream::connect(engine.socket()).unwrap()).unwrap();
    assert_eq!(peer.pid, engine.pid(), "the next successor must find the current process");
    let sent = sender.stop();
    assert_each_once(&dir.path(), &[first, balanced(engine.drain())], sent);
}

#[test]
fn the_engine_returns_to_af_xdp_after_its_successor_is_killed() {
    let Some(link) = Veth::create("the_engine_returns_to_af_xdp_after_its_successor_is_killed") else { return };
    let dir = DataDir::new();
    let setup = buffered(&dir).interface(&link.iface);
    let engine = setup.start();
    let sockets = link.in_namespace(numbered::sockets).unwrap();
    let sender = Sender::start(sockets, (link.engine_ip, engine.udp_port()).into(), 1000);
    sender.send_more();
    blocked_successor(&dir, &setup).0.kill();
    wait_for_failures(&engine, 1);
    let consumed = |report: &serde_json::Value| report["ledger"]["datagrams"]["consumed"].as_u64();
    let before = consumed(&engine.status());
    engine.wait_until("datagrams through AF_XDP", |report| consumed(report) > before);
    let sent = sender.stop();
    assert_each_once(&dir.path(), &[balanced(engine.drain())], sent);
}

/// Responds to a takeover request with `reply`, and returns the error of the successor, whose UDP port is in use.
fn error_after(reply: &str) -> String {
    let dir = DataDir::new();
    let listener = UnixListener::bind(dir.path().with_extension("sock")).unwrap();
    let taken = std::net::UdpSocket::bind("[::]:0").unwrap();
    let successor = buffered(&dir).udp_port(taken.local_addr().unwrap().port()).launch();
    let (stream, _) = listener.accept().unwrap();
    BufReader::new(&stream).read_line(&mut String::new()).unwrap();
    writeln!(&stream, "{reply}").unwrap();
    successor.refused().1
}

#[test]
fn a_newer_state_is_refused_before_the_commit_point() {
    let error = error_after(r#"{"offer":{"state_version":2,"future":1}}"#);
    assert!(error.contains("eventstream-state") && error.contains("format version 2"), "{error}");
}

#[test]
fn a_refusal_with_an_unknown_code_is_reported() {
    assert!(error_after(r#"{"code":"future","error":"not now"}"#).contains(": not now"));
}

#[test]
fn a_successor_that_would_lose_the_admin_port_or_the_control_socket_does_not_take_over() {
    let dir = DataDir::new();
    let engine = buffered(&dir).with_http().start();
    let (run_id, socket) = (engine.status()["run_id"].clone(), engine.socket().display().to_string());
    // The address is reserved for documentation, so this host cannot bind it.
    let without_admin = buffered(&dir).with_http().admin("address: 192.0.2.1");
    let without_control = Setup::default().taking_over(Path::new("/dev/null/control.sock")).arguments(&[&socket]);
    let successors = [(without_admin, "192.0.2.1"), (without_control, "cannot open a control socket")];
    for (failures, (successor, expected)) in (1..).zip(successors) {
        let (status, message) = successor.launch().refused();
        assert!(status.code() == Some(2) && message.contains(expected), "{status}: {message}");
        wait_for_failures(&engine, failures);
    }
    assert_eq!(balanced(engine.drain())["run_id"], run_id);
}

#[test]
fn a_failing_disk_prevents_a_takeover_until_it_recovers() {
    let (mut dir, [port]) = (DataDir::new(), free_ports());
    let setup = Setup::default().taking_over(&dir.path().with_extension("sock")).config(&format!(
        "{}drain: {{timeout_ms: 9000}}\ninputs: [{{tcp_port: {port}, format: lines, topic: a, priority: medium}}]\n",
        dir.storage("fsync: always")
    ));
    let old = setup.clone().environment("EVENTSTREAM_DISK_FAULT", &dir.next_run()).start();
    let is_failing = |report: &serde_json::Value| report["disk_troubles"].is_array();
    let mut sender = connect(port);
    dir.fault("write=EIO");
    sender.write_all(b"waits for the disk\n").unwrap();
    old.wait_until("the disk fault", is_failing);
    let (_, message) = setup.launch().refused();
    assert!(message.contains("cannot write to its disk"), "{message}");
    dir.fault("");
    old.wait_until("the recovery", |report| {
        !is_failing(report) && count(report, "/events/processed/transactional") == 1
    });
    drop(sender);
    let new = setup.start();
    balanced(old.exited());
    balanced(new.drain());
}

#[test]
fn a_takeover_without_a_predecessor_fails_like_a_supervised_start() {
    let dir = tempfile::tempdir().unwrap();
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    // A supervised start tolerates the missing file, but a takeover would not.
    let setup = Setup::default()
        .config(&format!("access: {{users_file: {:?}}}\n", dir.path().join("missing.yaml")))
        .tcp_port(occupied.local_addr().unwrap().port())
        .environment("EVENTSTREAM_EXIT_TEMPFAIL", "1");
    let (status, error) = setup.taking_over(&dir.path().join("control.sock")).launch().refused();
    assert_eq!(status.code(), Some(75), "{error}");
}
