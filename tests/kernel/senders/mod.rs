//! Only networks that may send are heard, and no sender beyond its rate: by XDP, and by the kernel's socket alone.
//!
//! Each test has a veth pair between two namespaces of its own. Without the rights for that it says so and passes.

mod crowd;
mod networks;
mod rate;

use std::net::UdpSocket;

use eventstream_tests::engine_process::{Ended, Engine, Setup};
use eventstream_tests::skipped;

use crate::link::{ENGINE, Link, SENDER, ip, with_link};

/// The two ways in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Xdp,
    Socket,
}

/// The UDP port of an input, in namespaces where nobody else has it.
const INPUT: u16 = 5_140;

/// Runs a test over each way in, or says why not.
fn over_each_way(test: &str, queues: u32, body: impl Fn(Way, &Link) + Send + Sync) {
    for way in [Way::Xdp, Way::Socket] {
        let run = |link: Link| {
            ip("link set lo up").unwrap();
            body(way, &link);
        };
        if let Err(reason) = with_link(queues, run) {
            skipped(test, &reason);
        }
    }
}

/// An engine; `None`, said, where the host has no AF_XDP for us.
fn start(test: &str, way: Way, config: &str) -> Option<Engine> {
    let setup = Setup::default().config(config);
    if way == Way::Socket {
        return Some(setup.start());
    }
    let engine = setup.interface(ENGINE).start();
    let modes = engine.modes();
    if let Some((_, reason)) = modes.iter().find(|(mode, _)| mode == "socket") {
        skipped(test, reason);
        return None;
    }
    Some(engine)
}

/// A socket of the sender's that has one of its addresses, and sends to the engine's port.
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

/// Datagrams that the engine has taken in, refused by network and by rate: by the way's own counters.
fn taken_in(way: Way, ended: &Ended) -> [u64; 3] {
    let names = match way {
        Way::Xdp => ["steered", "source_refused", "source_over_rate"],
        Way::Socket => ["socket_received", "socket_source_refused", "socket_source_over_rate"],
    };
    names.map(|name| ended.count(&format!("/datagrams/{name}")))
}
