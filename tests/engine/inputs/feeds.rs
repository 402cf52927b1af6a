//! Tests for inputs with event ids. A/B feeds deliver every message once, ids can be scoped per sender, and gaps and
//! resets are reported.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use eventstream_core::dedup::EventId;
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::http;
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use fastrand::Rng;
use serde_json::{Value, json};

use super::decoding::run;
use super::{flow, wait_for_events};

const MESSAGES: u64 = 20_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the sequence counts of the input at `index`.
fn sequence(report: &Value, index: usize) -> &Value {
    &report["ledger"]["inputs"][index]["sequence"]
}

#[test]
fn two_copies_of_a_feed_become_one() {
    let [one, other] = free_ports();
    let input = |port, name| {
        format!(
            "{{udp_port: {port}, format: datagram, topic: feed, priority: high, id: {{at: 4, bytes: 8}}, name: {name}}}"
        )
    };
    // Disable deduplication by class, so that only the inputs' IDs enable it.
    let config = format!("dedup: {{classes: []}}\ninputs: [{}, {}]\n", input(one, "one"), input(other, "other"));
    let engine = Setup::default().config(&config).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r#"{"sub":1,"filter":"feed"}"#);
    let mut random = Rng::with_seed(20);
    let paths = [one, other].map(|port| (port, UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()));
    let (mut union, mut sent) = (BTreeSet::new(), [0; 2]);
    for number in 0..MESSAGES {
        for (path, (port, socket)) in paths.iter().enumerate() {
            if random.usize(..100) == 0 {
                continue;
            }
            // The copies have the same ID, but differ elsewhere.
            let message = [&[path as u8; 4][..], &number.to_be_bytes(), b"price"].concat();
            socket.send_to(&message, (Ipv4Addr::LOCALHOST, *port)).unwrap();
            union.insert(number);
            sent[path] += 1;
        }
        if number % 4_000 == 3_999 {
            engine.wait_until("the copies", |report| {
                flow(report, "one")[3] + flow(report, "other")[3] == sent.iter().sum::<u64>()
            });
        }
    }
    let mut found = BTreeSet::new();
    for event in subscriber.events(union.len()) {
        let number = u64::from_be_bytes(event.payload[4..12].try_into().unwrap());
        assert!(found.insert(number), "message {number} was delivered twice");
    }
    assert_eq!(found, union);
    assert!(union.len() as u64 > MESSAGES - MESSAGES / 1_000 && sent.iter().all(|sent| *sent < MESSAGES));
    drop(subscriber);
    let ended = engine.drain();
    ended.assert_balanced();
    let gap_events = ended.count("/events/accepted") - sent.iter().sum::<u64>();
    assert!(gap_events <= MESSAGES - union.len() as u64);
    assert_eq!(ended.processed(), union.len() as u64 + gap_events);
    assert_eq!(ended.count("/events/duplicate"), sent.iter().sum::<u64>() - union.len() as u64);
}

#[test]
fn senders_share_their_ids_unless_the_scope_is_sender() {
    let [shared, scoped, payloads] = free_ports();
    let config = format!(
        "inputs:
  - {{udp_port: {shared}, format: datagram, topic: 'a/{{source}}', id: {{bytes: 4, scope: topic}}}}
  - {{udp_port: {scoped}, format: datagram, topic: 'b/{{source}}', id: {{bytes: 4, scope: sender}}}}
  - {{udp_port: {payloads}, format: datagram, topic: 'c/{{source}}', id: {{payload: true, scope: sender}}}}
"
    );
    let engine = Setup::default().config(&config).start();
    for host in 1..=3 {
        // The second sender loses number 7, and each repeats its last message from another port.
        for number in (1..=20_u32).filter(|number| (host, *number) != (2, 7)).chain([20]) {
            let socket = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, host), 0)).unwrap();
            for port in [shared, scoped, payloads] {
                socket.send_to(&number.to_be_bytes(), (Ipv4Addr::LOCALHOST, port)).unwrap();
            }
        }
    }
    engine.wait_until("all datagrams", |report| count(report, "/events/accepted") == 3 * 62);
    // The shutdown reports a gap whose grace period is not over.
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), 20 + 59 + 59);
    assert_eq!([0, 1].map(|index| &sequence(&ended.report, index)["missing"]), [0, 1]);
    assert!(sequence(&ended.report, 2).is_null());
    let lines = |text| ended.log.iter().filter(|line| line.contains(text)).count();
    assert_eq!(lines("sender=127.0.0.2 first_missing=7"), 1, "{:#?}", ended.log);
}

#[test]
fn gaps_and_resets_of_a_feed_over_udp_and_tcp_are_reported_across_a_reload() {
    let [udp, tcp, plain] = free_ports();
    let id = "id: {bytes: 4, sequence: decimal, reset: true}";
    let config = format!(
        "inputs:
  - {{udp_port: {udp}, format: lines, topic: feed, name: a, {id}}}
  - {{tcp_port: {tcp}, format: lines, topic: feed, name: b, {id}}}
"
    );
    let engine = Setup::default().with_http().config(&config).start();
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, tcp)).unwrap();
    let lines = |session: &str, lost: &[u32]| -> String {
        (1..=20)
            .filter(|number| !lost.contains(number))
            .map(|number| format!("{number:04} {session}\n"))
            .collect::<Vec<_>>()
            .concat()
    };
    socket.send_to(lines("old", &[3, 11, 12]).as_bytes(), (Ipv4Addr::LOCALHOST, udp)).unwrap();
    stream.write_all(lines("old", &[5, 11, 12]).as_bytes()).unwrap();
    let report = engine.wait_until("the gap", |report| sequence(report, 0)["gaps"] != 0);
    assert_eq!(*sequence(&report, 1), json!({"gaps": 1, "missing": 2, "resets": 0, "untracked": 0}));
    assert!(engine.wait_for_log("first_missing=11", WAIT_TIMEOUT).is_some());
    engine.wait_until("the finding", |report| report["findings"].to_string().contains("numbers 11 to 12"));

    let without_reset = "format: lines, topic: plain, name: plain, id: {bytes: 4, sequence: decimal, reset: false}";
    engine.rewrite_config(&format!("{config}  - {{udp_port: {plain}, {without_reset}}}\n"));
    engine.ask(&["reload"]);
    stream.write_all(lines("new", &[]).as_bytes()).unwrap();
    for (session, port) in [("new", udp), ("old", plain), ("new", plain)] {
        socket.send_to(lines(session, &[]).as_bytes(), (Ipv4Addr::LOCALHOST, port)).unwrap();
    }
    for (name, events) in [("a", 37), ("b", 37), ("plain", 40)] {
        wait_for_events(&engine, name, events);
    }
    assert!(engine.wait_for_log("a new session has started", WAIT_TIMEOUT).is_some());
    assert!(engine.wait_for_log("are dropped as duplicates", WAIT_TIMEOUT).is_some());
    let metrics = http::get(engine.http_port(), "/metrics").unwrap().body;
    for sample in ["missing_total{input=\"a\"} 2\n", "gaps_total{input=\"b\"} 1\n", "resets_total{input=\"plain\"} 1\n"]
    {
        assert!(metrics.contains(&format!("eventstream_input_sequence_{sample}")), "{sample}: {metrics}");
    }
    drop(stream);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(*sequence(&ended.report, 0), json!({"gaps": 1, "missing": 2, "resets": 1, "untracked": 0}));
    assert_eq!((ended.processed(), ended.count("/events/duplicate")), (18 + 1 + 20 + 20, 16 + 20 + 20));
}

#[test]
fn a_fleet_shows_each_sensors_duplicates_and_its_loss_during_a_stop() {
    let dir = DataDir::new();
    let setup = || Setup::default().config(&format!("{}gap_tracking: {{enabled: true}}\n", dir.storage("")));
    let send = |engine: &Engine, producer: u8, numbers: &[u64]| {
        let socket = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, producer), 0)).unwrap();
        for &number in numbers {
            let id = Some(EventId::from_parts(producer.into(), number).0);
            let mut frame = Vec::new();
            encode(&mut frame, &FrameHeader { id, ..FrameHeader::new(Priority::Medium) }, b"sensors", b"21.5");
            socket.send_to(&frame, (Ipv4Addr::LOCALHOST, engine.udp_port())).unwrap();
        }
    };
    let engine = setup().start();
    send(&engine, 2, &[1, 2, 3]);
    send(&engine, 3, &[1, 2, 2, 3]);
    engine.wait_until("the frames", |report| count(report, "/events/accepted") == 7);
    engine.drain().assert_balanced();

    let engine = setup().start();
    send(&engine, 2, &[9, 10]);
    send(&engine, 3, &[4]);
    let gap = "numbers 4 to 8 of producer 2, from 127.0.0.2";
    let report = engine.wait_until("the finding", |report| report["findings"].to_string().contains(gap));
    assert_eq!(report["counters"]["gap_missing"], 5);
    let listed = || {
        let list: Value = serde_json::from_str(&engine.ask(&["senders", "--json"])).unwrap();
        let row = |one: &Value| json!([one["address"], one["messages"], one["duplicates"], one["lost_records"]]);
        json!(Vec::from_iter(list["inputs"][0]["senders"].as_array().unwrap().iter().map(row)))
    };
    engine.wait_until("the list", |_| listed() == json!([["127.0.0.2", 5, 0, 5], ["127.0.0.3", 5, 1, 0]]));
    engine.drain().assert_balanced();
    let events = run(&["search", "gaps/listen.udp_port", "--payload", "--directory", dir.path().to_str().unwrap()]);
    assert_eq!(
        events.trim(),
        r#"{"first":4,"last":8,"missing":5,"sender":"127.0.0.2","producer":2,"topic":"sensors"}"#
    );
}

#[test]
fn a_crash_soon_after_a_reset_drops_no_new_message_and_digits_show_no_loss() {
    let (dir, [binary, text]) = (DataDir::new(), free_ports());
    let input = |port| format!("{{udp_port: {port}, format: datagram, topic: t{port}, id: {{bytes: 4}}}}");
    let setup = Setup::default().config(&format!("{}inputs: [{}, {}]\n", dir.storage(""), input(binary), input(text)));
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let send = |port, payload: &[u8]| socket.send_to(payload, (Ipv4Addr::LOCALHOST, port)).unwrap();
    let send_session = |name: u8, numbers: std::ops::Range<u32>| {
        numbers.for_each(|number| _ = send(binary, &[&number.to_be_bytes()[..], &[name]].concat()));
    };
    let engine = setup.start();
    send_session(1, 1..31);
    send_session(2, 1..11);
    let is_saved = |file: String| file.split("changed_ids_ns\":").skip(1).any(|rest| !rest.starts_with("null"));
    engine.wait_until("the reset", |_| std::fs::read_to_string(dir.path().join("senders")).is_ok_and(is_saved));
    engine.kill();

    let engine = setup.start();
    send_session(2, 11..31);
    (1..31).for_each(|number| _ = send(text, format!("{number:04}").as_bytes()));
    engine.wait_until("the messages", |report| count(report, "/events/accepted") == 50);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.processed(), ended.count("/inputs/1/sequence/missing")), (50, 0));
}

#[test]
fn the_manuals_protocols_lose_only_their_copies_across_a_stop() {
    let dir = DataDir::new();
    let [mold, rtp, ccsds] = free_ports();
    let input = |port, id, key| {
        format!("{{udp_port: {port}, format: datagram, topic: '{port}/{{key}}', id: {id}, key: {key}}}")
    };
    let inputs = [
        input(mold, "{at: 10, bytes: 8, count: {at: 18, bytes: 2}, scope: key}", "{bytes: 10}"),
        input(rtp, "{at: 2, bytes: 2, scope: key}", "{at: 8, bytes: 4, format: big_endian}"),
        input(ccsds, "{at: 2, bytes: 2, bits: 14, scope: key}", "{bytes: 2, format: big_endian}"),
    ];
    let setup = Setup::default().config(&format!("{}inputs: [{}]\n", dir.storage(""), inputs.join(", ")));
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let send = |port, parts: &[&[u8]]| _ = socket.send_to(&parts.concat(), (Ipv4Addr::LOCALHOST, port)).unwrap();
    // Each run of the senders has the same numbers. Of its 5 packets for each number, 4 have an id.
    let send_run = |run: u8, indexes: std::ops::Range<u16>| {
        for index in indexes {
            for count in [0, 1] {
                send(mold, &[&[b'0' + run; 10], &u64::from(index + 1).to_be_bytes(), &[0, count]]);
            }
            send(rtp, &[&[0x80, 0], &(21_000 + index).to_be_bytes(), &[run; 4], &[0, 0, 0, 7]]);
            // A receiver report (RFC 3550, section 6.4.2).
            send(rtp, &[&[0x81, 201, 0, 7, 0, 0, 0, 9, 0, 0, 0, 7], &[0; 20]]);
            // The count wraps around below the two sequence flags.
            send(ccsds, &[&[8, 1], &(0xc000 | (16_380 + index)).to_be_bytes(), &[0, 0, run]]);
        }
    };
    let engine = setup.start();
    send_run(1, 0..20);
    engine.wait_until("the first run", |report| count(report, "/events/accepted") == 5 * 20);
    assert_eq!(engine.drain().processed(), 5 * 20);

    let engine = setup.start();
    send_run(1, 15..20);
    send_run(2, 10..30);
    engine.wait_until("the second run", |report| count(report, "/events/accepted") == 5 * 25);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.processed(), ended.count("/events/duplicate")), (5 + 5 * 20, 4 * 5));
    let counts = |name| [0, 1, 2].map(|index| ended.count(&format!("/inputs/{index}/sequence/{name}")));
    assert_eq!((counts("missing"), counts("resets")), ([0; 3], [0, 1, 1]));
}
