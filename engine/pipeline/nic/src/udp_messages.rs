//! Receives a batch of datagrams from a [`UdpSocket`].
//!
//! - **Thread**: the socket's ingest agent.
//! - **In**: free slots of a frame pool. **Out**: slots holding one datagram or several coalesced ones (`UDP_GRO`), and
//!   their senders.
//! - **Invariant**: the kernel writes to a slot only while `receive` borrows it.

use std::io;
use std::net::Ipv6Addr;
use std::os::fd::AsRawFd;

use eventstream_core::memory::{FramePool, Peer, Slot};

use super::netlink::LOOPBACK_INDEX;
use super::udp_socket::{UDP_GRO, UdpSocket, check};

/// Buffer size for the `UDP_GRO`, `SO_TIMESTAMPNS_NEW`, `IP_PKTINFO`, `IPV6_PKTINFO` and hop limit control messages.
const CONTROL_BYTES: usize = 152;
const CONTROL_HEADER_BYTES: usize = size_of::<libc::cmsghdr>();

/// A sender's address as the kernel writes it: `sockaddr_in` or `sockaddr_in6`.
#[derive(Clone, Copy)]
#[repr(C, align(8))]
struct Name([u8; size_of::<libc::sockaddr_in6>()]);

#[derive(Clone, Copy)]
#[repr(C, align(8))]
struct Control([u8; CONTROL_BYTES]);

/// One received message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message {
    /// Length of the message as sent. It exceeds the slot size if the message was truncated.
    pub bytes: usize,
    /// Size of each coalesced datagram. The last one may be shorter. Zero if the message is a single datagram.
    pub segment_bytes: usize,
    pub truncated: bool,
    pub peer: Peer,
}

impl Message {
    /// Returns the number of datagrams in the message.
    #[inline]
    pub fn datagrams(&self) -> usize {
        if self.segment_bytes == 0 { 1 } else { self.bytes.div_ceil(self.segment_bytes).max(1) }
    }
}

/// Buffers for the metadata of one `recvmmsg` call: lengths, sender addresses and control messages.
pub struct Messages {
    headers: Box<[libc::mmsghdr]>,
    iovecs: Box<[libc::iovec]>,
    names: Box<[Name]>,
    controls: Box<[Control]>,
    received: usize,
    /// Number of bytes left free in each slot before the message.
    headroom: usize,
    /// The first message that gets its control data, and the interval between the others.
    controlled: (usize, usize),
}

// SAFETY: the pointers refer to this value's own boxes, or to slots that an earlier `receive` borrowed. Only `receive`
// uses them, and it resets them first. None of them is tied to a thread.
unsafe impl Send for Messages {}

impl Messages {
    pub fn new(batch: usize) -> Self {
        let iovec = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
        // SAFETY: this C struct contains only integers and pointers, so all zeros is a valid value.
        let header: libc::mmsghdr = unsafe { std::mem::zeroed() };
        Self {
            headers: vec![header; batch].into(),
            iovecs: vec![iovec; batch].into(),
            names: vec![Name([0; _]); batch].into(),
            controls: vec![Control([0; _]); batch].into(),
            received: 0,
            headroom: 0,
            controlled: (0, 1),
        }
    }

    /// Leaves `headroom` bytes free before each message.
    pub fn behind(self, headroom: usize) -> Self {
        Self { headroom, ..self }
    }

    /// Requests control data only for the message at an index, and at an interval from there, to save copying it.
    /// `None` requests it for all.
    #[inline]
    pub fn limit_control(&mut self, first_and_interval: Option<(usize, usize)>) {
        self.controlled = first_and_interval.unwrap_or((0, 1));
    }

    /// Returns the maximum number of messages per call.
    pub fn capacity(&self) -> usize {
        self.headers.len()
    }

    /// Receives messages into `slots`, in order, and returns the number received. Never blocks, and returns
    /// [`io::ErrorKind::WouldBlock`] if no message is available.
    #[inline]
    pub fn receive(&mut self, socket: &UdpSocket, pool: &FramePool, slots: &mut [Slot]) -> io::Result<usize> {
        self.received = 0;
        let count = slots.len().min(self.capacity());
        let (mut controlled, interval) = self.controlled;
        for (index, slot) in slots[..count].iter_mut().enumerate() {
            let bytes = pool.bytes_mut(slot).get_mut(self.headroom..).unwrap_or_default();
            self.iovecs[index] = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() };
            let header = &mut self.headers[index].msg_hdr;
            header.msg_name = self.names[index].0.as_mut_ptr().cast();
            header.msg_namelen = size_of::<Name>() as libc::socklen_t;
            header.msg_iov = &raw mut self.iovecs[index];
            header.msg_iovlen = 1;
            header.msg_control = self.controls[index].0.as_mut_ptr().cast();
            header.msg_controllen = 0;
            if index == controlled {
                header.msg_controllen = CONTROL_BYTES;
                controlled += interval;
            }
            header.msg_flags = 0;
        }
        // MSG_TRUNC reports the full length, which gives the number of datagrams in a truncated coalesced message.
        let flags = libc::MSG_DONTWAIT | libc::MSG_TRUNC;
        let headers = self.headers.as_mut_ptr();
        // SAFETY: the first `count` headers point into our boxes and the slots, which are all mutably borrowed until
        // this call returns.
        let result = unsafe {
            libc::recvmmsg(socket.fd.as_raw_fd(), headers, count as libc::c_uint, flags as _, std::ptr::null_mut())
        };
        check(result)?;
        self.received = (result as usize).min(count);
        Ok(self.received)
    }

    /// Returns a message from the last `receive`.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not less than the number of messages received.
    #[inline]
    pub fn message(&self, index: usize) -> Message {
        assert!(index < self.received, "message {index} of {}", self.received);
        let header = &self.headers[index];
        Message {
            bytes: header.msg_len as usize,
            segment_bytes: segment_bytes(self.control(index)).unwrap_or(0),
            truncated: header.msg_hdr.msg_flags & libc::MSG_TRUNC != 0,
            peer: peer(&self.names[index].0).unwrap_or(Peer::NONE),
        }
    }

    /// Returns the arrival time of a message from the last `receive`, in nanoseconds since the Unix epoch. Returns
    /// `None` unless timestamps are [enabled](UdpSocket::stamp_arrivals).
    #[inline]
    pub fn arrived_ns(&self, index: usize) -> Option<u64> {
        let (seconds, rest) =
            control_data(self.control(index), (libc::SOL_SOCKET, libc::SO_TIMESTAMPNS_NEW))?.split_first_chunk()?;
        let nanoseconds = i64::from_ne_bytes(*rest.first_chunk()?);
        u64::try_from(i64::from_ne_bytes(*seconds) * 1_000_000_000 + nanoseconds).ok()
    }

    /// Returns the TTL or hop limit of a message from the last `receive`, if they are
    /// [enabled](UdpSocket::report_hop_limits).
    pub fn hop_limit(&self, index: usize) -> Option<u8> {
        let kinds = [(libc::SOL_IP, libc::IP_TTL), (libc::SOL_IPV6, libc::IPV6_HOPLIMIT)];
        u8::try_from(i32_at(kinds.into_iter().find_map(|kind| control_data(self.control(index), kind))?, 0)?).ok()
    }

    /// Returns whether a message on a socket that [leaves copies](UdpSocket::leaves_copies) is such a copy.
    #[inline]
    pub fn is_copy(&self, index: usize) -> bool {
        // These are the interface, which is zero if unknown, the host's own address, and the packet's destination.
        let info = control_data(self.control(index), (libc::SOL_IP, libc::IP_PKTINFO)).unwrap_or_default();
        self.headers[index].msg_len == 0
            || matches!(info.as_chunks::<4>().0, [interface, own, destination] if *interface != [0; 4] && own != destination)
    }

    /// Returns whether a message from `peer` has a loopback source, but came from a network. Returns `false` unless
    /// interfaces are [reported](UdpSocket::report_interfaces).
    ///
    /// The kernel delivers such a datagram if its IPv6 header has the source `::ffff:127.0.0.1`, or if the interface has
    /// `route_localnet`, which kube-proxy sets.
    #[inline]
    pub fn has_forged_loopback(&self, index: usize, peer: &Peer) -> bool {
        let data = |level, kind| control_data(self.control(index), (level, kind));
        let interface = || match data(libc::SOL_IPV6, libc::IPV6_PKTINFO) {
            Some(info) => i32_at(info, size_of::<libc::in6_addr>()),
            None => i32_at(data(libc::SOL_IP, libc::IP_PKTINFO)?, 0),
        };
        // The index is zero for a datagram that was queued before interfaces were reported.
        Ipv6Addr::from(peer.address).to_canonical().is_loopback()
            && interface().is_some_and(|it| it > LOOPBACK_INDEX as i32)
    }

    /// Returns the control data of a message.
    #[inline]
    fn control(&self, index: usize) -> &[u8] {
        &self.controls[index].0[..self.headers[index].msg_hdr.msg_controllen.min(CONTROL_BYTES)]
    }
}

/// Returns the size of the datagrams in a coalesced message.
#[inline]
fn segment_bytes(control: &[u8]) -> Option<usize> {
    i32_at(control_data(control, (libc::SOL_UDP, UDP_GRO))?, 0).and_then(|bytes| usize::try_from(bytes).ok())
}

/// Returns the data of the control message with the given level and type. Each control message consists of a length
/// (including the header), a level, a type and the data.
#[inline]
fn control_data(mut control: &[u8], wanted: (libc::c_int, libc::c_int)) -> Option<&[u8]> {
    loop {
        let length = usize::from_ne_bytes(*control.first_chunk()?);
        let content = control.get(CONTROL_HEADER_BYTES..length)?;
        let kind = (i32_at(control, size_of::<usize>())?, i32_at(control, size_of::<usize>() + 4)?);
        if kind == wanted {
            return Some(content);
        }
        control = control.get(length.next_multiple_of(align_of::<libc::cmsghdr>())..)?;
    }
}

#[inline]
fn i32_at(bytes: &[u8], at: usize) -> Option<i32> {
    bytes.get(at..)?.first_chunk().map(|value| i32::from_ne_bytes(*value))
}

/// Parses a socket address: the family in host order, the port in network order, and the IP address. In IPv6, the flow
/// label comes before the address.
#[inline]
fn peer(name: &[u8]) -> Option<Peer> {
    let (family, rest) = name.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    // If the branches produced arrays, the compiler would move each of the 16 bytes separately.
    let address = match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_INET6 => u128::from_le_bytes(*rest.get(4..)?.first_chunk()?),
        libc::AF_INET => u128::from(u32::from_le_bytes(*rest.first_chunk()?)) << 96 | 0xffff << 80,
        _ => return None,
    };
    Some(Peer { address: address.to_le_bytes(), port: u16::from_be_bytes(*port) })
}
