//! Tests the report fields other than the ledger, using an in-process engine. Covers the effective deduplication
//! window, and latencies.

use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_admin::{ledger_table, prometheus, time_table};
use eventstream_control::engine::Engine;
use eventstream_core::frame::{Class, FrameHeader, Priority, encode};
use eventstream_core::runtime::clock::unix_now;
use eventstream_tests::client::wait_for;
use eventstream_tests::local;
use eventstream_tests::pipeline::FnHandler;
use eventstream_worker::Outcome;

const SMALL: &str = "limits: {frame_bytes: 65536}\ntcp: {large_slots: 1, slots: 16}\n";

fn start(more: &str) -> Engine {
    Engine::builder().config(local::config(&format!("{SMALL}{more}"))).start().unwrap()
}

#[test]
fn a_full_dedup_table_reports_its_effective_window() {
    const IDS: u64 = 5000;
    let engine = start("dedup: {capacity: 1024}");
    let control = engine.control();
    let mut client = TcpStream::connect(("127.0.0.1", control.ports().tcp.unwrap())).unwrap();
    let before = control.report().dedup.unwrap();
    assert_eq!(
        (before.effective_window_ns, before.window_ns, before.evicted_early),
        (60_000_000_000, 60_000_000_000, 0)
    );
    for number in 0..IDS {
        let mut bytes = Vec::new();
        let id = Some(u128::from(!number).to_be_bytes());
        encode(&mut bytes, &FrameHeader { id, ..FrameHeader::new(Priority::Medium) }, b"t", b"");
        client.write_all(&bytes).unwrap();
    }
    wait_for(&control, "all events", |control| control.ledger().events.processed.transactional == IDS);
    wait_for(&control, "the eviction", |control| control.report().dedup.unwrap().evicted_early > 0);
    let report = engine.drain();
    assert!(report.ledger.balanced, "{:?}", report.ledger.imbalances);
    let dedup = report.dedup.unwrap();
    assert!(dedup.effective_window_ns < dedup.window_ns, "{dedup:?}");
    assert!(
        dedup.evicted_early + dedup.unremembered >= IDS - 2 * dedup.capacity && dedup.occupied <= dedup.capacity,
        "{dedup:?}"
    );
    let (json, text) = (serde_json::to_value(&report).unwrap(), prometheus(&report));
    assert_eq!(json["dedup"]["effective_window_ns"], dedup.effective_window_ns);
    assert!(text.contains(&format!("eventstream_dedup_effective_window_ns {}\n", dedup.effective_window_ns)), "{text}");
    assert!(text.contains("eventstream_links_stalled 0\n"), "{text}");
    assert!(ledger_table(&report).contains("deduplication ids evicted early"));
}

#[test]
fn only_measured_latencies_are_reported() {
    let engine = start("");
    let control = engine.control();
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(("127.0.0.1", control.ports().udp)).unwrap();
    let send = |sent_time_ns| {
        let mut bytes = Vec::new();
        let header = FrameHeader { sent_time_ns, ..FrameHeader::new(Priority::High) };
        (0..3).for_each(|_| encode(&mut bytes, &header, b"t", b""));
        client.send(&bytes).unwrap();
    };
    send(None);
    wait_for(&control, "the first datagram", |control| control.ledger().events.processed.realtime == 3);
    send(Some(unix_now() + 5_000_000_000)); // future timestamps are ignored
    wait_for(&control, "the second datagram", |control| control.ledger().events.processed.realtime == 6);
    let first = serde_json::to_value(control.report()).unwrap();
    assert!(first["latency_ns"]["send_to_handler"].is_null() && first["latency_ns"]["rx_to_consumed"].is_null());
    (0..10).for_each(|_| send(Some(unix_now() - 5_000_000_000)));
    wait_for(&control, "all", |control| control.ledger().events.processed.realtime == 36);
    let report = engine.drain();
    let (json, text) = (serde_json::to_value(&report).unwrap(), prometheus(&report));
    let latency = &json["latency_ns"];
    assert_eq!((&latency["rx_is"], &latency["rx_to_handler"]), (&"consumed".into(), &latency["consumed_to_handler"]));
    assert_eq!((latency["rx_to_handler"]["count"].as_u64(), latency["rx_to_consumed"].is_null()), (Some(36), true));
    assert!(latency["consumed_to_dispatched"]["count"].as_u64() >= Some(1));
    let sent = &latency["send_to_handler"];
    // One sample per datagram, and another where a burst ends inside a datagram. Never one per event.
    assert!((10..20).contains(&sent["count"].as_u64().unwrap()), "{sent}");
    assert!(sent["p50"].as_u64() >= Some(5_000_000_000), "{sent}");
    let busy = report.runners.iter().map(|runner| runner.busy_ns).sum::<u64>() as f64 / 36.0;
    assert!(busy > 0.0 && (report.busy_ns_per_event - busy).abs() < 1.0, "{busy} {}", report.busy_ns_per_event);
    for name in ["rx_to_handler_ns{quantile=\"0.5\"}", "send_to_handler_ns{quantile=\"1\"}", "runner_busy_ns_total{"] {
        assert!(text.contains(&format!("eventstream_{name}")), "{name}: {text}");
    }
    assert!(time_table(&report).contains("send to handler"));
}

/// A handler blocks the only data thread, so that datagrams wait in the socket, as they do while wakeups are coalesced.
#[test]
fn the_reported_latency_includes_the_wait_in_the_socket() {
    const HELD: Duration = Duration::from_millis(50);
    let gate = Arc::new(Mutex::new(()));
    let has_entered = Arc::new(AtomicBool::new(false));
    let handlers = |_: Class, _: usize| {
        let gate = gate.clone();
        let has_entered = has_entered.clone();
        FnHandler::new(move |_, _| {
            has_entered.store(true, Ordering::Relaxed);
            drop(gate.lock());
            Outcome::Done
        })
    };
    let layout = "layout: {mode: explicit, runners: [{name: all, cpu: null, agents: ['*']}]}";
    let engine =
        Engine::builder().config(local::config(&format!("{SMALL}{layout}"))).handlers(handlers).start().unwrap();
    let control = engine.control();
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(("127.0.0.1", control.ports().udp)).unwrap();
    let mut bytes = Vec::new();
    encode(&mut bytes, &FrameHeader::new(Priority::High), b"t", b"");

    let began = Instant::now();
    let closed = gate.lock().unwrap();
    client.send(&bytes).unwrap();
    wait_for(&control, "the handler", |_| has_entered.load(Ordering::Relaxed));
    // One datagram in 17 is measured, so five of the six samples wait.
    for _ in 0..100 {
        client.send(&bytes).unwrap();
    }
    std::thread::sleep(HELD);
    drop(closed);
    wait_for(&control, "all events", |control| control.ledger().events.processed.realtime == 101);
    // Both bounds hold at any speed. The margin covers the histogram's rounding and the conversion between clocks.
    let possible = HELD.mul_f64(0.9)..began.elapsed().mul_f64(1.1);

    let report = engine.drain();
    let (span, median_ns, _) = report.latency_ns.headline();
    assert_eq!(span, "socket→handler");
    assert!(possible.contains(&Duration::from_nanos(median_ns)), "{possible:?}: {:#?}", report.latency_ns);
    let metrics = prometheus(&report);
    let name = "eventstream_socket_to_handler_seconds{quantile=\"0.5\"} ";
    let seconds = metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    assert!(possible.contains(&Duration::from_secs_f64(seconds.parse().unwrap())), "{possible:?}: {seconds}");
}

#[test]
fn the_report_omits_deduplication_when_it_is_off() {
    let report = start("dedup: {classes: []}").drain();
    assert!(report.dedup.is_none());
    assert_eq!((serde_json::to_value(&report).unwrap()["dedup"].is_null(), report.stalled_links), (true, 0));
    assert!(!prometheus(&report).contains("eventstream_dedup_"));
}
