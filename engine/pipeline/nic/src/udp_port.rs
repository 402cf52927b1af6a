//! Shares a UDP port between several sockets with SO_REUSEPORT, so that several threads can read it.
//!
//! - **Thread**: the same as for [`UdpSocket`].
//! - **Invariant**: no other process has the port when the engine binds it, and each datagram is handled once.
//!
//! The kernel delivers a unicast datagram to one socket, chosen by a [rule](Spread), but copies a broadcast to
//! every socket. Only the first socket handles broadcasts, and multicast groups have [separate
//! sockets](super::multicast). No socket option disables broadcasts, and the kernel counts datagrams that a filter
//! rejects as buffer overflows. The other sockets therefore use a filter that truncates broadcasts to zero length, and
//! they count and discard empty messages as copies. Their filter rejects unicast datagrams that really are empty.
//! A filter cannot recognize a broadcast on a tunnel or on loopback, so those are found by their `IP_PKTINFO`.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::net::sockopt::set_socket_reuseaddr;

use super::classic_bpf::{TO_THIS_HOST, attach, packet_type, step};
use super::error::describe;
use super::multicast::SocketHandle;
use super::udp_socket::{UdpSocket, UdpSocketOptions, set_int};
use super::udp_spread::Spread;

/// Socket filter return values: the number of bytes to keep, including the UDP header.
const ALL: u32 = u32::MAX;
const ONLY_THE_HEADER: u32 = 8;
const NOTHING: u32 = 0;

const fn keep(bytes: u32) -> libc::sock_filter {
    step(libc::BPF_RET | libc::BPF_K, 0, 0, bytes)
}

/// Filter that rejects every datagram. Used on sockets that handle broadcasts.
const REFUSE: [libc::sock_filter; 1] = [keep(NOTHING)];
/// Filter that rejects unicast datagrams and truncates broadcast copies. Used on all but the first socket of a port.
const REFUSE_UNICAST: [libc::sock_filter; 4] = [
    packet_type(),
    step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, TO_THIS_HOST),
    keep(NOTHING),
    keep(ONLY_THE_HEADER),
];
/// Filter that accepts non-empty unicast datagrams and truncates broadcast copies.
const TRUNCATE_BROADCASTS: [libc::sock_filter; 7] = [
    packet_type(),
    step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 3, TO_THIS_HOST),
    step(libc::BPF_LD | libc::BPF_W | libc::BPF_LEN, 0, 0, 0),
    step(libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K, 2, 0, ONLY_THE_HEADER),
    keep(NOTHING),
    keep(ONLY_THE_HEADER),
    keep(ALL),
];

/// Prepares a further socket for the port of `first`. It gets copies of broadcasts from the moment that it is bound.
fn prepare_to_join(new: BorrowedFd<'_>, first: BorrowedFd<'_>) -> io::Result<()> {
    // Only sockets of one user can share a port, and `first` may be inherited from another.
    let owner = rustix::fs::fstat(first)?.st_uid;
    if rustix::fs::fstat(new)?.st_uid != owner && std::os::unix::fs::fchown(new, Some(owner), None).is_err() {
        return Err(io::Error::other(format!("user {owner} has opened the port; run the engine as that user")));
    }
    // The port may also have multicast sockets, and inherited ones with another address.
    set_socket_reuseaddr(new, true)?;
    set_int(new, libc::SOL_IP, libc::IP_PKTINFO, 1)?;
    attach(new, libc::SO_ATTACH_FILTER, &TRUNCATE_BROADCASTS)
}

impl UdpSocket {
    /// Completes the `inherited` sockets to `count` on a port that no other process uses. The first socket receives the
    /// broadcasts. If no socket is inherited, the port has `rule` from the start. `is_port_shared` must be set if other
    /// inherited sockets on the port have [allowed sharing](Self::allow_sharing).
    pub fn complete_port(
        options: &UdpSocketOptions,
        count: usize,
        inherited: Vec<Self>,
        is_port_shared: bool,
        rule: Spread,
    ) -> Result<Vec<Self>, String> {
        let mut sockets = inherited;
        sockets.iter_mut().try_for_each(|socket| socket.reconfigure(options))?;
        if sockets.is_empty() {
            // Set SO_REUSEPORT only after the first bind. Otherwise the bind would succeed on a port that another
            // engine uses.
            let options = UdpSocketOptions { reuse_port: false, ..options.clone() };
            sockets.push(Self::bind_beside(&options, &|fd| {
                set_socket_reuseaddr(fd, is_port_shared)?;
                rule.attach_before_bind(fd)
            })?);
        }
        let options = UdpSocketOptions { port: sockets[0].local_port(), ..options.clone() };
        while sockets.len() < count {
            sockets.push(Self::join_port(&sockets[0].handle(), &options, None)?);
        }
        sockets.iter().for_each(|socket| socket.allow_sharing(false));
        Ok(sockets)
    }

    /// Binds another socket to the address and port of `first`, which `options` must name. A `rule` applies from
    /// then on, if the kernel supports it.
    pub fn join_port(first: &SocketHandle, options: &UdpSocketOptions, rule: Option<Spread>) -> Result<Self, String> {
        let port = options.port;
        let failed = |error: io::Error| format!("cannot share UDP port {port} between sockets: {}", describe(&error));
        let fd = first.descriptor().map_err(failed)?;
        set_int(fd.as_fd(), libc::SOL_SOCKET, libc::SO_REUSEPORT, 1).map_err(failed)?;
        let refused_rule = rule.filter(|rule| first.spread(*rule).is_err());
        let options = UdpSocketOptions { reuse_port: true, ..options.clone() };
        let mut socket = Self::bind_beside(&options, &|new| prepare_to_join(new, fd.as_fd()))?;
        socket.leaves_copies = true;
        if let Some(rule) = refused_rule {
            // While the kernel compiles the program, its hash would split a host's datagrams between the two sockets.
            // Without SO_REUSEPORT, one of them gets all.
            let share = |value| {
                let mut both = [fd.as_fd(), socket.as_fd()].into_iter();
                both.try_for_each(|fd| set_int(fd, libc::SOL_SOCKET, libc::SO_REUSEPORT, value)).map_err(failed)
            };
            share(0)?;
            let _ = first.spread(rule);
            share(1)?;
        }
        socket.allow_sharing(false);
        socket.ignore_other_groups().map_err(failed)?;
        Ok(socket)
    }

    /// Returns whether this socket's filter truncates broadcasts to zero length. If so, an empty message is only a copy
    /// of a datagram that another socket on the port received in full.
    #[inline]
    pub fn leaves_copies(&self) -> bool {
        self.leaves_copies
    }

    /// Sets whether the kernel rejects all new datagrams. Datagrams already in the receive buffer are not affected.
    pub fn refuse(&self, everything: bool) -> io::Result<()> {
        match (everything, self.leaves_copies) {
            (false, false) => set_int(self.as_fd(), libc::SOL_SOCKET, libc::SO_DETACH_FILTER, 0),
            (false, true) => self.filter(&TRUNCATE_BROADCASTS),
            (true, false) => self.filter(&REFUSE),
            (true, true) => self.filter(&REFUSE_UNICAST),
        }
    }

    /// Attaches a socket filter, replacing any existing one.
    fn filter(&self, steps: &[libc::sock_filter]) -> io::Result<()> {
        attach(self.as_fd(), libc::SO_ATTACH_FILTER, steps)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use rustix::net::{RecvFlags, recv, sockopt};

    use super::*;
    use crate::Gro;

    const COUNT: usize = 100;

    fn port(count: usize, port: u16) -> Result<Vec<UdpSocket>, String> {
        spread_port(count, port, Spread::ByPort)
    }

    fn spread_port(count: usize, port: u16, rule: Spread) -> Result<Vec<UdpSocket>, String> {
        let address = Ipv6Addr::UNSPECIFIED.into();
        let options =
            UdpSocketOptions { address, port, reuse_port: false, receive_buffer_bytes: 1 << 20, gro: Gro::Off };
        UdpSocket::complete_port(&options, count, Vec::new(), false, rule)
    }

    /// Returns the lengths of the datagrams on each socket. Loopback delivers a datagram as soon as it is sent.
    fn received(sockets: &[UdpSocket]) -> Vec<Vec<usize>> {
        let all = |socket: &UdpSocket| {
            let next = || recv(socket, &mut [0; 64][..], RecvFlags::DONTWAIT).ok().map(|(_, bytes)| bytes);
            std::iter::from_fn(next).collect()
        };
        sockets.iter().map(all).collect()
    }

    fn send(to: IpAddr, port: u16, bytes: &[u8]) {
        for _ in 0..COUNT {
            // Use a new source port each time, so that every socket gets some datagrams.
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            sockopt::set_ip_multicast_if(&socket, &Ipv4Addr::LOCALHOST).unwrap();
            socket.send_to(bytes, (to, port)).unwrap();
        }
    }

    #[test]
    fn unicast_is_spread_and_multicast_comes_to_the_first_socket() {
        let sockets = port(3, 0).unwrap();
        let number = sockets[0].local_port();
        send(Ipv4Addr::LOCALHOST.into(), number, b"whole");
        let shares = received(&sockets);
        assert!(shares.iter().all(|share| !share.is_empty() && share.iter().all(|bytes| *bytes == 5)), "{shares:?}");
        assert_eq!(shares.concat().len(), COUNT);
        let group = "239.255.77.200".parse().unwrap();
        rustix::net::sockopt::set_ip_add_membership(&sockets[0], &group, &Ipv4Addr::LOCALHOST).unwrap();
        send(group.into(), number, b"whole");
        assert_eq!(received(&sockets), [vec![5; COUNT], vec![], vec![]]);
        // The other sockets reject empty datagrams, which they would mistake for copies.
        send(Ipv4Addr::LOCALHOST.into(), number, b"");
        let [first, others @ ..] = &received(&sockets)[..] else { panic!("three") };
        assert!(others.iter().all(Vec::is_empty) && !first.is_empty());
        let dropped: u32 = sockets.iter().map(|socket| socket.drops().unwrap()).sum();
        assert_eq!(first.len() + dropped as usize, COUNT, "rejected datagrams must be counted as drops");
    }

    #[test]
    fn a_broadcast_on_loopback_counts_once() {
        let sockets = port(3, 0).unwrap();
        let number = sockets[0].local_port();
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.set_broadcast(true).unwrap();
        sender.send_to(b"all", ("127.255.255.255", number)).unwrap();
        send([127, 0, 0, 255].into(), number, b"one");
        assert_eq!(sockets.iter().map(|socket| socket.discard_queue().unwrap()).sum::<u64>(), 1 + COUNT as u64);
    }

    #[test]
    fn the_address_alone_can_choose_the_socket() {
        let sockets = spread_port(4, 0, Spread::ByAddress(4)).unwrap();
        let used = |from: IpAddr, bytes: &[u8]| {
            for _ in 0..COUNT {
                std::net::UdpSocket::bind((from, 0)).unwrap().send_to(bytes, (from, sockets[0].local_port())).unwrap();
            }
            let shares = received(&sockets);
            assert_eq!(shares.concat().len(), COUNT);
            Vec::from_iter((0..4).filter(|index| !shares[*index].is_empty()))
        };
        let host = |number| IpAddr::from([127, 0, 0, number]);
        let chosen = Vec::from_iter((1..=8).flat_map(|number| used(host(number), b"a")));
        assert!(chosen.len() == 8 && (0..4).all(|index| chosen.contains(&index)), "{chosen:?}");
        assert!((1..=8).all(|number| used(host(number), b"") == [0]), "only the first accepts empty datagrams");
        if std::net::UdpSocket::bind("[::1]:0").is_ok() {
            // The hash of ::1 is 0.618 of its range.
            assert_eq!(used(Ipv6Addr::LOCALHOST.into(), b"a"), [2]);
        }
        for (spread, expected) in [(Spread::Only(1), &[1][..]), (Spread::ByPort, &[0, 1, 2, 3])] {
            sockets[0].handle().spread(spread).unwrap();
            assert_eq!(used(host(1), b"a"), expected);
        }
    }

    #[test]
    fn a_port_that_is_shared_already_is_refused() {
        let sockets = port(2, 0).unwrap();
        let error = spread_port(2, sockets[0].local_port(), Spread::ByAddress(2)).unwrap_err();
        assert!(error.contains("EADDRINUSE") && error.contains(&std::process::id().to_string()), "{error}");
    }
}
