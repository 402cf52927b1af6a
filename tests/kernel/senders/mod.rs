//! Tests the network allow lists and the per-source rate limit, both with XDP and with only the kernel socket.
//!
//! Each test creates a veth pair between two private namespaces. Without the required privileges, it is skipped with a
//! message.

mod flood;
mod native_port;
mod networks;
mod rate;

use std::net::UdpSocket;

use eventstream_tests::engine_process::{Engine, Exited, Setup};
use eventstream_tests::skipped;

use crate::link::{ENGINE, Link, SENDER, ip, with_host};

/// The receive path under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReceivePath {
    Xdp,
    Socket,
}

/// UDP port of the test input. It is always free, because the namespaces are private.
const INPUT: u16 = 5_140;

/// Runs a test once per receive path, or reports why it is skipped.
fn for_each_path(test: &str, queues: u32, body: impl Fn(ReceivePath, &Link) + Send + Sync) {
    for path in [ReceivePath::Xdp, ReceivePath::Socket] {
        with_host(test, queues, |link| body(path, &link));
    }
}

/// Starts an engine. If the test needs AF_XDP and it is unavailable, reports the test as skipped and returns `None`.
fn start(test: &str, path: ReceivePath, config: &str) -> Option<Engine> {
    let setup = Setup::default().config(config);
    if path == ReceivePath::Socket {
        return Some(setup.default_udp_port().start());
    }
    let engine = setup.interface(ENGINE).default_udp_port().start();
    let modes = engine.modes();
    if let Some((_, reason)) = modes.iter().find(|(mode, _)| mode == "socket") {
        skipped(test, reason);
        return None;
    }
    Some(engine)
}

/// Returns a socket in the sender's namespace that is bound to `from` and connected to the engine's `port`.
fn sender(link: &Link, from: &str, port: u16) -> UdpSocket {
    let from = from.to_owned();
    link.at_sender(move || {
        let (from, to) =
            if from.contains(':') { (format!("[{from}]:0"), "fd00::1") } else { (format!("{from}:0"), "198.18.0.1") };
        let socket = UdpSocket::bind(from).unwrap();
        socket.connect((to, port)).unwrap();
        socket
    })
}

/// Returns the numbers of datagrams that one receive path accepted, refused by network, and refused by rate.
fn ingest_counts(path: ReceivePath, ended: &Exited) -> [u64; 3] {
    let names = match path {
        ReceivePath::Xdp => ["steered", "source_refused", "source_over_rate"],
        ReceivePath::Socket => ["socket_received", "socket_source_refused", "socket_source_over_rate"],
    };
    names.map(|name| ended.count(&format!("/datagrams/{name}")))
}
