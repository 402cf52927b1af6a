//! Decides which packets belong to the engine, as a pure function of the packet and the policy.
//!
//! Runs in the XDP program, once per packet, and in userspace tests. Unless a packet is clearly for the engine, it
//! passes to the kernel unchanged. Unrelated traffic is classified (other port, not UDP) before its lengths are
//! checked. A packet is steered only if the engine can parse it: it must be one complete UDP datagram, with
//! consistent lengths, that is not too long for the AF_XDP socket.
//!
//! The IPv4 header checksum is not verified. A bad one indicates a faulty sender or link, which the Ethernet checksum
//! detects.

use crate::checksum::{self, VERIFIED_BYTES_MAX};
use crate::maps::{
    self, ANY_SOURCE, AddressKey, AddressWords, CHECKSUM_DROP, CHECKSUM_UNVERIFIED, ChannelKey, LinkKey, MODE_STEER,
    PASS_PARTIAL_CHECKSUMS, STEER_PARTIAL_CHECKSUMS, SteerConfig, VlanTags, v4_mapped,
};
use crate::packet::Packet;
pub use crate::verdict::Verdict;

const ETHERNET_BYTES: usize = 14;
const VLAN_TAG_BYTES: usize = 4;
const VLAN_TAGS_MAX: usize = 2;
const IPV6_HEADER_BYTES: usize = 40;
/// Size of a UDP header, which is also the smallest valid UDP length.
pub const UDP_HEADER_BYTES: u16 = 8;
const IPV4_HEADER_BYTES_MAX: usize = 60;
/// Maximum size of the headers before a steered datagram's payload.
pub const HEADER_BYTES_MAX: usize =
    ETHERNET_BYTES + VLAN_TAGS_MAX * VLAN_TAG_BYTES + IPV4_HEADER_BYTES_MAX + UDP_HEADER_BYTES as usize;

const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const ETHERTYPE_VLAN: u16 = 0x8100;
const ETHERTYPE_QINQ: u16 = 0x88a8;

/// The second of the [`AddressWords`] of `::ffff:0.0.0.0`.
const V4_MAPPED: u64 = 0xffff_0000;

pub(crate) const PROTOCOL_UDP: u8 = 17;
const IPV6_FRAGMENT: u8 = 44;
/// Mask for the more-fragments flag and the fragment offset in an IPv4 header. A packet with either set is a fragment.
const IPV4_FRAGMENT_MASK: u16 = 0x3fff;

/// The configuration that the steering decision reads. The XDP program backs it with maps, and tests use plain values.
pub trait Policy {
    fn config(&self) -> SteerConfig;
    fn has_port(&self, port: u16) -> bool;
    fn has_address(&self, address: &AddressKey) -> bool;

    /// A shortcut for [`has_address`](Self::has_address), which may miss any address.
    fn has_cached_address(&self, _: AddressWords) -> bool {
        false
    }

    /// Whether a multicast channel is steered.
    fn has_channel(&self, _: &ChannelKey) -> bool {
        false
    }

    /// Whether an IPv4 address is one of the host's own, or the broadcast address of one of its subnets.
    fn is_local_source(&self, _: [u8; 4]) -> bool {
        false
    }

    /// Returns the interface's MAC address, encoded by [`maps::mac`]. Zero disables the MAC address and VLAN checks.
    fn own_mac(&self) -> u64 {
        0
    }

    /// Returns whether the host has a link with these VLAN tags and this MAC address on the interface.
    fn has_link(&self, _: &LinkKey) -> bool {
        false
    }

    /// Returns whether a port is known to be open to all senders, which saves searching its list. The port is in network
    /// byte order, because the verifier loses the range of a swapped number.
    fn is_open(&self, _port: [u8; 2]) -> bool {
        false
    }

    /// Returns whether a per-source rate limit is configured.
    fn has_rate(&self) -> bool {
        false
    }

    /// Returns the reason to drop a packet from `source` to `port`. If there is none, charges the packet to the
    /// sender's rate limit. Called only if a rate limit is set or `lists` ([`SteerConfig::check_networks`]) is nonzero.
    fn refusal(&self, _lists: u32, _port: u16, _source: &AddressKey) -> Option<Verdict> {
        None
    }
}

/// The parsed headers of a UDP packet. The length fields have not been validated yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Headers {
    tags: VlanTags,
    is_v6: bool,
    /// Position of the source address. The destination address follows it.
    addresses_at: usize,
    udp_at: usize,
    /// Payload length according to the IP header, saturating at zero.
    ip_payload_bytes: u16,
    udp_bytes: u16,
    destination_port: u16,
}

/// The location of a complete UDP datagram in a packet. All positions are in bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Datagram {
    pub is_v6: bool,
    /// Position of the source address: 4 bytes for IPv4, 16 for IPv6.
    pub source_at: usize,
    /// Position of the UDP header, which starts with the source port.
    pub udp_at: usize,
    pub payload_at: usize,
    /// Payload length from the UDP header. The frame length cannot be used, because Ethernet pads short frames.
    pub payload_bytes: usize,
}

impl Datagram {
    /// Locates the datagram in a steered packet, using the same parser as [`decide`].
    #[inline(always)]
    pub fn locate<P: Packet + ?Sized>(packet: &P) -> Result<Self, Verdict> {
        let headers = Headers::read(packet)?;
        headers.check_lengths(packet)?;
        Ok(Self {
            is_v6: headers.is_v6,
            source_at: headers.addresses_at,
            udp_at: headers.udp_at,
            payload_at: headers.udp_at + usize::from(UDP_HEADER_BYTES),
            payload_bytes: usize::from(headers.udp_bytes - UDP_HEADER_BYTES),
        })
    }
}

/// Returns the verdict for a packet.
///
/// [`Verdict::Steered`] means that the packet should be redirected to its queue's socket. Only the caller can check
/// that the socket exists, so this function never returns [`Verdict::NoSocket`].
#[inline(always)]
pub fn decide<P: Packet + ?Sized>(packet: &P, policy: &impl Policy) -> Verdict {
    match classify(packet, policy) {
        Ok(verdict) | Err(verdict) => verdict,
    }
}

#[inline(always)]
fn classify<P: Packet + ?Sized>(packet: &P, policy: &impl Policy) -> Result<Verdict, Verdict> {
    let headers = Headers::read(packet)?;
    if !policy.has_port(headers.destination_port) {
        return Err(Verdict::OtherPort);
    }
    if !policy.has_cached_address(headers.destination_words(packet).ok_or(Verdict::Truncated)?) {
        let destination = headers.destination(packet)?;
        if !policy.has_address(&destination) {
            headers.check_channel(packet, policy, &destination)?;
        }
    }
    headers.check_link(packet, policy)?;
    headers.check_martians(packet, policy)?;
    // Check the sender first, so that the checks below cannot pass a blocked packet on to the kernel at a higher cost.
    let config = policy.config();
    let is_open = || packet.bytes(headers.udp_at + 2).is_some_and(|port| policy.is_open(port));
    if policy.has_rate() || (config.check_networks != 0 && !is_open()) {
        let source = headers.source(packet)?;
        if let Some(refusal) = policy.refusal(config.check_networks, headers.destination_port, &source) {
            return Err(refusal);
        }
    }
    headers.check_lengths(packet)?;
    if packet.byte_count() > config.frame_room as usize {
        return Err(Verdict::TooLarge);
    }
    if config.verify_checksum != CHECKSUM_UNVERIFIED && !headers.has_valid_checksum(packet, config.verify_checksum)? {
        return Err(if config.verify_checksum & CHECKSUM_DROP != 0 {
            Verdict::Filtered
        } else {
            Verdict::WrongChecksum
        });
    }
    if config.mode == MODE_STEER { Ok(Verdict::Steered) } else { Ok(Verdict::Refused) }
}

impl Headers {
    #[inline(always)]
    fn read<P: Packet + ?Sized>(packet: &P) -> Result<Self, Verdict> {
        let (tags, ethertype, ip_at) = network_header(packet)?;
        match ethertype {
            ETHERTYPE_IPV4 => Self::read_v4(packet, tags, ip_at),
            ETHERTYPE_IPV6 => Self::read_v6(packet, tags, ip_at),
            ETHERTYPE_VLAN | ETHERTYPE_QINQ => Err(Verdict::VlanDepth),
            _ => Err(Verdict::NotIp),
        }
    }

    #[inline(always)]
    fn read_v4<P: Packet + ?Sized>(packet: &P, tags: VlanTags, ip_at: usize) -> Result<Self, Verdict> {
        let header: [u8; 20] = packet.bytes(ip_at).ok_or(Verdict::Truncated)?;
        let header_bytes = (header[0] & 0x0f) * 4;
        if header[0] >> 4 != 4 || header_bytes < 20 {
            return Err(Verdict::IpHeader);
        }
        if header[9] != PROTOCOL_UDP {
            return Err(Verdict::NotUdp);
        }
        if u16::from_be_bytes([header[6], header[7]]) & IPV4_FRAGMENT_MASK != 0 {
            return Err(Verdict::Fragment);
        }
        let total_bytes = u16::from_be_bytes([header[2], header[3]]);
        Self {
            tags,
            is_v6: false,
            addresses_at: ip_at + 12,
            udp_at: ip_at + usize::from(header_bytes),
            ip_payload_bytes: total_bytes.saturating_sub(u16::from(header_bytes)),
            udp_bytes: 0,
            destination_port: 0,
        }
        .with_udp(packet)
    }

    #[inline(always)]
    fn read_v6<P: Packet + ?Sized>(packet: &P, tags: VlanTags, ip_at: usize) -> Result<Self, Verdict> {
        // The addresses are read later. Reading the end of the header here proves that they are in bounds.
        let start: [u8; 8] = packet.bytes(ip_at).ok_or(Verdict::Truncated)?;
        let _: [u8; 2] = packet.bytes(ip_at + IPV6_HEADER_BYTES - 2).ok_or(Verdict::Truncated)?;
        if start[0] >> 4 != 6 {
            return Err(Verdict::IpHeader);
        }
        match start[6] {
            PROTOCOL_UDP => {}
            IPV6_FRAGMENT => return Err(Verdict::Fragment),
            // Hop-by-hop, routing, ESP, AH, destination options, mobility, HIP, Shim6 (IANA's extension header types).
            0 | 43 | 50 | 51 | 60 | 135 | 139 | 140 => return Err(Verdict::ExtensionHeader),
            _ => return Err(Verdict::NotUdp),
        }
        Self {
            tags,
            is_v6: true,
            addresses_at: ip_at + 8,
            udp_at: ip_at + IPV6_HEADER_BYTES,
            ip_payload_bytes: u16::from_be_bytes([start[4], start[5]]),
            udp_bytes: 0,
            destination_port: 0,
        }
        .with_udp(packet)
    }

    #[inline(always)]
    fn with_udp<P: Packet + ?Sized>(self, packet: &P) -> Result<Self, Verdict> {
        let udp: [u8; 8] = packet.bytes(self.udp_at).ok_or(Verdict::Truncated)?;
        Ok(Self {
            destination_port: u16::from_be_bytes([udp[2], udp[3]]),
            udp_bytes: u16::from_be_bytes([udp[4], udp[5]]),
            ..self
        })
    }

    #[inline(always)]
    fn source<P: Packet + ?Sized>(&self, packet: &P) -> Result<AddressKey, Verdict> {
        self.address(packet, self.addresses_at)
    }

    #[inline(always)]
    fn destination<P: Packet + ?Sized>(&self, packet: &P) -> Result<AddressKey, Verdict> {
        self.address(packet, self.addresses_at + if self.is_v6 { 16 } else { 4 })
    }

    #[inline(always)]
    fn destination_words<P: Packet + ?Sized>(&self, packet: &P) -> Option<AddressWords> {
        let at = self.addresses_at;
        Some(if self.is_v6 {
            [u64::from_le_bytes(packet.bytes(at + 16)?), u64::from_le_bytes(packet.bytes(at + 24)?)]
        } else {
            [0, u64::from(u32::from_le_bytes(packet.bytes(at + 4)?)) << 32 | V4_MAPPED]
        })
    }

    #[inline(always)]
    fn address<P: Packet + ?Sized>(&self, packet: &P, at: usize) -> Result<AddressKey, Verdict> {
        if self.is_v6 { packet.bytes(at) } else { packet.bytes(at).map(v4_mapped) }.ok_or(Verdict::Truncated)
    }

    #[inline(always)]
    fn is_group(&self, address: &AddressKey) -> bool {
        if self.is_v6 { address[0] == 0xff } else { address[12] >> 4 == 0xe }
    }

    /// Checks that the packet is for a multicast group that is joined for its port, and for its sender or for any.
    #[inline(always)]
    fn check_channel<P: Packet + ?Sized>(
        &self,
        packet: &P,
        policy: &impl Policy,
        destination: &AddressKey,
    ) -> Result<(), Verdict> {
        if !self.is_group(destination) {
            return Err(Verdict::OtherAddress);
        }
        let is_tagged = u16::from(self.tags != 0);
        let mut key = ChannelKey { group: *destination, source: ANY_SOURCE, port: self.destination_port, is_tagged };
        if policy.has_channel(&key) {
            return Ok(());
        }
        key.source = self.source(packet)?;
        if policy.has_channel(&key) { Ok(()) } else { Err(Verdict::OtherAddress) }
    }

    /// Leaves packets to the kernel whose addresses it may reject (RFC 1122 section 3.2.1.3, RFC 4291 section 2.5). The kernel then
    /// applies the host's settings, such as `accept_local` and `route_localnet`, and the UDP socket receives what it accepts.
    #[inline(always)]
    fn check_martians<P: Packet + ?Sized>(&self, packet: &P, policy: &impl Policy) -> Result<(), Verdict> {
        let is_martian = if self.is_v6 {
            // ::/16 holds the unspecified, loopback and IPv4-mapped addresses; ff00::/8 is multicast.
            let source = packet.u16_be(self.addresses_at).ok_or(Verdict::Truncated)?;
            let destination = packet.u16_be(self.addresses_at + 16).ok_or(Verdict::Truncated)?;
            source == 0 || source >= 0xff00 || destination == 0
        } else {
            let source: [u8; 4] = packet.bytes(self.addresses_at).ok_or(Verdict::Truncated)?;
            is_martian_v4(source[0]) || policy.is_local_source(source)
        };
        if is_martian { Err(Verdict::IpHeader) } else { Ok(()) }
    }

    /// Checks the MAC address and VLAN tags, as the kernel would, to confirm that the packet is for this host.
    #[inline(always)]
    fn check_link<P: Packet + ?Sized>(&self, packet: &P, policy: &impl Policy) -> Result<(), Verdict> {
        let own = policy.own_mac();
        let [a, b, c, d, e, f, ..] = packet.bytes::<8>(0).ok_or(Verdict::Truncated)?;
        let to = maps::mac([a, b, c, d, e, f]);
        if own == 0 || (to == own && self.tags == 0) {
            return Ok(());
        }
        let is_for_group = a & 1 != 0;
        let is_ours = if is_for_group {
            // Only joined groups are steered. A unicast IP address with a multicast MAC address is left to the kernel.
            self.is_group(&self.destination(packet)?)
        } else {
            policy.has_link(&maps::link_key(self.tags, Some(to)))
        };
        if is_ours && (self.tags == 0 || !is_for_group) {
            return Ok(());
        }
        if self.tags != 0 && !policy.has_link(&maps::link_key(self.tags, None)) {
            return Err(Verdict::OtherVlan);
        }
        if is_ours { Ok(()) } else { Err(Verdict::OtherMac) }
    }

    #[inline(always)]
    fn check_lengths<P: Packet + ?Sized>(&self, packet: &P) -> Result<(), Verdict> {
        let agrees = self.udp_bytes >= UDP_HEADER_BYTES && self.udp_bytes == self.ip_payload_bytes;
        if agrees && self.udp_at + usize::from(self.udp_bytes) <= packet.byte_count() {
            Ok(())
        } else {
            Err(Verdict::LengthMismatch)
        }
    }

    /// Verifies the UDP checksum, as far as `policy` requires. A zero checksum means that none was computed, which IPv4
    /// allows and IPv6 does not.
    #[inline(always)]
    fn has_valid_checksum<P: Packet + ?Sized>(&self, packet: &P, policy: u32) -> Result<bool, Verdict> {
        let udp_bytes = usize::from(self.udp_bytes);
        if !P::IS_MULTI_BUFFER && udp_bytes > VERIFIED_BYTES_MAX {
            return Err(Verdict::TooLarge);
        }
        let field = u16::from_ne_bytes(packet.bytes(self.udp_at + 6).ok_or(Verdict::Truncated)?);
        if field == 0 {
            return Ok(!self.is_v6 || policy == PASS_PARTIAL_CHECKSUMS);
        }
        let seed =
            checksum::pseudo_header(packet, self.addresses_at, self.is_v6, self.udp_bytes).ok_or(Verdict::Truncated)?;
        if policy & (PASS_PARTIAL_CHECKSUMS | STEER_PARTIAL_CHECKSUMS) != 0 && checksum::is_partial(field, seed) {
            return if policy & PASS_PARTIAL_CHECKSUMS == 0 { Ok(true) } else { Err(Verdict::WrongChecksum) };
        }
        if policy == PASS_PARTIAL_CHECKSUMS {
            return Ok(true);
        }
        if P::IS_MULTI_BUFFER && (udp_bytes > VERIFIED_BYTES_MAX || packet.first_buffer_bytes() < packet.byte_count()) {
            return Ok(checksum::chunks_fold_to_ones(packet, self.udp_at, udp_bytes, seed));
        }
        Ok(checksum::folds_to_ones(packet, self.udp_at, udp_bytes, seed))
    }
}

/// Returns whether the kernel may reject the IPv4 sources that start with this byte. Some clouds and container networks
/// assign addresses from 240.0.0.0/4, so only its last /8 is included.
#[inline(always)]
pub(crate) fn is_martian_v4(first: u8) -> bool {
    matches!(first, 0 | 127 | 224..=239 | 255)
}

/// Returns the VLAN tags (at most [`VLAN_TAGS_MAX`]), the EtherType after them, and the position of the network header.
#[inline(always)]
fn network_header<P: Packet + ?Sized>(packet: &P) -> Result<(VlanTags, u16, usize), Verdict> {
    let mut at = ETHERNET_BYTES;
    let mut ethertype = packet.u16_be(at - 2).ok_or(Verdict::Truncated)?;
    let mut tags = 0;
    for _ in 0..VLAN_TAGS_MAX {
        if ethertype != ETHERTYPE_VLAN && ethertype != ETHERTYPE_QINQ {
            break;
        }
        let [c, d, e, f] = packet.bytes(at).ok_or(Verdict::Truncated)?;
        tags = maps::with_tag(tags, ethertype == ETHERTYPE_QINQ, u16::from_be_bytes([c, d]));
        ethertype = u16::from_be_bytes([e, f]);
        at += VLAN_TAG_BYTES;
    }
    Ok((tags, ethertype, at))
}
