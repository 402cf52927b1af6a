//! A shortcut through the steering decision for the usual packet: a valid UDP datagram over IPv4, without VLAN tags and
//! IP options, to one of the interface's own addresses.
//!
//! Its fields are at fixed positions, so one bounds check covers them, and its settings are in one map value. The BPF
//! backend does not move rare branches out of the way, so this code has none: it leaves every other packet to
//! [`decide`](crate::decide).
//!
//! Invariant: a verdict of the shortcut is the one that `decide` reaches with the settings that it was built from.

use crate::checksum::{self, VERIFIED_BYTES_MAX};
use crate::decision::{PROTOCOL_UDP, Policy, UDP_HEADER_BYTES, is_martian_v4};
use crate::maps::{
    self, CHECKSUM_DROP, CHECKSUM_PASS, MODE_PARKED, MODE_STEER, PASS_PARTIAL_CHECKSUMS, STEER_PARTIAL_CHECKSUMS,
    SteerConfig,
};
use crate::packet::Packet;
use crate::verdict::Verdict;

const ETHERTYPE_AT: usize = 12;
const IP_AT: usize = 14;
const IP_LENGTH_AT: usize = 16;
const FRAGMENT_AT: usize = 20;
const SOURCE_AT: usize = 26;
const DESTINATION_AT: usize = 30;
const UDP_AT: usize = 34;
const PORT_AT: usize = 36;
const UDP_LENGTH_AT: usize = 38;
const CHECKSUM_AT: usize = 40;
const PAYLOAD_AT: usize = 42;

/// The single value in [`maps::SHORTCUT`], which is a digest of the other maps. The initial all-zero value decides
/// nothing.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Shortcut {
    /// The interface's MAC address, in the upper six bytes.
    mac: u64,
    config: SteerConfig,
    /// The steered addresses, indexed by their last byte.
    addresses: [[u8; 4]; 256],
    /// Nonzero for the first byte of a martian source.
    martians: [u8; 256],
    ports: PairSet,
    /// The ports that every sender may use.
    open_ports: PairSet,
    /// The last two bytes of the host's own addresses.
    local_sources: PairSet,
}

/// The contents of the maps from which a [`Shortcut`] is built.
#[derive(Clone, Copy, Default)]
pub struct Settings<'a> {
    pub config: SteerConfig,
    /// The interface's MAC address, encoded by [`maps::mac`].
    pub own_mac: u64,
    pub addresses: &'a [maps::AddressKey],
    pub ports: &'a [u16],
    /// The ports whose list of networks allows every sender.
    pub open_ports: &'a [u16],
    pub local_sources: &'a [[u8; 4]],
}

impl Shortcut {
    pub fn new(settings: &Settings<'_>) -> Self {
        let Settings { config, own_mac, .. } = *settings;
        // An unused entry holds an address that cannot select it.
        let mut addresses = core::array::from_fn(|index| [!(index as u8); 4]);
        for key @ &[.., a, b, c, d] in settings.addresses.iter().rev() {
            if *key == maps::v4_mapped([a, b, c, d]) {
                addresses[usize::from(d)] = [a, b, c, d];
            }
        }
        let set_of = |ports: &[u16]| PairSet::new(ports.iter().map(|port| port.to_be_bytes()));
        Self {
            mac: own_mac << 16,
            config: SteerConfig { frame_room: config.frame_room.min(VERIFIED_BYTES_MAX as u32), ..config },
            addresses,
            martians: core::array::from_fn(|first| is_martian_v4(first as u8).into()),
            ports: set_of(if config.mode == MODE_STEER { settings.ports } else { &[] }),
            open_ports: set_of(settings.open_ports),
            local_sources: PairSet::new(settings.local_sources.iter().map(|&[.., c, d]| [c, d])),
        }
    }

    /// Serializes the shortcut as a map value.
    pub fn to_bytes(&self) -> [u8; size_of::<Self>()] {
        let Self { mac, config, addresses, martians, ports, open_ports, local_sources } = self;
        let fields: [&[u8]; _] = [
            &mac.to_ne_bytes(),
            &config.to_bytes(),
            addresses.as_flattened(),
            martians,
            &ports.0,
            &open_ports.0,
            &local_sources.0,
        ];
        let mut bytes = [0; _];
        let mut position = 0;
        for field in fields {
            bytes[position..][..field.len()].copy_from_slice(field);
            position += field.len();
        }
        bytes
    }

    #[inline(always)]
    pub fn is_parked(&self) -> bool {
        self.config.mode == MODE_PARKED
    }

    /// Returns whether every sender may use a port, which is in network byte order.
    #[inline(always)]
    pub fn is_open(&self, port: [u8; 2]) -> bool {
        self.open_ports.contains(port)
    }

    /// Returns the packet's verdict, or `None` if it needs the general decision. `policy` only checks the sender.
    #[inline(always)]
    pub fn decide<P: Packet + ?Sized>(&self, packet: &P, policy: &impl Policy) -> Option<Verdict> {
        let head = &packet.head::<PAYLOAD_AT>()?[..];
        // A rate limit would be charged again if the checksum turned out to be wrong.
        if policy.has_rate() || !self.is_for_engine(head)? {
            return None;
        }
        let lists = self.config.check_networks;
        if lists != 0
            && !self.is_open(head.bytes(PORT_AT)?)
            && let Some(refusal) =
                policy.refusal(lists, head.u16_be(PORT_AT)?, &maps::v4_mapped(head.bytes(SOURCE_AT)?))
        {
            return Some(refusal);
        }
        self.is_intact(head, packet)?.then_some(Verdict::Steered)
    }

    #[inline(always)]
    fn is_for_engine(&self, head: &[u8]) -> Option<bool> {
        let word = |at| head.bytes(at).map(u32::from_ne_bytes);
        let byte = |at: usize| usize::from(head[at]);
        let has_bits = |at, mask, bits| Some(word(at)? & u32::from_ne_bytes(mask) == u32::from_ne_bytes(bits));
        // The masks select the EtherType, IP version and header length, and then the fragment fields and the protocol.
        Some(
            has_bits(ETHERTYPE_AT, [0xff, 0xff, 0xff, 0], [0x08, 0, 0x45, 0])?
                && has_bits(FRAGMENT_AT, [0x3f, 0xff, 0, 0xff], [0, 0, 0, PROTOCOL_UDP])?
                && self.ports.contains(head.bytes(PORT_AT)?)
                && u32::from_ne_bytes(self.addresses[byte(DESTINATION_AT + 3)]) == word(DESTINATION_AT)?
                && u64::from_le_bytes(head.bytes(0)?) << 16 == self.mac
                && self.martians[byte(SOURCE_AT)] == 0
                && !self.local_sources.contains(head.bytes(SOURCE_AT + 2)?),
        )
    }

    /// Checks the lengths and the checksum.
    #[inline(always)]
    fn is_intact<P: Packet + ?Sized>(&self, head: &[u8], packet: &P) -> Option<bool> {
        let udp_bytes = head.u16_be(UDP_LENGTH_AT)?;
        let payload_bytes = usize::from(udp_bytes).checked_sub(UDP_HEADER_BYTES.into())?;
        if usize::from(head.u16_be(IP_LENGTH_AT)?) != PAYLOAD_AT - IP_AT + payload_bytes
            || PAYLOAD_AT + payload_bytes > packet.first_buffer_bytes()
            || packet.byte_count() > self.config.frame_room as usize
        {
            return Some(false);
        }
        let policy = self.config.verify_checksum;
        let field = u16::from_ne_bytes(head.bytes(CHECKSUM_AT)?);
        if field == 0 {
            return Some(true);
        }
        let seed = checksum::pseudo_header(head, SOURCE_AT, false, udp_bytes)?;
        if policy & (PASS_PARTIAL_CHECKSUMS | STEER_PARTIAL_CHECKSUMS) != 0 && checksum::is_partial(field, seed) {
            return Some(policy & PASS_PARTIAL_CHECKSUMS == 0);
        }
        if policy & (CHECKSUM_DROP | CHECKSUM_PASS) == 0 {
            return Some(true);
        }
        let seed = seed + checksum::sum_of::<8>(&head.bytes(UDP_AT)?);
        Some(checksum::folds_to_ones(packet, PAYLOAD_AT, payload_bytes, seed))
    }
}

/// A set of two-byte values, as a bitmap.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq)]
struct PairSet([u8; 65_536 / 8]);

impl PairSet {
    fn new(pairs: impl Iterator<Item = [u8; 2]>) -> Self {
        let mut bits = [0; _];
        pairs.map(u16::from_le_bytes).for_each(|pair| bits[usize::from(pair / 8)] |= 1 << (pair % 8));
        Self(bits)
    }

    #[inline(always)]
    fn contains(&self, pair: [u8; 2]) -> bool {
        let pair = usize::from(u16::from_le_bytes(pair));
        u64::from(self.0[pair / 8]) >> (pair % 8) & 1 != 0
    }
}

// `to_bytes` relies on the absence of padding.
const _: () = assert!(size_of::<Shortcut>() == 8 + size_of::<SteerConfig>() + 5 * 256 + 3 * size_of::<PairSet>());
