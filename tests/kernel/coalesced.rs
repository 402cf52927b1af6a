//! Tests generic XDP with packets that hold several datagrams.

use std::net::UdpSocket;

use eventstream_nic::send_in_segments;
use eventstream_tests::engine_process::{Engine, Setup, count};

use crate::link::{ENGINE, ethtool, ip, with_host};

fn start(interface: &str, checksums: &str) -> Engine {
    let config = format!(
        "xdp: {{mode: generic, frames: 64, verify_udp_checksum: {checksums}}}\n\
         inputs: [{{udp_port: 5140, format: datagram, topic: t}}]\n"
    );
    Setup::default().interface(interface).listen("udp_address: '::'").config(&config).start()
}

#[test]
fn coalesced_datagrams_become_one_event_each() {
    with_host("coalesced_datagrams_become_one_event_each", 1, |link| {
        for checksums in ["always", "never"] {
            let engine = start(ENGINE, checksums);
            link.at_sender(|| {
                let socket = UdpSocket::bind("[::]:0").unwrap();
                send_in_segments(&socket, 20).unwrap();
                ["198.18.0.1:5140", "[fd00::1]:5140"]
                    .iter()
                    .for_each(|to| _ = socket.send_to(&[b'x'; 100], to).unwrap());
            });
            engine.wait_until(checksums, |report| count(report, "/events/accepted") == 10);
            engine.drain().assert_balanced();
        }
    });
}

#[test]
fn generic_xdp_is_off_while_a_lower_device_chains_datagrams() {
    with_host("generic_xdp_is_off_while_a_lower_device_chains_datagrams", 1, |_| {
        ip("link add bridge0 up type bridge").unwrap();
        ip(&format!("link set {ENGINE} master bridge0")).unwrap();
        ethtool(&format!("-K {ENGINE} rx-gro-list on"));
        let engine = start("bridge0", "auto");
        let (mode, reason) = engine.modes().remove(0);
        assert_eq!(mode, "socket");
        ethtool(reason.split_once("(fix: ethtool ").expect(&reason).1.trim_end_matches(')'));
        engine.wait_until("generic XDP", |report| report["queues"][0]["mode"] == "xdp-generic-copy");
        engine.drain().assert_balanced();
    });
}
