//! TCP ports for servers that start later, or more than once.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Mutex;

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
