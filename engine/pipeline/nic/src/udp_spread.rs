//! Chooses which of a port's sockets receives a datagram, with a classic BPF program. This needs no privileges.
//!
//! - **Thread**: the thread that builds the engine, then the control thread.
//!
//! The program returns a position in the order in which the sockets were bound. If there is no such socket, the kernel
//! uses its own hash. The program belongs to the port, so it outlives the process if another one holds a socket. Unlike
//! the hash, it also selects sockets that have [stepped aside](SocketHandle::step_aside).

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use libc::{
    BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LEN, BPF_MISC, BPF_MUL, BPF_RET, BPF_RSH,
    BPF_TAX, BPF_W, BPF_X,
};

use super::classic_bpf::{TO_THIS_HOST, attach, packet_type, step};
use super::multicast::SocketHandle;
use super::udp_socket::set_int;

/// 2^32 divided by the golden ratio, which spreads consecutive addresses evenly (Knuth, volume 3, section 6.4).
const MULTIPLIER: u32 = 0x9e37_79b1;
/// Positions of the source address's words in the IP header.
const IPV4_SOURCE: [i32; 1] = [12];
const IPV6_SOURCE: [i32; 4] = [8, 12, 16, 20];

/// The rule by which the kernel chooses a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Spread {
    /// The kernel's hash of addresses and ports, which needs no program.
    ByPort,
    /// A hash of the sender's address, over this many sockets.
    ByAddress(usize),
    /// The socket at this position receives everything.
    Only(usize),
}

const fn plain(code: u32, operand: u32) -> libc::sock_filter {
    step(code, 0, 0, operand)
}

const fn from_ip_header(size: u32, position: i32) -> libc::sock_filter {
    plain(BPF_LD | size | BPF_ABS, (libc::SKF_NET_OFF + position) as u32)
}

/// Returns the steps that hash some words of the IP header to a position below `count`. The X register starts at zero.
fn hash(words: &[i32], count: usize) -> Vec<libc::sock_filter> {
    let mix = |position: &i32| {
        [
            from_ip_header(BPF_W, *position),
            plain(BPF_ALU | BPF_ADD | BPF_X, 0),
            plain(BPF_ALU | BPF_MUL, MULTIPLIER),
            plain(BPF_MISC | BPF_TAX, 0),
        ]
    };
    // Only the high bits depend on the whole address.
    let high_half = plain(BPF_ALU | BPF_RSH, 16);
    let scale = [high_half, plain(BPF_ALU | BPF_MUL, count as u32), high_half, plain(BPF_RET | BPF_A, 0)];
    words.iter().flat_map(mix).chain(scale).collect()
}

fn by_address(count: usize) -> Vec<libc::sock_filter> {
    let ipv4 = hash(&IPV4_SOURCE, count);
    // A dual-stack socket receives both versions.
    let version =
        [from_ip_header(BPF_B, 0), plain(BPF_ALU | BPF_RSH, 4), step(BPF_JMP | BPF_JEQ, 0, ipv4.len() as u8, 4)];
    [&version[..], &ipv4, &hash(&IPV6_SOURCE, count)].concat()
}

/// Selects the first socket for the datagrams that the others' filters would discard: those that were sent to a link's
/// group address, and empty ones.
const FOR_FIRST_SOCKET: [libc::sock_filter; 5] = [
    packet_type(),
    step(BPF_JMP | BPF_JEQ, 0, 2, TO_THIS_HOST),
    plain(BPF_LD | BPF_W | BPF_LEN, 0),
    step(BPF_JMP | BPF_JEQ, 0, 1, 0),
    plain(BPF_RET, 0),
];

impl Spread {
    /// Returns the rule's program, unless it needs none.
    fn program(self) -> Option<Vec<libc::sock_filter>> {
        let steps = match self {
            Self::ByAddress(count @ 2..) => by_address(count),
            Self::Only(position) => vec![plain(BPF_RET, position as u32)],
            Self::ByPort | Self::ByAddress(_) => return None,
        };
        Some([&FOR_FIRST_SOCKET[..], &steps].concat())
    }

    /// Gives the rule to a port's first socket before it is bound, so that it applies from the first datagram.
    pub(super) fn attach_before_bind(self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let Some(program) = self.program() else { return Ok(()) };
        // The kernel takes the program only with SO_REUSEPORT, which would let the bind join another process's port.
        set_int(socket, libc::SOL_SOCKET, libc::SO_REUSEPORT, 1)?;
        // The caller sets the rule again after the bind, and reports a failure then.
        let _ = attach(socket, libc::SO_ATTACH_REUSEPORT_CBPF, &program);
        set_int(socket, libc::SOL_SOCKET, libc::SO_REUSEPORT, 0)
    }
}

impl SocketHandle {
    /// Sets the rule for this socket's port. The kernel refuses a program until the port has had a second socket.
    pub fn spread(&self, spread: Spread) -> io::Result<()> {
        let fd = self.descriptor()?;
        let Some(program) = spread.program() else {
            // This fails if there is no program to remove.
            let _ = set_int(fd.as_fd(), libc::SOL_SOCKET, libc::SO_DETACH_REUSEPORT_BPF, 0);
            return Ok(());
        };
        attach(fd.as_fd(), libc::SO_ATTACH_REUSEPORT_CBPF, &program)
    }
}
