//! Nothing is lost at a sustainable rate, and every loss at a higher rate is counted.

use std::net::UdpSocket;

use eventstream_core::frame::Priority;
use eventstream_tests::blast::{Blast, Sent};
use eventstream_tests::client::event;
use eventstream_tests::engine_process::{Engine, Exited, Setup, sum};
use eventstream_tests::skipped;
use eventstream_tests::veth::{self, Veth};
use rustix::process::{Signal, kill_process};

/// A tenth of the rate that one busy CPU sustains in a debug build. A queue can buffer half a second of this load.
const PACE: &str = "--rate 100k --seconds 4";
/// Load arguments that send 1% of the events twice, in the class that uses deduplication.
const REPEATED: &str = "--ids --duplicates 0.01 --priorities 1-2";

/// Starts an engine with AF_XDP on both queues. Reports a skip and returns `None` if that is not permitted.
pub fn start(test: &str, link: &Veth, config: &str) -> Option<Engine> {
    start_with(test, link, Setup::default().config(config))
}

fn start_with(test: &str, link: &Veth, setup: Setup) -> Option<Engine> {
    let engine = setup.interface(&link.iface).start();
    let modes = engine.modes();
    if let Some((_, reason)) = modes.iter().find(|(mode, reason)| mode == "socket" && reason.contains("EPERM")) {
        skipped(test, reason);
        return None;
    }
    assert!(modes.len() == 2 && modes.iter().all(|(mode, _)| mode == "xdp-native-copy"), "{modes:?}");
    Some(engine)
}

/// Asserts that every event was handled, apart from exactly `duplicates` duplicates.
fn assert_nothing_lost(ended: &Exited, sent: Sent, duplicates: u64) {
    ended.assert_balanced();
    let ledger = &ended.report["ledger"];
    assert!(sent.events > 0 && sent.link_dropped == 0, "{sent:?}");
    for path in ["/events/dead_lettered", "/events/lost", "/datagrams/malformed", "/tcp_frames/malformed"] {
        assert_eq!(sum(&ended.report, path), 0, "{path}: {ledger:#}");
    }
    for path in ["kernel/rx_dropped", "kernel/rx_ring_full", "kernel/redirect_failed", "socket_dropped", "truncated"] {
        assert_eq!(ended.count(&format!("/datagrams/{path}")), 0, "{path}: {ledger:#}");
    }
    assert_eq!(ended.count("/events/accepted"), sent.events);
    assert_eq!((ended.processed(), ended.count("/events/duplicate")), (sent.events - duplicates, duplicates));
}

#[test]
fn paced_packets_on_both_queues_are_all_handled() {
    const TEST: &str = "paced_packets_on_both_queues_are_all_handled";
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "") else { return };
    let arguments = format!("afxdp {PACE} {REPEATED} --queues 0:95,1:5");
    let sent = Blast::packets(&link, engine.udp_port(), &arguments).finish();
    let ended = engine.drain();
    assert_nothing_lost(&ended, sent, sent.duplicates);
    assert!(sent.duplicates > 0);
    let counts =
        ["program_runs", "steered", "consumed", "parsed"].map(|name| ended.count(&format!("/datagrams/{name}")));
    assert_eq!(counts, [sent.datagrams; 4]);
}

#[test]
fn paced_datagrams_through_the_kernels_socket_are_all_handled() {
    let _turn = veth::turn();
    let engine = Setup::default().start();
    let sent = Blast::local(engine.udp_port(), &format!("udp {PACE} {REPEATED}")).finish();
    let ended = engine.drain();
    assert_nothing_lost(&ended, sent, sent.duplicates);
    assert!(sent.duplicates > 0);
    assert_eq!(ended.count("/datagrams/socket_received"), sent.datagrams);
}

#[test]
fn paced_events_of_all_classes_are_all_handled() {
    let _turn = veth::turn();
    let engine = Setup::default().start();
    let datagrams = Blast::local(engine.udp_port(), &format!("udp {PACE}"));
    let streams = Blast::local(engine.tcp_port(), "tcp --rate 100k --seconds 4 --connections 4");
    let (datagrams, streams) = (datagrams.finish(), streams.finish());
    let ended = engine.drain();
    let events = datagrams.events + streams.events;
    assert_nothing_lost(&ended, Sent { events, ..datagrams }, 0);
    for class in ["realtime", "transactional", "batch"] {
        assert!(ended.count(&format!("/events/processed/{class}")) > 0, "{class}");
    }
}

/// A kernel socket's default buffer of 8 MiB, which the kernel doubles, holds about 20,000 short datagrams.
#[test]
fn by_default_a_queue_holds_a_larger_burst_than_the_socket() {
    const TEST: &str = "by_default_a_queue_holds_a_larger_burst_than_the_socket";
    const COUNT: u64 = 28_000;
    let Some(link) = Veth::create(TEST) else { return };
    let Some(engine) = start(TEST, &link, "xdp: {}\n") else { return };
    let socket = link.in_namespace(|| UdpSocket::bind((link.peer_ip, 0))).unwrap().unwrap();
    let datagram = event(Priority::Medium, "burst", &[0; 100]);
    let send = || socket.send_to(&datagram, (link.engine_ip, engine.udp_port())).unwrap();
    send();
    engine.wait_until("address resolution", |report| report["ledger"]["events"]["accepted"] == 1);
    kill_process(engine.pid(), Signal::STOP).unwrap();
    (1..COUNT).for_each(|_| _ = send());
    kill_process(engine.pid(), Signal::CONT).unwrap();
    // The command fails if it finds a change that needs a restart.
    engine.ask(&["reload"]);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/datagrams/consumed"), ended.count("/events/accepted")), (COUNT, COUNT));
}

#[test]
fn the_default_umems_fit_the_locked_memory_limit() {
    const TEST: &str = "the_default_umems_fit_the_locked_memory_limit";
    let Some(link) = Veth::create(TEST) else { return };
    let limited = ["prlimit", "--memlock=8388608", "setpriv", "--bounding-set=-ipc_lock", "--inh-caps=-ipc_lock"];
    let Some(engine) = start_with(TEST, &link, Setup::default().config("xdp: {}\n").wrapped_by(&limited)) else {
        return;
    };
    engine.drain().assert_balanced();
}

#[test]
fn every_loss_at_the_highest_rate_is_attributed() {
    const TEST: &str = "every_loss_at_the_highest_rate_is_attributed";
    let Some(link) = Veth::create(TEST) else { return };
    // With so few frames, the kernel drops packets at any high rate, regardless of other activity on the machine.
    let Some(engine) = start(TEST, &link, "xdp: {frames: 64, rx_ring: 64}") else { return };
    let before = link.counters().unwrap();
    let sent = Blast::fastest(&link, engine.udp_port(), "--ids --seconds 2").finish();
    let ended = engine.drain();
    ended.assert_balanced();
    let failed = ["rx_dropped", "rx_ring_full", "redirect_failed"];
    let failed = failed.iter().map(|name| ended.count(&format!("/datagrams/kernel/{name}"))).sum();
    let dropped = link.counters().unwrap().dropped_since(&before, failed);
    assert!(failed + dropped > 0, "not the highest rate: {sent:?}");
    assert_eq!(sent.datagrams, ended.count("/datagrams/program_runs") + dropped, "{:#}", ended.report["ledger"]);
    assert_eq!(ended.count("/datagrams/steered"), ended.count("/datagrams/program_runs"));
    assert_eq!(ended.count("/datagrams/steered"), ended.count("/datagrams/consumed") + failed);
    assert_eq!(ended.count("/datagrams/consumed") * 23, ended.count("/events/accepted"));
    let without_handler = sum(&ended.report, "/events/dead_lettered") + sum(&ended.report, "/events/lost");
    let handled = ended.processed() + ended.count("/events/duplicate");
    assert_eq!(ended.count("/events/accepted"), handled + without_handler);
}
