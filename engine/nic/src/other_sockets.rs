//! Which of the host's addresses the engine may steer the datagrams of.
//!
//! - **Thread**: control. **In**: the host's addresses. **Out**: those that the engine listens to, and no other socket.
//!
//! The kernel gives a datagram to the socket that is bound to its address, before one that is bound to all. Steered datagrams
//! never get there, so addresses where another socket has the engine's port are left to the kernel. It announces no such
//! sockets: it is asked now and then.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use super::error::describe;
use super::netlink::{self, Message, Request};

const LOG_TARGET: &str = "eventstream::nic::other_sockets";

/// How long a service that has just started may miss datagrams. An answer takes the kernel less than a millisecond.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// `SOCK_DIAG_BY_FAMILY` of linux/sock_diag.h.
const SOCKETS_OF_FAMILY: u16 = 20;
/// Where `struct inet_diag_msg` has the local port and address.
const PORT_AT: usize = 4;
const ADDRESS_AT: usize = 8;

/// The engine's own address, and what others have of its ports.
pub(super) struct OtherSockets {
    listen: IpAddr,
    ports: Vec<u16>,
    next_look: Option<Instant>,
    /// What UDP sockets are bound to on the ports, the engine's own among them.
    bound: BTreeSet<IpAddr>,
    /// Host addresses that were left to others at the last look.
    left: BTreeSet<IpAddr>,
    is_refused: bool,
}

impl OtherSockets {
    /// `listen` is the address of the engine's own socket.
    pub fn new(listen: IpAddr, ports: &[u16]) -> Self {
        let (bound, left) = (BTreeSet::new(), BTreeSet::new());
        Self { listen: listen.to_canonical(), ports: ports.to_vec(), next_look: None, bound, left, is_refused: false }
    }

    /// Has the next look be at these ports.
    pub fn set_ports(&mut self, ports: &[u16]) {
        (self.ports, self.next_look) = (ports.to_vec(), None);
    }

    /// Those of the host's addresses whose datagrams are the engine's.
    pub fn ours(&mut self, host: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let is_due = self.next_look.is_none_or(|due| due <= Instant::now());
        if is_due && !is_specific(self.listen) {
            self.next_look = Some(Instant::now() + LOOK_INTERVAL);
            self.look(host);
        }
        host.iter().copied().filter(|address| is_ours(self.listen, &self.bound, *address)).collect()
    }

    fn look(&mut self, host: &BTreeSet<IpAddr>) {
        let found: io::Result<Vec<_>> = self.ports.iter().map(|port| bound_addresses(*port)).collect();
        match found {
            Ok(found) => self.bound = found.into_iter().flatten().collect(),
            Err(error) if !self.is_refused => {
                self.is_refused = true;
                let error = describe(&error);
                tracing::warn!(
                    target: LOG_TARGET, %error,
                    "cannot list UDP sockets: other services on the engine's UDP port lose their datagrams"
                );
            }
            Err(_) => {}
        }
        let is_left = |address: &&IpAddr| is_bound_by_others(self.listen, &self.bound, **address);
        let left: BTreeSet<IpAddr> = host.iter().filter(is_left).copied().collect();
        if left != self.left {
            let ports = &self.ports;
            tracing::info!(
                target: LOG_TARGET, addresses = ?left, ?ports,
                "addresses left to the kernel: other sockets have the UDP port there"
            );
            self.left = left;
        }
    }
}

/// Whether the engine's socket is bound to one address that others can send to.
fn is_specific(listen: IpAddr) -> bool {
    !listen.is_unspecified() && !listen.is_loopback()
}

fn is_ours(listen: IpAddr, bound: &BTreeSet<IpAddr>, address: IpAddr) -> bool {
    if is_specific(listen) {
        return address == listen;
    }
    // 0.0.0.0 is all of IPv4, `::` everything. From loopback nothing could be steered: there it says nothing about steering.
    let is_listened_to = listen != Ipv4Addr::UNSPECIFIED || address.is_ipv4();
    is_listened_to && !is_bound_by_others(listen, bound, address)
}

fn is_bound_by_others(listen: IpAddr, bound: &BTreeSet<IpAddr>, address: IpAddr) -> bool {
    let all: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // The engine's own socket is the one for all addresses, unless it is on loopback.
    bound.contains(&address) || (listen.is_loopback() && bound.contains(&all))
}

/// What UDP sockets are bound to on a port.
fn bound_addresses(port: u16) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let request = Request::new(SOCKETS_OF_FAMILY, libc::NLM_F_DUMP).udp_sockets(family as u8, port);
        netlink::ask_of_sockets(request, |message| found.extend(read(&message, port)))?;
    }
    Ok(found)
}

/// The address of a socket on the port, from `struct inet_diag_msg`.
fn read(message: &Message<'_>, port: u16) -> Option<IpAddr> {
    let body = message.body;
    if message.kind != SOCKETS_OF_FAMILY || body.get(PORT_AT..)?.first_chunk()? != &port.to_be_bytes() {
        return None;
    }
    let address: &[u8; 16] = body.get(ADDRESS_AT..)?.first_chunk()?;
    match i32::from(*body.first()?) {
        libc::AF_INET => address.first_chunk::<4>().map(|v4| IpAddr::from(*v4)),
        // A socket of this family may be bound to a mapped IPv4 address.
        libc::AF_INET6 => Some(IpAddr::from(*address).to_canonical()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    fn addresses(all: &[&str]) -> BTreeSet<IpAddr> {
        all.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn an_address_is_ours_where_our_socket_is_the_one_that_gets_its_datagrams() {
        let host = ["198.18.0.1", "198.18.0.5", "fd00::1"];
        let cases: &[(&str, &[&str], &[&str])] = &[
            ("::", &["::"], &host),
            ("::", &["::", "198.18.0.5"], &["198.18.0.1", "fd00::1"]),
            ("0.0.0.0", &["0.0.0.0", "::"], &["198.18.0.1", "198.18.0.5"]),
            ("198.18.0.5", &["198.18.0.5", "198.18.0.1"], &["198.18.0.5"]),
            ("::ffff:198.18.0.5", &["198.18.0.5"], &["198.18.0.5"]),
            ("198.18.0.9", &[], &[]),
            ("127.0.0.1", &["127.0.0.1"], &host),
            ("127.0.0.1", &["127.0.0.1", "198.18.0.1"], &["198.18.0.5", "fd00::1"]),
            ("127.0.0.1", &["127.0.0.1", "::"], &["198.18.0.1", "198.18.0.5"]),
            ("::1", &["::1", "0.0.0.0"], &["fd00::1"]),
        ];
        for (listen, bound, expected) in cases {
            let listen = listen.parse::<IpAddr>().unwrap().to_canonical();
            let bound = addresses(bound);
            let ours: BTreeSet<_> = addresses(&host).into_iter().filter(|a| is_ours(listen, &bound, *a)).collect();
            assert_eq!(ours, addresses(expected), "{listen} beside {bound:?}");
        }
    }

    #[test]
    fn the_kernel_lists_the_sockets_on_a_port() {
        let first = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = first.local_addr().unwrap().port();
        let _second = UdpSocket::bind(("127.0.0.2", port)).unwrap();
        let _elsewhere = UdpSocket::bind("127.0.0.3:0").unwrap();
        assert_eq!(bound_addresses(port).unwrap(), addresses(&["127.0.0.1", "127.0.0.2"]));
    }

    #[test]
    fn a_socket_of_both_families_on_an_ipv4_address_has_that_address() {
        let body = |family: i32| {
            let mapped = "::ffff:198.18.0.5".parse::<Ipv6Addr>().unwrap().octets();
            [&[family as u8, 7, 0, 0][..], &8082_u16.to_be_bytes(), &[0; 2], &mapped].concat()
        };
        let message = |body| Message { kind: SOCKETS_OF_FAMILY, body };
        let (v6, neither) = (body(libc::AF_INET6), body(libc::AF_UNIX));
        assert_eq!(read(&message(&v6), 8082), Some("198.18.0.5".parse().unwrap()));
        assert_eq!(read(&message(&v6), 8083), None);
        assert_eq!(read(&message(&neither), 8082), None);
        for length in 0..v6.len() {
            assert_eq!(read(&message(&v6[..length]), 8082), None, "cut at {length}");
        }
    }
}
