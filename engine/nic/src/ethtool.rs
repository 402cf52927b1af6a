//! Queries a NIC's driver name, queues and receive settings through the ethtool ioctl.
//!
//!
//! - **Thread**: control, at startup, and `eventstream doctor`. All requests are read-only.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType};

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GRINGPARAM: u32 = 0x10;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_GRXFH: u32 = 0x29;
const ETHTOOL_GCHANNELS: u32 = 0x3c;

// Flags returned by ETHTOOL_GFLAGS.
const ETH_FLAG_RXVLAN: u32 = 1 << 8;
const ETH_FLAG_LRO: u32 = 1 << 15;
// Constants for ETHTOOL_GRXFH.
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

/// `struct ethtool_rxnfc`. ETHTOOL_GRXFH only uses the first fields.
#[repr(C)]
struct FlowHash {
    command: u32,
    flow: u32,
    fields: u64,
    rest: [u64; 24],
}

const _: () = assert!(size_of::<DriverInformation>() == 196 && size_of::<Channels>() == 36);
const _: () = assert!(size_of::<RingParameters>() == 36 && size_of::<Value>() == 8 && size_of::<FlowHash>() >= 192);

/// Marker for ethtool request structs, which consist of plain integers and start with the command.
trait EthtoolRequest {}
impl EthtoolRequest for DriverInformation {}
impl EthtoolRequest for Channels {}
impl EthtoolRequest for RingParameters {}
impl EthtoolRequest for Value {}
impl EthtoolRequest for FlowHash {}

/// A NIC's current and maximum numbers of receive queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queues {
    pub in_use: u32,
    pub max: u32,
    /// Whether each receive queue is paired with a transmit queue, which `ethtool -L` calls combined.
    pub are_combined: bool,
}

/// A NIC's receive settings. A field is `None` if the driver does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub queues: Option<Queues>,
    /// Current and maximum number of descriptors in each queue's hardware ring.
    pub ring: Option<(u32, u32)>,
    /// Whether the NIC includes the UDP ports when it hashes an IPv4 datagram to a queue.
    pub hashes_udp_ports: Option<bool>,
    /// Whether the NIC strips VLAN tags before XDP sees the packet.
    pub removes_vlan_tags: Option<bool>,
    /// Whether the NIC merges TCP packets (LRO). Many drivers do not support this together with native XDP.
    pub merges_packets: Option<bool>,
}

/// A handle for sending ethtool requests to an interface's driver.
pub(super) struct Driver<'a> {
    socket: OwnedFd,
    interface: &'a str,
}

impl<'a> Driver<'a> {
    pub fn of(interface: &'a str) -> io::Result<Self> {
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        Ok(Self { socket, interface })
    }

    /// Returns the driver name and the bus address. Each is empty if the driver does not report it.
    pub fn name_and_bus(&self) -> (String, String) {
        let (driver, version, firmware, bus) = ([0; 32], [0; 32], [0; 32], [0; 32]);
        let information =
            DriverInformation { command: ETHTOOL_GDRVINFO, driver, version, firmware, bus, rest: [0; 64] };
        self.query(information).map_or_else(Default::default, |reply| (text(&reply.driver), text(&reply.bus)))
    }

    pub fn queues(&self) -> Option<Queues> {
        let reply = self.query(Channels { command: ETHTOOL_GCHANNELS, ..Channels::default() })?;
        let max = reply.receive_max.max(reply.combined_max);
        Some(Queues { in_use: reply.receive + reply.combined, max, are_combined: reply.combined_max > 0 })
    }

    pub fn settings(&self) -> Settings {
        let ring = self.query(RingParameters { command: ETHTOOL_GRINGPARAM, ..RingParameters::default() });
        let flags = self.query(Value { command: ETHTOOL_GFLAGS, value: 0 }).map(|reply| reply.value);
        let hash = FlowHash { command: ETHTOOL_GRXFH, flow: UDP_V4_FLOW, fields: 0, rest: [0; 24] };
        let ports = RXH_L4_B_0_1 | RXH_L4_B_2_3;
        Settings {
            queues: self.queues(),
            ring: ring.map(|reply| (reply.receive, reply.receive_max)),
            // An empty field set means that the driver has no specific hash for UDP.
            hashes_udp_ports: self
                .query(hash)
                .filter(|reply| reply.fields != 0)
                .map(|reply| reply.fields & ports == ports),
            removes_vlan_tags: flags.map(|flags| flags & ETH_FLAG_RXVLAN != 0),
            merges_packets: flags.map(|flags| flags & ETH_FLAG_LRO != 0),
        }
    }

    /// Sends a request and returns it as filled in by the kernel, or `None` if the driver does not support it.
    fn query<T: EthtoolRequest>(&self, mut request: T) -> Option<T> {
        let mut name: [libc::c_char; libc::IFNAMSIZ] = [0; _];
        if self.interface.len() >= name.len() {
            return None;
        }
        for (to, from) in name.iter_mut().zip(self.interface.bytes()) {
            *to = from as libc::c_char;
        }
        let data = std::ptr::from_mut(&mut request).cast();
        let mut wrapped = libc::ifreq { ifr_name: name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_data: data } };
        // SAFETY: `ifru_data` points to a live local. For each command, the kernel writes at most the size of its
        // request type (asserted above).
        let result = unsafe { libc::ioctl(self.socket.as_raw_fd(), SIOCETHTOOL as _, &mut wrapped) };
        (result >= 0).then_some(request)
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}
