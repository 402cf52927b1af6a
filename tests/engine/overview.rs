//! `eventstream top` and the web page report problems in a running engine.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eventstream_control::engine::Engine;
use eventstream_control::health::overview::Watcher;
use eventstream_core::frame::{Class, FrameHeader, Priority};
use eventstream_tests::blast::Blast;
use eventstream_tests::client::{WAIT_TIMEOUT, publish};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine as EngineProcess, Setup};
use eventstream_tests::handler::FnHandler;
use eventstream_tests::http;
use eventstream_tests::local::config;
use eventstream_tests::pipeline::datagram;
use eventstream_tests::subscriber::Subscriber;
use eventstream_tests::veth::Veth;
use eventstream_worker::Outcome;
use serde_json::json;

/// Polls `top --once` until its output contains `text`.
fn wait_for(engine: &EngineProcess, text: &str) -> String {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let screen = engine.ask(&["top", "--once"]);
        if screen.contains(text) {
            return screen;
        }
        assert!(Instant::now() < deadline, "no `{text}` in:\n{screen}");
    }
}

/// Polls `/overview` until it contains `text`.
fn wait_for_overview(engine: &EngineProcess, text: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let overview = http::get(engine.http_port(), "/overview").unwrap().body;
        if overview.contains(text) {
            return;
        }
        assert!(Instant::now() < deadline, "no `{text}` in {overview}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Runs an action repeatedly on a background thread until it is stopped.
struct Repeated(Arc<AtomicBool>, Option<std::thread::JoinHandle<u64>>);

impl Repeated {
    fn start(mut act: impl FnMut() -> u64 + Send + 'static) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let seen = is_over.clone();
        let run = move || {
            let mut count = 0;
            while !seen.load(Ordering::Relaxed) {
                count += act();
            }
            count
        };
        Self(is_over, Some(std::thread::spawn(run)))
    }

    /// Stops the thread and returns the sum of the action's results.
    fn end(mut self) -> u64 {
        self.0.store(true, Ordering::Relaxed);
        self.1.take().expect("the thread is joined only once").join().unwrap()
    }
}

#[test]
fn the_screen_of_a_healthy_engine_shows_its_traffic() {
    let engine = Setup::default().start();
    let port = engine.tcp_port();
    let load = Repeated::start(move || {
        publish(port, Priority::Medium, 500);
        std::thread::sleep(Duration::from_millis(5));
        500
    });
    let screen = wait_for(&engine, "good/client");
    assert!(screen.contains("✓ Nothing is wrong."), "{screen}");
    for name in ["received", "accepted", "dispatched", "processed", "Queues and sockets", "Topics (1)"] {
        assert!(screen.contains(name), "no {name} in:\n{screen}");
    }
    let sent = load.end();
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), sent);
}

#[test]
fn a_full_disk_is_named() {
    let mut dir = DataDir::new();
    let config = dir.storage("fsync: always, buffer_bytes: 2097152");
    let engine = Setup::default().config(&config).environment("EVENTSTREAM_DISK_FAULT", &dir.next_run()).start();
    dir.fault("write=ENOSPC");
    publish(engine.tcp_port(), Priority::Medium, 10);
    let screen = wait_for(&engine, "✗ The disk is full.");
    assert!(screen.contains("event log default") && !screen.contains("handler is too slow"), "{screen}");
    dir.fault("");
    wait_for(&engine, "✓ Nothing is wrong.");
    engine.drain().assert_balanced();
}

#[test]
fn a_consumer_that_hangs_is_named() {
    let dir = DataDir::new();
    let engine = Setup::default().with_http().config(&dir.storage("fsync: always")).start();
    let wanted = json!({"sub": 1, "filter": "#", "group": "billing", "start": "earliest", "ack_wait_ms": 300_000});
    let mut consumer = Subscriber::subscribed(engine.tcp_port(), wanted);
    publish(engine.tcp_port(), Priority::Medium, 20);
    let offsets: Vec<u64> = (0..20).map(|_| consumer.next_event().unwrap().offset).collect();
    // The engine detects the stall without a viewer, and every interface then agrees.
    let is_logged = |active: bool| {
        let fields = format!("condition=consumer_stalled subject=\"group billing\" active={active}");
        engine.wait_for_log(&fields, WAIT_TIMEOUT).is_some()
    };
    let get = |path| http::get(engine.http_port(), path).unwrap().body;
    assert!(is_logged(true), "{:#?}", engine.log());
    assert!(engine.status()["findings"].to_string().contains("consumer_stalled"));
    assert!(get("/metrics").contains("\neventstream_condition{condition=\"consumer_stalled\"} 1\n"));
    assert_eq!(get("/readyz"), "[]");
    wait_for(&engine, "✗ A consumer is stalled: group billing.");
    wait_for_overview(&engine, "\"title\":\"A consumer is stalled: group billing\"");
    wait_for_overview(
        &engine,
        "1 of 1 clients are not acknowledging events; 20 events are waiting, and 20 are in flight.",
    );
    consumer.ack(1, &offsets).unwrap();
    wait_for_overview(&engine, "\"findings\":[]");
    assert!(is_logged(false), "{:#?}", engine.log());
    assert!(get("/metrics").contains("\neventstream_condition{condition=\"consumer_stalled\"} 0\n"));
    engine.drain().assert_balanced();
}

#[test]
fn a_sender_that_floods_is_named() {
    let engine = Setup::default().start();
    let port = engine.udp_port();
    let event = datagram(&FrameHeader::new(Priority::Medium), "t", b"payload");
    // All of 127.0.0.0/8 is loopback.
    let sockets = [1, 2, 3].map(|host| UdpSocket::bind((format!("127.0.0.{host}"), 0)).unwrap());
    let load = Repeated::start(move || {
        for (socket, count) in sockets.iter().zip([1, 1, 100]) {
            for _ in 0..count {
                socket.send_to(&event, ("127.0.0.1", port)).unwrap();
            }
        }
        std::thread::sleep(Duration::from_millis(5));
        102
    });
    let screen = wait_for(&engine, "! One sender is flooding the engine: 127.0.0.3.");
    let unwrapped = screen.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(unwrapped.contains("2 other senders share the rest"), "{screen}");
    let sent = load.end();
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed() + ended.count("/datagrams/socket_dropped"), sent);
}

#[test]
fn a_hot_receive_queue_is_named() {
    let Some(link) = Veth::create("a_hot_receive_queue_is_named") else { return };
    let engine = Setup::default().interface(&link.iface).config("xdp: {frames: 256}\n").start();
    // A single flow uses a single queue. That only matters if the queue drops packets, or its thread is busy.
    let load = Blast::datagrams(&link, engine.udp_port(), "--seconds 60");
    let screen = wait_for(&engine, " One NIC queue is hot: ");
    assert!(screen.contains("1 other"), "{screen}");
    load.stop();
    engine.drain().assert_balanced();
}

#[test]
fn a_slow_handler_is_named() {
    let is_slow = Arc::new(AtomicBool::new(true));
    let seen = is_slow.clone();
    let handlers = move |_: Class, _: usize| {
        let is_slow = seen.clone();
        FnHandler::new(move |_, _| {
            if is_slow.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(1));
            }
            Outcome::Done
        })
    };
    let engine = Engine::builder().config(config("")).handlers(handlers).start().unwrap();
    let control = engine.control();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let event = datagram(&FrameHeader::new(Priority::Medium), "t", b"payload");
    let (mut watcher, deadline, mut sent) = (Watcher::default(), Instant::now() + WAIT_TIMEOUT, 0);
    loop {
        for _ in 0..200 {
            socket.send_to(&event, ("127.0.0.1", control.ports().udp)).unwrap();
        }
        sent += 200;
        let findings = watcher.look(&control.report(), Vec::new()).findings;
        if findings.iter().any(|finding| finding.title == "A handler is too slow") {
            break;
        }
        assert!(Instant::now() < deadline, "{sent} sent: {findings:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
    is_slow.store(false, Ordering::Relaxed);
    assert!(engine.drain().ledger.balanced);
}
