//! Checks that the data path never allocates or frees during a million events, on each of the three backends.
//!
//! The workload covers configured and unconfigured topics, windows, strict ordering, IDs, duplicates, retries,
//! rejections, gap tracking, and a reload of the topic table halfway through. It does not include panics.

use std::io::Write;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use eventstream_config::Config;
use eventstream_control::engine::{Control, Engine};
use eventstream_core::frame::{FLAG_ACK, FrameHeader, Priority, encode};
use eventstream_core::memory::data_path_allocations;
use eventstream_metrics::Report;
use eventstream_support::testbed::{Options, Testbed};
use eventstream_tests::acks::Reader;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::local::parse;
use eventstream_tests::pipeline::FnHandler;
use eventstream_tests::users::Users;
use eventstream_tests::{child, skipped};
use eventstream_worker::Outcome;
use fastrand::Rng;

const EVENTS: u64 = 1_000_000;
const EVENTS_PER_DATAGRAM: u64 = 23;
/// Maximum number of events in flight: enough to keep the engine busy, but below the capacity of every queue.
const WINDOW: u64 = 1500;
/// Time without progress after which a test fails.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the number of allocations so far. The counter is process-wide, so each test in this module runs in its own
/// process.
fn allocations() -> u64 {
    data_path_allocations().expect("the counting allocator")
}

/// Returns a base configuration with ephemeral ports.
fn base() -> String {
    const LISTEN: &str = "listen: {udp_address: 0.0.0.0, udp_port: 0, tcp_address: 127.0.0.1, tcp_port: 0}";
    format!("{LISTEN}\nadmin: {{enabled: false}}\n")
}

/// Batch window settings for unconfigured topics. The memory limit is low, so that some windows close because they
/// reach it.
const WINDOWS: &str = "batch: {max_events: 16, max_ms: 2, max_bytes: 32768, memory_bytes: 262144, windows: 64}";

/// The interface and other settings that differ between runs.
#[derive(Clone, Default)]
struct Setup {
    interface: String,
    more: String,
}

fn config(setup: &Setup, named_topics: std::ops::Range<u32>) -> Config {
    let Setup { interface, more } = setup;
    let mut text = format!(
        "{}{more}\nxdp: {{interface: {interface}}}\ngap_tracking: {{enabled: true}}\n{WINDOWS}\ntopics:\n",
        base()
    );
    for number in named_topics {
        let class = ["realtime", "transactional", "batch"][number as usize % 3];
        let order = if number % 2 == 0 { "relaxed" } else { "strict" };
        let window = match (class, number % 5) {
            ("batch", 0..4) => format!(", window: {{max_events: {}}}", 4 + number % 5 * 8),
            _ => String::new(),
        };
        text += &format!("  - {{name: topic/{number}, class: {class}, order: {order}{window}}}\n");
    }
    parse(&(text + "  - {name: '+/999', class: realtime}\n"))
}

fn start(setup: &Setup) -> Engine {
    let handlers = |_, _| {
        FnHandler::new(|event, _| match event.payload().first() {
            Some(b'r') if event.attempt() == 1 => Outcome::Retry,
            Some(b'x') => Outcome::Reject("requested by the test"),
            _ => Outcome::Done,
        })
    };
    Engine::builder().config(config(setup, 0..100)).handlers(handlers).start().unwrap()
}

/// Generates events with mixed priorities and topics. One in a hundred is a duplicate, and some need a retry.
struct Mix {
    random: Rng,
    next_id: u64,
    topic: usize,
    made: u64,
    /// If set to `n`, one event in `n` requests an ack. TCP only.
    ack_one_in: Option<usize>,
    asked: u64,
}

impl Mix {
    fn new(seed: u64) -> Self {
        Self { random: Rng::with_seed(seed), next_id: 0, topic: 0, made: 0, ack_one_in: None, asked: 0 }
    }

    fn event(&mut self, out: &mut Vec<u8>) {
        if self.random.usize(..100) != 0 {
            (self.next_id, self.topic) = (self.next_id + 1, self.random.usize(..1000));
        }
        // A producer spans few datagrams, so that a slow queue causes no events about gaps.
        let id = eventstream_core::dedup::EventId::from_parts(self.next_id / 16, self.next_id).0;
        let asks = self.ack_one_in.is_some_and(|times| self.random.usize(..times) == 0);
        self.asked += u64::from(asks);
        let flags = if asks { FLAG_ACK } else { 0 };
        let header =
            FrameHeader { id: Some(id), flags, ..FrameHeader::new(*self.random.choice(&Priority::ALL).unwrap()) };
        // A duplicate with another payload would look like a reset.
        let first = match self.next_id % 2000 {
            0 => b'r',
            1000 => b'x',
            _ => b'.',
        };
        let topic = format!("topic/{}", self.topic);
        encode(out, &header, topic.as_bytes(), &[first; 20]);
        self.made += 1;
    }
}

/// Limits the number of events in flight, and reloads the topic table once, halfway through.
struct Pacer {
    control: Control,
    setup: Setup,
    reloaded: bool,
}

impl Pacer {
    fn new(engine: &Engine, setup: &Setup) -> Self {
        Self { control: engine.control(), setup: setup.clone(), reloaded: false }
    }

    fn wait(&mut self, made: u64, window: u64) {
        let started = Instant::now();
        loop {
            let events = self.control.ledger().events;
            let dead: u64 = events.dead_lettered.values().sum();
            let ended = events.processed.total() + events.duplicate + dead + events.lost.values().sum::<u64>();
            if made <= ended + window {
                break;
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "{made} sent: {events:?}");
            std::thread::sleep(Duration::from_micros(200));
        }
        if made > EVENTS / 2 && !self.reloaded {
            self.reloaded = true;
            self.control.reload(config(&self.setup, 50..150)).unwrap();
        }
    }
}

fn check(report: &Report, sent: u64, allocations_before: u64) {
    let (ledger, events) = (&report.ledger, &report.ledger.events);
    assert!(ledger.balanced, "{:#?}", ledger.imbalances);
    assert_eq!(events.accepted, sent);
    assert!(events.lost.is_empty(), "{events:?}");
    assert!(events.duplicate > 1000 && events.dead_lettered["rejected"] > 100, "{events:?}");
    assert!(report.counters["handler_retries"] > 50, "{:?}", report.counters);
    for closed in ["windows_closed_by_count", "windows_closed_by_time", "windows_closed_by_memory"] {
        assert!(report.counters.get(closed).is_some_and(|count| *count > 0), "{closed}: {:?}", report.counters);
    }
    for pool in &report.frames.pools {
        assert_eq!((pool.free + pool.kernel, pool.in_flight), (pool.slots, 0), "{pool:?}");
    }
    assert_eq!(report.data_path_allocations.map(|count| count - allocations_before), Some(0));
}

/// Sends at least a million events as datagrams, and returns the exact count.
fn send_datagrams(to: SocketAddr, pacer: &mut Pacer) -> u64 {
    // Several ports, so that more than one queue has work.
    let sockets: Vec<_> = (0..8).map(|_| UdpSocket::bind("0.0.0.0:0").unwrap()).collect();
    let (mut mix, mut bytes) = (Mix::new(1), Vec::new());
    while mix.made < EVENTS {
        for socket in &sockets {
            bytes.clear();
            (0..EVENTS_PER_DATAGRAM).for_each(|_| mix.event(&mut bytes));
            socket.send_to(&bytes, to).unwrap();
        }
        pacer.wait(mix.made, WINDOW);
    }
    pacer.wait(mix.made, 0);
    mix.made
}

#[test]
fn udp_allocates_nothing_in_a_million_events() {
    if !child::is_isolated() {
        return;
    }
    let before = allocations();
    let setup = Setup { interface: "null".into(), ..Setup::default() };
    let engine = start(&setup);
    let port = engine.control().ports().udp;
    let sent = send_datagrams(([127, 0, 0, 1], port).into(), &mut Pacer::new(&engine, &setup));
    let report = engine.drain();
    check(&report, sent, before);
    assert_eq!(report.ledger.datagrams.socket_received, sent / EVENTS_PER_DATAGRAM);
}

#[test]
fn tcp_allocates_nothing_in_a_million_events() {
    if !child::is_isolated() {
        return;
    }
    let report = over_tcp("", None);
    assert!(!report.counters.contains_key("log_records_appended"), "{:?}", report.counters);
}

/// The topic changes with nearly every event, so nearly every event needs a permission check.
#[test]
fn permission_checks_allocate_nothing() {
    if !child::is_isolated() {
        return;
    }
    let users = Users::new();
    let permissions = ["--publish", "other/#", "--publish", "topic/+", "--publish", "large", "--max-priority", "high"];
    let token = users.add("sender", &[&permissions[..], &["--events-per-s", "1000000000"]].concat());
    let report = over_tcp(&users.section(""), Some(&token));
    assert!(report.ledger.tcp_frames.refused > 1000, "{:?}", report.ledger.tcp_frames);
}

/// Only the log writer thread allocates, and it is not on the data path.
#[test]
fn logging_events_allocates_nothing() {
    if !child::is_isolated() {
        return;
    }
    let dir = DataDir::new();
    // Use small segments, so that the log rolls over and writes indexes.
    let report = over_tcp(&dir.storage("segment_bytes: 4194304, fsync_every_ms: 1"), None);
    let counter = |name: &str| report.counters.get(name).copied().unwrap_or(0);
    let processed = &report.ledger.events.processed;
    assert_eq!(counter("log_records_appended"), processed.transactional + processed.batch);
    assert!(counter("log_segments_begun") > 5 && counter("log_failures") == 0, "{:?}", report.counters);
}

/// No collector is listening, so the traces are dropped.
#[test]
fn tracing_allocates_nothing() {
    if !child::is_isolated() {
        return;
    }
    let dir = DataDir::new();
    let tracing = "tracing: {endpoint: 'http://127.0.0.1:9', events_per_s: 1000}\n";
    let report = over_tcp(&(dir.storage("") + tracing), None);
    assert!(report.counters["traces_lost"] > 100, "{:?}", report.counters);
}

/// Runs the workload over TCP. With a token, the clients authenticate and also send events that they may not publish.
fn over_tcp(more: &str, token: Option<&str>) -> Report {
    let before = allocations();
    let setup = Setup { interface: "null".into(), more: more.into() };
    let engine = start(&setup);
    let port = engine.control().ports().tcp.unwrap();
    let mut connections: Vec<_> = (0..4).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    let acked: Vec<_> = connections
        .iter()
        .map(|connection| {
            let mut reader = Reader::new(connection);
            std::thread::spawn(move || reader.read_to_end())
        })
        .collect();
    let (mut auth, mut refused) = (Vec::new(), Vec::new());
    if let Some(token) = token {
        let payload = format!("{{\"token\":\"{token}\"}}");
        encode(&mut auth, &FrameHeader::new(Priority::Low), b"$esc/auth", payload.as_bytes());
        encode(&mut refused, &FrameHeader::new(Priority::Low), b"secret", b".");
        connections.iter_mut().for_each(|connection| connection.write_all(&auth).unwrap());
    }
    let controls = if token.is_some() { connections.len() as u64 } else { 0 };
    let (mut pacer, mut mix) = (Pacer::new(&engine, &setup), Mix { ack_one_in: Some(5), ..Mix::new(2) });
    let mut random = Rng::with_seed(3);
    // Short-lived connections, control requests and malformed input may allocate, but not on the data path.
    let mut others = 0;
    while mix.made < EVENTS {
        if random.usize(..50) == 0 {
            let mut hello = Vec::new();
            encode(&mut hello, &FrameHeader::new(Priority::Low), b"$esc/hello", br#"{"version":1}"#);
            hello.extend_from_slice(&[0, 0, 0, 1]);
            TcpStream::connect(("127.0.0.1", port)).unwrap().write_all(&hello).unwrap();
            others += 1;
        }
        for connection in &mut connections {
            let mut bytes = refused.clone();
            (0..100).for_each(|_| mix.event(&mut bytes));
            if random.usize(..200) == 0 {
                // Larger than an ordinary slot.
                encode(&mut bytes, &FrameHeader::new(Priority::Medium), b"large", &vec![b'.'; 100_000]);
                mix.made += 1;
            }
            // Write in random chunks, so that reads split frames at arbitrary positions.
            for piece in bytes.chunks(1 + random.usize(..bytes.len())) {
                connection.write_all(piece).unwrap();
            }
        }
        pacer.wait(mix.made, WINDOW);
    }
    pacer.wait(mix.made, 0);
    let report = engine.drain();
    check(&report, mix.made, before);
    let frames = &report.ledger.tcp_frames;
    assert_eq!((frames.accepted, frames.control), (mix.made, others + controls));
    let acked: usize = acked.into_iter().map(|acked| acked.join().unwrap().acks.len()).sum();
    assert!(acked > 100_000, "{acked}");
    assert_eq!((report.ledger.acks.asked, report.ledger.acks.sent, acked as u64), (mix.asked, mix.asked, mix.asked));
    assert_eq!(frames.malformed["length_short"], others);
    assert!(report.counters["reassembly_copied_bytes"] > 0, "{:?}", report.counters);
    report
}

/// The engine estimates how many bytes to read per credit from a connection's recent frames. If small frames follow
/// large ones while almost no credit is available, it reads too much and must buffer nearly all of the data.
#[test]
fn buffering_under_backpressure_allocates_nothing() {
    if !child::is_isolated() {
        return;
    }
    const CONNECTIONS: u64 = 64;
    const LARGE: u64 = 12;
    const SMALL: u64 = 3000;
    const SLOW: &str = "
queues: {spsc_depth: 64}
workers: {stall_ms: 60000}
layout:
  mode: explicit
  runners: [{name: rest, cpu: null, agents: ['*']}, {name: realtime, cpu: null, agents: [realtime-0]}]
";
    let frames = |count: u64, payload: usize| {
        let mut bytes = Vec::new();
        (0..count).for_each(|_| encode(&mut bytes, &FrameHeader::new(Priority::High), b"t", &vec![b'.'; payload]));
        bytes
    };
    let before = allocations();
    // Number of events that the handler may process. Initially unlimited.
    let permitted = Arc::new(AtomicU64::new(u64::MAX));
    let handlers = |_, _| {
        let (permitted, mut handled) = (permitted.clone(), 0);
        FnHandler::new(move |_, _| {
            while handled >= permitted.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_micros(50));
            }
            handled += 1;
            Outcome::Done
        })
    };
    let engine = Engine::builder().config(parse(&(base() + SLOW))).handlers(handlers).start().unwrap();
    let control = engine.control();
    let port = control.ports().tcp.unwrap();
    let wait = |what: &str, done: &dyn Fn() -> bool| {
        let started = Instant::now();
        while !done() {
            assert!(started.elapsed() < WAIT_TIMEOUT, "{what}: {:?}", control.ledger().events);
            std::thread::sleep(Duration::from_micros(200));
        }
    };
    let mut connections: Vec<_> = (0..CONNECTIONS).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    // These frames leave too little of a slot for another read, so the next read gets a whole slot.
    let large = frames(LARGE, 62_000);
    connections.iter_mut().for_each(|connection| connection.write_all(&large).unwrap());
    let taught = CONNECTIONS * LARGE;
    wait("the large frames", &|| control.ledger().events.processed.realtime == taught);

    permitted.store(taught, Ordering::Relaxed);
    let small = frames(SMALL, 12);
    let received = || control.report().counters["bytes_received"];
    let received_before = received();
    std::thread::scope(|scope| {
        for connection in &mut connections {
            let small = &small;
            scope.spawn(move || connection.write_all(small).unwrap());
        }
        wait("the engine to buffer enough data", &|| {
            permitted.fetch_add(1, Ordering::Relaxed);
            received() - received_before >= CONNECTIONS * 32_000
        });
        let published = (control.ledger().events.accepted - taught) * (small.len() as u64 / SMALL);
        let waiting = received() - received_before - published;
        assert!(waiting > CONNECTIONS * 28_000, "{waiting} bytes are buffered");
        permitted.store(u64::MAX, Ordering::Relaxed);
    });
    let sent = taught + CONNECTIONS * SMALL;
    wait("all events", &|| control.ledger().events.processed.realtime == sent);
    let report = engine.drain();
    assert!(report.ledger.balanced, "{:#?}", report.ledger.imbalances);
    assert_eq!(report.ledger.events.processed.realtime, sent);
    assert_eq!(report.data_path_allocations.map(|count| count - before), Some(0));
}

#[test]
fn xdp_allocates_nothing_in_a_million_events() {
    const TEST: &str = "xdp_allocates_nothing_in_a_million_events";
    if !child::is_isolated() {
        return;
    }
    let before = allocations();
    let testbed = match Testbed::create(&Options { ipv6: false, ..Options::test() }) {
        Ok(testbed) => testbed,
        Err(error) => return skipped(TEST, &error.to_string()),
    };
    let link = testbed.link().clone();
    let setup = Setup { interface: link.iface.clone(), more: "udp: {allow: all}".into() };
    let engine = start(&setup);
    let control = engine.control();
    if let Some(queue) = control.queue_modes().iter().find(|queue| queue.mode == "socket") {
        return skipped(TEST, &queue.reason);
    }
    let to = (link.engine_ip, control.ports().udp).into();
    let mut pacer = Pacer::new(&engine, &setup);
    let sent = testbed.in_namespace(|| send_datagrams(to, &mut pacer)).unwrap();
    let report = engine.drain();
    check(&report, sent, before);
    assert_eq!(report.ledger.datagrams.consumed, sent / EVENTS_PER_DATAGRAM, "all datagrams arrive over AF_XDP");
}
