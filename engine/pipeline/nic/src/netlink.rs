//! A minimal rtnetlink client: builds the control plane's requests and parses the kernel's responses.
//!
//!
//! - **Thread**: control. **In**: requests. **Out**: messages and attributes as borrowed slices.
//! - **Overload**: the kernel drops notifications that do not fit in the socket buffer, and reports ENOBUFS.
//!   [`super::NetWatch`] then reloads the full state.
//! - **Invariant**: every length is checked against the received data before use. Parsing stops at the first invalid
//!   length.
//!
//! Integers are in host byte order, lengths include their header, and all items are aligned to four bytes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::{GENERIC, SOCK_DIAG, SocketAddrNetlink};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};

use super::error::describe;
use super::udp_socket::set_int;

const ALIGNMENT: usize = 4;
const MESSAGE_HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
/// Mask that removes the nested and network-byte-order flags from an attribute's type.
const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff;
/// Receive buffer size. It fits any part of a dump (at most 32 KiB) and any single link without statistics.
pub(super) const BUFFER_BYTES: usize = 64 << 10;
/// Size of `struct ifinfomsg`, which precedes the attributes of a link.
pub(super) const LINK_HEADER_BYTES: usize = 16;
/// Timeout for a response. The kernel responds before `send` returns, so this is only a safeguard against hanging at
/// startup.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// `LOOPBACK_IFINDEX` from net/flow.h, which is the same in every network namespace.
pub(super) const LOOPBACK_INDEX: u32 = 1;
/// `SOCK_DIAG_BY_FAMILY` from linux/sock_diag.h.
pub(super) const SOCKETS_OF_FAMILY: u16 = 20;

/// Size of an error message before its attributes: the error code and the header of the failed request.
const ERROR_HEADER_BYTES: usize = 4 + MESSAGE_HEADER_BYTES;
/// The error attribute that holds the kernel's explanation (linux/netlink.h).
const NLMSGERR_ATTR_MSG: u16 = 1;

/// Why the kernel refused a request.
#[derive(Debug)]
pub(super) struct Refusal {
    pub error: io::Error,
    /// The message from the driver or subsystem, if it provided one.
    pub cause: Option<String>,
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self { error, cause: None }
    }
}

impl From<Errno> for Refusal {
    fn from(error: Errno) -> Self {
        io::Error::from(error).into()
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.cause {
            Some(cause) => write!(f, "{cause}: {}", describe(&self.error)),
            None => f.write_str(&describe(&self.error)),
        }
    }
}

/// A received netlink message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message<'a> {
    pub kind: u16,
    pub body: &'a [u8],
}

/// Iterates over the messages in a received datagram, stopping at the first invalid length.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = u32_at(bytes, 0)? as usize;
        let body = bytes.get(MESSAGE_HEADER_BYTES..length)?;
        let kind = u16_at(bytes, 4)?;
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some(Message { kind, body })
    })
}

/// Iterates over the type and content of the attributes in `bytes`, stopping at the first invalid length.
pub(super) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16_at(bytes, 0)?);
        let content = bytes.get(ATTRIBUTE_HEADER_BYTES..length)?;
        let kind = u16_at(bytes, 2)? & ATTRIBUTE_TYPE_MASK;
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some((kind, content))
    })
}

/// Returns the content of the first attribute of a type.
pub(super) fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, content)| content)
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().map(|value| u16::from_ne_bytes(*value))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|value| u32::from_ne_bytes(*value))
}

/// A request under construction.
pub(super) struct Request(Vec<u8>);

impl Request {
    pub fn new(kind: u16, flags: i32) -> Self {
        let mut bytes = vec![0; MESSAGE_HEADER_BYTES];
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes[6..8].copy_from_slice(&((flags | libc::NLM_F_REQUEST) as u16).to_ne_bytes());
        Self(bytes)
    }

    /// Appends a `struct ifinfomsg` for the interface with this index. Zero leaves the interface unspecified.
    pub fn link(mut self, index: u32) -> Self {
        let mut header = [0_u8; LINK_HEADER_BYTES];
        header[4..8].copy_from_slice(&index.to_ne_bytes());
        self.0.extend_from_slice(&header);
        self
    }

    /// Leaves the statistics out of the response about a link.
    pub fn without_statistics(self) -> Self {
        self.attribute(libc::IFLA_EXT_MASK, &libc::RTEXT_FILTER_SKIP_STATS.to_ne_bytes())
    }

    /// Appends a `struct ifaddrmsg` that matches every address.
    pub fn all_addresses(mut self) -> Self {
        self.0.extend_from_slice(&[0; 8]);
        self
    }

    /// Appends a `struct rtmsg` that requests the route to `address`.
    pub fn route_to(mut self, address: IpAddr) -> Self {
        let (family, octets) = match address {
            IpAddr::V4(v4) => (libc::AF_INET, v4.octets().to_vec()),
            IpAddr::V6(v6) => (libc::AF_INET6, v6.octets().to_vec()),
        };
        self.0.extend_from_slice(&[family as u8, octets.len() as u8 * 8]);
        self.0.extend_from_slice(&[0; 10]);
        self.attribute(libc::RTA_DST, &octets)
    }

    /// Appends a `struct inet_diag_req_v2` that matches the UDP sockets of `family` on `port`.
    pub fn udp_sockets(mut self, family: u8, port: u16) -> Self {
        self.0.extend_from_slice(&[family, libc::IPPROTO_UDP as u8, 0, 0]);
        self.0.extend_from_slice(&u32::MAX.to_ne_bytes()); // in every state
        self.0.extend_from_slice(&port.to_be_bytes());
        self.0.extend_from_slice(&[0; 46]); // any peer, address, interface and cookie
        self
    }

    /// Appends a `struct inet_diag_req_v2` that names the TCP socket with these ends. An IPv4 query also finds an IPv6
    /// socket with mapped addresses.
    pub fn tcp_socket(mut self, local: SocketAddr, remote: SocketAddr) -> Self {
        let family = if local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        self.0.extend_from_slice(&[family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
        self.0.extend_from_slice(&u32::MAX.to_ne_bytes()); // in every state
        self.0.extend([local, remote].iter().flat_map(|end| end.port().to_be_bytes()));
        for end in [local, remote] {
            match end.ip().to_canonical() {
                IpAddr::V4(v4) => self.0.extend(v4.octets().into_iter().chain([0; 12])),
                IpAddr::V6(v6) => self.0.extend(v6.octets()),
            }
        }
        // The query also finds a socket that is bound to no interface.
        let interface = match local {
            SocketAddr::V6(local) if local.scope_id() != 0 => local.scope_id(),
            _ => LOOPBACK_INDEX,
        };
        self.0.extend_from_slice(&interface.to_ne_bytes());
        self.0.extend_from_slice(&[0xff; 8]); // any cookie
        self
    }

    /// Appends a `struct genlmsghdr` for version 1 of a generic netlink command.
    pub fn command(mut self, command: u8) -> Self {
        self.0.extend_from_slice(&[command, 1, 0, 0]);
        self
    }

    pub fn attribute(mut self, kind: u16, content: &[u8]) -> Self {
        let length = (ATTRIBUTE_HEADER_BYTES + content.len()) as u16; // contents are short names and integers
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(content);
        self.0.resize(self.0.len().next_multiple_of(ALIGNMENT), 0);
        self
    }

    /// Appends a nested attribute that contains the attributes added by `inside`.
    pub fn nested(mut self, kind: u16, inside: impl FnOnce(Self) -> Self) -> Self {
        let start = self.0.len();
        self = inside(self.attribute(kind | libc::NLA_F_NESTED as u16, &[]));
        let length = (self.0.len() - start) as u16;
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self
    }

    fn finish(mut self, sequence: u32) -> Vec<u8> {
        let length = self.0.len() as u32;
        self.0[0..4].copy_from_slice(&length.to_ne_bytes());
        self.0[8..12].copy_from_slice(&sequence.to_ne_bytes());
        self.0
    }
}

/// Opens a netlink socket that is subscribed to `groups`.
pub(super) fn open(groups: i32, flags: SocketFlags) -> io::Result<OwnedFd> {
    // Protocol zero is NETLINK_ROUTE.
    let fd = socket(None, flags)?;
    rustix::net::bind(&fd, &SocketAddrNetlink::new(0, groups as u32))?;
    Ok(fd)
}

fn socket(protocol: Option<Protocol>, flags: SocketFlags) -> io::Result<OwnedFd> {
    let flags = flags | SocketFlags::CLOEXEC;
    Ok(rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?)
}

/// Sends a request and calls `each` for every message in the response. A kernel error becomes an [`io::Error`].
pub(super) fn query(request: Request, each: impl FnMut(Message<'_>)) -> io::Result<()> {
    exchange(None, request, each).map_err(|refusal| refusal.error)
}

/// Like [`query`], but for socket diagnostics (`NETLINK_SOCK_DIAG`).
pub(super) fn query_sockets(request: Request, each: impl FnMut(Message<'_>)) -> io::Result<()> {
    exchange(Some(SOCK_DIAG), request, each).map_err(|refusal| refusal.error)
}

/// Sends a generic netlink request, and calls `each` with the type and content of every attribute in the response.
pub(super) fn query_generic(request: Request, mut each: impl FnMut(u16, &[u8])) -> io::Result<()> {
    let read = |message: Message<'_>| {
        attributes(message.body.get(4..).unwrap_or_default()).for_each(|(kind, content)| each(kind, content));
    };
    exchange(Some(GENERIC), request, read).map_err(|refusal| refusal.error)
}

/// Sends a request that modifies state. An error includes the kernel's explanation.
pub(super) fn change(request: Request) -> Result<(), Refusal> {
    exchange(None, request, |_| {})
}

fn exchange(protocol: Option<Protocol>, request: Request, mut each: impl FnMut(Message<'_>)) -> Result<(), Refusal> {
    const SEQUENCE: u32 = 1; // each socket sends one request
    let fd = socket(protocol, SocketFlags::empty())?;
    sockopt::set_socket_timeout(&fd, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    // With these options, errors omit the copy of the request and include the kernel's explanation.
    let turn_on = |option| set_int(fd.as_fd(), libc::SOL_NETLINK, option, 1).is_ok();
    let has_causes = turn_on(libc::NETLINK_CAP_ACK) && turn_on(libc::NETLINK_EXT_ACK);
    let request = request.finish(SEQUENCE);
    rustix::net::send(&fd, &request, SendFlags::empty())?;
    let is_dump = u16_at(&request, 6).is_some_and(|flags| flags & libc::NLM_F_DUMP as u16 == libc::NLM_F_DUMP as u16);
    let wants_ack = u16_at(&request, 6).is_some_and(|flags| flags & libc::NLM_F_ACK as u16 != 0);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let (received, _) = rustix::net::recv(&fd, &mut buffer[..], RecvFlags::empty())?;
        for message in messages(&buffer[..received]) {
            match i32::from(message.kind) {
                libc::NLMSG_DONE => return Ok(()),
                libc::NLMSG_ERROR => {
                    let code = u32_at(message.body, 0).map_or(-libc::EBADMSG, |code| code as i32);
                    if code == 0 {
                        return Ok(());
                    }
                    let cause = cause(message.body).filter(|_| has_causes);
                    return Err(Refusal { error: io::Error::from_raw_os_error(-code), cause });
                }
                _ => each(message),
            }
        }
        if !is_dump && !wants_ack {
            return Ok(());
        }
    }
}

/// Extracts the kernel's explanation from the body of an error message.
fn cause(error: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(find(error.get(ERROR_HEADER_BYTES..)?, NLMSGERR_ATTR_MSG)?);
    let text = text.trim_matches(|c: char| c == '\0' || c.is_whitespace() || c == '.');
    (!text.is_empty()).then(|| text.replace('\n', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_round_trip() {
        let request = Request::new(7, libc::NLM_F_ACK)
            .link(3)
            .attribute(1, b"abcde")
            .nested(43, |r| r.attribute(1, &(-1_i32).to_ne_bytes()).attribute(3, &4_u32.to_ne_bytes()));
        let bytes = request.finish(9);
        let found: Vec<_> = messages(&bytes).collect();
        assert_eq!((found.len(), found[0].kind), (1, 7));
        assert_eq!(u32_at(found[0].body, 4), Some(3));
        let outer: Vec<_> = attributes(&found[0].body[16..]).collect();
        assert_eq!(outer[0], (1, &b"abcde"[..]));
        assert_eq!(outer[1].0, 43);
        let inner: Vec<_> = attributes(outer[1].1).map(|(kind, content)| (kind, u32_at(content, 0))).collect();
        assert_eq!(inner, [(1, Some(u32::MAX)), (3, Some(4))]);
    }

    #[test]
    fn cause_is_parsed_from_the_extended_ack() {
        let body = |text: &[u8]| {
            let attributes = Request(Vec::new()).attribute(2, &[0; 4]).attribute(NLMSGERR_ATTR_MSG, text).0;
            [&(-34_i32).to_ne_bytes()[..], &[0; MESSAGE_HEADER_BYTES], &attributes].concat()
        };
        assert_eq!(
            cause(&body(b"Peer MTU is too large to set XDP\0")).as_deref(),
            Some("Peer MTU is too large to set XDP")
        );
        assert_eq!(cause(&body(b"two\nlines.\0")).as_deref(), Some("two lines"));
        assert_eq!((cause(&body(b"\0")), cause(&[0; 4])), (None, None));
    }

    #[test]
    fn errors_include_the_kernels_message() {
        const RTM_GETNSID: u16 = 90;
        let mut of_no_namespace = Request::new(RTM_GETNSID, libc::NLM_F_ACK);
        of_no_namespace.0.extend([0; 4]);
        let refusal = change(of_no_namespace).unwrap_err();
        assert_eq!(refusal.error.raw_os_error(), Some(libc::EINVAL));
        assert_eq!(refusal.to_string(), "Peer netns reference is missing: EINVAL (Invalid argument)");
    }

    #[test]
    fn a_truncated_response_yields_only_complete_items() {
        let one = Request::new(7, 0).link(3).attribute(1, b"abcde").finish(1);
        let both = [one.as_slice(), &one].concat();
        for length in 0..both.len() {
            let expected = length / one.len();
            assert_eq!(messages(&both[..length]).count(), expected, "cut at {length}");
        }
        let bytes = &one[MESSAGE_HEADER_BYTES + 16..];
        // The padding after the last attribute is optional.
        for length in 0..bytes.len() {
            assert_eq!(attributes(&bytes[..length]).count(), usize::from(length >= 9), "cut at {length}");
        }
    }

    #[test]
    fn invalid_lengths_stop_parsing() {
        for length in [0_u32, 1, 15, 17, u32::MAX] {
            let mut bytes = length.to_ne_bytes().to_vec();
            bytes.resize(16, 0);
            assert_eq!(messages(&bytes).count(), 0, "length {length}");
        }
        for length in [0_u16, 3, 9, u16::MAX] {
            let mut bytes = length.to_ne_bytes().to_vec();
            bytes.resize(8, 0);
            assert_eq!(attributes(&bytes).count(), 0, "length {length}");
        }
    }
}
