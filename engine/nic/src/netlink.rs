//! rtnetlink: the few requests the control plane makes, and a reader for what the kernel answers.
//!
//! - **Thread**: control. **In**: requests. **Out**: messages and attributes as borrowed slices.
//! - **Overload**: the kernel drops notifications that do not fit the socket's buffer and says so (ENOBUFS);
//!   [`super::NetWatch`] then asks for everything again.
//! - **Invariant**: every length is checked against what was received before anything is read; a reader stops at the
//!   first length that does not fit.
//!
//! Integers are in host order, lengths include their header, everything starts at a multiple of four.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};

use super::error::describe;

const ALIGNMENT: usize = 4;
const MESSAGE_HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
/// The kernel's bits in an attribute's type: nested, and network byte order.
const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff;
/// Larger than any part of a dump (the kernel allocates at most 32 KiB) and any single link without statistics.
pub(super) const BUFFER_BYTES: usize = 64 << 10;
/// The kernel answers before `send` returns; this only keeps a surprise from hanging the start.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Bytes before the attributes of an error: its code and the header of the request it is about.
const ERROR_HEADER_BYTES: usize = 4 + MESSAGE_HEADER_BYTES;
/// The words of whoever refused a request, an attribute of an error (linux/netlink.h).
const NLMSGERR_ATTR_MSG: u16 = 1;

/// Why the kernel refused a request.
#[derive(Debug)]
pub(super) struct Refusal {
    pub error: io::Error,
    /// In the words of the driver or subsystem, if it said any.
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

/// One message as it was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message<'a> {
    pub kind: u16,
    pub body: &'a [u8],
}

/// The messages in a received datagram, up to the first whose length does not fit.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = u32_at(bytes, 0)? as usize;
        let body = bytes.get(MESSAGE_HEADER_BYTES..length)?;
        let kind = u16_at(bytes, 4)?;
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some(Message { kind, body })
    })
}

/// Type and content of the attributes in `bytes`, up to the first whose length does not fit.
pub(super) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16_at(bytes, 0)?);
        let content = bytes.get(ATTRIBUTE_HEADER_BYTES..length)?;
        let kind = u16_at(bytes, 2)? & ATTRIBUTE_TYPE_MASK;
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some((kind, content))
    })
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

    /// `struct ifinfomsg` of an interface, or of none.
    pub fn link(mut self, index: u32) -> Self {
        let mut header = [0_u8; 16];
        header[4..8].copy_from_slice(&index.to_ne_bytes());
        self.0.extend_from_slice(&header);
        self
    }

    /// `struct ifaddrmsg` that matches every address.
    pub fn all_addresses(mut self) -> Self {
        self.0.extend_from_slice(&[0; 8]);
        self
    }

    /// `struct rtmsg` that asks for the route to an address.
    pub fn route_to(mut self, address: IpAddr) -> Self {
        let (family, octets) = match address {
            IpAddr::V4(v4) => (libc::AF_INET, v4.octets().to_vec()),
            IpAddr::V6(v6) => (libc::AF_INET6, v6.octets().to_vec()),
        };
        self.0.extend_from_slice(&[family as u8, octets.len() as u8 * 8]);
        self.0.extend_from_slice(&[0; 10]);
        self.attribute(libc::RTA_DST, &octets)
    }

    /// `struct inet_diag_req_v2` that matches the UDP sockets of a family on a port.
    pub fn udp_sockets(mut self, family: u8, port: u16) -> Self {
        self.0.extend_from_slice(&[family, libc::IPPROTO_UDP as u8, 0, 0]);
        self.0.extend_from_slice(&u32::MAX.to_ne_bytes()); // in every state
        self.0.extend_from_slice(&port.to_be_bytes());
        self.0.extend_from_slice(&[0; 46]); // any peer, address, interface and cookie
        self
    }

    pub fn attribute(mut self, kind: u16, content: &[u8]) -> Self {
        let length = (ATTRIBUTE_HEADER_BYTES + content.len()) as u16; // only ever names and integers
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(content);
        self.0.resize(self.0.len().next_multiple_of(ALIGNMENT), 0);
        self
    }

    /// An attribute that holds the attributes `inside` adds.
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

/// Opens a netlink socket that is told about `groups`.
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

/// Sends one request and hands over each message of the answer. A kernel error becomes an [`io::Error`].
pub(super) fn ask(request: Request, each: impl FnMut(Message<'_>)) -> io::Result<()> {
    exchange(None, request, each).map_err(|refusal| refusal.error)
}

/// The same for what the kernel says of sockets.
pub(super) fn ask_of_sockets(request: Request, each: impl FnMut(Message<'_>)) -> io::Result<()> {
    exchange(Some(SOCK_DIAG), request, each).map_err(|refusal| refusal.error)
}

/// Sends a request that changes something. On failure it answers with the kernel's cause, too.
pub(super) fn change(request: Request) -> Result<(), Refusal> {
    exchange(None, request, |_| {})
}

fn exchange(protocol: Option<Protocol>, request: Request, mut each: impl FnMut(Message<'_>)) -> Result<(), Refusal> {
    const SEQUENCE: u32 = 1; // one request a socket
    let fd = socket(protocol, SocketFlags::empty())?;
    sockopt::set_socket_timeout(&fd, Timeout::Recv, Some(ANSWER_TIMEOUT))?;
    // Errors then have no copy of the request in them, and where the kernel has words for them, those.
    let has_causes = [libc::NETLINK_CAP_ACK, libc::NETLINK_EXT_ACK].iter().all(|option| turn_on(&fd, *option));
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

/// The kernel's words in the body of an error.
fn cause(error: &[u8]) -> Option<String> {
    let (_, text) = attributes(error.get(ERROR_HEADER_BYTES..)?).find(|(kind, _)| *kind == NLMSGERR_ATTR_MSG)?;
    let text = String::from_utf8_lossy(text);
    let text = text.trim_matches(|c: char| c == '\0' || c.is_whitespace() || c == '.');
    (!text.is_empty()).then(|| text.replace('\n', " "))
}

/// Whether the kernel has the socket option.
fn turn_on(socket: &OwnedFd, option: libc::c_int) -> bool {
    let on: libc::c_int = 1;
    let bytes = size_of_val(&on) as libc::socklen_t;
    let value = std::ptr::from_ref(&on).cast();
    // SAFETY: the kernel reads `bytes`, the size of `on`, from a pointer to it.
    unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_NETLINK, option, value, bytes) == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_reads_back() {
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
    fn an_errors_words_are_its_cause() {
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
    fn the_kernel_says_why_it_refuses() {
        const RTM_GETNSID: u16 = 90;
        let mut of_no_namespace = Request::new(RTM_GETNSID, libc::NLM_F_ACK);
        of_no_namespace.0.extend([0; 4]);
        let refusal = change(of_no_namespace).unwrap_err();
        assert_eq!(refusal.error.raw_os_error(), Some(libc::EINVAL));
        assert_eq!(refusal.to_string(), "Peer netns reference is missing: EINVAL (Invalid argument)");
    }

    #[test]
    fn a_cut_answer_reads_as_less() {
        let one = Request::new(7, 0).link(3).attribute(1, b"abcde").finish(1);
        let both = [one.as_slice(), &one].concat();
        for length in 0..both.len() {
            let expected = length / one.len();
            assert_eq!(messages(&both[..length]).count(), expected, "cut at {length}");
        }
        let bytes = &one[MESSAGE_HEADER_BYTES + 16..];
        // The padding behind the last attribute is not part of it.
        for length in 0..bytes.len() {
            assert_eq!(attributes(&bytes[..length]).count(), usize::from(length >= 9), "cut at {length}");
        }
    }

    #[test]
    fn lengths_that_lie_end_the_reading() {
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
