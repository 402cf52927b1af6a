//! Tests that a burst is neither dead-lettered nor shed if it fits in the backlog. It waits there until its worker
//! catches up.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eventstream_control::engine::{Control, Engine};
use eventstream_core::frame::Class;
use eventstream_metrics::Report;
use eventstream_tests::local;
use eventstream_tests::pipeline::FnHandler;
use eventstream_tests::ports::free_ports;
use eventstream_tests::veth::Veth;
use eventstream_worker::Outcome;

const LINE: &[u8] = b"web.requests.count:1|c\n";

const SHORT_RINGS: &str = "
listen: {udp_port: 0, tcp_port: 0}
admin: {enabled: false}
queues: {spsc_depth: 64}
workers: {stall_ms: 60000}
";
/// Overload thresholds so low that any backlog exceeds them.
const LOW_THRESHOLDS: &str = "
control:
  evaluate_ms: 10
  burst_ms: 60000
  dropping: {worker_latency_ms: {enter: 2, leave: 1}}
  emergency: {worker_latency_ms: {enter: 4, leave: 3}}
";

fn start(more: &str) -> (Engine, Arc<AtomicBool>) {
    start_with(&format!("{SHORT_RINGS}{LOW_THRESHOLDS}{more}"))
}

/// Starts an engine in which all handlers except the realtime handler take 50 ms per event while the returned flag is
/// set.
fn start_with(config: &str) -> (Engine, Arc<AtomicBool>) {
    let is_slow = Arc::new(AtomicBool::new(true));
    let flag = is_slow.clone();
    let handlers = move |class, _| {
        let flag = flag.clone();
        FnHandler::new(move |_, _| {
            if class != Class::Realtime && flag.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(50));
            }
            Outcome::Done
        })
    };
    let config = local::parse(config);
    (Engine::builder().config(config).handlers(handlers).start().unwrap(), is_slow)
}

fn wait_for(control: &Control, what: &str, done: impl Fn(&Report) -> bool) -> Report {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let report = control.report();
        if done(&report) {
            return report;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}: {:#?}", report.ledger);
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Lets the slow workers catch up. Checks that all `sent` events are processed and that the overload state never
/// changed.
fn finish(engine: Engine, is_slow: &AtomicBool, sent: u64) -> Report {
    let control = engine.control();
    let slow = |report: &Report| report.ledger.events.processed.total() - report.ledger.events.processed.realtime;
    wait_for(&control, "a backlog above the thresholds", |report| slow(report) >= 4);
    is_slow.store(false, Ordering::Relaxed);
    let before = wait_for(&control, "the burst", |report| {
        report.ledger.events.accepted == sent && report.ledger.events.in_flight == 0
    });
    assert_eq!(before.state_transitions, 0);
    let report = engine.drain();
    assert!(report.ledger.balanced, "{:#?}", report.ledger.imbalances);
    assert_eq!(report.ledger.events.processed.total(), sent, "{:#?}", report.ledger.events);
    assert!(report.counters["datagram_waits"] > 0);
    report
}

#[test]
fn a_burst_waits_while_other_inputs_are_read() {
    const DATAGRAMS: u64 = 150;
    for (format, lines) in [("lines", 8), ("datagram", 1)] {
        let [bursty, other] = free_ports();
        // The topic's class differs from that of the input's priority.
        let (engine, is_slow) = start(&format!(
            "topics: [{{name: statsd, class: batch}}]\n\
             inputs: [{{udp_port: {bursty}, format: {format}, topic: statsd, priority: high}}, \
             {{udp_port: {other}, format: datagram, topic: other, priority: high}}]"
        ));
        let (control, socket) = (engine.control(), UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        let send = |count| {
            for _ in 0..count {
                socket.send_to(&LINE.repeat(lines), (Ipv4Addr::LOCALHOST, bursty)).unwrap();
            }
        };
        send(DATAGRAMS);
        wait_for(&control, "a backlog", |report| report.backlog.events > 0);
        socket.send_to(b"x", (Ipv4Addr::LOCALHOST, other)).unwrap();
        let midway = wait_for(&control, "the other input", |report| report.ledger.events.processed.realtime == 1);
        assert!(midway.ledger.stages.backlog > 0, "{:#?}", midway.ledger);
        finish(engine, &is_slow, DATAGRAMS * lines as u64 + 1);
    }
}

#[test]
fn bursts_on_many_inputs_share_a_small_pool() {
    const DATAGRAMS: u64 = 40;
    let ports: [u16; 8] = free_ports();
    let inputs = ports.map(|port| format!("{{udp_port: {port}, format: lines, topic: statsd}}")).join(", ");
    let (engine, is_slow) = start(&format!("udp: {{slots: 16, batch: 8}}\ninputs: [{inputs}]"));
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for port in ports {
        for _ in 0..DATAGRAMS {
            socket.send_to(&LINE.repeat(40), (Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }
    finish(engine, &is_slow, 8 * DATAGRAMS * 40);
}

#[test]
fn a_burst_of_lines_does_not_use_up_the_frames() {
    // Splitting a datagram into lines needs two frames, so this many fit only if their events leave the UMEM.
    const DATAGRAMS: u64 = 320;
    let Some(link) = Veth::create("a_burst_of_lines_does_not_use_up_the_frames") else { return };
    for (format, events) in [("lines", 62), ("datagram", 1)] {
        let [port] = free_ports();
        let (engine, is_slow) = start(&format!(
            "xdp: {{interface: {}, frames: 512, rx_ring: 512}}\n\
             inputs: [{{udp_port: {port}, format: {format}, topic: statsd, priority: low}}]",
            link.iface
        ));
        link.in_namespace(|| {
            let socket = UdpSocket::bind((link.peer_ip, 0)).unwrap();
            for number in 0..DATAGRAMS {
                socket.send_to(&LINE.repeat(62), (link.engine_ip, port)).unwrap();
                if number == 0 {
                    wait_for(&engine.control(), "address resolution", |report| report.ledger.events.accepted > 0);
                }
            }
        })
        .unwrap();
        assert_eq!(finish(engine, &is_slow, DATAGRAMS * events).ledger.datagrams.consumed, DATAGRAMS);
    }
}

#[test]
fn a_full_backlog_sheds_and_names_the_flooding_sender() {
    let [port] = free_ports();
    let (engine, is_slow) = start_with(&format!(
        "{SHORT_RINGS}control: {{backlog_bytes: 8MiB}}\ninputs: [{{udp_port: {port}, format: datagram, topic: t}}]"
    ));
    let (control, socket) = (engine.control(), UdpSocket::bind((Ipv4Addr::new(127, 0, 0, 9), 0)).unwrap());
    let sent = std::cell::Cell::new(0);
    let report = wait_for(&control, "load shedding", |report| {
        for _ in 0..5 {
            sent.set(sent.get() + 1);
            socket.send_to(&[b'x'; 60_000], (Ipv4Addr::LOCALHOST, port)).unwrap();
        }
        report.state == "emergency"
    });
    assert_eq!(report.backlog.shed_senders[0].name, "127.0.0.9");
    assert!(report.backlog.bytes > 4 << 20 && report.backlog.age_ns > 0, "{:?}", report.backlog);
    is_slow.store(false, Ordering::Relaxed);
    wait_for(&control, "the recovery", |report| report.state == "running" && report.backlog.bytes == 0);
    let ledger = engine.drain().ledger;
    assert!(ledger.balanced && ledger.events.dead_lettered["shed_emergency"] > 0, "{ledger:#?}");
    assert_eq!(ledger.events.accepted + ledger.datagrams.socket_dropped, sent.get());
}
