//! Valid and misbehaving clients. A misbehaving client never affects the events of others, and each protocol error
//! increments exactly its own counter.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write as _};
use std::net::{Shutdown, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use eventstream_core::frame::Priority;
use eventstream_support::process::capture;
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::client::{connect, event, publish, read_answers};
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::{ports, skipped};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

/// A minimal client, written from the protocol description.
const PYTHON_CLIENT: &str = r#"
import socket, struct
topic = b"sensor/temp"
payload = b'{"temp": 23.5}'
connection = socket.create_connection(("127.0.0.1", 8081))
connection.sendall(
    struct.pack(">I", 3+len(topic)+len(payload)) + struct.pack("B",5) + struct.pack(">H",len(topic)) + topic + payload
)
"#;

#[test]
fn a_client_of_three_lines_is_understood() {
    let engine = Setup::default().start();
    let client = PYTHON_CLIENT.replace("8081", &engine.tcp_port().to_string()); // replace the default port
    capture(Command::new("python3").args(["-c", &client])).unwrap();
    engine.wait_until("the event", |report| count(report, "/events/processed/realtime") == 1);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/events/accepted"), ended.processed()), (1, 1));
    assert_eq!(ended.count("/events/processed/realtime"), 1);
}

/// Input with exactly one protocol error, the expected reason, and the transports that it applies to.
struct Malformed {
    reason: &'static str,
    bytes: Vec<u8>,
    over_udp: bool,
    over_tcp: bool,
}

/// Builds a frame from raw field values, without validation.
fn frame(length: u32, head: u8, topic_length: u16, rest: &[u8]) -> Vec<u8> {
    [&length.to_be_bytes()[..], &[head], &topic_length.to_be_bytes(), rest].concat()
}

fn malformed_inputs() -> Vec<Malformed> {
    let both = |reason, bytes| Malformed { reason, bytes, over_udp: true, over_tcp: true };
    let udp = |reason, bytes| Malformed { reason, bytes, over_udp: true, over_tcp: false };
    let tcp = |reason, bytes| Malformed { reason, bytes, over_udp: false, over_tcp: true };
    let whole = |head, topic: &[u8]| frame(3 + topic.len() as u32, head, topic.len() as u16, topic);
    vec![
        both("length_short", frame(2, 0, 0, b"")),
        both("length_limit", frame((1 << 20) + 1, 0, 1, b"a")),
        both("length_limit", frame(1 << 30, 0, 1, b"a")),
        both("topic_empty", frame(4, 0, 0, b"a")),
        both("topic_beyond", frame(4, 0, 2, b"a")),
        both("topic_limit", whole(0, &[b'a'; 256])),
        both("topic_utf8", whole(0, b"a\xff")),
        both("topic_nul", whole(0, b"a\0b")),
        both("topic_wildcard", whole(0, b"a/+/b")),
        both("topic_wildcard", whole(0, b"a/#")),
        both("reserved_flag", whole(0x10, b"a")),
        both("reserved_flag", whole(0x08, b"a")),
        both("missing_field", frame(4, 0x80, 1, b"a")),
        both("missing_field", frame(4, 0x40, 1, b"a")),
        both("reserved_topic", whole(0, b"$esc/unheard-of")),
        udp("reserved_topic", whole(0, b"$esc/hello")),
        udp("length_beyond", frame(5, 0, 1, b"a")),
        udp("trailing_bytes", [whole(0, b"a"), vec![0; 3]].concat()),
        udp("empty_datagram", Vec::new()),
        tcp("stream_truncated", frame(5, 0, 1, b"a")),
        tcp("stream_truncated", vec![0; 3]),
        tcp("control_payload", frame(3 + 11, 0, 10, b"$esc/hello{")),
    ]
}

/// Publishes valid events on a separate connection while `meanwhile` runs. Returns the number of events published.
fn while_events_flow(engine: &Engine, meanwhile: impl FnOnce()) -> u64 {
    let port = engine.tcp_port();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let good = scope.spawn(|| {
            let mut sent = 0;
            while !stop.load(Ordering::Relaxed) {
                publish(port, Priority::High, 100);
                sent += 100;
            }
            sent
        });
        // Stop the valid client even if `meanwhile` panics, or the scope would never return.
        let result = std::panic::catch_unwind(AssertUnwindSafe(meanwhile));
        stop.store(true, Ordering::Relaxed);
        let sent = good.join().expect("the good client is not disturbed");
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        sent
    })
}

/// Returns the expected count for each reason.
fn expected(malformed_inputs: &[&Malformed]) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for input in malformed_inputs {
        *counts.entry(input.reason.to_owned()).or_default() += 1;
    }
    counts
}

#[test]
fn each_malformed_datagram_is_counted_by_reason() {
    let engine = Setup::default().start();
    let malformed_inputs = malformed_inputs();
    let sent: Vec<_> = malformed_inputs.iter().filter(|input| input.over_udp).collect();
    let good = while_events_flow(&engine, || {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        for input in &sent {
            socket.send_to(&input.bytes, ("127.0.0.1", engine.udp_port())).unwrap();
        }
        let datagrams = sent.len() as u64;
        engine.wait_until("all datagrams", |report| count(report, "/datagrams/socket_received") == datagrams);
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.report["ledger"]["datagrams"]["malformed"], json!(expected(&sent)));
    assert_eq!((ended.count("/datagrams/parsed"), ended.count("/datagrams/socket_dropped")), (0, 0));
    assert_eq!((ended.count("/events/accepted"), ended.processed()), (good, good));
}

#[test]
fn each_malformed_tcp_frame_is_counted_reported_and_closes_the_connection() {
    let engine = Setup::default().start();
    let malformed_inputs = malformed_inputs();
    let sent: Vec<_> = malformed_inputs.iter().filter(|input| input.over_tcp).collect();
    let good = while_events_flow(&engine, || {
        for input in &sent {
            let mut stream = connect(engine.tcp_port());
            // A valid event before the error must still be accepted.
            stream.write_all(&event(Priority::High, "good/before", b"")).unwrap();
            stream.write_all(&input.bytes).unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            let answers = read_answers(&mut stream);
            assert_eq!(answers.len(), 1, "{}: {answers:?}", input.reason);
            let (topic, payload) = &answers[0];
            assert_eq!((topic.as_str(), &payload["fatal"]), ("$esc/error", &json!(true)), "{}", input.reason);
            let message = payload["message"].as_str().unwrap();
            assert!(message.contains(input.reason) || input.reason == "control_payload", "{message}");
            assert!(payload["at_byte"].as_u64().unwrap() >= 18, "the error must follow the valid event: {payload}");
        }
    });
    let ended = engine.drain();
    ended.assert_balanced();
    let good = good + sent.len() as u64;
    assert_eq!(ended.report["ledger"]["tcp_frames"]["malformed"], json!(expected(&sent)));
    assert_eq!((ended.count("/tcp_frames/accepted"), ended.processed()), (good, good));
}

/// A frame that declares a huge length must not make the engine allocate memory or delay other clients.
#[test]
fn a_gibibyte_announced_is_refused_before_it_is_sent() {
    let engine = Setup::default().start();
    publish(engine.tcp_port(), Priority::High, 1_000);
    let before = engine.resident_bytes();
    const CLIENTS: u64 = 200;
    let good = while_events_flow(&engine, || {
        for _ in 0..CLIENTS {
            let mut stream = connect(engine.tcp_port());
            stream.write_all(&frame(1 << 30, 0, 1, b"a")).unwrap(); // the engine must not wait for the rest
            let answers = read_answers(&mut stream);
            assert!(answers[0].1["message"].as_str().unwrap().contains("length_limit"), "{answers:?}");
        }
    });
    assert_grew_at_most(&engine, before, 32 * MIB);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/tcp_frames/malformed/length_limit"), CLIENTS);
    assert_eq!(ended.processed(), good + 1_000);
}

const MIB: u64 = 1 << 20;

fn assert_grew_at_most(engine: &Engine, before: u64, limit: u64) {
    let grown = engine.resident_bytes().saturating_sub(before);
    assert!(grown <= limit, "grew by {grown} bytes from {before}");
}

/// Raises the open file limit to allow `count` more files. Returns false if the hard limit is too low.
fn allow_files(count: u64) -> bool {
    let limit = getrlimit(Resource::Nofile);
    let wanted = count + 500; // allow for concurrent tests
    if limit.maximum.is_some_and(|maximum| maximum < wanted) {
        return false;
    }
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).is_ok()
}

#[test]
fn ten_thousand_idle_connections_do_not_affect_other_clients() {
    const TEST: &str = "ten_thousand_idle_connections_do_not_affect_other_clients";
    const IDLE: u64 = 10_000;
    if !allow_files(IDLE) {
        return skipped(TEST, "the limit of open files is below 10,500");
    }
    let engine = Setup::default().start();
    publish(engine.tcp_port(), Priority::High, 1_000);
    let before = engine.resident_bytes();
    // Half of the connections send nothing, and half send part of a frame.
    let idle: Vec<TcpStream> = (0..IDLE)
        .map(|number| {
            let mut stream = connect(engine.tcp_port());
            stream.write_all(if number % 2 == 0 { &[] } else { &[0, 0] }).unwrap();
            stream
        })
        .collect();
    let opened = |report: &Value| report["counters"]["tcp_connections_opened"].as_u64() > Some(IDLE);
    engine.wait_until("all connections", opened);
    let good = while_events_flow(&engine, || {
        publish(engine.tcp_port(), Priority::High, 100_000);
        assert_grew_at_most(&engine, before, 64 * MIB);
    });
    let ended = engine.drain();
    ended.assert_balanced();
    drop(idle);
    assert_eq!(ended.processed(), good + 101_000);
    let cut = json!({"stream_truncated": IDLE / 2});
    assert_eq!(ended.report["ledger"]["tcp_frames"]["malformed"], cut);
}

#[test]
fn a_client_that_never_reads_is_not_read_either() {
    let engine = Setup::default().start();
    publish(engine.tcp_port(), Priority::High, 1_000);
    let before = engine.resident_bytes();
    let hello = event(Priority::High, "$esc/hello", br#"{"version": 1}"#);
    let mut deaf = connect(engine.tcp_port());
    deaf.set_write_timeout(Some(Duration::from_secs(2))).unwrap();
    let asked = hello.repeat(1_000);
    // The client never reads the responses, so the buffers eventually fill up in both directions.
    let mut written = 0;
    let good = while_events_flow(&engine, || {
        while written < 256 * MIB {
            match deaf.write(&asked[(written % hello.len() as u64) as usize..]) {
                Ok(count) => written += count as u64,
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
                    break;
                }
            }
        }
        assert!(written < 256 * MIB, "the engine did not stop reading");
        publish(engine.tcp_port(), Priority::High, 100_000);
        assert_grew_at_most(&engine, before, 32 * MIB);
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), good + 101_000);
    let control = ended.count("/tcp_frames/control");
    assert!(control > 0 && control <= written.div_ceil(hello.len() as u64), "{control}");
    assert_eq!(ended.count("/tcp_frames/accepted"), ended.processed());
}

/// Publishes one event on each topic in a range.
fn publish_topics(engine: &Engine, topics: std::ops::Range<u32>, name: impl Fn(u32) -> u32) {
    let mut stream = connect(engine.tcp_port());
    for chunk in topics.collect::<Vec<_>>().chunks(1_000) {
        let of = |topic: &u32| event(Priority::ALL[*topic as usize % 5], &format!("topic/{:07}", name(*topic)), b"x");
        stream.write_all(&chunk.iter().flat_map(of).collect::<Vec<_>>()).unwrap();
    }
}

#[test]
fn a_million_distinct_topics_take_no_memory() {
    const TOPICS: u32 = 1_000_000;
    let engine = Setup::default().start();
    let processed = |report: &Value| count(report, "/events/accepted") - count(report, "/events/in_flight");
    // Warm up with a single topic, because frame pools become resident as they are used.
    publish_topics(&engine, 0..TOPICS, |_| 0);
    engine.wait_until("the first million", |report| processed(report) == u64::from(TOPICS));
    let before = engine.resident_bytes();
    publish_topics(&engine, 0..TOPICS, |topic| topic);
    engine.wait_until("the second million", |report| processed(report) == 2 * u64::from(TOPICS));
    assert_grew_at_most(&engine, before, 16 * MIB);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), 2 * u64::from(TOPICS));
}

/// Simulates a restart, where all clients try to connect before the engine is up.
#[test]
fn the_control_socket_opens_before_clients_are_served() {
    let port = ports::reserved();
    let socket = OnceLock::<PathBuf>::new();
    let reconnect = || {
        let mut stream = loop {
            match TcpStream::connect(("127.0.0.1", port)) {
                Ok(stream) => break stream,
                Err(_) => std::thread::sleep(Duration::from_micros(200)),
            }
        };
        stream.write_all(&frame_with_ack(Priority::High, Some(1), "t", b"")).unwrap();
        Reader::new(&stream).read(1);
        UnixStream::connect(socket.get().expect("the engine was launched"))
    };
    let engine = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..64).map(|_| scope.spawn(reconnect)).collect();
        let engine = Setup::default().tcp_port(port).launch();
        socket.set(engine.socket()).unwrap();
        for client in clients {
            client.join().unwrap().expect("the control socket exists before the first client is served");
        }
        engine
    });
    engine.drain().assert_balanced();
}
