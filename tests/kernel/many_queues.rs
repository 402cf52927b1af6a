//! Tests the engine process on an interface with the largest supported number of queues.

use std::net::UdpSocket;

use eventstream_tests::engine_process::{Engine, Setup, count};

use crate::link::{ENGINE, Link, SENDER, ip, with_host};

const FLOWS: u64 = 1024;

fn config(port: u16, xdp: &str) -> String {
    format!("xdp: {{{xdp}}}\ninputs: [{{udp_port: {port}, format: datagram, topic: t}}]\n")
}

/// Sends a jumbo datagram and a small one in each flow, and waits until they have arrived through AF_XDP.
fn send(link: &Link, engine: &Engine, port: u16) {
    let expected = count(&engine.status(), "/datagrams/consumed") + 2 * FLOWS;
    link.at_sender(move || {
        for socket in (0..FLOWS).map(|_| UdpSocket::bind("0.0.0.0:0").unwrap()) {
            [8_900, 10].iter().for_each(|bytes| _ = socket.send_to(&vec![b'x'; *bytes], ("198.18.0.1", port)).unwrap());
        }
    });
    engine.wait_until("all datagrams", |report| {
        [count(report, "/datagrams/consumed"), count(report, "/events/accepted")] == [expected; 2]
    });
}

#[test]
fn jumbo_frames_on_256_queues_outlast_a_reload_and_takeovers() {
    with_host("jumbo_frames_on_256_queues_outlast_a_reload_and_takeovers", 256, |link| {
        ip(&format!("link set {ENGINE} mtu 9000")).unwrap();
        link.at_sender(|| ip(&format!("link set {SENDER} mtu 9000"))).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let setup = Setup::default().interface(ENGINE).listen("udp_address: '::'");
        let setup = setup.taking_over(&directory.path().join("control.sock"));
        let with = |port, xdp| setup.clone().config(&config(port, xdp));
        let first = with(5140, "require: native").start();
        let status = first.status();
        let pools =
            status["memory"].as_array().unwrap().iter().filter(|pool| pool["owner"].to_string().contains("xdp-"));
        assert!(pools.map(|pool| pool["bytes"].as_u64().unwrap()).sum::<u64>() <= (1024 + 32) << 20);
        first.rewrite_config(&config(5141, "require: native"));
        first.ask(&["reload"]);
        send(&link, &first, 5141);

        for (successor, cause) in [
            (with(5141, "frames: 64, require: zerocopy"), "xdp.require cannot be met"),
            (with(5141, "frames: 64").wrapped_by(&["prlimit", "--nofile=330"]), "raise the open file limit"),
        ] {
            let (_, error) = successor.launch().refused();
            assert!(error.contains(cause), "{error}");
        }
        assert_eq!(first.status()["run_id"], status["run_id"], "the first engine was told to stop");

        let second = with(5141, "frames: 256, require: native").start();
        first.exited().assert_balanced();
        assert_eq!(second.modes().iter().filter(|(mode, _)| mode == "xdp-native-copy").count(), 256);
        send(&link, &second, 5141);
        second.drain().assert_balanced();
    });
}
