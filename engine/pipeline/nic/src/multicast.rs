//! Sockets that each receive exactly one multicast channel.
//!
//!
//! - **Thread**: the control thread opens the sockets and later leaves their groups. An ingest agent reads them.
//!
//! A socket that is bound to a group's address receives no unicast. With `IP_MULTICAST_ALL` off, it receives only the
//! groups it has joined itself. The kernel thus filters by group, port, source and interface, after reassembling
//! fragments. Using one membership per socket also stays below `net.ipv4.igmp_max_memberships` and
//! `net.ipv4.igmp_max_msf`.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Weak};

use rustix::net::sockopt;

use super::addresses::interface_with;
use super::error::describe;
use super::link_status::LinkStatus;
use super::netlink::{self, Request, u32_at};
use super::options::Channel;
use super::udp_socket::{UdpSocket, UdpSocketOptions, ignore_other_groups, refusal, set_int, set_option};

/// Size of `struct rtmsg`, which precedes the attributes.
const ROUTE_HEADER_BYTES: usize = 12;

/// Selects the interface on which a group is joined.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JoinOn {
    Named(String),
    /// The interface that has this address.
    Address(IpAddr),
    /// The interface of the route to this group.
    Route(IpAddr),
}

impl JoinOn {
    /// Finds the interface. The error message is meant for the operator.
    pub fn resolve(&self) -> Result<LinkStatus, String> {
        let (found, what) = match self {
            Self::Named(name) => (LinkStatus::named(name), format!("cannot find the interface {name}")),
            Self::Address(address) => {
                (interface_with(*address).and_then(LinkStatus::at), format!("no interface has the address {address}"))
            }
            Self::Route(group) => (
                interface_of_route(*group).and_then(LinkStatus::at),
                "there is no route to the group, and multicast_interface is not set".to_owned(),
            ),
        };
        found.map_err(|error| format!("{what}: {}", describe(&error)))
    }
}

fn interface_of_route(group: IpAddr) -> io::Result<u32> {
    let mut found = None;
    netlink::query(Request::new(libc::RTM_GETROUTE, 0).route_to(group), |message| {
        let all = message.body.get(ROUTE_HEADER_BYTES..).unwrap_or_default();
        found = netlink::find(all, libc::RTA_OIF).and_then(|index| u32_at(index, 0));
    })?;
    found.ok_or_else(|| io::Error::from_raw_os_error(libc::ENETUNREACH))
}

/// Lets the control thread change the options of a socket that an agent owns. It does not keep the socket open.
#[derive(Clone, Debug)]
pub struct SocketHandle(Weak<OwnedFd>);

impl SocketHandle {
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// Returns the socket's descriptor, if it is still open.
    pub fn upgrade(&self) -> Option<Arc<OwnedFd>> {
        self.0.upgrade()
    }

    pub(super) fn share_port(&self, is_shared: bool) {
        if let Some(fd) = self.0.upgrade() {
            // Cannot fail on a socket. If it did, the bind that follows would report the port as taken.
            let _ = sockopt::set_socket_reuseaddr(&fd, is_shared);
        }
    }
}

/// A channel socket's group membership. Dropping it leaves the group immediately, but datagrams that are already
/// buffered can still be read.
#[derive(Debug)]
pub struct Membership {
    socket: SocketHandle,
    group: IpAddr,
    interface_index: u32,
}

impl Membership {
    pub const fn interface_index(&self) -> u32 {
        self.interface_index
    }

    /// Returns whether the socket is still open. The agent closes a socket that it cannot poll.
    pub fn is_open(&self) -> bool {
        self.socket.is_open()
    }

    /// Stays in the group until the socket is closed, which a successor may prevent.
    pub fn keep(mut self) {
        self.socket = SocketHandle(Weak::new());
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        if let Some(fd) = self.socket.0.upgrade() {
            let request = GroupRequest { interface_index: self.interface_index, addresses: [self.group.into()] };
            // Closing the socket leaves the group too.
            let _ = request.send(fd.as_fd(), level(self.group), libc::MCAST_LEAVE_GROUP);
        }
    }
}

impl UdpSocket {
    pub fn handle(&self) -> SocketHandle {
        SocketHandle(Arc::downgrade(&self.fd))
    }

    /// Leaves a group that a predecessor joined. The queued datagrams can still be read.
    pub fn leave_group(&self, group: IpAddr, interface_index: u32) {
        drop(Membership { socket: self.handle(), group, interface_index });
    }

    /// Opens a channel's socket and joins its group. The error message is meant for the operator.
    ///
    /// `unicast` lists the engine's other sockets on the same port. They allow port sharing only for the duration of
    /// this call, so that no other process can bind the port later.
    pub fn join_channel(
        channel: Channel,
        interface_index: u32,
        options: &UdpSocketOptions,
        unicast: &[SocketHandle],
    ) -> Result<(Self, Membership), String> {
        let Channel { port, group, .. } = channel;
        let options = UdpSocketOptions { address: group, port, reuse_port: false, ..options.clone() };
        let prepare = |fd: BorrowedFd<'_>| {
            sockopt::set_socket_reuseaddr(fd, true)?;
            ignore_other_groups(fd, group.is_ipv6())?;
            if group.is_ipv6() {
                // Unlike IPv4, IPv6 matches a membership by its group alone (inet6_mc_check in net/ipv6/mcast.c).
                set_int(fd, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, interface_index as libc::c_int)?;
            }
            Ok(())
        };
        unicast.iter().for_each(|socket| socket.share_port(true));
        let bound = Self::bind_to(group, &options, prepare);
        unicast.iter().for_each(|socket| socket.share_port(false));
        let socket = bound.map_err(|(step, error)| refusal(group, &options, step, &error))?;
        socket.request_membership(channel, interface_index).map_err(describe_join_error)?;
        let membership = Membership { socket: socket.handle(), group, interface_index };
        Ok((socket, membership))
    }

    /// Like [`join_channel`](Self::join_channel), for a socket that a predecessor opened for the same channel.
    pub fn continue_channel(
        mut self,
        channel: Channel,
        interface_index: u32,
        options: &UdpSocketOptions,
    ) -> Result<(Self, Membership), String> {
        self.reconfigure(options)?;
        match self.request_membership(channel, interface_index) {
            // The kernel reports an existing membership as EADDRINUSE, and an existing source as EADDRNOTAVAIL.
            Err(error) if !matches!(error.raw_os_error(), Some(libc::EADDRINUSE | libc::EADDRNOTAVAIL)) => {
                return Err(describe_join_error(error));
            }
            _ => {}
        }
        let membership = Membership { socket: self.handle(), group: channel.group, interface_index };
        Ok((self, membership))
    }

    fn request_membership(&self, Channel { group, source, .. }: Channel, interface_index: u32) -> io::Result<()> {
        match source {
            None => {
                let request = GroupRequest { interface_index, addresses: [group.into()] };
                request.send(self.as_fd(), level(group), libc::MCAST_JOIN_GROUP)
            }
            Some(source) => {
                let request = GroupRequest { interface_index, addresses: [group.into(), source.into()] };
                request.send(self.as_fd(), level(group), libc::MCAST_JOIN_SOURCE_GROUP)
            }
        }
    }

    /// Makes a socket receive only the groups that it has joined itself. By default, a socket bound to a group's
    /// address also receives that group if any other socket has joined it.
    pub fn ignore_other_groups(&self) -> io::Result<()> {
        ignore_other_groups(self.as_fd(), self.local_address().is_ipv6())
    }
}

fn describe_join_error(error: io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::ENOBUFS) => format!("{}; check net.ipv4.igmp_max_memberships", describe(&error)),
        _ => describe(&error),
    }
}

const fn level(group: IpAddr) -> libc::c_int {
    if group.is_ipv6() { libc::SOL_IPV6 } else { libc::SOL_IP }
}

/// `struct group_req` with one address, or `struct group_source_req` with two (RFC 3678 section 5.1).
#[repr(C)]
struct GroupRequest<const N: usize> {
    interface_index: u32,
    addresses: [SocketAddress; N],
}

impl<const N: usize> GroupRequest<N> {
    fn send(&self, fd: BorrowedFd<'_>, level: libc::c_int, option: libc::c_int) -> io::Result<()> {
        // SAFETY: a request consists of integers and bytes, and contains no pointer.
        unsafe { set_option(fd, level, option, self) }
    }
}

/// `struct sockaddr_storage`.
#[repr(C)]
struct SocketAddress {
    alignment: [libc::sockaddr_storage; 0],
    bytes: [u8; size_of::<libc::sockaddr_storage>()],
}

impl From<IpAddr> for SocketAddress {
    fn from(address: IpAddr) -> Self {
        let mut bytes = [0; _];
        let family = match address {
            IpAddr::V4(v4) => {
                bytes[4..8].copy_from_slice(&v4.octets());
                libc::AF_INET
            }
            IpAddr::V6(v6) => {
                bytes[8..24].copy_from_slice(&v6.octets());
                libc::AF_INET6
            }
        };
        bytes[..2].copy_from_slice(&(family as libc::sa_family_t).to_ne_bytes());
        Self { alignment: [], bytes }
    }
}

/// The multicast groups that the host's interfaces have joined.
///
/// An interface loses its groups when it is unregistered, for example by a move to another namespace. Sockets are not
/// notified, and the interface may return with the same index, so these lists are the only way to detect the loss.
pub struct HostGroups {
    v4: Option<BTreeSet<(u32, IpAddr)>>,
    v6: Option<BTreeSet<(u32, IpAddr)>>,
}

impl HostGroups {
    pub fn read() -> Self {
        let table = |name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}")).ok();
        Self { v4: table("igmp").as_deref().map(parse_igmp), v6: table("igmp6").as_deref().map(parse_igmp6) }
    }

    /// Returns whether a membership is still in effect. Returns `true` if `/proc` cannot be read.
    pub fn has(&self, membership: &Membership) -> bool {
        let groups = if membership.group.is_ipv6() { &self.v6 } else { &self.v4 };
        groups.as_ref().is_none_or(|groups| groups.contains(&(membership.interface_index, membership.group)))
    }
}

/// Parses /proc/net/igmp. Each interface has a line that starts with its index, followed by an indented line per group,
/// in hex and in memory order.
fn parse_igmp(table: &str) -> BTreeSet<(u32, IpAddr)> {
    let mut interface_index = None;
    let group = |line: &str| {
        let first = line.split_ascii_whitespace().next()?;
        if !line.starts_with('\t') {
            interface_index = first.parse().ok();
            return None;
        }
        Some((interface_index?, Ipv4Addr::from(u32::from_str_radix(first, 16).ok()?.to_ne_bytes()).into()))
    };
    table.lines().filter_map(group).collect()
}

/// Parses /proc/net/igmp6. Each line has an interface's index, its name, and a group in hex.
fn parse_igmp6(table: &str) -> BTreeSet<(u32, IpAddr)> {
    let group = |line: &str| {
        let mut columns = line.split_ascii_whitespace();
        let interface_index = columns.next()?.parse().ok()?;
        Some((interface_index, Ipv6Addr::from_bits(u128::from_str_radix(columns.nth(1)?, 16).ok()?).into()))
    };
    table.lines().filter_map(group).collect()
}
