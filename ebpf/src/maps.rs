//! The steering program's maps: names, value layouts and counter indices.
//!
//! A userspace of one build may meet a program of another (a stale one left by a killed run, or an object named by
//! hand), so nothing here may depend on compiler choices: values are `repr(C)` of fixed-width integers, and their sizes
//! and offsets are asserted.
//!
//! | map         | type         | key                       | value             | written by |
//! |-------------|--------------|---------------------------|-------------------|------------|
//! | [`CONFIG`]    | array        | 0                         | [`SteerConfig`]   | userspace  |
//! | [`PORTS`]     | array        | port / 64                 | `u64`, bit port % 64 | userspace |
//! | [`ADDRESSES`] | hash         | [`AddressKey`]            | `u32`, not read   | userspace  |
//! | [`CHANNELS`]  | hash         | [`ChannelKey`]            | `u32`, not read   | userspace  |
//! | [`LOCAL_SOURCES`] | hash     | IPv4 address              | `u32`, not read   | userspace  |
//! | [`LOCAL_FILTER`] | array     | [`local_filter_bit`]      | `u64`             | userspace  |
//! | [`OWN_MAC`]   | array        | 0                         | [`mac`]           | userspace  |
//! | [`LINKS`]     | hash         | [`LinkKey`]               | `u32`, not read   | userspace  |
//! | [`NETWORKS`]  | prefixes     | [`NetworkKey`](crate::senders::NetworkKey) | `u32`, 0: refused | userspace |
//! | [`SOURCES`]   | LRU hash     | [`AddressKey`]            | [`SourceState`](crate::senders::SourceState) | program |
//! | [`REFUSED_SOURCES`] | per-CPU array | [`NOT_ADMITTED`], [`OVER_RATE`] | [`AddressKey`] | program |
//! | [`SOCKETS`]   | xskmap       | rx queue                  | AF_XDP socket     | userspace  |
//! | [`VERDICTS`]  | per-CPU array | [`verdict_index`]        | `u64` packets     | program    |
//! | [`RUNS`]      | per-CPU array | [`row`]                  | `u64` packets     | program    |

use crate::verdict::Verdict;
use core::mem::{offset_of, size_of};

/// Name of the program in the steering object.
pub const STEER_PROGRAM: &str = "steer";

pub const CONFIG: &str = "CONFIG";
pub const PORTS: &str = "PORTS";
pub const ADDRESSES: &str = "ADDRESSES";
/// Multicast groups that are steered, by port and source.
pub const CHANNELS: &str = "CHANNELS";
/// The host's IPv4 addresses and their broadcast addresses. The kernel normally rejects them as the source of a received packet.
pub const LOCAL_SOURCES: &str = "LOCAL_SOURCES";
/// A bitmap over the low 16 bits of [`LOCAL_SOURCES`], which saves nearly every packet the hash lookup.
pub const LOCAL_FILTER: &str = "LOCAL_FILTER";
/// The interface's own MAC address. Zero, as the kernel creates it: no address and no VLAN is looked at.
pub const OWN_MAC: &str = "OWN_MAC";
/// The other links of the host that packets of the interface are for: its VLAN devices, its bridge.
pub const LINKS: &str = "LINKS";
/// The networks that may send, for each port. Read only if [`SteerConfig::check_networks`] is set.
pub const NETWORKS: &str = "NETWORKS";
/// What is known of each source address while there is a rate. Has room for one, unless a loader asks for more: the kernel allocates
/// it whole.
pub const SOURCES: &str = "SOURCES";
/// The source of the last packet that was dropped on each CPU: from a network that may not send, and above its rate.
pub const REFUSED_SOURCES: &str = "REFUSED_SOURCES";
/// Places in [`REFUSED_SOURCES`].
pub const NOT_ADMITTED: u32 = 0;
pub const OVER_RATE: u32 = 1;
pub const SOCKETS: &str = "SOCKETS";
pub const VERDICTS: &str = "VERDICTS";
pub const RUNS: &str = "RUNS";

/// The program's read-only `u32`: not zero, and packets are stamped ([`crate::stamp`]). Kernels without
/// `bpf_xdp_adjust_meta` for XDP programs refuse the program with stamps, and take it without.
pub const STAMPS: &str = "STAMPS";

/// The program's read-only `u64` of [`SourceRate`](crate::senders::SourceRate). Zero, and no source is looked up.
pub const SOURCE_INTERVAL_NS: &str = "SOURCE_INTERVAL_NS";
pub const SOURCE_BURST_NS: &str = "SOURCE_BURST_NS";

/// Receive queues that can have a socket. Queues beyond it are counted in one row of their own and pass.
pub const QUEUE_COUNT: usize = 64;
/// Counter rows: one a queue and one for all queues beyond [`QUEUE_COUNT`].
pub const ROW_COUNT: usize = QUEUE_COUNT + 1;
/// Entries of [`VERDICTS`].
pub const VERDICT_ENTRY_COUNT: usize = ROW_COUNT * Verdict::COUNT;
/// Entries of [`PORTS`], 64 ports each.
pub const PORT_WORD_COUNT: usize = 65_536 / 64;
/// Own addresses and multicast groups: far more than a host has, 24 KiB of kernel memory.
pub const ADDRESS_COUNT: usize = 1_024;
/// Entries of [`CHANNELS`]. Channels that do not fit are received through the kernel socket.
pub const CHANNEL_COUNT: usize = 4_096;
/// Entries of [`LOCAL_SOURCES`]: two for each address.
pub const LOCAL_SOURCE_COUNT: usize = 2 * ADDRESS_COUNT;
/// Entries of [`LINKS`]. A VLAN takes two, so that there is one for every address of [`ADDRESSES`].
pub const LINK_COUNT: usize = 2 * ADDRESS_COUNT;

/// Networks that may be configured, over all ports.
pub const NETWORK_COUNT: usize = 1_024;
/// Entries of [`NETWORKS`]: what may be configured and one for each port, twice, because a change adds before it removes.
pub const NETWORK_ENTRY_COUNT: usize = 2 * (NETWORK_COUNT + 128);
/// Source addresses that are remembered where there is a rate: 12 MiB of kernel memory. When more send at once, those that
/// have been silent longest are forgotten, and begin with a full burst when they return.
pub const SOURCE_COUNT: u32 = 131_072;

/// What the program does with a packet that is meant for the engine.
pub const MODE_STEER: u32 = 0;
/// Drop it and count it as refused: the engine is paused or draining. Every value but [`MODE_STEER`] means this.
pub const MODE_REFUSE: u32 = 1;

/// What the program does about UDP checksums: nothing.
pub const CHECKSUM_UNVERIFIED: u32 = 0;
/// What is wrong is dropped and counted as filtered.
pub const CHECKSUM_DROP: u32 = 1;
/// What is wrong passes to the kernel, which knows the packets whose checksum a local sender has left unfinished.
pub const CHECKSUM_PASS: u32 = 2;

/// The one value of [`CONFIG`]. All zeroes, as the kernel creates it, steers nothing: no packet fits a room of zero.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SteerConfig {
    /// [`MODE_STEER`] or [`MODE_REFUSE`].
    pub mode: u32,
    /// [`CHECKSUM_UNVERIFIED`], [`CHECKSUM_DROP`] or [`CHECKSUM_PASS`].
    pub verify_checksum: u32,
    /// Packet bytes that fit a UMEM frame behind its headroom. The kernel would drop a longer packet after steering it
    /// (`rx_dropped`), so it passes to the kernel's own socket instead.
    pub frame_room: u32,
    /// Not zero: a sender has to be in [`NETWORKS`]. The number of its lists: another one after each change, so that what the program remembers
    /// of senders ends with it.
    pub check_networks: u32,
}

impl SteerConfig {
    /// The map value.
    pub fn to_bytes(&self) -> [u8; size_of::<Self>()] {
        let mut bytes = [0; size_of::<Self>()];
        let fields = [self.mode, self.verify_checksum, self.frame_room, self.check_networks];
        for (chunk, field) in bytes.chunks_exact_mut(4).zip(fields) {
            chunk.copy_from_slice(&field.to_ne_bytes());
        }
        bytes
    }
}

/// An IPv6 destination, or an IPv4 one as `::ffff:a.b.c.d`, in network byte order.
pub type AddressKey = [u8; 16];

/// The key of an IPv4 address in [`ADDRESSES`].
#[inline(always)]
pub const fn v4_mapped(address: [u8; 4]) -> AddressKey {
    let [a, b, c, d] = address;
    [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, a, b, c, d]
}

/// The source of a channel that accepts every sender.
pub const ANY_SOURCE: AddressKey = [0; 16];

/// A key of [`CHANNELS`]. It has no padding, because the kernel compares every byte.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelKey {
    pub group: AddressKey,
    /// The sender, or [`ANY_SOURCE`].
    pub source: AddressKey,
    pub port: u16,
    /// 1 for packets with a VLAN tag, 0 for untagged ones.
    pub is_tagged: u16,
}

impl ChannelKey {
    /// Returns the key as the map stores it.
    pub fn to_bytes(&self) -> [u8; size_of::<Self>()] {
        let mut bytes = [0; size_of::<Self>()];
        bytes[..16].copy_from_slice(&self.group);
        bytes[16..32].copy_from_slice(&self.source);
        bytes[32..34].copy_from_slice(&self.port.to_ne_bytes());
        bytes[34..].copy_from_slice(&self.is_tagged.to_ne_bytes());
        bytes
    }
}

/// Returns the entry and the bit mask of an IPv4 address in [`LOCAL_FILTER`].
#[inline(always)]
pub const fn local_filter_bit(address: [u8; 4]) -> (u32, u64) {
    port_bit(u16::from_be_bytes([address[2], address[3]]))
}

/// A MAC address as the maps have it: its bytes from the lowest one on, and a bit that tells the address of all zeroes, which
/// loopback has, from none.
#[inline(always)]
pub const fn mac(address: [u8; 6]) -> u64 {
    let [a, b, c, d, e, f] = address;
    u64::from_le_bytes([a, b, c, d, e, f, 1, 0])
}

/// The VLAN tags of a packet, outermost first, as one number. Zero: untagged.
pub type VlanTags = u32;

/// The tags with one more behind them. One of VLAN 0 only carries a priority: the kernel takes the packet for untagged.
#[inline(always)]
pub const fn with_tag(tags: VlanTags, is_service_tag: bool, control: u16) -> VlanTags {
    const VLAN_MASK: u16 = 0x0fff;
    const SERVICE_TAG: u32 = 0x1000;
    match control & VLAN_MASK {
        0 => tags,
        vlan => tags << 16 | vlan as u32 | if is_service_tag { SERVICE_TAG } else { 0 },
    }
}

/// VLAN tags, and the [`mac`] of a link that the host has behind them; without one, that there is any.
pub type LinkKey = [u64; 2];

#[inline(always)]
pub const fn link_key(tags: VlanTags, mac: Option<u64>) -> LinkKey {
    [
        tags as u64,
        match mac {
            Some(mac) => mac,
            None => 0,
        },
    ]
}

/// Where a port's bit is in [`PORTS`]: the entry, and the bit's mask in it.
#[inline(always)]
pub const fn port_bit(port: u16) -> (u32, u64) {
    (port as u32 / 64, 1 << (port % 64))
}

/// The counter row of a receive queue.
#[inline(always)]
pub const fn row(queue: u32) -> u32 {
    if queue < QUEUE_COUNT as u32 { queue } else { QUEUE_COUNT as u32 }
}

/// The entry of [`VERDICTS`] that counts `verdict` in `row`.
#[inline(always)]
pub const fn verdict_index(row: u32, verdict: Verdict) -> u32 {
    row * Verdict::COUNT as u32 + verdict as u32
}

const _: () = {
    assert!(size_of::<SteerConfig>() == 16);
    assert!(offset_of!(SteerConfig, mode) == 0);
    assert!(offset_of!(SteerConfig, verify_checksum) == 4);
    assert!(offset_of!(SteerConfig, frame_room) == 8);
    assert!(offset_of!(SteerConfig, check_networks) == 12);
    assert!(size_of::<AddressKey>() == 16);
    assert!(size_of::<ChannelKey>() == 36);
    assert!(VERDICT_ENTRY_COUNT == 65 * 20);
    assert!(verdict_index(row(u32::MAX), Verdict::SourceOverRate) as usize == VERDICT_ENTRY_COUNT - 1);
};
