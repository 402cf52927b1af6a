//! Queries the properties of a network interface that are needed to steer its packets.
//!
//!
//! - **Thread**: control, at startup. **In**: an interface name. **Out**: an [`Interface`].
//!
//! The queries use netlink and ethtool, which see the caller's network namespace. sysfs shows the namespace in which it
//! was mounted.

use std::io;
use std::path::Path;

use super::device::{Device, Interrupt, seen_from_above};
use super::ethtool::{self, text};
use super::link_status::{LinkMessage, LinkStatus};
use super::links::Links;
use super::netlink::{self, LINK_HEADER_BYTES, Request, attributes, u32_at};
use super::options::Mode;
use super::profile::{Lower, Profile, kernel_release, pretended_driver};

// Nested in IFLA_XDP (linux/if_link.h).
const IFLA_XDP_DRV_PROG_ID: u16 = 5;
const IFLA_XDP_SKB_PROG_ID: u16 = 6;
const IFLA_XDP_HW_PROG_ID: u16 = 7;

/// The hook to which an XDP program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    Native,
    Generic,
    Hardware,
}

impl Hook {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Generic => "generic",
            Self::Hardware => "hardware",
        }
    }
}

/// A program that is attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attached {
    pub hook: Hook,
    pub program_id: u32,
}

/// A snapshot of a network interface's properties.
#[derive(Clone, Debug)]
pub struct Interface {
    pub name: String,
    pub index: u32,
    pub mtu: u32,
    pub is_up: bool,
    /// The driver name from ethtool, or empty if the driver does not report one.
    pub driver: String,
    /// The driver's version. Most in-tree drivers report the kernel's release.
    pub(super) version: String,
    pub(crate) profile: &'static Profile,
    /// Number of receive queues in use.
    pub queue_count: u32,
    /// The device's NUMA node. `None` on single-node machines and for virtual devices.
    pub numa_node: Option<u32>,
    pub attached: Vec<Attached>,
    /// The device's bus address, if the driver reports one.
    bus: String,
    pub(super) is_loopback: bool,
    pub(super) has_carrier: bool,
    /// See [`LinkStatus::carrier_losses`].
    pub(super) carrier_losses: u32,
    /// Number of descriptors in each hardware ring, or 0 if the driver does not report it.
    pub(super) ring_descriptors: u32,
}

impl Interface {
    /// Returns the names of all interfaces in this network namespace.
    pub fn names() -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let request = Request::new(libc::RTM_GETLINK, libc::NLM_F_DUMP).link(0).without_statistics();
        netlink::query(request, |message| {
            let body = message.body.get(LINK_HEADER_BYTES..).unwrap_or_default();
            names.extend(netlink::find(body, libc::IFLA_IFNAME).map(text));
        })?;
        Ok(names)
    }

    /// Returns the interrupts of the device or of its virtual function, sorted by number.
    pub fn interrupts(&self) -> Vec<Interrupt> {
        if let Some(function) = self.virtual_function() {
            return seen_from_above(function.interrupts(), self.queue_count);
        }
        let names = self.profile.interrupt_names;
        self.device().map_or_else(Vec::new, |device| device.nic_interrupts(&self.name, names, self.queue_count))
    }

    pub(super) fn device(&self) -> Option<Device> {
        Device::of(Path::new("/"), &self.name, &self.bus)
    }

    /// Returns the device that receives most of a synthetic NIC's packets, while there is one.
    pub fn virtual_function(&self) -> Option<Self> {
        let links = (self.profile.lower == Lower::VirtualFunction).then(Links::load)?.ok()?;
        Self::at(links.members(self.index).next()?).ok()
    }

    /// Returns the delay of receive interrupts in microseconds, and whether the driver adapts it to the load.
    pub fn moderation(&self) -> Option<(u32, bool)> {
        ethtool::Driver::of(&self.name).ok()?.moderation()
    }

    /// Returns the number of descriptors in each queue's hardware ring, all of which need a frame in zero-copy mode.
    /// Returns 0 if the driver does not report it, or has no such mode.
    pub fn hardware_ring(&self) -> u32 {
        if self.supports(Mode::NativeZerocopy) == Some(false) { 0 } else { self.ring_descriptors }
    }

    /// Returns the members of a bond, if the program can run on them. Any other interface has none.
    pub fn members(&self) -> io::Result<Vec<Self>> {
        if self.profile.lower != Lower::Members {
            return Ok(Vec::new());
        }
        let links = Links::load()?;
        let members = links.members(self.index).filter(|_| links.reports_active_members(self.index));
        // A member that cannot be queried has just been removed.
        Ok(members.flat_map(Self::at).collect())
    }

    /// Returns whether a switch sees the bond's members as separate ports, and so sends multicast to all of them.
    pub(super) fn has_independent_members(&self) -> bool {
        !Links::load().is_ok_and(|links| links.is_aggregate(self.index))
    }

    pub(super) fn at(index: u32) -> io::Result<Self> {
        Self::of(&LinkMessage::at(index)?)
    }

    pub fn named(name: &str) -> io::Result<Self> {
        Self::of(&LinkMessage::named(name)?)
    }

    fn of(link: &LinkMessage) -> io::Result<Self> {
        // The caller may have used an alternative name, which sysfs and the NAPI threads do not have.
        let LinkStatus { name, index, is_up, has_carrier, carrier_losses } = link.status()?;
        let ethtool = ethtool::Driver::of(&name)?;
        let [driver, version, bus] = ethtool.information();
        let driver = pretended_driver().unwrap_or(driver);
        let mut interface = Self {
            index,
            mtu: link.number(libc::IFLA_MTU).unwrap_or(0),
            is_up,
            profile: Profile::of(&driver, &version, &kernel_release()),
            // Netlink has only the number of allocated queues.
            queue_count: ethtool.queue_count().or(link.number(libc::IFLA_NUM_RX_QUEUES)).unwrap_or(1),
            numa_node: None,
            attached: read_attached(link.attribute(libc::IFLA_XDP).unwrap_or_default()),
            is_loopback: link.is_loopback(),
            has_carrier,
            carrier_losses,
            ring_descriptors: ethtool.ring().map_or(0, |(descriptors, _)| descriptors),
            name,
            driver,
            version,
            bus,
        };
        let function_node = interface.virtual_function().and_then(|function| function.numa_node);
        interface.numa_node = function_node.or_else(|| interface.device()?.numa_node());
        Ok(interface)
    }

    /// Returns whether packets arrive on the queues of other devices, such as a bond's members or the virtual function
    /// behind a synthetic NIC. An AF_XDP socket only receives from the queue that it is bound to.
    pub(crate) fn receives_through_others(&self) -> bool {
        matches!(self.profile.lower, Lower::Members | Lower::VirtualFunction)
    }

    /// Returns whether the interface is a software device, such as veth or a bond.
    pub fn is_virtual(&self) -> bool {
        matches!(self.bus.as_str(), "" | "N/A" | "tun" | "tap")
    }

    /// Returns whether a program may see several datagrams as one packet. Generic XDP turns off the device's own GRO,
    /// but not that of the devices below it, nor a local sender's GSO. A tap passes GSO packets to either hook.
    pub(super) fn may_receive_coalesced(&self, hook: Hook) -> bool {
        if self.driver == "tun" {
            return Links::load().ok().is_none_or(|links| links.is_gso_tap(self.index));
        }
        let is_software = self.is_virtual() || self.has_partial_checksums() || self.receives_through_others();
        hook == Hook::Generic && is_software
    }

    /// Returns whether most packets may arrive with a partial UDP checksum. Local senders leave the checksum for a real
    /// NIC to complete.
    pub(crate) fn has_partial_checksums(&self) -> bool {
        self.is_loopback || self.profile.has_partial_checksums
    }
}

fn read_attached(xdp: &[u8]) -> Vec<Attached> {
    let hook = |kind| match kind {
        IFLA_XDP_DRV_PROG_ID => Some(Hook::Native),
        IFLA_XDP_SKB_PROG_ID => Some(Hook::Generic),
        IFLA_XDP_HW_PROG_ID => Some(Hook::Hardware),
        _ => None,
    };
    attributes(xdp)
        .filter_map(|(kind, content)| Some(Attached { hook: hook(kind)?, program_id: u32_at(content, 0)? }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_found_and_invalid_names_are_not() {
        let loopback = Interface::named("lo").unwrap();
        assert_eq!((loopback.index, loopback.queue_count), (1, 1));
        assert!(loopback.mtu >= 1500);
        assert!(Interface::names().unwrap().contains(&"lo".to_owned()));
        assert_eq!((loopback.numa_node, loopback.interrupts()), (None, Vec::new()));
        assert_eq!(Interface::named("no such if").unwrap_err().raw_os_error(), Some(libc::ENODEV));
        assert!(Interface::named("a name much longer than any interface's").is_err());
    }

    #[test]
    fn attached_programs_are_read_by_hook() {
        let attribute =
            |kind: u16, id: u32| [&8_u16.to_ne_bytes()[..], &kind.to_ne_bytes(), &id.to_ne_bytes()].concat();
        let xdp = [attribute(2, 4), attribute(IFLA_XDP_DRV_PROG_ID, 17), attribute(IFLA_XDP_SKB_PROG_ID, 18)].concat();
        let native = Attached { hook: Hook::Native, program_id: 17 };
        let generic = Attached { hook: Hook::Generic, program_id: 18 };
        assert_eq!(read_attached(&xdp), [native, generic]);
        assert_eq!(read_attached(&xdp[..xdp.len() - 1]), [native]);
        assert_eq!(read_attached(&[]), []);
    }
}
