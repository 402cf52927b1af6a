//! Allocates ports for servers that start later or are restarted.

use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt};

static RESERVED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Reserves a port for the lifetime of this process. The reserving socket never listens, so a server with
/// `SO_REUSEADDR` can use the port. Until then, connections are refused.
pub fn reserved() -> u16 {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).expect("a socket");
    sockopt::set_socket_reuseaddr(&socket, true).expect("TCP has the option");
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = SocketAddrV4::try_from(getsockname(&socket).expect("the socket is bound")).expect("an IPv4 address");
    RESERVED.lock().expect("pushing does not panic").push(socket);
    address.port()
}

/// Locks a port number against other test processes until this one exits. Like ports, abstract socket names are unique
/// within a network namespace.
fn lock(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("eventstream-test-port-{port}")).expect("a short name");
    let socket = UnixDatagram::bind_addr(&name);
    socket.map(|socket| RESERVED.lock().expect("pushing does not panic").push(socket.into())).is_ok()
}

/// Returns ports that are free for both UDP and TCP, and that no other running test has been given. They are below the
/// ephemeral range, which starts at 32768, so the kernel cannot assign them to a socket that binds port 0.
pub fn free_ports<const N: usize>() -> [u16; N] {
    static TRIED: AtomicU16 = AtomicU16::new(0);
    // Derive the range from the PID, so that a port is rarely reused while its connections are closing.
    let first = 20_000 + (std::process::id() % 100) as u16 * 100;
    let is_free = |port: &u16| {
        let tcp = TcpListener::bind(("::", *port)).or_else(|_| TcpListener::bind(("0.0.0.0", *port)));
        tcp.and_then(|tcp| UdpSocket::bind(tcp.local_addr()?)).is_ok()
    };
    std::array::from_fn(|_| {
        let ports = std::iter::repeat_with(|| first + TRIED.fetch_add(1, Ordering::Relaxed));
        ports.take_while(|port| *port < 32_768).filter(|port| lock(*port)).find(is_free).expect("a free port")
    })
}
