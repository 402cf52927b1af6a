//! Tests disruptions under load: SIGKILL, graceful shutdown, pausing, and loss of the network interface.

use std::os::fd::AsFd as _;
use std::process::Command;
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_support::process::capture;
use eventstream_support::testbed::LinkCounters;
use eventstream_tests::blast::{Blast, Sent};
use eventstream_tests::client::{WAIT_TIMEOUT, publish};
use eventstream_tests::engine_process::{Engine, Exited, Setup, count};
use eventstream_tests::skipped;
use eventstream_tests::veth::Veth;
use libbpf_rs::ObjectBuilder;
use serde_json::Value;

use crate::loss::start;

/// A load on both queues that is far below the capacity of one CPU, but high enough to reveal losses.
const LOAD: &str = "afxdp --ids --rate 100k --queues 0:50,1:50";
/// A load duration longer than any of these tests. Each test stops the load explicitly.
const LONG: &str = "--seconds 120";

fn load(engine: &Engine, link: &Veth, producer: u32) -> Blast {
    Blast::packets(link, engine.udp_port(), &format!("{LOAD} {LONG} --producer {producer}"))
}

/// Waits until `more` additional datagrams have been consumed.
fn wait_for_datagrams(engine: &Engine, more: u64) -> Value {
    let consumed = |report: &Value| count(report, "/datagrams/consumed");
    let before = consumed(&engine.status());
    engine.wait_until("load", |report| consumed(report) >= before + more)
}

fn has_program(iface: &str) -> bool {
    let text = capture(Command::new("ip").args(["-json", "link", "show", iface])).expect("the interface exists");
    let links: Value = serde_json::from_str(&text).expect("JSON");
    !links[0]["xdp"].is_null()
}

/// A snapshot of the counters at the start of a load.
struct Before {
    report: Value,
    link: LinkCounters,
}

impl Before {
    /// Returns the baseline for an engine that has received no traffic.
    fn nothing(link: &Veth) -> Self {
        Self { report: Value::Null, link: link.counters().expect("the link exists") }
    }

    /// Takes a snapshot once all events from earlier loads have completed.
    fn now(engine: &Engine, link: &Veth) -> Self {
        let report = engine.wait_until("an idle engine", |report| report["ledger"]["balanced"] == true);
        Self { report, link: link.counters().expect("the link exists") }
    }

    fn since(&self, ended: &Exited, path: &str) -> u64 {
        ended.count(path) - count(&self.report, path)
    }

    /// Asserts that every datagram either reached the XDP program or was counted as dropped by the link.
    fn assert_arrived(&self, ended: &Exited, sent: Sent, link: &Veth) {
        let failed = lost_by_kernel(&ended.report) - lost_by_kernel(&self.report);
        let dropped = link.counters().expect("the link exists").dropped_since(&self.link, failed);
        let arrived = self.since(ended, "/datagrams/program_runs");
        assert_eq!(sent.datagrams, arrived + dropped, "{:#}", ended.report["ledger"]);
    }
}

/// Asserts that all events of all consumed datagrams have completed.
fn assert_handled(ended: &Exited) {
    ended.assert_balanced();
    let taken = ended.count("/datagrams/consumed");
    assert_eq!((taken, taken * 23), (ended.count("/datagrams/parsed"), ended.count("/events/accepted")));
    assert_eq!(taken * 23, ended.processed() + ended.count("/events/duplicate"));
}

/// Attaches an XDP program over netlink, so that it outlives its process. This simulates a killed engine on a kernel
/// without XDP links.
fn leave_a_program(iface: &str) {
    let index = std::fs::read_to_string(format!("/sys/class/net/{iface}/ifindex")).expect("the interface exists");
    let object = ObjectBuilder::default().open_memory(eventstream_steer::STEER_OBJECT).and_then(|open| open.load());
    let object = object.expect("the XDP program loads");
    let program = object.progs().next().expect("a program");
    let index = index.trim().parse().expect("a number");
    libbpf_rs::Xdp::new(program.as_fd())
        .attach(index, libbpf_rs::XdpFlags::DRV_MODE)
        .expect("the XDP program attaches");
}

#[test]
fn after_a_kill_the_same_command_works_again() {
    const TEST: &str = "after_a_kill_the_same_command_works_again";
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "") else { return };
    let unheeded = load(&engine, &link, 1);
    wait_for_datagrams(&engine, 1_000);
    engine.kill();
    leave_a_program(&link.iface);
    // The second engine must get the queues despite the ongoing load and the leftover program.
    let engine = start(TEST, &link, "").expect("as before");
    assert!(
        engine.wait_for_log("replaced XDP programs left attached by an engine that was killed", WAIT_TIMEOUT).is_some()
    );
    unheeded.stop();
    let before = Before::now(&engine, &link);
    let load = load(&engine, &link, 10);
    wait_for_datagrams(&engine, 1_000);
    let sent = load.stop();
    let ended = engine.drain();
    assert_handled(&ended);
    before.assert_arrived(&ended, sent, &link);
    assert!(!has_program(&link.iface));
}

#[test]
fn shutdown_under_load_completes_accepted_events() {
    const TEST: &str = "shutdown_under_load_completes_accepted_events";
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "") else { return };
    assert!(has_program(&link.iface));
    let load = load(&engine, &link, 1);
    let before = wait_for_datagrams(&engine, 1_000);
    let ended = engine.drain();
    assert!(!has_program(&link.iface), "the program is detached even while packets arrive");
    let sent = load.stop();
    assert_handled(&ended);
    assert_eq!(ended.report["state"], "draining");
    let consumed = ended.count("/datagrams/consumed");
    assert!(consumed >= count(&before, "/datagrams/consumed") && consumed <= sent.datagrams);
    // Packets that arrived after shutdown went to the kernel, which had no listener.
    assert!(ended.count("/datagrams/program_runs") <= sent.datagrams);
}

#[test]
fn a_deleted_interface_is_logged_and_tcp_keeps_working() {
    const TEST: &str = "a_deleted_interface_is_logged_and_tcp_keeps_working";
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "") else { return };
    let load = load(&engine, &link, 1);
    wait_for_datagrams(&engine, 1_000);
    capture(Command::new("ip").args(["link", "delete", &link.iface])).unwrap();
    let deleted = Instant::now();
    let logged_at = engine.wait_for_log("the interface has disappeared", WAIT_TIMEOUT).expect("the log message");
    assert!(logged_at.saturating_duration_since(deleted) <= Duration::from_secs(2));
    drop(load); // the peer interface is gone too
    let modes = engine.modes();
    assert!(modes.iter().all(|(_, reason)| reason.contains("has disappeared")), "{modes:?}");
    publish(engine.tcp_port(), Priority::High, 10_000);
    engine.wait_until("the stream", |report| count(report, "/tcp_frames/accepted") == 10_000);
    let ended = engine.drain();
    ended.assert_balanced();
    let (streamed, steered) = (ended.count("/tcp_frames/accepted"), ended.count("/datagrams/consumed") * 23);
    assert_eq!(streamed + steered, ended.processed() + ended.count("/events/duplicate"));
}

/// Waits until both queues are steered.
fn wait_for_steering(engine: &Engine) {
    engine.wait_until("steering", |report| {
        let queues = report["queues"].as_array().expect("a list of queues");
        queues.iter().all(|queue| queue["mode"] == "xdp-native-copy")
    });
}

#[test]
fn an_interface_that_comes_back_from_a_container_is_steered_again() {
    const TEST: &str = "an_interface_that_comes_back_from_a_container_is_steered_again";
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "") else { return };
    let first = load(&engine, &link, 1);
    wait_for_datagrams(&engine, 1_000);
    let first = first.stop();
    let ip = |arguments: &[&str]| capture(Command::new("ip").args(arguments)).unwrap();
    ip(&["link", "set", &link.iface, "netns", &link.namespace]);
    assert!(engine.wait_for_log("the interface has disappeared", WAIT_TIMEOUT).is_some());
    let there: Value =
        serde_json::from_str(&ip(&["-netns", &link.namespace, "-json", "link", "show", &link.iface])).unwrap();
    assert!(there[0]["xdp"].is_null(), "the program stays behind in the container: {there}");
    ip(&["-netns", &link.namespace, "link", "set", &link.iface, "netns", &std::process::id().to_string()]);
    ip(&["address", "add", &format!("{}/24", link.engine_ip), "dev", &link.iface]);
    ip(&["link", "set", &link.iface, "up"]);
    wait_for_steering(&engine);
    let second = load(&engine, &link, 2);
    wait_for_datagrams(&engine, 1_000);
    let second = second.stop();
    let ended = engine.drain();
    assert_handled(&ended);
    let taken = ended.count("/datagrams/consumed") + lost_by_kernel(&ended.report);
    assert_eq!(taken, first.datagrams + second.datagrams, "{:#}", ended.report["ledger"]);
    assert!(!has_program(&link.iface));
}

#[test]
fn queues_that_come_later_are_named_and_lose_nothing() {
    const TEST: &str = "queues_that_come_later_are_named_and_lose_nothing";
    let Some(link) = Veth::create(TEST) else { return };
    let set_queues = |count: &str| {
        // Shrink the sender's end first and grow the engine's end first, so that no packet targets a missing queue.
        let channels = ["rx", count, "tx", count];
        let mut ends = [Command::new("ethtool"), link.command("ethtool")];
        ends[0].args(["-L", &link.iface]).args(channels);
        ends[1].args(["-L", &link.peer]).args(channels);
        if count == "1" {
            ends.reverse();
        }
        ends.iter_mut().for_each(|end| drop(capture(end).unwrap()));
    };
    set_queues("1");
    let engine = Setup::default().interface(&link.iface).start();
    if engine.modes()[0].0 != "xdp-native-copy" {
        return skipped(TEST, &engine.modes()[0].1);
    }
    assert_eq!(engine.modes().len(), 1);
    set_queues("2");
    assert!(engine.wait_for_log("new receive queues", WAIT_TIMEOUT).is_some());
    assert_eq!(engine.modes()[1].0, "socket");
    let sent =
        Blast::packets(&link, engine.udp_port(), "afxdp --datagram-rate 2k --seconds 1 --queues 0:50,1:50").finish();
    let taken = |report: &Value| count(report, "/datagrams/consumed") + count(report, "/datagrams/socket_received");
    engine.wait_until("all datagrams", |report| taken(report) == sent.datagrams);
    engine.drain().assert_balanced();
}

/// Returns the XDP program's link on the interface, as reported by the kernel.
fn program_link(iface: &str) -> Option<libbpf_rs::query::LinkInfo> {
    let index: u32 =
        std::fs::read_to_string(format!("/sys/class/net/{iface}/ifindex")).unwrap().trim().parse().unwrap();
    let is_ours = |link: &libbpf_rs::query::LinkInfo| matches!(&link.info, libbpf_rs::query::LinkTypeInfo::Xdp(xdp) if xdp.ifindex == index);
    libbpf_rs::query::LinkInfoIter::default().find(is_ours)
}

/// Detaches the XDP program from the interface, as another tool might.
#[allow(unsafe_code)]
fn detach_program(iface: &str) {
    let link = program_link(iface).expect("the engine's link");
    // SAFETY: takes only an integer ID. The returned descriptor stays open until the `close` below.
    let descriptor = unsafe { libbpf_rs::libbpf_sys::bpf_link_get_fd_by_id(link.id) };
    assert!(descriptor >= 0);
    // SAFETY: an open descriptor; nothing else is passed.
    assert_eq!(unsafe { libbpf_rs::libbpf_sys::bpf_link_detach(descriptor) }, 0);
    // SAFETY: the descriptor was opened above and has no other owner.
    unsafe { libc::close(descriptor) };
}

#[test]
fn a_detached_xdp_program_is_reattached_under_load() {
    const TEST: &str = "a_detached_xdp_program_is_reattached_under_load";
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "") else { return };
    let load = load(&engine, &link, 1);
    for _ in 0..3 {
        wait_for_datagrams(&engine, 1_000);
        detach_program(&link.iface);
        engine.wait_until("steering", |_| program_link(&link.iface).is_some());
    }
    assert!(engine.wait_for_log("AF_XDP is active on the interface again", WAIT_TIMEOUT).is_some());
    wait_for_datagrams(&engine, 1_000);
    load.stop();
    let ended = engine.drain();
    ended.assert_balanced();
    // Datagrams that arrived through the kernel socket in the meantime also count.
    let taken = ended.count("/datagrams/consumed") + ended.count("/datagrams/socket_received");
    assert_eq!(taken, ended.count("/datagrams/parsed"));
    assert_eq!(taken * 23, ended.processed() + ended.count("/events/duplicate"));
    assert_eq!(ended.count("/datagrams/kernel/redirect_failed"), 0);
}

#[test]
fn a_paused_engine_holds_datagrams_until_resumed() {
    const TEST: &str = "a_paused_engine_holds_datagrams_until_resumed";
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "") else { return };
    let before = Before::nothing(&link);
    let load = load(&engine, &link, 1);
    wait_for_datagrams(&engine, 1_000);
    engine.set_state("paused");
    engine.wait_until("a backlog", |report| count(report, "/stages/backlog") >= 1_000);
    engine.set_state("running");
    wait_for_datagrams(&engine, 1_000);
    let sent = load.stop();
    let ended = engine.drain();
    assert_handled(&ended);
    before.assert_arrived(&ended, sent, &link);
}

fn lost_by_kernel(report: &Value) -> u64 {
    ["rx_dropped", "rx_ring_full", "redirect_failed"]
        .iter()
        .map(|k| count(report, &format!("/datagrams/kernel/{k}")))
        .sum()
}

#[test]
fn status_is_json_unless_it_goes_to_a_terminal() {
    let engine = Setup::default().start();
    let indented = engine.ask(&["status"]);
    let report: serde_json::Value = serde_json::from_str(&indented).unwrap();
    assert!(indented.starts_with("{\n") && report["ledger"]["balanced"].is_boolean(), "{indented}");
    let status = engine.command(&["status"]);
    let mut terminal = Command::new("python3");
    terminal.args(["-c", "import pty, sys; sys.exit(pty.spawn(sys.argv[1:]))"]);
    terminal.arg(status.get_program()).args(status.get_args());
    let page = capture(&mut terminal).unwrap();
    assert!(page.starts_with("running for ") && page.contains(report["run_id"].as_str().unwrap()), "{page}");
    assert!(page.contains("events accepted") && page.contains("balanced: true"), "{page}");
    engine.drain().assert_balanced();
}

/// The control socket falls back to a subdirectory of the temporary directory, which must be created only if it is
/// used.
#[test]
fn the_fallback_socket_directory_is_created_only_if_used() {
    let scratch = tempfile::tempdir().unwrap();
    let temporary = scratch.path();
    let config = temporary.join("config.yaml");
    std::fs::write(&config, "admin: {enabled: false}\nlisten: {udp_port: 0, tcp_port: 0}\n").unwrap();
    let eventstream = |arguments: &[&str]| {
        let mut command = Command::new(eventstream_tests::binaries::engine());
        command.args(arguments).arg("--config").arg(&config);
        command.env("TMPDIR", temporary).env_remove("XDG_RUNTIME_DIR");
        command.output().unwrap()
    };
    let made = || std::fs::read_dir(temporary).unwrap().count() - 1;
    eventstream(&["status"]);
    assert_eq!(made(), 0, "a client command must not create the directory");
    let output = eventstream(&["run", "--seconds", "0", "--quiet"]);
    let reported = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{reported}{}", String::from_utf8_lossy(&output.stderr));
    let socket = reported.split_whitespace().find_map(|word| word.strip_prefix("control=")).expect(&reported);
    assert_eq!(made(), usize::from(socket.starts_with(&*temporary.to_string_lossy())), "{reported}");
}
