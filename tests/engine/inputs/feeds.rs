//! Two copies of one feed, each with gaps: every message once, and none missing that either copy has.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};

use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use fastrand::Rng;

use super::flow;

const MESSAGES: u64 = 20_000;

#[test]
fn two_copies_of_a_feed_become_one() {
    let [one, other] = free_ports();
    let input = |port, name| {
        format!(
            "{{udp_port: {port}, format: datagram, topic: feed, priority: high, id: {{at: 4, bytes: 8}}, name: {name}}}"
        )
    };
    // No class deduplicates by itself here.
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
            // The copies differ in what is not their id.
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
        assert!(found.insert(number), "message {number} came twice");
    }
    assert_eq!(found, union);
    assert!(union.len() as u64 > MESSAGES - MESSAGES / 1_000 && sent.iter().all(|sent| *sent < MESSAGES));
    drop(subscriber);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), union.len() as u64);
    assert_eq!(ended.count("/events/duplicate"), sent.iter().sum::<u64>() - union.len() as u64);
}
