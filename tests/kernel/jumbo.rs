//! Tests the engine process on a veth pair with jumbo frames.

use std::net::UdpSocket;

use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::subscriber::Subscriber;

use crate::link::{ENGINE, Link, RawSender, SENDER, ip, with_host};
use crate::packets::{Checksum, OWN_V4, OWN_V6, UdpPacket};

/// Sets the MTU that AWS uses.
fn raise_mtu(link: &Link) {
    ip(&format!("link set {ENGINE} mtu 9001")).unwrap();
    link.at_sender(|| ip(&format!("link set {SENDER} mtu 9001"))).unwrap();
}

fn text(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| b'a' + ((at / 3 + bytes) % 26) as u8).collect()
}

#[test]
fn jumbo_datagrams_are_steered_verified_and_delivered_intact() {
    const CONFIG: &str = "inputs:\n  - {udp_port: 5140, format: datagram, topic: t, priority: high}\n  \
                          - {udp_port: 5141, format: lines, topic: t, priority: high}\n";
    with_host("jumbo_datagrams_are_steered_verified_and_delivered_intact", 1, |link| {
        raise_mtu(&link);
        for mode in ["native", "generic"] {
            let xdp = format!("xdp: {{mode: {mode}, verify_udp_checksum: always, frames: 256, rx_ring: 256}}\n");
            let engine = Setup::default().interface(ENGINE).listen("udp_address: '::'").config(&(xdp + CONFIG)).start();
            assert_eq!(engine.modes()[0].0, format!("xdp-{mode}-copy"), "{:?}", engine.modes());
            let mut subscriber = Subscriber::connect(engine.tcp_port());
            subscriber.subscribe(r#"{"sub":1,"filter":"t"}"#);
            // The sizes straddle one UMEM frame and one page. Together, the rounds reuse every frame and jumbo slot.
            let sizes = [100, 1_750, 1_751, 3_500, 4_089, 8_191, 8_900].repeat(4);
            for (round, bytes) in sizes.iter().copied().enumerate() {
                let base = UdpPacket::new(if round % 2 == 0 { OWN_V4 } else { OWN_V6 }, 0);
                let to = |port, payload, checksum| UdpPacket { port, payload, checksum, ..base.clone() }.build();
                let packets = [
                    to(5140, text(bytes), Checksum::Wrong),
                    to(engine.udp_port(), event(Priority::High, "t", &text(bytes)), Checksum::Right),
                    to(5140, text(10), Checksum::Right),
                    to(5140, text(bytes), Checksum::Right),
                    to(5141, [text(bytes - 20), text(19)].join(&b'\n'), Checksum::Right),
                ];
                link.at_sender(move || {
                    let sender = RawSender::new(SENDER).unwrap();
                    packets.iter().for_each(|packet| sender.send(packet).unwrap());
                });
                let received: Vec<_> = subscriber.events(5).into_iter().map(|event| event.payload).collect();
                assert!(received == [bytes, 10, bytes, bytes - 20, 19].map(text), "{mode}, {bytes} bytes");
            }
            assert!(!engine.log().concat().contains("jumbo"), "{:#?}", engine.log());
            let ended = engine.drain();
            ended.assert_balanced();
            let counts = ["filtered", "steered", "parsed"].map(|name| ended.count(&format!("/datagrams/{name}")));
            assert_eq!(counts, [1, 4, 4].map(|per_round| per_round * sizes.len() as u64), "{mode}");
        }
    });
}

#[test]
fn decoded_records_that_exceed_a_frame_keep_their_order() {
    const CONFIG: &str = "xdp: {frames: 256, rx_ring: 256}\n\
                          inputs: [{udp_port: 5140, decode: syslog, format: lines, topic: t, priority: high}]\n";
    with_host("decoded_records_that_exceed_a_frame_keep_their_order", 1, |link| {
        let engine = Setup::default().interface(ENGINE).listen("udp_address: '::'").config(CONFIG).start();
        let mut subscriber = Subscriber::connect(engine.tcp_port());
        subscriber.subscribe(r#"{"sub":1,"filter":"t"}"#);
        // Each control character takes six bytes in JSON. There are more large records than jumbo slots.
        let messages = Vec::from_iter((0..300).map(|number| format!("{number}{}", "\x01".repeat(number % 3 * 400))));
        let datagrams = Vec::from_iter(messages.chunks(3).map(|lines| lines.join("\n")));
        link.at_sender(move || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            datagrams.iter().for_each(|text| _ = socket.send_to(text.as_bytes(), "198.18.0.1:5140").unwrap());
        });
        for (event, expected) in subscriber.events(messages.len()).into_iter().zip(&messages) {
            let record: serde_json::Value = serde_json::from_slice(&event.payload).unwrap();
            assert_eq!(record["message"], **expected);
        }
        let ended = engine.drain();
        ended.assert_balanced();
        assert_eq!([ended.count("/datagrams/steered"), ended.count("/events/accepted")], [100, 300]);
    });
}

#[test]
fn without_multi_buffer_jumbo_datagrams_use_the_kernel_socket() {
    with_host("without_multi_buffer_jumbo_datagrams_use_the_kernel_socket", 1, |link| {
        raise_mtu(&link);
        let setup = Setup::default().interface(ENGINE).listen("udp_address: '::'");
        let engine = setup.config("xdp: {multi_buffer: false}\n").start();
        // The driver refuses the program unless a frame fits into a page.
        let mode = if rustix::param::page_size() > 9001 { "xdp-native-copy" } else { "xdp-generic-copy" };
        assert_eq!(engine.modes()[0].0, mode);
        let to = ("198.18.0.1", engine.udp_port());
        let datagram = event(Priority::High, "t", &text(8_000));
        link.at_sender(move || UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&datagram, to).unwrap());
        engine.wait_until("the datagram", |report| count(report, "/datagrams/socket_received") == 1);
        engine.drain().assert_balanced();
    });
}

/// Like ena, veth tells the two programs apart: it refuses the single-buffer one while its peer sends jumbo frames.
#[test]
fn ena_gets_the_multi_buffer_program_at_any_mtu() {
    with_host("ena_gets_the_multi_buffer_program_at_any_mtu", 1, |link| {
        ip(&format!("link set {ENGINE} mtu 1500")).unwrap();
        link.at_sender(|| ip(&format!("link set {SENDER} mtu 9001"))).unwrap();
        for (driver, expected) in [("veth", "xdp-generic-copy"), ("ena", "xdp-native-copy")] {
            let setup = Setup::default().interface(ENGINE).config("xdp: {frames: 256}\n");
            let engine = setup.environment("EVENTSTREAM_FAULT", &format!("driver:{driver}")).start();
            let (mode, reason) = &engine.modes()[0];
            assert_eq!(mode, expected, "{reason}");
            assert_eq!(reason.contains("can reset all of"), driver == "ena", "{reason}");
            engine.drain().assert_balanced();
        }
    });
}

#[test]
fn raising_the_mtu_of_a_running_engine_logs_that_it_needs_a_restart() {
    with_host("raising_the_mtu_of_a_running_engine_logs_that_it_needs_a_restart", 1, |_| {
        ip(&format!("link set {ENGINE} mtu 1500")).unwrap();
        let engine = Setup::default().interface(ENGINE).start();
        ip(&format!("link set {ENGINE} mtu 3000")).unwrap();
        assert!(engine.wait_for_log("the MTU was raised", WAIT_TIMEOUT).is_some());
        engine.drain().assert_balanced();
    });
}
