//! Determines which of the host's addresses the engine may steer.
//!
//!
//! - **Thread**: control. **In**: the host's addresses. **Out**: the addresses on which only the engine listens.
//!
//! The kernel prefers a socket bound to a specific address over a wildcard socket. Steering would bypass that rule, so
//! addresses on which another socket has bound the engine's port are left to the kernel. The kernel sends no
//! notifications about sockets, so this module polls.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::error::describe;
use super::netlink::{self, Message, Request, SOCKETS_OF_FAMILY};

const LOG_TARGET: &str = "eventstream::nic::other_sockets";

/// Polling interval, which bounds how long a newly started service may miss datagrams. A query takes less than a
/// millisecond.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Positions of the local port and address in `struct inet_diag_msg`.
const PORT_AT: usize = 4;
const ADDRESS_AT: usize = 8;

/// Tracks other sockets that are bound to the engine's UDP ports.
pub(super) struct OtherSockets {
    listen: IpAddr,
    ports: Vec<u16>,
    next_check: Option<Instant>,
    /// Addresses of all UDP sockets on these ports, including the engine's own.
    bound: BTreeSet<IpAddr>,
    /// Host addresses that were excluded from steering at the last check.
    left: BTreeSet<IpAddr>,
    is_refused: bool,
}

impl OtherSockets {
    /// Creates a tracker. `listen` is the address of the engine's own socket.
    pub fn new(listen: IpAddr, ports: &[u16]) -> Self {
        let (bound, left) = (BTreeSet::new(), BTreeSet::new());
        Self { listen: listen.to_canonical(), ports: ports.to_vec(), next_check: None, bound, left, is_refused: false }
    }

    /// Replaces the ports, and forces a new check.
    pub fn set_ports(&mut self, ports: &[u16]) {
        (self.ports, self.next_check) = (ports.to_vec(), None);
    }

    /// Returns the host addresses on which the engine may steer datagrams.
    pub fn ours(&mut self, host: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let is_due = self.next_check.is_none_or(|due| due <= Instant::now());
        if is_due && self.listen.is_unspecified() {
            self.next_check = Some(Instant::now() + CHECK_INTERVAL);
            self.refresh(host);
        }
        host.iter().copied().filter(|address| is_ours(self.listen, &self.bound, *address)).collect()
    }

    fn refresh(&mut self, host: &BTreeSet<IpAddr>) {
        let found: io::Result<Vec<_>> = self.ports.iter().map(|port| bound_addresses(*port)).collect();
        match found {
            Ok(found) => self.bound = found.into_iter().flatten().collect(),
            Err(error) if !self.is_refused => {
                self.is_refused = true;
                let error = describe(&error);
                tracing::warn!(
                    target: LOG_TARGET, %error,
                    "cannot list UDP sockets: any other service on the engine's UDP port will not receive its \
                     datagrams"
                );
            }
            Err(_) => {}
        }
        let left: BTreeSet<IpAddr> = host.intersection(&self.bound).copied().collect();
        if left != self.left {
            let ports = &self.ports;
            tracing::info!(
                target: LOG_TARGET, addresses = ?left, ?ports,
                "some addresses are excluded from XDP steering because other sockets are bound to the same UDP \
                 port on those addresses"
            );
            self.left = left;
        }
    }
}

/// Returns whether the kernel would deliver a datagram for `address` to the engine's socket.
fn is_ours(listen: IpAddr, bound: &BTreeSet<IpAddr>, address: IpAddr) -> bool {
    if !listen.is_unspecified() {
        return address == listen;
    }
    // 0.0.0.0 covers all of IPv4, and `::` covers both families.
    (listen.is_ipv6() || address.is_ipv4()) && !bound.contains(&address)
}

/// Returns the addresses of all UDP sockets bound to `port`.
fn bound_addresses(port: u16) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let request = Request::new(SOCKETS_OF_FAMILY, libc::NLM_F_DUMP).udp_sockets(family as u8, port);
        netlink::query_sockets(request, |message| found.extend(read(&message, port)))?;
    }
    Ok(found)
}

/// Parses the local address from a `struct inet_diag_msg`, if the socket is bound to `port`.
fn read(message: &Message<'_>, port: u16) -> Option<IpAddr> {
    let body = message.body;
    if message.kind != SOCKETS_OF_FAMILY || body.get(PORT_AT..)?.first_chunk()? != &port.to_be_bytes() {
        return None;
    }
    let address: &[u8; 16] = body.get(ADDRESS_AT..)?.first_chunk()?;
    match i32::from(*body.first()?) {
        libc::AF_INET => address.first_chunk::<4>().map(|v4| IpAddr::from(*v4)),
        // An IPv6 socket may be bound to an IPv4-mapped address.
        libc::AF_INET6 => Some(IpAddr::from(*address).to_canonical()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv6Addr, UdpSocket};

    use super::*;

    fn addresses(all: &[&str]) -> BTreeSet<IpAddr> {
        all.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn only_addresses_delivered_to_our_socket_are_steered() {
        let host = ["198.18.0.1", "198.18.0.5", "fd00::1"];
        let cases: &[(&str, &[&str], &[&str])] = &[
            ("::", &["::"], &host),
            ("::", &["::", "198.18.0.5"], &["198.18.0.1", "fd00::1"]),
            ("0.0.0.0", &["0.0.0.0", "::"], &["198.18.0.1", "198.18.0.5"]),
            ("198.18.0.5", &["198.18.0.5", "198.18.0.1"], &["198.18.0.5"]),
            ("::ffff:198.18.0.5", &["198.18.0.5"], &["198.18.0.5"]),
            ("198.18.0.9", &[], &[]),
            ("127.0.0.1", &["127.0.0.1"], &[]),
            ("::1", &["::1"], &[]),
        ];
        for (listen, bound, expected) in cases {
            let listen = listen.parse::<IpAddr>().unwrap().to_canonical();
            let bound = addresses(bound);
            let ours: BTreeSet<_> = addresses(&host).into_iter().filter(|a| is_ours(listen, &bound, *a)).collect();
            assert_eq!(ours, addresses(expected), "listening on {listen} with sockets on {bound:?}");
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
    fn ipv4_mapped_socket_addresses_are_canonicalized() {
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
