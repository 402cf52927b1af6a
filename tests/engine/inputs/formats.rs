//! Input formats and topic templates over kernel sockets, compared with what was sent.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};

use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;

use super::{flow, wait_for_events};

#[test]
fn idle_inputs_leave_the_frames_to_others() {
    let input = |port: u16| format!("{{udp_port: {port}, format: datagram, topic: idle}}");
    let inputs = free_ports::<64>().map(input).join(", ");
    let engine = Setup::default().config(&format!("inputs: [{inputs}]\n")).start();
    // The engine's own socket holds some frames for its next batch.
    engine.wait_until("free frames", |report| {
        let pools = report["frames"]["pools"].as_array().unwrap();
        let pool = pools.iter().find(|pool| pool["owner"] == "udp-0").unwrap();
        pool["free"].as_u64().unwrap() * 4 >= pool["slots"].as_u64().unwrap() * 3
    });
    engine.drain().assert_balanced();
}

#[test]
fn each_format_gives_its_events_their_topic() {
    let [syslog, statsd, stream] = free_ports();
    let inputs = format!(
        "inputs:\n  - {{udp_port: {syslog}, format: datagram, topic: 'syslog/{{source}}', priority: high}}\n  \
         - {{udp_port: {statsd}, format: lines, topic: 'statsd/{{port}}', name: numbers}}\n  \
         - {{tcp_port: {stream}, format: lines, topic: '{{input}}/{{source}}'}}\n"
    );
    let engine = Setup::default().config(&inputs).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);

    let mut expected: BTreeMap<(String, Vec<u8>), u64> = BTreeMap::new();
    let mut expect = |topic: String, payload: &[u8]| *expected.entry((topic, payload.to_vec())).or_default() += 1;
    for host in [2, 3, 200] {
        let from = Ipv4Addr::new(127, 0, 0, host);
        let socket = UdpSocket::bind((from, 0)).unwrap();
        // Include payloads that are not valid frames, and text with line endings.
        for payload in [&b"<34>1 a message\n"[..], &[0xff; 1400], b"x"] {
            socket.send_to(payload, (Ipv4Addr::LOCALHOST, syslog)).unwrap();
            expect(format!("syslog/{from}"), payload);
        }
        socket.send_to(b"", (Ipv4Addr::LOCALHOST, syslog)).unwrap();
        socket.send_to(b"a:1|c\r\n\nb:2|g\nc:3|ms", (Ipv4Addr::LOCALHOST, statsd)).unwrap();
        socket.send_to(b"\n\r\n", (Ipv4Addr::LOCALHOST, statsd)).unwrap();
        for line in [&b"a:1|c"[..], b"b:2|g", b"c:3|ms"] {
            expect(format!("statsd/{statsd}"), line);
        }
    }
    let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, stream)).unwrap();
    client.write_all(b"first\n9 <1>second<2>third\r\nthe last without an end").unwrap();
    drop(client);
    for line in [&b"first"[..], b"<1>second", b"<2>third", b"the last without an end"] {
        expect(format!("tcp-{stream}/127.0.0.1"), line);
    }

    let count = expected.values().sum::<u64>();
    let mut found = BTreeMap::new();
    for event in subscriber.events(count as usize) {
        assert_eq!(event.class, u8::from(!event.topic.starts_with("syslog/")), "{}", event.topic);
        *found.entry((event.topic, event.payload)).or_default() += 1;
    }
    assert_eq!(found, expected);
    drop(subscriber);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(flow(&ended.report, &format!("udp-{syslog}")), [12, 9, 3, 9]);
    assert_eq!(flow(&ended.report, "numbers"), [6, 3, 3, 9]);
    assert_eq!(flow(&ended.report, &format!("tcp-{stream}")), [0, 0, 0, 4]);
    assert_eq!(ended.count("/datagrams/malformed/empty_datagram"), 6);
    assert_eq!((ended.count("/events/accepted"), ended.processed()), (count, count));
}

/// Memory use stays bounded and every datagram is counted, for any datagram length and a very large number of senders.
#[test]
fn any_length_and_a_hundred_thousand_senders() {
    const SENDERS: u32 = 100_000;
    let [all, lines] = free_ports();
    let inputs = format!(
        "inputs: [{{udp_port: {all}, format: datagram, topic: 'from/{{source}}', name: all}}, \
         {{udp_port: {lines}, format: lines, topic: lines, name: lines}}]\n"
    );
    let engine = Setup::default().config(&inputs).start();
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let (mut bytes, mut sent, mut too_long) = (vec![b'\n'; 65_507], 0, 0);
    let mut events = 0;
    for length in (1..2_000).step_by(13).chain((2_000..=65_507).step_by(9_001)).chain([65_248, 65_249, 65_507]) {
        let text = (length / 3) * 3;
        bytes[..text].as_chunks_mut::<3>().0.iter_mut().for_each(|line| line.copy_from_slice(b"ab\n"));
        for port in [all, lines] {
            socket.send_to(&bytes[..length], (Ipv4Addr::LOCALHOST, port)).unwrap();
        }
        sent += 1;
        (too_long, events) =
            if length > 65_248 { (too_long + 1, events) } else { (too_long, events + text as u64 / 3) };
        // Wait for the engine, because long datagrams fill the socket buffer.
        if length < 2_000 && sent % 50 > 0 {
            continue;
        }
        engine.wait_until("the datagrams", |report| {
            let truncated = report["ledger"]["datagrams"]["truncated"].as_u64().unwrap_or(0);
            flow(report, "all")[0] + flow(report, "lines")[0] + truncated == 2 * sent
                && flow(report, "lines")[3] == events
        });
    }
    let before = engine.resident_bytes();
    for sender in 0..SENDERS {
        let from = Ipv4Addr::from(0x7f01_0000 + sender);
        let socket = UdpSocket::bind(SocketAddr::from((from, 0))).unwrap();
        socket.send_to(b"hello", (Ipv4Addr::LOCALHOST, all)).unwrap();
        if sender % 4_000 == 3_999 {
            wait_for_events(&engine, "all", sent - too_long + u64::from(sender) + 1);
        }
    }
    let grown = engine.resident_bytes().saturating_sub(before);
    assert!(grown < 32 << 20, "{grown} bytes for {SENDERS} senders");
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/datagrams/truncated"), 2 * too_long);
    assert_eq!(flow(&ended.report, "all")[3], sent - too_long + u64::from(SENDERS));
    // One datagram may contain more lines than a worker's ring can hold.
    assert_eq!(ended.count("/events/accepted"), events + sent - too_long + u64::from(SENDERS));
}
