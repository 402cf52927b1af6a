//! Gathers the properties of a device that decide its XDP mode, and the advice of `eventstream doctor`.
//!
//! - **Thread**: control. A property that cannot be queried keeps its default, which triggers no rule.

use std::fs;

use crate::ethtool::{Driver, Settings};
use crate::interface::Interface;
use crate::jumbo::{advertised_support, lacks_multi_buffer_sockets};
use crate::link_status::LinkMessage;
use crate::profile::{Channels, Profile, Support, kernel_release, numbers};

/// The other end of a veth pair.
#[derive(Clone, Debug)]
pub struct Peer {
    pub name: String,
    pub mtu: u32,
    pub transmit_queues: u32,
}

/// The description of a device, which is the input of the rules.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub name: String,
    /// The bond or synthetic NIC that sets this device's MTU.
    pub master: Option<String>,
    pub driver: String,
    pub version: String,
    pub pci_device_id: Option<u16>,
    pub is_virtual: bool,
    pub kernel_release: String,
    pub mtu: u32,
    /// The largest MTU that the device allows.
    pub device_mtu: u32,
    /// Number of receive queues in use.
    pub queue_count: u32,
    pub settings: Settings,
    /// The features that the driver advertises, since Linux 6.3.
    pub advertised: Option<Support>,
    pub page_bytes: u32,
    pub possible_cpus: u32,
    pub virtual_functions: u32,
    /// The feature bits that a virtio device has negotiated.
    pub virtio_features: Option<u64>,
    /// The veth peer, if it is in this network namespace.
    pub peer: Option<Peer>,
    /// The virtual function behind a synthetic NIC.
    pub lower: Option<Box<Self>>,
    pub lacks_multi_buffer_sockets: bool,
}

impl Facts {
    pub fn of(interface: &Interface) -> Self {
        let name = &interface.name;
        let link = LinkMessage::at(interface.index).unwrap_or_default();
        let device = interface.device();
        let attribute = |name| device.as_ref()?.attribute(name);
        let master = link.number(libc::IFLA_MASTER).filter(|_| link.has_flag(libc::IFF_SLAVE));
        let has_peer =
            interface.profile.channels == Channels::CoverPeer && link.attribute(libc::IFLA_LINK_NETNSID).is_none();
        Self {
            name: name.clone(),
            master: master.and_then(|index| LinkMessage::at(index).ok()?.name()),
            driver: interface.driver.clone(),
            version: interface.version.clone(),
            pci_device_id: attribute("device").and_then(|id| u16::from_str_radix(id.strip_prefix("0x")?, 16).ok()),
            is_virtual: interface.is_virtual(),
            kernel_release: kernel_release(),
            mtu: interface.mtu,
            device_mtu: link.number(libc::IFLA_MAX_MTU).unwrap_or(0),
            queue_count: interface.queue_count,
            settings: Driver::of(name).map(|driver| driver.settings()).unwrap_or_default(),
            advertised: advertised_support(interface.index),
            page_bytes: rustix::param::page_size() as u32,
            possible_cpus: possible_cpus().unwrap_or(0),
            virtual_functions: attribute("sriov_numvfs").and_then(|count| count.parse().ok()).unwrap_or(0),
            // The file has one digit per bit, starting with bit 0.
            virtio_features: attribute("features")
                .filter(|_| interface.driver == "virtio_net")
                .map(|digits| digits.bytes().rev().fold(0, |bits, digit| bits << 1 | u64::from(digit == b'1'))),
            peer: link.number(libc::IFLA_LINK).filter(|_| has_peer).and_then(peer),
            lower: interface.virtual_function().map(|function| Box::new(Self::of(&function))),
            lacks_multi_buffer_sockets: lacks_multi_buffer_sockets(),
        }
    }

    /// Returns the driver's row of the table.
    pub fn profile(&self) -> &'static Profile {
        Profile::with_backports(&self.driver, &self.version, &self.kernel_release, self.linux())
    }

    /// Returns the kernel's release. One that advertises features has at least the drivers of Linux 6.3.
    pub(super) fn linux(&self) -> [u32; 3] {
        numbers(&self.kernel_release).max(if self.advertised.is_some() { [6, 3, 0] } else { [0; 3] })
    }

    /// Returns the features that the driver has once native XDP works.
    pub(super) fn support(&self) -> Option<Support> {
        let support = self.advertised.filter(|support| support.is_native).or_else(|| {
            let assumed = self.profile().support?;
            Some(Support { is_multi_buffer: assumed.is_multi_buffer && self.linux() >= [5, 18, 0], ..assumed })
        })?;
        Some(Support { is_multi_buffer: support.is_multi_buffer && !self.profile().feigns_multi_buffer, ..support })
    }
}

fn possible_cpus() -> Option<u32> {
    let list = fs::read_to_string("/sys/devices/system/cpu/possible").ok()?;
    Some(list.trim().rsplit(['-', ',']).next()?.parse::<u32>().ok()? + 1)
}

fn peer(index: u32) -> Option<Peer> {
    let link = LinkMessage::at(index).ok()?;
    let name = link.name()?;
    let in_use = Driver::of(&name).ok()?.queues().map(|queues| queues.transmit_in_use);
    let transmit_queues = in_use.or_else(|| link.number(libc::IFLA_NUM_TX_QUEUES))?;
    Some(Peer { name, mtu: link.number(libc::IFLA_MTU)?, transmit_queues })
}
