//! Watches the host's addresses, the links that receive through the interface, and the interface's state.
//!
//!
//! - **Thread**: control, which polls the socket along with its other descriptors.
//! - **In**: rtnetlink notifications. **Out**: events, and the contents of the steering program's maps.
//! - **Overload**: if the kernel drops notifications (ENOBUFS), the watcher reloads the full state.
//! - **Invariant**: after each `poll`, the state reflects everything that the kernel has reported so far.
//!
//! All addresses in the network namespace are tracked, because Linux accepts a packet for any local address on any
//! interface, and a steered port must behave the same way. Loopback addresses are excluded, because the kernel drops
//! external packets sent to them.
//!
//! AF_XDP sockets report no error when their interface is deleted, so this module detects the deletion.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use eventstream_steer::maps::LinkKey;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SocketFlags};

use super::links::Links;
use super::netlink::{self, Message, Request, attributes, messages, u32_at};

/// Size of `struct ifaddrmsg`, which precedes the attributes.
const ADDRESS_HEADER_BYTES: usize = 8;
/// Flags of addresses that may belong to another host, because duplicate address detection is pending or has failed.
/// The kernel sends another notification once the address is usable.
const UNCONFIRMED_FLAGS: u32 = libc::IFA_F_TENTATIVE | libc::IFA_F_DADFAILED;

/// A network change since the last poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetEvent {
    /// An IP address, MAC address or VLAN of the host changed. Call
    /// [`SteerProgram::follow`](super::SteerProgram::follow) to update the maps.
    AddressesChanged,
    /// The interface is down. Its sockets and XDP program remain in place in case it comes back up.
    LinkDown,
    LinkUp,
    /// The interface was removed. Its XDP program is gone, and its sockets will never receive again.
    LinkRemoved,
}

/// Tracks the host's addresses and links through a netlink socket.
pub struct NetWatch {
    socket: OwnedFd,
    interface_index: u32,
    addresses: Addresses,
    pub(super) links: Links,
    pub(super) local_links: LocalLinks,
    buffer: Vec<u8>,
}

/// The MAC addresses and VLANs on which the host accepts packets from the interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LocalLinks {
    /// The interface's MAC address, encoded by [`eventstream_steer::maps::mac`]. `None` if the link is not Ethernet.
    pub mac: Option<u64>,
    pub links: BTreeSet<LinkKey>,
}

/// One of the host's addresses.
///
/// An interface can have the same IPv4 address twice, with different prefix lengths or peers. An IPv6 address is unique
/// per interface, but its peer can change. `prefix_bits` and `peer` are therefore ignored for IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OwnAddress {
    interface_index: u32,
    address: IpAddr,
    prefix_bits: u8,
    /// The other end of a point-to-point link. For other links, this is the address itself.
    peer: IpAddr,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Addresses(BTreeSet<OwnAddress>);

impl NetWatch {
    /// Starts watching. Subscribes to notifications before loading the initial state, so that no change is missed.
    pub fn new(interface_index: u32) -> io::Result<Self> {
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR;
        let socket = netlink::open(groups, SocketFlags::NONBLOCK)?;
        let buffer = vec![0; netlink::BUFFER_BYTES];
        let (addresses, links, local_links) = (Addresses::default(), Links::default(), LocalLinks::default());
        let mut watch = Self { socket, interface_index, addresses, links, local_links, buffer };
        watch.reload()?;
        Ok(watch)
    }

    /// Returns the host's addresses, excluding loopback.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        self.addresses.0.iter().map(|own| own.address).collect()
    }

    /// Returns the host's IPv4 addresses and their subnets' broadcast addresses.
    pub(super) fn local_sources(&self) -> BTreeSet<Ipv4Addr> {
        let mut sources = BTreeSet::new();
        for own in &self.addresses.0 {
            if let (IpAddr::V4(address), IpAddr::V4(peer)) = (own.address, own.peer) {
                sources.insert(address);
                // Longer prefixes have no broadcast address (RFC 3021).
                sources.extend((own.prefix_bits < 31).then(|| peer | Ipv4Addr::from(u32::MAX >> own.prefix_bits)));
            }
        }
        sources
    }

    /// Returns the indices of the interface's members, if it is a bond.
    pub(super) fn members(&self) -> impl Iterator<Item = u32> {
        self.links.members(self.interface_index)
    }

    /// Returns whether the interface accepts the packets of a device, which is itself or an active member.
    pub(super) fn receives_from(&self, device: u32) -> bool {
        device == self.interface_index || self.links.is_active_member(self.interface_index, device)
    }

    /// Processes pending notifications without blocking, and returns the resulting events.
    pub fn poll(&mut self) -> io::Result<Vec<NetEvent>> {
        let addresses = self.addresses.clone();
        let local_links = self.local_links.clone();
        let was_up = self.links.is_up(self.interface_index);
        let (mut is_incomplete, mut has_links) = (false, false);
        loop {
            match rustix::net::recv(&self.socket, &mut self.buffer[..], RecvFlags::empty()) {
                Ok((received, _)) => {
                    for message in messages(&self.buffer[..received]) {
                        self.addresses.apply(&message);
                        has_links |= self.links.apply(&message);
                    }
                }
                // Drain the queue before reloading. Otherwise, old notifications would undo newer changes whose
                // notifications were dropped.
                Err(Errno::AGAIN) if is_incomplete => {
                    self.reload()?;
                    is_incomplete = false;
                }
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => {}
                Err(Errno::NOBUFS) => is_incomplete = true,
                Err(error) => return Err(error.into()),
            }
        }
        if has_links {
            self.update_local_links();
        }
        let mut events = Vec::new();
        if self.addresses != addresses || self.local_links != local_links {
            events.push(NetEvent::AddressesChanged);
        }
        match self.links.is_up(self.interface_index) {
            is_up if is_up == was_up => {}
            Some(true) => events.push(NetEvent::LinkUp),
            Some(false) => events.push(NetEvent::LinkDown),
            None => events.push(NetEvent::LinkRemoved),
        }
        Ok(events)
    }

    /// Reloads all addresses and links from the kernel.
    fn reload(&mut self) -> io::Result<()> {
        let mut addresses = Addresses::default();
        let request = Request::new(libc::RTM_GETADDR, libc::NLM_F_DUMP).all_addresses();
        netlink::query(request, |message| addresses.apply(&message))?;
        self.addresses = addresses;
        self.links = Links::load()?;
        self.update_local_links();
        Ok(())
    }

    fn update_local_links(&mut self) {
        let (mac, links) = (self.links.mac(self.interface_index), self.links.on(self.interface_index));
        self.local_links = LocalLinks { mac, links };
    }
}

impl AsFd for NetWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Addresses {
    fn apply(&mut self, message: &Message<'_>) {
        let Some((own, flags)) = read_address(message) else { return };
        if message.kind == libc::RTM_NEWADDR && flags & UNCONFIRMED_FLAGS == 0 && !own.address.is_loopback() {
            self.0.insert(own);
        } else {
            self.0.remove(&own);
        }
    }
}

/// Returns the index of the interface to which the given address is assigned.
pub(super) fn interface_with(address: IpAddr) -> io::Result<u32> {
    let mut found = None;
    netlink::query(Request::new(libc::RTM_GETADDR, libc::NLM_F_DUMP).all_addresses(), |message| {
        let own = read_address(&message).filter(|(own, _)| own.address == address);
        found = found.or(own.map(|(own, _)| own.interface_index));
    })?;
    found.ok_or_else(|| Errno::ADDRNOTAVAIL.into())
}

/// Parses the address and flags from an address message.
fn read_address(message: &Message<'_>) -> Option<(OwnAddress, u32)> {
    if message.kind != libc::RTM_NEWADDR && message.kind != libc::RTM_DELADDR {
        return None;
    }
    let prefix_bits = *message.body.get(1)?;
    let mut flags = u32::from(*message.body.get(2)?);
    let interface_index = u32_at(message.body, 4)?;
    let (mut local, mut peer) = (None, None);
    for (kind, content) in attributes(message.body.get(ADDRESS_HEADER_BYTES..)?) {
        match kind {
            // On point-to-point links, IFA_ADDRESS is the peer. IFA_LOCAL, if present, is always the local address.
            libc::IFA_LOCAL => local = read_ip(content),
            libc::IFA_ADDRESS => peer = read_ip(content),
            // This attribute has all 32 flag bits. The header holds only eight.
            libc::IFA_FLAGS => flags = u32_at(content, 0)?,
            _ => {}
        }
    }
    let address = local.or(peer)?;
    let own = match address {
        IpAddr::V4(_) => OwnAddress { interface_index, address, prefix_bits, peer: peer.unwrap_or(address) },
        IpAddr::V6(_) => OwnAddress { interface_index, address, prefix_bits: 0, peer: address },
    };
    Some((own, flags))
}

fn read_ip(content: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(content) {
        return Some(IpAddr::from(v4));
    }
    <[u8; 16]>::try_from(content).ok().map(IpAddr::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute(kind: u16, content: &[u8]) -> Vec<u8> {
        let mut bytes = [&(4 + content.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), content].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn address_body(index: u32, attributes: &[Vec<u8>]) -> Vec<u8> {
        with_prefix(24, index, attributes)
    }

    fn with_prefix(prefix_bits: u8, index: u32, attributes: &[Vec<u8>]) -> Vec<u8> {
        [&[2, prefix_bits, 0, 0][..], &index.to_ne_bytes(), &attributes.concat()].concat()
    }

    fn found(addresses: &Addresses) -> Vec<(u32, IpAddr)> {
        addresses.0.iter().map(|own| (own.interface_index, own.address)).collect()
    }

    const NEW: u16 = libc::RTM_NEWADDR;
    const DEL: u16 = libc::RTM_DELADDR;

    #[test]
    fn an_address_on_two_interfaces_stays_until_both_have_lost_it() {
        let mut addresses = Addresses::default();
        let first = address_body(3, &[attribute(libc::IFA_ADDRESS, &[198, 18, 0, 1])]);
        let second = address_body(4, &[attribute(libc::IFA_ADDRESS, &[198, 18, 0, 1])]);
        addresses.apply(&Message { kind: NEW, body: &first });
        addresses.apply(&Message { kind: NEW, body: &second });
        addresses.apply(&Message { kind: DEL, body: &first });
        assert_eq!(addresses.0.len(), 1);
        addresses.apply(&Message { kind: DEL, body: &second });
        assert!(addresses.0.is_empty());
    }

    #[test]
    fn an_address_that_an_interface_has_twice_stays_until_both_are_removed() {
        let local = attribute(libc::IFA_LOCAL, &[10, 0, 0, 1]);
        let with_peer = |peer: u8| vec![attribute(libc::IFA_ADDRESS, &[10, 0, 0, peer]), local.clone()];
        // The addresses differ first by prefix length, then by point-to-point peer.
        for (first, second) in [((24, 1), (32, 1)), ((32, 8), (32, 9))] {
            let [first, second] = [first, second].map(|(bits, peer)| with_prefix(bits, 3, &with_peer(peer)));
            let mut addresses = Addresses::default();
            addresses.apply(&Message { kind: NEW, body: &first });
            addresses.apply(&Message { kind: NEW, body: &second });
            addresses.apply(&Message { kind: DEL, body: &first });
            assert_eq!(found(&addresses), [(3, IpAddr::from([10, 0, 0, 1]))]);
            addresses.apply(&Message { kind: DEL, body: &second });
            assert_eq!(found(&addresses), []);
        }
    }

    #[test]
    fn a_new_peer_does_not_duplicate_an_ipv6_address() {
        let [own, first, second] = ["fd00::1", "fd00::8", "fd00::9"].map(|a| a.parse::<std::net::Ipv6Addr>().unwrap());
        let body = |peer: std::net::Ipv6Addr| {
            let attributes = [attribute(libc::IFA_LOCAL, &own.octets()), attribute(libc::IFA_ADDRESS, &peer.octets())];
            address_body(3, &attributes)
        };
        let mut addresses = Addresses::default();
        addresses.apply(&Message { kind: NEW, body: &body(first) });
        addresses.apply(&Message { kind: NEW, body: &body(second) });
        assert_eq!(found(&addresses), [(3, own.into())]);
        addresses.apply(&Message { kind: DEL, body: &body(second) });
        assert_eq!(found(&addresses), []);
    }

    #[test]
    fn peer_loopback_and_tentative_addresses_are_excluded() {
        let mut addresses = Addresses::default();
        let point_to_point = [attribute(libc::IFA_ADDRESS, &[10, 0, 0, 9]), attribute(libc::IFA_LOCAL, &[10, 0, 0, 1])];
        addresses.apply(&Message { kind: NEW, body: &address_body(3, &point_to_point) });
        let loopback = address_body(1, &[attribute(libc::IFA_LOCAL, &[127, 0, 0, 1])]);
        addresses.apply(&Message { kind: NEW, body: &loopback });
        let v6 = "fd00::1".parse::<std::net::Ipv6Addr>().unwrap();
        let tentative = [
            attribute(libc::IFA_ADDRESS, &v6.octets()),
            attribute(libc::IFA_FLAGS, &libc::IFA_F_TENTATIVE.to_ne_bytes()),
        ];
        addresses.apply(&Message { kind: NEW, body: &address_body(3, &tentative) });
        assert_eq!(found(&addresses), [(3, IpAddr::from([10, 0, 0, 1]))]);
        addresses.apply(&Message { kind: NEW, body: &address_body(3, &tentative[..1]) });
        assert!(found(&addresses).contains(&(3, v6.into())));
    }

    #[test]
    fn truncated_messages_are_ignored() {
        let body = address_body(3, &[attribute(libc::IFA_ADDRESS, &[198, 18, 0, 1])]);
        for length in 0..body.len() {
            let mut addresses = Addresses::default();
            addresses.apply(&Message { kind: NEW, body: &body[..length] });
            assert!(addresses.0.is_empty(), "cut at {length}");
        }
        let odd = address_body(3, &[attribute(libc::IFA_ADDRESS, &[1, 2, 3])]);
        assert_eq!(read_address(&Message { kind: NEW, body: &odd }), None);
    }

    #[test]
    fn the_host_can_be_watched() {
        let mut watch = NetWatch::new(1).unwrap();
        assert!(watch.links.is_up(1).is_some());
        assert!(watch.addresses().iter().all(|address| !address.is_loopback()));
        watch.poll().unwrap();
    }
}
