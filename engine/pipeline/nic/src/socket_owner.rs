//! Asks the kernel which user owns a TCP socket on this host.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::{fs, io};

use super::netlink::{self, Message, Request, SOCKETS_OF_FAMILY};

/// Positions in `struct inet_diag_msg`.
const STATE_AT: usize = 1;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;
/// Position of `rtm_type` in `struct rtmsg`.
const ROUTE_TYPE_AT: usize = 7;
/// `TCP_LISTEN` from net/tcp_states.h.
const LISTENING: u8 = 10;

/// Returns whether `address` belongs to this network namespace. It is one route lookup, which never waits.
pub fn is_own_address(address: IpAddr) -> bool {
    let mut route_type = None;
    let request = Request::new(libc::RTM_GETROUTE, 0).route_to(address);
    let queried = netlink::query(request, |message| route_type = message.body.get(ROUTE_TYPE_AT).copied());
    queried.is_ok() && route_type == Some(libc::RTN_LOCAL)
}

/// One end of an open connection in this network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpSocket {
    /// The user who opened the socket.
    pub uid: u32,
    inode: u64,
}

impl TcpSocket {
    /// Finds the connection from `local` to `remote` with one hash lookup, which never waits. That needs the module
    /// tcp_diag, and misses a socket that is bound to an interface.
    pub fn query(local: SocketAddr, remote: SocketAddr) -> io::Result<Self> {
        let mut found = None;
        netlink::query_sockets(Request::new(SOCKETS_OF_FAMILY, 0).tcp_socket(local, remote), |message| {
            found = Self::of_message(&message);
        })?;
        found.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Like [`query`](Self::query), but works on any kernel and for any socket, by reading the list of all.
    pub fn search(local: SocketAddr, remote: SocketAddr) -> io::Result<Self> {
        let ends = [local, remote].map(|end| (end.ip().to_canonical(), end.port()));
        let mut table = fs::read_to_string("/proc/thread-self/net/tcp")?;
        // This file is missing if IPv6 is turned off.
        table += &fs::read_to_string("/proc/thread-self/net/tcp6").unwrap_or_default();
        let mut found = table.lines().filter_map(|line| Self::of_line(line, ends));
        // Sockets on different interfaces can have the same ends.
        let socket = found.next().filter(|first| found.all(|other| other.uid == first.uid));
        socket.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the connection is not open on this host"))
    }

    /// Returns whether a process of the caller's own user has the socket open. Without privileges, the kernel shows no
    /// other process's descriptors, and it compares the real accounts, whatever their ids in a user namespace.
    pub fn is_held_by_own_user(&self) -> bool {
        let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
        let name = format!("socket:[{}]", self.inode);
        let mut descriptors = entries(Path::new("/proc")).flat_map(|process| entries(&process.join("fd")));
        descriptors.any(|descriptor| fs::read_link(descriptor).is_ok_and(|target| target == name))
    }

    /// A socket that its process has closed has no inode, and appears to belong to root.
    fn open(uid: u32, inode: u64) -> Option<Self> {
        (inode != 0).then_some(Self { uid, inode })
    }

    /// If there is no such connection, the kernel reports a listener on the local port instead.
    fn of_message(Message { body, .. }: &Message<'_>) -> Option<Self> {
        let socket = Self::open(netlink::u32_at(body, UID_AT)?, netlink::u32_at(body, INODE_AT)?.into());
        socket.filter(|_| body[STATE_AT] != LISTENING)
    }

    /// Parses a line of /proc/net/tcp, if it has these `ends`.
    fn of_line(line: &str, ends: [(IpAddr, u16); 2]) -> Option<Self> {
        let [_, local, remote, _, _, _, _, uid, _, inode, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let socket = Self::open(uid.parse().ok()?, inode.parse().ok()?);
        socket.filter(|_| [local, remote].map(parse_end) == ends.map(Some))
    }
}

/// Parses `ADDRESS:PORT` in hexadecimal. The kernel prints each four bytes of the address as a native integer.
fn parse_end(text: &str) -> Option<(IpAddr, u16)> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(address.get(8 * at..8 * at + 8)?, 16).ok()?.to_ne_bytes());
    let address = match address.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(1)?, word(2)?, word(3)?].as_flattened()).ok()?),
    };
    Some((address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        for find in [TcpSocket::query, TcpSocket::search] {
            for host in ["127.0.0.1", "::ffff:127.0.0.1", "::1"] {
                let listener = TcpListener::bind((host, 0)).unwrap();
                let server = listener.local_addr().unwrap();
                let stream = TcpStream::connect(server).unwrap();
                let client = stream.local_addr().unwrap();
                let socket = find(client, server).unwrap();
                assert_eq!(socket.uid, rustix::process::geteuid().as_raw(), "{host}");
                assert!(socket.is_held_by_own_user(), "{host}");
                assert!(find(server, SocketAddr::new(server.ip(), 1)).is_err(), "only a listener has this port");
                drop(stream);
                // A child process that another test is starting holds a copy of the socket for a moment.
                let deadline = Instant::now() + Duration::from_secs(10);
                while find(client, server).is_ok() || socket.is_held_by_own_user() {
                    assert!(Instant::now() < deadline, "a closed socket still has an owner");
                    std::thread::yield_now();
                }
            }
        }
    }

    #[test]
    fn only_an_address_with_a_local_route_is_the_hosts_own() {
        assert!(is_own_address([127, 0, 0, 9].into()));
        assert!(!is_own_address([192, 0, 2, 99].into()));
    }
}
