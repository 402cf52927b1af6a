//! A socket that sends batches of datagrams to one receiver, optionally in the name of their original senders.
//!
//! - **Thread**: opened by a thread with capabilities, and then used by one that has none.
//! - **Overload**: the socket never blocks. A full buffer or device queue is an error.
//!
//! A UDP socket can only send from its own port, and a sender's port, such as 514, is often taken on this host. Keeping
//! the source therefore needs a raw socket, for which this module writes the UDP header. The kernel still writes the IP
//! header, with the address from `IP_PKTINFO`. With `IP_HDRINCL`, it would not fragment datagrams above the MTU.
//!
//! ICMP errors then go to the original sender, so the kernel never learns the path's MTU. IPv4 routers can fragment the
//! copies, but IPv6 routers cannot, so this module sends IPv6 fragments that fit any link. `IPV6_MTU` would not do,
//! because the kernel applies it only to packets that also exceed the route's MTU.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};

use eventstream_core::memory::Peer;
use rustix::net::addr::SocketAddrArg;
use rustix::net::{AddressFamily, Protocol, SocketAddrAny, SocketFlags, SocketType, ipproto, sockopt};

use super::error::describe;
use super::privileges;
use super::udp_socket::set_int;

/// Maximum number of datagrams in a batch.
pub const COPY_BATCH: usize = 64;
const SEND_BUFFER_BYTES: usize = 4 << 20;
const UDP_HEADER_BYTES: usize = 8;
/// The space after the IPv6 header on a link with the minimum MTU of 1,280 bytes (RFC 8200, section 5).
const IPV6_PAYLOAD_BYTES: usize = 1240;
/// The same, after a fragment header.
const FRAGMENT_BYTES: usize = IPV6_PAYLOAD_BYTES - 8;
/// Space for the hop limit and the source address.
const CONTROL_BYTES: usize = 64;

/// A datagram to send.
#[derive(Clone, Copy)]
pub struct Outgoing<'a> {
    pub payload: &'a [u8],
    /// The original sender. If the socket keeps sources, it must have the receiver's address family.
    pub source: Peer,
    /// The TTL or hop limit. Multicast datagrams ignore it, and stay on the local network.
    pub hop_limit: u8,
}

/// A non-blocking socket for one receiver.
#[derive(Debug)]
pub struct CopySocket {
    fd: OwnedFd,
    /// The socket for IPv6 fragments, and the identification of the next datagram.
    fragments: Option<(OwnedFd, AtomicU32)>,
    receiver: SocketAddr,
    keeps_source: bool,
}

impl CopySocket {
    /// Opens the socket. The error message is meant for the operator.
    pub fn open(receiver: SocketAddr, keeps_source: bool) -> Result<Self, String> {
        let create = |protocol| {
            Self::create(receiver.is_ipv6(), keeps_source, protocol).map_err(|error| {
                let message = format!("cannot open a socket for copies to {receiver}: {}", describe(&error));
                if keeps_source { privileges::explain(message, &error, privileges::RAW_SOCKET) } else { message }
            })
        };
        let needs_fragments = keeps_source && receiver.is_ipv6() && !receiver.ip().is_loopback();
        let first_id = AtomicU32::new(RandomState::new().hash_one(receiver) as u32);
        let fragments = needs_fragments.then(|| create(ipproto::FRAGMENT)).transpose()?.map(|fd| (fd, first_id));
        Ok(Self { fd: create(ipproto::UDP)?, fragments, receiver, keeps_source })
    }

    /// The socket is not connected, so that it needs no route yet, and follows changes of the host's address.
    fn create(is_ipv6: bool, keeps_source: bool, protocol: Protocol) -> io::Result<OwnedFd> {
        let (family, level, errors, transparent) = if is_ipv6 {
            (AddressFamily::INET6, libc::SOL_IPV6, libc::IPV6_RECVERR, libc::IPV6_TRANSPARENT)
        } else {
            (AddressFamily::INET, libc::SOL_IP, libc::IP_RECVERR, libc::IP_TRANSPARENT)
        };
        let kind = if keeps_source { SocketType::RAW } else { SocketType::DGRAM };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let fd = rustix::net::socket_with(family, kind, flags, Some(protocol))?;
        // Reports ICMP errors and full device queues. The error queue is never read; the receive buffer bounds it.
        set_int(fd.as_fd(), level, errors, 1)?;
        sockopt::set_socket_recv_buffer_size(&fd, 0)?;
        sockopt::set_socket_send_buffer_size_force(&fd, SEND_BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_send_buffer_size(&fd, SEND_BUFFER_BYTES))?;
        if !is_ipv6 {
            set_int(fd.as_fd(), level, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT)?;
        }
        if keeps_source {
            set_int(fd.as_fd(), level, transparent, 1)?;
            // The kernel clones each incoming UDP packet for every raw socket that matches it. These groups are
            // reserved, so they match none, and a group does not become the source address.
            let unused: IpAddr = if is_ipv6 {
                Ipv6Addr::new(0xff0e, 0, 0, 0, 0, 0, 0, 0).into()
            } else {
                Ipv4Addr::new(224, 0, 0, 0).into()
            };
            rustix::net::bind(&fd, &SocketAddr::new(unused, 0))?;
        }
        Ok(fd)
    }
}

#[derive(Clone, Copy)]
#[repr(C, align(8))]
struct Control([u8; CONTROL_BYTES]);

/// The datagrams of one batch, with the buffers that `sendmmsg` needs for them.
pub struct CopyBatch<'a> {
    socket: &'a CopySocket,
    name: SocketAddrAny,
    payloads: [&'a [u8]; COPY_BATCH],
    udp_headers: [[u8; UDP_HEADER_BYTES]; COPY_BATCH],
    controls: [(Control, usize); COPY_BATCH],
    /// The datagrams that are still to be sent.
    unsent: std::ops::Range<usize>,
}

impl<'a> CopyBatch<'a> {
    /// Prepares the first [`COPY_BATCH`] of the datagrams.
    pub fn new(socket: &'a CopySocket, datagrams: impl Iterator<Item = Outgoing<'a>>) -> Self {
        let CopySocket { receiver, keeps_source, .. } = *socket;
        let mut name = receiver;
        if keeps_source {
            // An IPv6 raw socket would read the port as the protocol.
            name.set_port(0);
        }
        let mut batch = Self {
            socket,
            name: name.as_any(),
            payloads: [&[]; COPY_BATCH],
            udp_headers: [[0; UDP_HEADER_BYTES]; COPY_BATCH],
            controls: [(Control([0; CONTROL_BYTES]), 0); COPY_BATCH],
            unsent: 0..0,
        };
        for (index, datagram) in datagrams.take(COPY_BATCH).enumerate() {
            batch.payloads[index] = datagram.payload;
            batch.controls[index] = control(socket, &datagram);
            if keeps_source {
                batch.udp_headers[index] = udp_header(datagram.source, receiver.into(), datagram.payload);
            }
            batch.unsent.end += 1;
        }
        batch
    }

    /// Returns the number of datagrams that have been neither sent nor skipped.
    pub fn unsent_count(&self) -> usize {
        self.unsent.len()
    }

    /// Gives up on the next datagram.
    pub fn skip(&mut self) {
        self.unsent.next();
    }

    /// Sends datagrams until one fails, and returns their number. The kernel reports the error only if that is the
    /// first one. The error may also stem from an ICMP message about an earlier datagram, and is then reported once.
    pub fn send(&mut self) -> io::Result<usize> {
        let fragments = self.socket.fragments.as_ref();
        let fits =
            |index: &usize| fragments.is_none() || UDP_HEADER_BYTES + self.payloads[*index].len() <= IPV6_PAYLOAD_BYTES;
        let sent = match (fragments, self.unsent.clone().next()) {
            (Some((fd, next_id)), Some(index)) if !fits(&index) => {
                // Relaxed: only one thread sends.
                self.send_fragments(fd, next_id.fetch_add(1, Ordering::Relaxed), index).map(|()| 1)?
            }
            _ => {
                let header_bytes = if self.socket.keeps_source { UDP_HEADER_BYTES } else { 0 };
                let packet = |index: usize| (index, [&self.udp_headers[index][..header_bytes], self.payloads[index]]);
                self.send_packets(&self.socket.fd, self.unsent.clone().take_while(fits).map(packet))?
            }
        };
        self.unsent.start += sent;
        Ok(sent)
    }

    /// Sends one datagram as fragments (RFC 8200, section 4.5).
    fn send_fragments(&self, fd: &OwnedFd, id: u32, index: usize) -> io::Result<()> {
        let payload = self.payloads[index];
        let length = UDP_HEADER_BYTES + payload.len();
        for start in (0..length).step_by(FRAGMENT_BYTES) {
            let end = length.min(start + FRAGMENT_BYTES);
            let mut headers = [0; 8 + UDP_HEADER_BYTES];
            headers[0] = libc::IPPROTO_UDP as u8;
            headers[2..4].copy_from_slice(&(start as u16 | u16::from(end < length)).to_be_bytes());
            headers[4..8].copy_from_slice(&id.to_be_bytes());
            headers[8..].copy_from_slice(&self.udp_headers[index]);
            let headers = if start == 0 { &headers[..] } else { &headers[..8] };
            let part = &payload[start.saturating_sub(UDP_HEADER_BYTES)..end - UDP_HEADER_BYTES];
            self.send_packets(fd, std::iter::once((index, [headers, part])))?;
        }
        Ok(())
    }

    /// Sends packets, each from the index of its datagram, its headers and its payload. Returns how many were sent.
    fn send_packets<'p>(
        &self,
        fd: &OwnedFd,
        packets: impl Iterator<Item = (usize, [&'p [u8]; 2])>,
    ) -> io::Result<usize> {
        let iovec = |bytes: &[u8]| libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        let (mut iovecs, mut count) = ([[iovec(&[]); 2]; COPY_BATCH], 0);
        // SAFETY: this C struct contains only integers and pointers, so all zeros is a valid value.
        let mut messages: [libc::mmsghdr; COPY_BATCH] = unsafe { std::mem::zeroed() };
        for (((index, packet), message), parts) in packets.zip(&mut messages).zip(&mut iovecs) {
            *parts = packet.map(iovec);
            let (header, (control, control_bytes)) = (&mut message.msg_hdr, &self.controls[index]);
            header.msg_name = self.name.as_ptr().cast_mut().cast();
            header.msg_namelen = self.name.addr_len();
            header.msg_iov = parts.as_mut_ptr();
            header.msg_iovlen = 2;
            header.msg_control = control.0.as_ptr().cast_mut().cast();
            header.msg_controllen = *control_bytes;
            count += 1;
        }
        // SAFETY: the first `count` messages point into `self`, `iovecs` and the packets, which outlive this call. The
        // kernel writes only to `messages`.
        let result = unsafe { libc::sendmmsg(fd.as_raw_fd(), messages.as_mut_ptr(), count, 0) };
        usize::try_from(result).map_err(|_| io::Error::last_os_error())
    }
}

/// Returns the control messages of a datagram, and their length.
fn control(socket: &CopySocket, datagram: &Outgoing<'_>) -> (Control, usize) {
    let (mut control, mut used) = (Control([0; CONTROL_BYTES]), 0);
    let mut add = |level: libc::c_int, kind: libc::c_int, data: &[u8]| {
        let length = size_of::<libc::cmsghdr>() + data.len();
        for part in [&length.to_ne_bytes()[..], &level.to_ne_bytes(), &kind.to_ne_bytes(), data] {
            control.0[used..][..part.len()].copy_from_slice(part);
            used += part.len();
        }
        used = used.next_multiple_of(align_of::<libc::cmsghdr>());
    };
    let (is_ipv6, hop_limit) = (socket.receiver.is_ipv6(), i32::from(datagram.hop_limit).to_ne_bytes());
    match (socket.receiver.ip().is_multicast(), is_ipv6) {
        (true, _) => {}
        (false, true) => add(libc::SOL_IPV6, libc::IPV6_HOPLIMIT, &hop_limit),
        (false, false) => add(libc::SOL_IP, libc::IP_TTL, &hop_limit),
    }
    let mut info = [0; size_of::<libc::in6_pktinfo>()];
    if socket.keeps_source && is_ipv6 {
        info[..16].copy_from_slice(&datagram.source.address);
        add(libc::SOL_IPV6, libc::IPV6_PKTINFO, &info);
    } else if socket.keeps_source {
        // `ipi_spec_dst` follows the interface index.
        info[4..8].copy_from_slice(&datagram.source.address[12..]);
        add(libc::SOL_IP, libc::IP_PKTINFO, &info[..size_of::<libc::in_pktinfo>()]);
    }
    (control, used)
}

/// Returns the UDP header, with the checksum of RFC 768. The prefix of an IPv4-mapped address adds up to zero in
/// one's complement, so the same sum serves both address families.
fn udp_header(source: Peer, receiver: Peer, payload: &[u8]) -> [u8; UDP_HEADER_BYTES] {
    let sum_of = |bytes: &[u8]| {
        let (words, rest) = bytes.as_chunks::<4>();
        let mut last = [0; 4];
        last[..rest.len()].copy_from_slice(rest);
        words.iter().chain([&last]).map(|word| u64::from(u32::from_be_bytes(*word))).sum::<u64>()
    };
    // The kernel refuses a datagram whose length does not fit.
    let length = (UDP_HEADER_BYTES + payload.len()) as u16;
    let numbers = [libc::IPPROTO_UDP as u16, length, source.port, receiver.port, length].map(u64::from);
    let sum = sum_of(&source.address) + sum_of(&receiver.address) + numbers.iter().sum::<u64>() + sum_of(payload);
    // This is never zero, which would mean that there is no checksum.
    let checksum = 0xffff - (sum % 0xffff) as u16;
    let mut header = [0; UDP_HEADER_BYTES];
    header.copy_from_slice([source.port, receiver.port, length, checksum].map(u16::to_be_bytes).as_flattened());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routers_may_fragment_ipv4_copies() {
        let socket = CopySocket::open((Ipv4Addr::LOCALHOST, 9).into(), false).unwrap();
        assert_eq!(sockopt::ip_mtu_discover(&socket.fd), Ok(sockopt::Ipv4PathMtuDiscovery::DONT));
    }
}
