//! The steering program's maps: names, value layouts and counter indices.
//!
//! Userspace may encounter a program from a different build, such as one left by a killed process or an object file
//! specified by hand. The layouts therefore must not depend on the compiler: values are `repr(C)` structs of
//! fixed-width integers, and their sizes and offsets are asserted.
//!
//! | map         | type         | key                       | value             | written by |
//! |-------------|--------------|---------------------------|-------------------|------------|
//! | [`CONFIG`]    | array        | 0                         | [`SteerConfig`]   | userspace  |
//! | [`PORTS`]     | array        | port / 64                 | `u64`, bit port % 64 | userspace |
//! | [`ADDRESSES`] | hash         | [`AddressKey`]            | `u32`, not read   | userspace  |
//! | [`ADDRESS_CACHE`] | array    | [`cache_index`]           | [`AddressWords`]  | userspace  |
//! | [`CHANNELS`]  | hash         | [`ChannelKey`]            | `u32`, not read   | userspace  |
//! | [`LOCAL_SOURCES`] | hash     | IPv4 address              | `u32`, not read   | userspace  |
//! | [`LOCAL_FILTER`] | array     | [`local_filter_bit`]      | `u64`             | userspace  |
//! | [`OWN_MAC`]   | array        | 0                         | [`mac`]           | userspace  |
//! | [`LINKS`]     | hash         | [`LinkKey`]               | `u32`, not read   | userspace  |
//! | [`NETWORKS`]  | prefixes     | [`NetworkKey`](crate::senders::NetworkKey) | `u32`, 0: refused | userspace |
//! | [`SHORTCUT`]  | array        | 0                         | [`Shortcut`](crate::shortcut::Shortcut) | userspace |
//! | [`SOURCES`]   | LRU hash     | [`AddressKey`]            | [`SourceState`](crate::senders::SourceState) | program |
//! | [`REFUSED_SOURCES`] | per-CPU array | [`NOT_ADMITTED`], [`OVER_RATE`] | [`AddressKey`] | program |
//! | [`MEMBERS`]   | array        | 0                         | [`Members`]       | userspace  |
//! | [`SOCKETS`]   | xskmap       | [`socket_index`]          | AF_XDP socket     | userspace  |
//! | [`VERDICTS`]  | per-CPU array | [`verdict_index`]        | `u64` packets     | program    |
//! | [`RUNS`]      | per-CPU array | [`row`]                  | `u64` packets     | program    |

use crate::verdict::Verdict;
use core::mem::{offset_of, size_of};

/// Name of the program in the steering object.
pub const STEER_PROGRAM: &str = "steer";
/// Name of its variant for multi-buffer packets, which needs Linux 5.18.
pub const STEER_FRAGS_PROGRAM: &str = "steer_frags";

/// Maximum size of a multi-buffer packet that is steered: 16 KiB, less the same headroom as in a UMEM frame.
pub const JUMBO_PACKET_BYTES_MAX: u32 = 16_384 - 256;

pub const CONFIG: &str = "CONFIG";
pub const PORTS: &str = "PORTS";
pub const ADDRESSES: &str = "ADDRESSES";
/// A direct-mapped copy of [`ADDRESSES`], which saves the hash lookup unless two addresses end in the same byte.
pub const ADDRESS_CACHE: &str = "ADDRESS_CACHE";
/// Multicast groups that are steered, by port and source.
pub const CHANNELS: &str = "CHANNELS";
/// The host's IPv4 addresses and their broadcast addresses. The kernel normally rejects them as the source of a received packet.
pub const LOCAL_SOURCES: &str = "LOCAL_SOURCES";
/// A bitmap over the low 16 bits of [`LOCAL_SOURCES`], which saves nearly every packet the hash lookup.
pub const LOCAL_FILTER: &str = "LOCAL_FILTER";
/// The interface's MAC address. The initial value, zero, disables the MAC address and VLAN checks.
pub const OWN_MAC: &str = "OWN_MAC";
/// The host's other links that receive packets through the interface, such as its VLAN devices and its bridge.
pub const LINKS: &str = "LINKS";
/// The allowed source networks for each port. Read only if [`SteerConfig::check_networks`] is set.
pub const NETWORKS: &str = "NETWORKS";
/// A digest of the maps above, which decides most packets with a single lookup.
pub const SHORTCUT: &str = "SHORTCUT";
/// Rate limiter state for each source address. The kernel preallocates the whole map, so its capacity is 1 unless the
/// loader raises it.
pub const SOURCES: &str = "SOURCES";
/// Per-CPU source addresses of the last packet dropped by the network lists and the last dropped by the rate limit.
pub const REFUSED_SOURCES: &str = "REFUSED_SOURCES";
/// Index in [`REFUSED_SOURCES`] of the last source that the network lists rejected.
pub const NOT_ADMITTED: u32 = 0;
pub const OVER_RATE: u32 = 1;
/// The members of a bond. Read only if [`IS_BOND`] is set.
pub const MEMBERS: &str = "MEMBERS";
pub const SOCKETS: &str = "SOCKETS";
pub const VERDICTS: &str = "VERDICTS";
pub const RUNS: &str = "RUNS";

/// Name of the read-only `u32` that enables timestamps ([`crate::stamp`]) when nonzero. Kernels that lack
/// `bpf_xdp_adjust_meta` for XDP programs only load the program with timestamps disabled.
pub const STAMPS: &str = "STAMPS";

/// Name of the read-only `u32` that is nonzero if the program is attached to the members of a bond.
pub const IS_BOND: &str = "IS_BOND";

/// Name of the read-only `u32` that is nonzero if the kernel copies only a packet's first buffer to a socket, as it does
/// before Linux 6.6. A packet whose headers are in another buffer then passes as truncated.
pub const HAS_SINGLE_BUFFER_SOCKETS: &str = "HAS_SINGLE_BUFFER_SOCKETS";

/// Name of the read-only `u64` that holds the interval of the [`SourceRate`](crate::senders::SourceRate). Zero disables
/// the per-source lookup.
pub const SOURCE_INTERVAL_NS: &str = "SOURCE_INTERVAL_NS";
pub const SOURCE_BURST_NS: &str = "SOURCE_BURST_NS";

/// Maximum number of receive queues per device that can have a socket. Packets on higher queues pass to the kernel.
pub const QUEUE_COUNT: usize = 256;
/// Maximum number of a bond's members that can have sockets.
pub const MEMBER_COUNT: usize = 8;
/// Number of entries in [`SOCKETS`].
pub const SOCKET_COUNT: usize = MEMBER_COUNT * QUEUE_COUNT;
/// The counter row of this queue and all higher ones. Each counter of a row costs the reader a system call.
pub const SHARED_ROW: u32 = 64;
/// Number of counter rows.
pub const ROW_COUNT: usize = SHARED_ROW as usize + 1;
/// Number of entries in [`ADDRESS_CACHE`].
pub const ADDRESS_CACHE_COUNT: usize = 256;
/// Number of entries in [`VERDICTS`].
pub const VERDICT_ENTRY_COUNT: usize = ROW_COUNT * Verdict::COUNT;
/// Number of entries in [`PORTS`]. Each entry covers 64 ports.
pub const PORT_WORD_COUNT: usize = 65_536 / 64;
/// Maximum number of local addresses and multicast groups. This is far more than a host needs, and takes 24 KiB of
/// kernel memory.
pub const ADDRESS_COUNT: usize = 1_024;
/// Capacity of [`CHANNELS`]. Channels that do not fit are received through the kernel socket.
pub const CHANNEL_COUNT: usize = 4_096;
/// Capacity of [`LOCAL_SOURCES`]: two entries per address.
pub const LOCAL_SOURCE_COUNT: usize = 2 * ADDRESS_COUNT;
/// Capacity of [`LINKS`]. A VLAN takes two entries, so this allows one VLAN per entry of [`ADDRESSES`].
pub const LINK_COUNT: usize = 2 * ADDRESS_COUNT;

/// Maximum number of configured networks, across all ports.
pub const NETWORK_COUNT: usize = 1_024;
/// Capacity of [`NETWORKS`]: the configured networks plus one entry per port. It is doubled because an update adds new
/// entries before it removes old ones.
pub const NETWORK_ENTRY_COUNT: usize = 2 * (NETWORK_COUNT + 128);
/// Number of source addresses that the rate limiter tracks, which takes 12 MiB of kernel memory. Beyond that, the least
/// recently seen sources are evicted, and start with a full burst when they return.
pub const SOURCE_COUNT: u32 = 131_072;

/// Mode in which the program redirects the engine's packets to its sockets.
pub const MODE_STEER: u32 = 0;
/// Mode in which the program drops the engine's packets and counts them as refused, because the engine is paused or
/// draining.
pub const MODE_REFUSE: u32 = 1;
/// Mode in which the program passes every packet and counts none, because its engine has handed over to another.
pub const MODE_PARKED: u32 = 2;

/// UDP checksums are not verified.
pub const CHECKSUM_UNVERIFIED: u32 = 0;
/// Packets with a bad checksum are dropped and counted as filtered.
pub const CHECKSUM_DROP: u32 = 1;
/// Packets with a bad checksum pass to the kernel, which can recognize the partial checksums of local senders.
pub const CHECKSUM_PASS: u32 = 2;
/// Flag for any of these policies: packets with a partial checksum pass to the kernel. That checksum is the only sign
/// that a packet may hold several datagrams (GRO or GSO), and only the kernel knows their boundaries.
pub const PASS_PARTIAL_CHECKSUMS: u32 = 4;
/// Flag for a policy that verifies: a partial checksum counts as valid, because no NIC was there to complete it.
/// [`PASS_PARTIAL_CHECKSUMS`] takes precedence.
pub const STEER_PARTIAL_CHECKSUMS: u32 = 8;

/// The single value in [`CONFIG`]. The initial all-zero value steers nothing, because no packet fits in zero bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SteerConfig {
    /// The steering mode: [`MODE_STEER`], [`MODE_REFUSE`] or [`MODE_PARKED`].
    pub mode: u32,
    /// The checksum policy: [`CHECKSUM_UNVERIFIED`], [`CHECKSUM_DROP`] or [`CHECKSUM_PASS`], optionally with
    /// [`PASS_PARTIAL_CHECKSUMS`] or [`STEER_PARTIAL_CHECKSUMS`].
    pub verify_checksum: u32,
    /// Maximum packet size that the sockets can receive, in bytes: one UMEM frame after the headroom, or at most
    /// [`JUMBO_PACKET_BYTES_MAX`] with multi-buffer sockets. A longer packet passes to the kernel socket.
    pub frame_room: u32,
    /// Version of the network lists. If nonzero, a sender must be allowed by [`NETWORKS`]. Each update changes the
    /// version, which invalidates the program's cached results.
    pub check_networks: u32,
}

impl SteerConfig {
    /// Serializes the configuration as a map value.
    pub fn to_bytes(&self) -> [u8; size_of::<Self>()] {
        let mut bytes = [0; size_of::<Self>()];
        let fields = [self.mode, self.verify_checksum, self.frame_room, self.check_networks];
        for (chunk, field) in bytes.as_chunks_mut::<4>().0.iter_mut().zip(fields) {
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

/// An [`AddressKey`] as two little-endian words. The BPF backend would copy and compare a key byte by byte.
pub type AddressWords = [u64; 2];

pub const fn address_words(address: AddressKey) -> AddressWords {
    let address = u128::from_le_bytes(address);
    [address as u64, (address >> 64) as u64]
}

/// Returns the entry of an address in [`ADDRESS_CACHE`], which is its last byte. An unused entry is zero.
#[inline(always)]
pub const fn cache_index(address: AddressWords) -> u32 {
    (address[1] >> 56) as u32
}

/// The interface index of each member of a bond, or zero while the bond ignores that member's packets.
pub type Members = [u32; MEMBER_COUNT];

/// Returns the entry in [`SOCKETS`] for a queue of the device at `position` in [`Members`]. The only device of any other
/// interface has position 0. The entry does not exist if the queue is beyond [`QUEUE_COUNT`].
#[inline(always)]
pub const fn socket_index(position: u32, queue: u32) -> u32 {
    if queue < QUEUE_COUNT as u32 { position * QUEUE_COUNT as u32 + queue } else { SOCKET_COUNT as u32 }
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

/// Encodes a MAC address for the maps: the bytes in little-endian order, plus a marker bit. The bit distinguishes
/// loopback's all-zero address from an unset value.
#[inline(always)]
pub const fn mac(address: [u8; 6]) -> u64 {
    let [a, b, c, d, e, f] = address;
    u64::from_le_bytes([a, b, c, d, e, f, 1, 0])
}

/// The VLAN tags of a packet, packed into one integer with the outermost first. Zero means untagged.
pub type VlanTags = u32;

/// Appends a tag to `tags`. A tag for VLAN 0 only carries a priority, so it is ignored, as in the kernel.
#[inline(always)]
pub const fn with_tag(tags: VlanTags, is_service_tag: bool, control: u16) -> VlanTags {
    const VLAN_MASK: u16 = 0x0fff;
    const SERVICE_TAG: u32 = 0x1000;
    match control & VLAN_MASK {
        0 => tags,
        vlan => tags << 16 | vlan as u32 | if is_service_tag { SERVICE_TAG } else { 0 },
    }
}

/// A key of [`LINKS`]: the VLAN tags and the [`mac`] of a link. A key without a MAC address records that the VLAN
/// exists.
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

/// Returns the entry index and the bit mask of a port in [`PORTS`].
#[inline(always)]
pub const fn port_bit(port: u16) -> (u32, u64) {
    (port as u32 / 64, 1 << (port % 64))
}

/// The counter row of a receive queue.
#[inline(always)]
pub const fn row(queue: u32) -> u32 {
    if queue < SHARED_ROW { queue } else { SHARED_ROW }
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
    assert!(VERDICT_ENTRY_COUNT == 65 * 21);
    assert!(verdict_index(row(u32::MAX), Verdict::StandbyMember) as usize == VERDICT_ENTRY_COUNT - 1);
};
