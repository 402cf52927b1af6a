//! Tests who may send to `listen.udp_port` without `udp.allow`.

use std::net::UdpSocket;

use eventstream_core::frame::Priority;
use eventstream_steer::maps::v4_mapped;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::{Engine, count};
use serde_json::Value;

use super::{ENGINE, INPUT, Link, ReceivePath, SENDER, for_each_path, ip, sender, start, with_host};
use crate::link::RawSender;
use crate::packets::{OWN_V6, UdpPacket, udp_checksum};

fn input() -> String {
    format!("inputs: [{{udp_port: {INPUT}, format: datagram, topic: t}}]\n")
}

fn frame() -> Vec<u8> {
    event(Priority::High, "frame", b"")
}

/// Returns the numbers of accepted events and refused datagrams.
fn outcomes(report: &Value) -> [u64; 2] {
    let refused = count(report, "/datagrams/source_refused") + count(report, "/datagrams/socket_source_refused");
    [count(report, "/events/accepted"), refused]
}

fn expect(engine: &Engine, what: &str, expected: [u64; 2]) {
    engine.wait_until(what, |report| outcomes(report) == expected);
}

/// Sends a frame from the other host with each loopback source that the engine's kernel delivers.
fn send_as_loopback(link: &Link, port: u16) {
    std::fs::write(format!("/proc/sys/net/ipv4/conf/{ENGINE}/route_localnet"), "1").unwrap();
    for device in ["all", ENGINE] {
        std::fs::write(format!("/proc/sys/net/ipv4/conf/{device}/rp_filter"), "0").unwrap();
    }
    link.at_sender(move || {
        std::fs::write(format!("/proc/sys/net/ipv4/conf/{SENDER}/route_localnet"), "1").unwrap();
        ip(&format!("addr add 127.0.0.9/32 dev {SENDER}")).unwrap();
        UdpSocket::bind("127.0.0.9:0").unwrap().send_to(&frame(), ("198.18.0.1", port)).unwrap();

        let packet = UdpPacket { port, payload: frame(), ..UdpPacket::new(OWN_V6, 0) };
        let mut bytes = packet.build();
        let source_at = packet.ip_at() + 8;
        let udp_at = packet.udp_at();
        bytes[source_at..source_at + 16].copy_from_slice(&v4_mapped([127, 0, 0, 1]));
        bytes[udp_at + 6..udp_at + 8].fill(0);
        let checksum = udp_checksum(&bytes[source_at..udp_at], &bytes[udp_at..]);
        bytes[udp_at + 6..udp_at + 8].copy_from_slice(&checksum.to_be_bytes());
        RawSender::new(SENDER).unwrap().send(&bytes).unwrap();
    });
}

#[test]
fn beside_an_input_only_loopback_may_send() {
    const TEST: &str = "beside_an_input_only_loopback_may_send";
    for_each_path(TEST, 1, |path, link| {
        let Some(engine) = start(TEST, path, &input()) else { return };
        let port = engine.udp_port();
        let others = ["198.18.0.2", "fd00::2"].map(|from| sender(link, from, port));
        for local in ["127.0.0.1", "::1"] {
            UdpSocket::bind((local, 0)).unwrap().send_to(&frame(), (local, port)).unwrap();
        }
        others.iter().for_each(|socket| drop(socket.send(&frame())));
        expect(&engine, "two local events and two refusals", [2, 2]);
        assert!(engine.wait_for_log("udp.allow", WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
        send_as_loopback(link, port);
        expect(&engine, "the refusal of both forged sources", [2, 4]);
        engine.drain().assert_balanced();
    });
}

#[test]
fn the_interface_option_opens_the_port_only_while_there_is_no_input() {
    const TEST: &str = "the_interface_option_opens_the_port_only_while_there_is_no_input";
    with_host(TEST, 1, |link| {
        let Some(engine) = start(TEST, ReceivePath::Xdp, "") else { return };
        let socket = sender(&link, "198.18.0.2", engine.udp_port());
        socket.send(&frame()).unwrap();
        expect(&engine, "the event", [1, 0]);
        engine.rewrite_config(&input());
        engine.ask(&["reload"]);
        socket.send(&frame()).unwrap();
        expect(&engine, "the refusal", [1, 1]);
        engine.drain().assert_balanced();
    });
}
