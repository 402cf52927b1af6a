//! Options for opening an interface, and the receive modes of its queues.

use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;

use eventstream_steer::senders::SourceRate;

/// Environment variable with the path of a steering object to use instead of the built-in one.
pub const OBJECT_VARIABLE: &str = "EVENTSTREAM_STEER_OBJECT";

/// The minimum receive mode that every queue must support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Require {
    Any,
    Native,
    Zerocopy,
}

impl Require {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::Native => "native",
            Self::Zerocopy => "zerocopy",
        }
    }

    pub const fn is_met_by(self, mode: Mode) -> bool {
        match self {
            Self::Any => true,
            Self::Native => matches!(mode, Mode::NativeZerocopy | Mode::NativeCopy),
            Self::Zerocopy => matches!(mode, Mode::NativeZerocopy),
        }
    }
}

/// The XDP mode in which the program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attach {
    /// Use native XDP, and fall back to generic XDP if the driver does not support it.
    Auto,
    Native,
    Generic,
}

/// Whether the program verifies UDP checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumPolicy {
    /// Verify checksums, except for those that a local sender has left incomplete.
    Auto,
    Always,
    Never,
}

/// A queue's receive mode. The variants are ordered from fastest to slowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    NativeZerocopy,
    NativeCopy,
    GenericCopy,
    /// Packets arrive through the kernel's UDP socket instead of AF_XDP.
    Socket,
}

impl Mode {
    /// Returns the mode's name as shown in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NativeZerocopy => "xdp-native-zerocopy",
            Self::NativeCopy => "xdp-native-copy",
            Self::GenericCopy => "xdp-generic-copy",
            Self::Socket => "socket",
        }
    }
}

/// The networks that may send to a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSenders {
    pub port: u16,
    /// Base address and prefix length of each allowed network. `None` allows all senders.
    pub networks: Option<Vec<(IpAddr, u8)>>,
}

/// A multicast channel, identified by its group and port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Channel {
    pub port: u16,
    pub group: IpAddr,
    /// The source address for source-specific multicast.
    pub source: Option<IpAddr>,
}

impl std::fmt::Display for Channel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.group)?;
        self.source.map_or(Ok(()), |source| write!(f, " from {source}"))
    }
}

/// A multicast channel that the XDP program steers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SteeredChannel {
    pub channel: Channel,
    /// Whether to also steer the channel's packets that arrive on the interface's VLANs.
    pub includes_vlans: bool,
}

/// Options for [`open`](super::open::open).
#[derive(Clone, Debug)]
pub struct XdpOptions {
    pub interface: String,
    /// Number of interfaces that the engine opens. They divide the limit on agents.
    pub interface_count: usize,
    /// Number of the agent that is named after queue 0.
    pub first_agent: u32,
    /// Receive queues to use, or `None` for all.
    pub queues: Option<Vec<u32>>,
    pub require: Require,
    pub attach: Attach,
    /// Whether sockets may share their frames with the driver.
    pub zero_copy: bool,
    /// Whether to use zero-copy mode even if `frames` cannot keep the hardware ring filled.
    pub accepts_small_umem: bool,
    /// Size of a UMEM frame in bytes. The kernel allows only 2048 or 4096.
    pub frame_bytes: u32,
    /// Whether packets may span several frames if the interface's MTU requires it. The caller must then
    /// [reassemble](super::XskQueue::keep_fragments) them.
    pub multi_buffer: bool,
    /// Maximum number of packets per busy poll, or `None` to use interrupts.
    pub busy_poll_budget: Option<u16>,
    /// Number of frames in each queue's UMEM. Must be a power of two.
    pub frames: u32,
    /// Number of entries in the rx ring. Must be a power of two. Zero-copy sockets use at most half of `frames`.
    pub rx_ring: u32,
    /// Number of entries in the fill ring. Must be a power of two, and at least 64. Zero-copy sockets, and
    /// those that share a pool, use `frames` instead.
    pub fill_ring: u32,
    /// NUMA node for the UMEMs, or `None` for the interface's node.
    pub memory_node: Option<u32>,
    pub verify_udp_checksum: ChecksumPolicy,
    /// Multicast groups that are steered regardless of port and source.
    pub multicast_groups: Vec<IpAddr>,
    /// Groups that are steered on one port each.
    pub channels: Vec<SteeredChannel>,
    pub udp_ports: Vec<u16>,
    /// Address of the engine's UDP socket. Datagrams sent to it are steered. If it is `::` or `0.0.0.0`, all
    /// of the host's addresses are steered, except those on which another socket has bound the port.
    pub udp_address: IpAddr,
    /// The allowed source networks for each port. If any port has an allow list, ports without an entry here reject all
    /// senders.
    pub senders: Vec<PortSenders>,
    /// Rate limit for each source address, across all ports.
    pub source_rate: SourceRate,
    /// Index of the first queue's pool in the engine's `Frames`. The other pools follow consecutively.
    pub first_pool_index: u8,
    /// An object file to use instead of the built-in one, usually from [`OBJECT_VARIABLE`].
    pub object: Option<PathBuf>,
}

impl XdpOptions {
    /// Returns the default options for an interface and a port.
    ///
    /// The defaults were tuned on veth. A UMEM of 4096 frames of 2048 bytes was fastest because it stays in the cache.
    /// Ring sizes from 512 to 2048 performed the same.
    pub fn new(interface: &str, udp_port: u16) -> Self {
        Self {
            interface: interface.to_owned(),
            interface_count: 1,
            first_agent: 0,
            queues: None,
            require: Require::Any,
            attach: Attach::Auto,
            zero_copy: true,
            accepts_small_umem: true,
            frame_bytes: 2048,
            multi_buffer: false,
            busy_poll_budget: None,
            frames: 4096,
            rx_ring: 2048,
            fill_ring: 2048,
            memory_node: None,
            verify_udp_checksum: ChecksumPolicy::Auto,
            multicast_groups: Vec::new(),
            channels: Vec::new(),
            udp_ports: vec![udp_port],
            udp_address: IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            senders: Vec::new(),
            source_rate: SourceRate::default(),
            first_pool_index: 0,
            object: std::env::var_os(OBJECT_VARIABLE).map(PathBuf::from),
        }
    }

    /// Returns the size of one queue's UMEM, in bytes.
    pub(crate) const fn umem_bytes(&self) -> usize {
        self.frames as usize * self.frame_bytes as usize
    }
}
