//! Multicast memberships that are not tied to a receiving socket. This type is kept for API compatibility, and the
//! engine itself uses [`super::multicast`].
//!
//!
//! - **Thread**: the thread that opens the listeners, then a control thread.
//! - **Invariant**: the groups stay joined until the [`Memberships`] is dropped.
//!
//! A membership makes routers and switches forward a group's datagrams to the interface, regardless of which socket
//! receives them. The memberships are therefore held by dedicated sockets that receive nothing. Several may be needed,
//! because the kernel allows about 20 groups per socket (`net.ipv4.igmp_max_memberships`).

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::error::describe;

/// Holds the multicast group memberships of one interface.
#[derive(Debug, Default)]
pub struct Memberships {
    groups: Vec<IpAddr>,
    sockets: Vec<OwnedFd>,
}

impl Memberships {
    /// Joins the groups on an interface. The error message names the group that failed.
    pub fn join(groups: &[IpAddr], interface_index: u32) -> Result<Self, String> {
        let mut memberships = Self { groups: groups.to_vec(), sockets: Vec::new() };
        memberships.join_again(interface_index)?;
        Ok(memberships)
    }

    /// Rejoins the groups on a replacement interface. The memberships were lost when the old interface was removed.
    pub fn join_again(&mut self, interface_index: u32) -> Result<(), String> {
        let mut sockets = Vec::new();
        for family in [AddressFamily::INET, AddressFamily::INET6] {
            let of_family = |group: &&IpAddr| group.is_ipv6() == (family == AddressFamily::INET6);
            let mut last = None;
            for group in self.groups.iter().filter(of_family) {
                join_one(*group, family, interface_index, &mut last, &mut sockets)
                    .map_err(|error| format!("cannot join multicast group {group}: {}", reason(group, &error)))?;
            }
            sockets.extend(last);
        }
        self.sockets = sockets;
        Ok(())
    }
}

/// Joins a group on the last socket, or on a new socket if the last one is at its limit.
fn join_one(
    group: IpAddr,
    family: AddressFamily,
    interface_index: u32,
    last: &mut Option<OwnedFd>,
    full: &mut Vec<OwnedFd>,
) -> io::Result<()> {
    if let Some(socket) = &*last {
        match add(socket, group, interface_index) {
            Err(Errno::NOBUFS | Errno::NOMEM) => full.extend(last.take()),
            joined => return Ok(joined?),
        }
    }
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    add(&socket, group, interface_index)?;
    *last = Some(socket);
    Ok(())
}

fn add(socket: &OwnedFd, group: IpAddr, interface_index: u32) -> rustix::io::Result<()> {
    match group {
        IpAddr::V4(group) => {
            sockopt::set_ip_add_membership_with_ifindex(socket, &group, &Ipv4Addr::UNSPECIFIED, interface_index)
        }
        IpAddr::V6(group) => sockopt::set_ipv6_add_membership(socket, &group, interface_index),
    }
}

fn reason(group: &IpAddr, error: &io::Error) -> String {
    let is_forbidden = group.is_ipv4() && error.raw_os_error() == Some(Errno::NOBUFS.raw_os_error());
    let limit = if is_forbidden { "; net.ipv4.igmp_max_memberships does not allow any memberships" } else { "" };
    format!("{}{limit}", describe(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: u32 = 1;

    /// Returns whether `group` is listed in /proc/thread-self/net/igmp, which prints addresses as hex in memory order.
    fn joined(group: &Ipv4Addr) -> bool {
        let igmp = std::fs::read_to_string("/proc/thread-self/net/igmp").unwrap();
        let number = format!("{:08X}", u32::from_ne_bytes(group.octets()));
        igmp.lines().any(|line| line.trim_start().starts_with(&number))
    }

    #[test]
    fn more_groups_are_joined_than_one_socket_may_have() {
        let limit = std::fs::read_to_string("/proc/sys/net/ipv4/igmp_max_memberships").unwrap();
        let count = 2 * limit.trim().parse::<u8>().unwrap_or(100).min(100) + 1;
        let v4: Vec<Ipv4Addr> = (1..=count).map(|last| Ipv4Addr::new(239, 255, 77, last)).collect();
        let mut groups: Vec<IpAddr> = v4.iter().copied().map(IpAddr::V4).collect();
        if std::path::Path::new("/proc/net/if_inet6").exists() {
            groups.push("ff02::7777".parse().unwrap());
        }
        let mut memberships = Memberships::join(&groups, LOOPBACK).unwrap();
        assert!(v4.iter().all(joined));
        memberships.join_again(LOOPBACK).unwrap();
        assert!(v4.iter().all(joined));
        drop(memberships);
        assert!(!v4.iter().any(joined));
    }

    #[test]
    fn error_names_an_invalid_group() {
        let error = Memberships::join(&["192.0.2.1".parse().unwrap()], LOOPBACK).unwrap_err();
        assert!(error.starts_with("cannot join multicast group 192.0.2.1: EINVAL"), "{error}");
    }
}
