//! Ports for servers that start later, or more than once.

use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt};

static RESERVED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// A port that the kernel gives to no other socket while this process lives. A server with `SO_REUSEADDR` can listen on it, because the
/// socket that holds it never listens; without a server, connections are refused.
pub fn reserved() -> u16 {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).expect("a socket");
    sockopt::set_socket_reuseaddr(&socket, true).expect("TCP has the option");
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = SocketAddrV4::try_from(getsockname(&socket).expect("it is bound")).expect("it is of IPv4");
    RESERVED.lock().expect("pushing does not panic").push(socket);
    address.port()
}

/// Free ports, for UDP and TCP alike, each handed out once. They are below 32768, where the kernel's ephemeral ports begin, so that no
/// socket that binds port 0 gets one before the engine does.
pub fn free_ports<const N: usize>() -> [u16; N] {
    static TRIED: AtomicU16 = AtomicU16::new(0);
    // Another run of these tests on the same host most likely begins elsewhere.
    let first = 20_000 + (std::process::id() % 100) as u16 * 100;
    let is_free = |port: &u16| {
        let tcp = TcpListener::bind(("::", *port)).or_else(|_| TcpListener::bind(("0.0.0.0", *port)));
        tcp.and_then(|tcp| UdpSocket::bind(tcp.local_addr()?)).is_ok()
    };
    std::array::from_fn(|_| {
        let ports = std::iter::repeat_with(|| first + TRIED.fetch_add(1, Ordering::Relaxed));
        ports.take_while(|port| *port < 32_768).find(is_free).expect("a free port")
    })
}
