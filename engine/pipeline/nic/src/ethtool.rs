//! Queries a NIC's driver name, queues, receive settings and statistics through the ethtool ioctl.
//!
//! - **Thread**: control, and `eventstream doctor`. Only [`Driver::enable_feature`] needs privileges.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::{Mutex, PoisonError};

use rustix::mm::{MapFlags, MprotectFlags, ProtFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::netlink::u32_at;

const SIOCETHTOOL: libc::c_ulong = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GCOALESCE: u32 = 0x0e;
const ETHTOOL_GRINGPARAM: u32 = 0x10;
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSTATS: u32 = 0x1d;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_GRXFH: u32 = 0x29;
const ETHTOOL_GRXRINGS: u32 = 0x2d;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETHTOOL_GCHANNELS: u32 = 0x3c;

// Flag returned by ETHTOOL_GFLAGS.
const ETH_FLAG_LRO: u32 = 1 << 15;
// Constants for ETHTOOL_GRXFH.
const UDP_V4_FLOW: u32 = 0x02;
const RXH_L4_B_0_1: u64 = 1 << 6;
const RXH_L4_B_2_3: u64 = 1 << 7;
// Constants for ETHTOOL_GSTRINGS.
const ETH_SS_STATS: u32 = 1;
const ETH_SS_FEATURES: u32 = 4;
const ETH_GSTRING_LEN: usize = 32;

/// Size of the buffer for lists. It holds over 60,000 names, which is 240 for each of 256 queues, and is too small to
/// become a huge page.
const LIST_BYTES: usize = 31 << 16;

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

/// `struct ethtool_coalesce`.
#[repr(C)]
#[derive(Default)]
struct Coalesce {
    command: u32,
    receive_us: u32,
    other_limits: [u32; 8],
    is_receive_adaptive: u32,
    rest: [u32; 12],
}

/// `struct ethtool_value`.
#[repr(C)]
#[derive(Default)]
struct Value {
    command: u32,
    value: u32,
}

/// `struct ethtool_rxnfc`. ETHTOOL_GRXFH and ETHTOOL_GRXRINGS only use the first fields.
#[repr(C)]
struct Classification {
    command: u32,
    flow: u32,
    data: u64,
    rest: [u64; 24],
}

const _: () =
    assert!(size_of::<DriverInformation>() == 196 && size_of::<Channels>() == 36 && size_of::<Coalesce>() == 92);
const _: () =
    assert!(size_of::<RingParameters>() == 36 && size_of::<Value>() == 8 && size_of::<Classification>() >= 192);

/// Marker for ethtool request structs, which consist of plain integers and start with the command.
trait EthtoolRequest {}
impl EthtoolRequest for DriverInformation {}
impl EthtoolRequest for Channels {}
impl EthtoolRequest for RingParameters {}
impl EthtoolRequest for Coalesce {}
impl EthtoolRequest for Value {}
impl EthtoolRequest for Classification {}

/// A NIC's current and maximum numbers of queues. Unqualified fields count receive queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queues {
    pub in_use: u32,
    pub max: u32,
    pub transmit_in_use: u32,
    pub transmit_max: u32,
    /// Number of receive queues in use that have a channel of their own.
    pub receive_only: u32,
    /// Whether each receive queue can be paired with a transmit queue, which `ethtool -L` calls combined.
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
    /// Whether the NIC strips VLAN tags before XDP sees the packet, although it could leave them.
    pub removes_vlan_tags: Option<bool>,
    /// Whether the NIC merges TCP packets (LRO). Many drivers do not support this together with native XDP.
    pub merges_packets: Option<bool>,
    /// Whether hardware GRO is on, which has the same restriction.
    pub has_hardware_gro: Option<bool>,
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

    /// Returns the driver's name, its version and the bus address. Each is empty if the driver does not report it.
    pub fn information(&self) -> [String; 3] {
        let (driver, version, firmware, bus) = ([0; 32], [0; 32], [0; 32], [0; 32]);
        let request = DriverInformation { command: ETHTOOL_GDRVINFO, driver, version, firmware, bus, rest: [0; 64] };
        self.query(request)
            .map(|reply| [&reply.driver, &reply.version, &reply.bus].map(|it| text(it)))
            .unwrap_or_default()
    }

    pub fn queues(&self) -> Option<Queues> {
        let reply = self.query(Channels { command: ETHTOOL_GCHANNELS, ..Channels::default() })?;
        let max = reply.receive_max.max(reply.combined_max);
        Some(Queues {
            in_use: reply.receive + reply.combined,
            max,
            transmit_in_use: reply.transmit + reply.combined,
            transmit_max: reply.transmit_max.max(reply.combined_max),
            receive_only: reply.receive,
            are_combined: reply.combined_max > 0,
        })
    }

    /// Returns the number of receive queues in use. sfc and ixgbevf report it only as their number of rings.
    pub fn queue_count(&self) -> Option<u32> {
        let request = Classification { command: ETHTOOL_GRXRINGS, flow: 0, data: 0, rest: [0; 24] };
        let rings = || self.query(request).map(|reply| reply.data as u32);
        self.queues().map(|queues| queues.in_use).or_else(rings).filter(|count| *count > 0)
    }

    /// See [`Settings::ring`].
    pub fn ring(&self) -> Option<(u32, u32)> {
        let reply = self.query(RingParameters { command: ETHTOOL_GRINGPARAM, ..RingParameters::default() })?;
        Some((reply.receive, reply.receive_max))
    }

    pub fn settings(&self) -> Settings {
        let flags = self.query(Value { command: ETHTOOL_GFLAGS, value: 0 }).map(|reply| reply.value);
        let hash = Classification { command: ETHTOOL_GRXFH, flow: UDP_V4_FLOW, data: 0, rest: [0; 24] };
        let ports = RXH_L4_B_0_1 | RXH_L4_B_2_3;
        Settings {
            queues: self.queues(),
            ring: self.ring(),
            // An empty field set means that the driver has no specific hash for UDP.
            hashes_udp_ports: self.query(hash).filter(|reply| reply.data != 0).map(|reply| reply.data & ports == ports),
            removes_vlan_tags: self.feature("rx-vlan-hw-parse").map(|(is_on, is_changeable)| is_on && is_changeable),
            merges_packets: flags.map(|flags| flags & ETH_FLAG_LRO != 0),
            has_hardware_gro: self.has_feature("rx-gro-hw"),
        }
    }

    pub fn moderation(&self) -> Option<(u32, bool)> {
        let reply = self.query(Coalesce { command: ETHTOOL_GCOALESCE, ..Coalesce::default() })?;
        Some((reply.receive_us, reply.is_receive_adaptive != 0))
    }

    /// Returns the counters that `ethtool -S` prints.
    pub fn statistics(&self) -> io::Result<Vec<(String, u64)>> {
        let names = self.names(ETH_SS_STATS)?;
        let values = self.list(&[ETHTOOL_GSTATS, 0], |value| u64::from_ne_bytes(*value))?;
        if names.len() != values.len() {
            return Err(io::Error::other("the driver's set of counters changed during the query"));
        }
        Ok(names.into_iter().zip(values).collect())
    }

    /// Returns whether a feature of `ethtool -k` is on.
    pub fn has_feature(&self, feature: &str) -> Option<bool> {
        self.feature(feature).map(|(is_on, _)| is_on)
    }

    /// Returns whether a feature is on, and whether that can be changed. Only the names of features are stable, not
    /// their bits.
    fn feature(&self, feature: &str) -> Option<(bool, bool)> {
        let bit = self.names(ETH_SS_FEATURES).ok()?.iter().position(|name| name == feature)?;
        let blocks = self.list(&[ETHTOOL_GFEATURES, bit as u32 / 32 + 1], |block: &[u8; 16]| *block).ok()?;
        let is_set = |offset| Some(u32_at(blocks.get(bit / 32)?, offset)? & (1 << (bit % 32)) != 0);
        // `active` and `available` are the third and the first field of `struct ethtool_get_features_block`.
        is_set(8).zip(is_set(0))
    }

    /// Requests a feature of `ethtool -k`. The driver may leave it off.
    pub fn enable_feature(&self, feature: &str) -> io::Result<()> {
        let names = self.names(ETH_SS_FEATURES)?;
        let bit = names.iter().position(|name| name == feature).ok_or(io::ErrorKind::Unsupported)?;
        let block_count = names.len().div_ceil(32);
        // Each `struct ethtool_set_features_block` has the bits to change, and then their values.
        let blocks = (0..block_count).flat_map(|block| [u32::from(block == bit / 32) << (bit % 32); 2]);
        let mut request = Vec::from_iter([ETHTOOL_SFEATURES, block_count as u32].into_iter().chain(blocks));
        // SAFETY: the kernel reads the number of blocks that the request states, and writes nothing.
        unsafe { self.send(request.as_mut_ptr().cast()) }
    }

    fn names(&self, set: u32) -> io::Result<Vec<String>> {
        self.list(&[ETHTOOL_GSTRINGS, set, 0], |name: &[u8; ETH_GSTRING_LEN]| text(name))
    }

    /// Sends a request whose response is a list. The kernel writes the number of items to the header's last field.
    fn list<const N: usize, T>(&self, header: &[u32], read: impl Fn(&[u8; N]) -> T) -> io::Result<Vec<T>> {
        // The buffer is kept, because unmapping it would interrupt the CPUs of the data threads.
        static BUFFER: Mutex<Option<&'static mut [u8]>> = Mutex::new(None);
        let mut kept = BUFFER.lock().unwrap_or_else(PoisonError::into_inner);
        let buffer = kept.take().map_or_else(guarded_buffer, Ok)?;
        let buffer = kept.insert(buffer);
        let header: Vec<u8> = header.iter().flat_map(|field| field.to_ne_bytes()).collect();
        buffer[..header.len()].copy_from_slice(&header);
        // SAFETY: the lock gives exclusive access, and the guard page stops a response that exceeds the buffer.
        unsafe { self.send(buffer.as_mut_ptr().cast()) }?;
        let count = u32_at(buffer, header.len() - 4).unwrap_or(0) as usize;
        Ok(buffer[header.len()..].as_chunks().0.iter().take(count).map(read).collect())
    }

    /// Sends a request and returns it as filled in by the kernel, or `None` if the driver does not support it.
    fn query<T: EthtoolRequest>(&self, mut request: T) -> Option<T> {
        // SAFETY: for each command, the kernel writes at most the size of its request type (asserted above).
        unsafe { self.send(std::ptr::from_mut(&mut request).cast()) }.ok()?;
        Some(request)
    }

    /// # Safety
    ///
    /// `data` must point to a request that the kernel may overwrite with its whole response.
    unsafe fn send(&self, data: *mut libc::c_char) -> io::Result<()> {
        let mut name: [libc::c_char; libc::IFNAMSIZ] = [0; _];
        if self.interface.len() >= name.len() {
            return Err(io::Error::from_raw_os_error(libc::ENODEV));
        }
        for (to, from) in name.iter_mut().zip(self.interface.bytes()) {
            *to = from as libc::c_char;
        }
        let mut wrapped = libc::ifreq { ifr_name: name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_data: data } };
        // SAFETY: `wrapped` is a live local, and the caller guarantees that `data` is valid.
        let result = unsafe { libc::ioctl(self.socket.as_raw_fd(), SIOCETHTOOL as _, &mut wrapped) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// Maps a buffer that is followed by an inaccessible page. The kernel ignores the caller's capacity when it writes a
/// list, and the list grows if queues are added after its length was queried. The page turns an overflow into `EFAULT`.
fn guarded_buffer() -> io::Result<&'static mut [u8]> {
    let bytes = LIST_BYTES + rustix::param::page_size();
    // SAFETY: the kernel chooses the address, so no existing mapping is affected.
    let start =
        unsafe { rustix::mm::mmap_anonymous(std::ptr::null_mut(), bytes, ProtFlags::empty(), MapFlags::PRIVATE) }?;
    // SAFETY: the range is within the new mapping.
    unsafe { rustix::mm::mprotect(start, LIST_BYTES, MprotectFlags::READ | MprotectFlags::WRITE) }?;
    // SAFETY: the range is zeroed and writable, has no other reference, and is never unmapped.
    Ok(unsafe { std::slice::from_raw_parts_mut(start.cast(), LIST_BYTES) })
}

pub(super) fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_found_by_name() {
        let driver = Driver::of("lo").unwrap();
        let found = ["loopback", "rx-gro-hw", "no such feature"].map(|name| driver.has_feature(name));
        assert_eq!(found, [Some(true), Some(false), None]);
        // See `gen_lo_setup` in the kernel's drivers/net/loopback.c.
        let is_changeable = ["loopback", "tx-tcp-segmentation"].map(|name| driver.feature(name).unwrap().1);
        assert_eq!(is_changeable, [false, true]);
    }
}
