//! Two veth pairs between the engine and a sender, like the A and B lines of a market data feed.
//!
//! Line A is the [`Link`] itself, with an MTU of 3000. Line B has an MTU of 1500.

use std::net::UdpSocket;

use crate::link::{ENGINE, Link, ip, with_host};

/// One of the two links.
#[derive(Clone, Copy)]
pub struct Line {
    /// The engine's interface.
    pub interface: &'static str,
    pub engine_address: &'static str,
    pub sender_address: &'static str,
}

pub const LINE_A: Line = Line { interface: ENGINE, engine_address: "198.18.0.1", sender_address: "198.18.0.2" };
pub const LINE_B: Line = Line { interface: "engine-b", engine_address: "198.18.1.1", sender_address: "198.18.1.2" };
/// Both interfaces, as `--iface` takes them.
pub const BOTH_INTERFACES: &str = "engine,engine-b";
const ENGINE_B_MAC: &str = "02:00:00:00:01:01";

impl Line {
    /// Returns a socket in the sender's namespace, which any thread can use. Its multicast leaves through this line.
    pub fn socket(self, link: &Link) -> UdpSocket {
        link.at_sender(move || UdpSocket::bind((self.sender_address, 0)).unwrap())
    }
}

/// Runs `body` in the engine's namespace, with `queue_count` queues on each line.
pub fn with_two_links(test: &str, queue_count: u32, body: impl FnOnce(&Link) + Send) {
    with_host(test, queue_count, |link| {
        add_line_b(&link, queue_count);
        body(&link);
    });
}

/// Creates line B, for example after a test has deleted it.
pub fn add_line_b(link: &Link, queue_count: u32) {
    let thread = link.at_sender(|| rustix::thread::gettid().as_raw_nonzero().get());
    let queues = format!("numrxqueues {queue_count} numtxqueues {queue_count}");
    let peer = format!("peer name sender-b {queues} netns {thread}");
    ip(&format!("link add engine-b address {ENGINE_B_MAC} {queues} type veth {peer}")).unwrap();
    link.at_sender(|| {
        set_up_b("sender-b", 2);
        ip(&format!("neigh add {} lladdr {ENGINE_B_MAC} dev sender-b", LINE_B.engine_address)).unwrap();
    });
    set_up_b(LINE_B.interface, 1);
}

/// Brings up one end of line B, with the addresses that end in `host`.
pub fn set_up_b(name: &str, host: u8) {
    ip(&format!("link set {name} addrgenmode none up")).unwrap();
    ip(&format!("addr add 198.18.1.{host}/24 dev {name}")).unwrap();
    ip(&format!("addr add fd01::{host}/64 dev {name} nodad")).unwrap();
}
