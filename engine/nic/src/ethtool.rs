//! What a NIC's driver says by ethtool's requests: name, queues, and how it is set to receive.
//!
//! - **Thread**: control, at start, and `eventstream doctor`. Nothing is changed.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType};

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GRINGPARAM: u32 = 0x10;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_GRXFH: u32 = 0x29;
const ETHTOOL_GCHANNELS: u32 = 0x3c;

// Of ETHTOOL_GFLAGS.
const ETH_FLAG_RXVLAN: u32 = 1 << 8;
const ETH_FLAG_LRO: u32 = 1 << 15;
// Of ETHTOOL_GRXFH.
const UDP_V4_FLOW: u32 = 0x02;
const RXH_L4_B_0_1: u64 = 1 << 6;
const RXH_L4_B_2_3: u64 = 1 << 7;

/// `struct ethtool_drvinfo`.
#[repr(C)]
struct DriverInformation {
    command: u32,
    driver: [u8; 32],
    version: [u8; 32],
    firmware: [u8; 32],
    bus: [u8; 32],
    rest: [u8; 64],
}

/// `struct ethtool_channels`.
#[repr(C)]
#[derive(Default)]
struct Channels {
    command: u32,
    receive_max: u32,
    transmit_max: u32,
    other_max: u32,
    combined_max: u32,
    receive: u32,
    transmit: u32,
    other: u32,
    combined: u32,
}

/// `struct ethtool_ringparam`.
#[repr(C)]
#[derive(Default)]
struct RingParameters {
    command: u32,
    receive_max: u32,
    other_maxima: [u32; 3],
    receive: u32,
    others: [u32; 3],
}

/// `struct ethtool_value`.
#[repr(C)]
#[derive(Default)]
struct Value {
    command: u32,
    value: u32,
}

/// `struct ethtool_rxnfc`, of which this request uses the beginning.
#[repr(C)]
struct FlowHash {
    command: u32,
    flow: u32,
    fields: u64,
    rest: [u64; 24],
}

const _: () = assert!(size_of::<DriverInformation>() == 196 && size_of::<Channels>() == 36);
const _: () = assert!(size_of::<RingParameters>() == 36 && size_of::<Value>() == 8 && size_of::<FlowHash>() >= 192);

/// What ethtool's requests have in common: plain integers that begin with the command.
trait EthtoolRequest {}
impl EthtoolRequest for DriverInformation {}
impl EthtoolRequest for Channels {}
impl EthtoolRequest for RingParameters {}
impl EthtoolRequest for Value {}
impl EthtoolRequest for FlowHash {}

/// Receive queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queues {
    pub in_use: u32,
    pub max: u32,
    /// Each has a transmit queue, too; `ethtool -L` counts them together.
    pub are_combined: bool,
}

/// How a NIC is set to receive. `None`: the driver does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub queues: Option<Queues>,
    /// Descriptors of each queue's hardware ring, and the most that it can have.
    pub ring: Option<(u32, u32)>,
    /// Whether the UDP ports of an IPv4 datagram take part in the choice of its queue.
    pub hashes_udp_ports: Option<bool>,
    /// Whether it removes VLAN tags before XDP sees the packet.
    pub removes_vlan_tags: Option<bool>,
    /// Whether it merges packets of a TCP connection (LRO), which many drivers refuse to do beside native XDP.
    pub merges_packets: Option<bool>,
}

/// An interface's driver.
pub(super) struct Driver<'a> {
    socket: OwnedFd,
    interface: &'a str,
}

impl<'a> Driver<'a> {
    pub fn of(interface: &'a str) -> io::Result<Self> {
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        Ok(Self { socket, interface })
    }

    /// Empty where the driver does not say.
    pub fn name_and_bus(&self) -> (String, String) {
        let (driver, version, firmware, bus) = ([0; 32], [0; 32], [0; 32], [0; 32]);
        let information =
            DriverInformation { command: ETHTOOL_GDRVINFO, driver, version, firmware, bus, rest: [0; 64] };
        self.ask(information).map_or_else(Default::default, |said| (text(&said.driver), text(&said.bus)))
    }

    pub fn queues(&self) -> Option<Queues> {
        let said = self.ask(Channels { command: ETHTOOL_GCHANNELS, ..Channels::default() })?;
        let max = said.receive_max.max(said.combined_max);
        Some(Queues { in_use: said.receive + said.combined, max, are_combined: said.combined_max > 0 })
    }

    pub fn settings(&self) -> Settings {
        let ring = self.ask(RingParameters { command: ETHTOOL_GRINGPARAM, ..RingParameters::default() });
        let flags = self.ask(Value { command: ETHTOOL_GFLAGS, value: 0 }).map(|said| said.value);
        let hash = FlowHash { command: ETHTOOL_GRXFH, flow: UDP_V4_FLOW, fields: 0, rest: [0; 24] };
        let ports = RXH_L4_B_0_1 | RXH_L4_B_2_3;
        Settings {
            queues: self.queues(),
            ring: ring.map(|said| (said.receive, said.receive_max)),
            // No fields: the driver has no hash of its own for these.
            hashes_udp_ports: self.ask(hash).filter(|said| said.fields != 0).map(|said| said.fields & ports == ports),
            removes_vlan_tags: flags.map(|flags| flags & ETH_FLAG_RXVLAN != 0),
            merges_packets: flags.map(|flags| flags & ETH_FLAG_LRO != 0),
        }
    }

    /// The request as the kernel has filled it in. `None`: the driver does not answer it.
    fn ask<T: EthtoolRequest>(&self, mut request: T) -> Option<T> {
        let mut name: [libc::c_char; libc::IFNAMSIZ] = [0; _];
        if self.interface.len() >= name.len() {
            return None;
        }
        for (to, from) in name.iter_mut().zip(self.interface.bytes()) {
            *to = from as libc::c_char;
        }
        let data = std::ptr::from_mut(&mut request).cast();
        let mut wrapped = libc::ifreq { ifr_name: name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_data: data } };
        // SAFETY: for each of the commands the kernel writes at most one structure of the type's size (asserted above) to
        // `ifru_data`, which is a live local.
        let result = unsafe { libc::ioctl(self.socket.as_raw_fd(), SIOCETHTOOL as _, &mut wrapped) };
        (result >= 0).then_some(request)
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}
