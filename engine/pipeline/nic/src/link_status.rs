//! Queries the current state of an interface over netlink, without the ethtool calls of [`Interface`](super::Interface).
//!
//! - **Thread**: control, several times a second.

use std::io;

use super::ethtool::text;
use super::netlink::{self, LINK_HEADER_BYTES, Message, Request, attributes, u32_at};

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
        let name = [name.as_bytes(), &[0]].concat();
        Self::query(Request::new(libc::RTM_GETLINK, 0).link(0).attribute(libc::IFLA_IFNAME, &name))
    }

    pub(super) fn at(index: u32) -> io::Result<Self> {
        Self::query(Request::new(libc::RTM_GETLINK, 0).link(index))
    }

    fn query(request: Request) -> io::Result<Self> {
        let mut found = None;
        netlink::query(request.without_statistics(), |message| found = Self::read(&message))?;
        found.ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))
    }

    pub(super) fn read(message: &Message<'_>) -> Option<Self> {
        let flags = u32_at(message.body, 8)?;
        let all = message.body.get(LINK_HEADER_BYTES..)?;
        let find = |wanted| attributes(all).find(|(kind, _)| *kind == wanted).map(|(_, content)| content);
        Some(Self {
            name: text(find(libc::IFLA_IFNAME)?),
            index: u32_at(message.body, 4)?,
            is_up: flags & libc::IFF_UP as u32 != 0,
            has_carrier: flags & libc::IFF_LOWER_UP as u32 != 0,
            carrier_losses: find(IFLA_CARRIER_DOWN_COUNT).and_then(|count| u32_at(count, 0)).unwrap_or(0),
        })
    }
}
