//! Asks the kernel which user owns a TCP socket on this host.
//!
//! The query is one hash lookup and never waits, so any thread may make it.

use std::io;
use std::net::SocketAddr;

use super::netlink::{self, Message, Request, SOCKETS_OF_FAMILY};

/// Positions in `struct inet_diag_msg`.
const STATE_AT: usize = 1;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;
/// `TCP_LISTEN` from net/tcp_states.h.
const LISTENING: u8 = 10;

/// Returns the id of the user who opened the connection from `local` to `remote`, in this network namespace.
pub fn tcp_owner(local: SocketAddr, remote: SocketAddr) -> io::Result<u32> {
    let mut owner = None;
    netlink::query_sockets(Request::new(SOCKETS_OF_FAMILY, 0).tcp_socket(local, remote), |message| {
        owner = read(&message);
    })?;
    owner.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// If there is no such connection, the kernel reports a listener on the local port instead. A socket that its process
/// has closed has no inode, and appears to belong to root.
fn read(Message { body, .. }: &Message<'_>) -> Option<u32> {
    let is_connection = *body.get(STATE_AT)? != LISTENING && netlink::u32_at(body, INODE_AT)? != 0;
    netlink::u32_at(body, UID_AT).filter(|_| is_connection)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        assert_eq!(tcp_owner(client, server).unwrap(), rustix::process::geteuid().as_raw());
        assert!(tcp_owner(server, "127.0.0.1:1".parse().unwrap()).is_err(), "only a listener has this port");
        drop(stream);
        // A child process that another test is starting holds a copy of the socket for a moment.
        let deadline = Instant::now() + Duration::from_secs(10);
        while tcp_owner(client, server).is_ok() {
            assert!(Instant::now() < deadline, "a closed socket still has an owner");
            std::thread::yield_now();
        }
    }
}
