//! Queries the current state of an interface over netlink, without the ethtool calls of [`Interface`](super::Interface).
//!
//! - **Thread**: control, several times a second.

use std::io;

use super::ethtool::text;
use super::netlink::{self, LINK_HEADER_BYTES, Request, u16_at, u32_at};

/// From linux/if_link.h.
const IFLA_CARRIER_DOWN_COUNT: u16 = 48;

/// The state of an interface at the time of the query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    pub name: String,
    pub index: u32,
    /// Whether the interface is administratively up.
    pub is_up: bool,
    pub has_carrier: bool,
    /// Number of times the interface has lost its carrier. Used to detect a carrier loss between two queries.
    pub carrier_losses: u32,
}

impl LinkStatus {
    /// Queries an interface by name. Fails with `ENODEV` if there is no such interface.
    pub fn named(name: &str) -> io::Result<Self> {
        LinkMessage::named(name)?.status()
    }

    pub(super) fn at(index: u32) -> io::Result<Self> {
        LinkMessage::at(index)?.status()
    }
}

/// The kernel's description of an interface: a `struct ifinfomsg`, followed by attributes.
#[derive(Default)]
pub(super) struct LinkMessage(Vec<u8>);

impl LinkMessage {
    pub fn named(name: &str) -> io::Result<Self> {
        let name = [name.as_bytes(), &[0]].concat();
        Self::query(Request::new(libc::RTM_GETLINK, 0).link(0).attribute(libc::IFLA_IFNAME, &name).without_statistics())
    }

    pub fn at(index: u32) -> io::Result<Self> {
        Self::query(Request::new(libc::RTM_GETLINK, 0).link(index).without_statistics())
    }

    pub fn query(request: Request) -> io::Result<Self> {
        let mut body = Vec::new();
        netlink::query(request, |message| body = message.body.to_vec())?;
        Ok(Self(body))
    }

    pub fn attribute(&self, kind: u16) -> Option<&[u8]> {
        netlink::find(self.0.get(LINK_HEADER_BYTES..)?, kind)
    }

    pub fn number(&self, kind: u16) -> Option<u32> {
        u32_at(self.attribute(kind)?, 0)
    }

    pub fn name(&self) -> Option<String> {
        self.attribute(libc::IFLA_IFNAME).map(text)
    }

    pub fn has_flag(&self, flag: libc::c_int) -> bool {
        u32_at(&self.0, 8).is_some_and(|flags| flags & flag as u32 != 0)
    }

    pub fn is_loopback(&self) -> bool {
        u16_at(&self.0, 2) == Some(libc::ARPHRD_LOOPBACK)
    }

    pub fn status(&self) -> io::Result<LinkStatus> {
        let (name, index) = self.name().zip(u32_at(&self.0, 4)).ok_or(rustix::io::Errno::NODEV)?;
        Ok(LinkStatus {
            name,
            index,
            is_up: self.has_flag(libc::IFF_UP),
            has_carrier: self.has_flag(libc::IFF_LOWER_UP),
            carrier_losses: self.number(IFLA_CARRIER_DOWN_COUNT).unwrap_or(0),
        })
    }
}
