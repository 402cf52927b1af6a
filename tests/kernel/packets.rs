//! A packet builder, and a table of steering test cases with their expected verdicts.
//!
//! The steer crate's tests run the table against the pure decision function, and `steering` runs it against the program
//! in the kernel, so both must meet the same expectations.

use eventstream_steer::Verdict;
use eventstream_steer::maps::{
    AddressKey, CHECKSUM_DROP, CHECKSUM_PASS, CHECKSUM_UNVERIFIED, LinkKey, PASS_PARTIAL_CHECKSUMS,
    STEER_PARTIAL_CHECKSUMS, VlanTags, link_key, mac, v4_mapped, with_tag,
};

pub const PORT: u16 = 8082;
pub const OWN_V4: AddressKey = v4_mapped([198, 18, 0, 1]);
pub const OWN_V6: AddressKey = [0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
pub const GROUP_V4: AddressKey = v4_mapped([239, 1, 2, 3]);
/// Maximum packet size in a 2048-byte UMEM frame, after the headroom.
pub const FRAME_ROOM: u32 = 1_792;

/// The interface's own MAC address.
pub const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// MAC address of the bridge that the interface belongs to.
pub const BRIDGE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];
/// The host's VLAN id, used with each tag combination in [`OWN_TAGS`].
pub const VLAN: u16 = 42;
const OWN_TAGS: [&[u16]; 4] = [&[0x8100], &[0x88a8], &[0x88a8, 0x8100], &[0x8100, 0x8100]];

/// Returns the keys of the host's links on the interface.
pub fn own_links() -> Vec<LinkKey> {
    let tags = |types: &[u16]| types.iter().fold(0, |tags, kind| with_tag(tags, *kind == 0x88a8, VLAN));
    let of_vlan = |tags: VlanTags| [link_key(tags, None), link_key(tags, Some(mac(OWN_MAC)))];
    let vlans = OWN_TAGS.into_iter().map(tags).flat_map(of_vlan);
    vlans.chain([link_key(0, Some(mac(OWN_MAC))), link_key(0, Some(mac(BRIDGE_MAC)))]).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// The sum of the pseudo-header, which a sender leaves for its NIC to complete.
    Partial,
    Absent,
    Right,
    Wrong,
}

/// A builder for UDP packets, with the fields that a sender controls.
#[derive(Clone, Debug)]
pub struct UdpPacket {
    /// Destination MAC address.
    pub mac: [u8; 6],
    /// EtherTypes of the VLAN tags, outermost first.
    pub tags: Vec<u16>,
    /// VLAN id used in every tag.
    pub vlan: u16,
    /// Last byte of the sender's address: 198.18.0.2 or fd00::2.
    pub source: u8,
    /// Destination address. An IPv4-mapped address produces an IPv4 packet.
    pub destination: AddressKey,
    /// Length of the IPv4 options in bytes. Must be a multiple of four.
    pub option_bytes: usize,
    pub port: u16,
    pub payload: Vec<u8>,
    pub checksum: Checksum,
    /// Number of padding bytes after the IP packet.
    pub padding: usize,
}

impl UdpPacket {
    pub fn new(destination: AddressKey, payload_bytes: usize) -> Self {
        Self {
            mac: OWN_MAC,
            tags: Vec::new(),
            vlan: VLAN,
            source: 2,
            destination,
            option_bytes: 0,
            port: PORT,
            payload: (0..payload_bytes).map(|index| (index * 7 + 3) as u8).collect(),
            checksum: Checksum::Right,
            padding: 0,
        }
    }

    pub fn is_v6(&self) -> bool {
        self.destination[..12] != OWN_V4[..12]
    }

    pub fn ip_at(&self) -> usize {
        14 + 4 * self.tags.len()
    }

    pub fn udp_at(&self) -> usize {
        self.ip_at() + if self.is_v6() { 40 } else { 20 + self.option_bytes }
    }

    pub fn build(&self) -> Vec<u8> {
        let mut packet = [self.mac, [2, 0, 0, 0, 0, 2]].concat();
        for tag in &self.tags {
            packet.extend(tag.to_be_bytes());
            packet.extend(self.vlan.to_be_bytes());
        }
        let udp_bytes = self.payload.len() as u16 + 8;
        let addresses =
            if self.is_v6() { self.push_v6(&mut packet, udp_bytes) } else { self.push_v4(&mut packet, udp_bytes) };
        let udp_at = packet.len();
        packet.extend(4_242_u16.to_be_bytes());
        packet.extend(self.port.to_be_bytes());
        packet.extend(udp_bytes.to_be_bytes());
        packet.extend([0, 0]);
        packet.extend(&self.payload);
        let checksum = match self.checksum {
            Checksum::Partial => !udp_checksum(&addresses, &vec![0; packet.len() - udp_at]),
            Checksum::Absent => 0,
            Checksum::Right => udp_checksum(&addresses, &packet[udp_at..]),
            Checksum::Wrong => match udp_checksum(&addresses, &packet[udp_at..]) ^ 0x0100 {
                0 => 0x0200, // zero would mean no checksum
                wrong => wrong,
            },
        };
        packet[udp_at + 6..udp_at + 8].copy_from_slice(&checksum.to_be_bytes());
        packet.resize(packet.len() + self.padding, 0xee);
        packet
    }

    fn push_v4(&self, packet: &mut Vec<u8>, udp_bytes: u16) -> Vec<u8> {
        let header_bytes = 20 + self.option_bytes;
        packet.extend(0x0800_u16.to_be_bytes());
        packet.extend([0x40 | (header_bytes / 4) as u8, 0]);
        packet.extend((header_bytes as u16 + udp_bytes).to_be_bytes());
        packet.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
        let mut addresses = vec![198, 18, 0, self.source];
        addresses.extend(&self.destination[12..]);
        packet.extend(&addresses);
        packet.resize(packet.len() + self.option_bytes, 1); // no-operation options
        addresses
    }

    fn push_v6(&self, packet: &mut Vec<u8>, udp_bytes: u16) -> Vec<u8> {
        packet.extend(0x86dd_u16.to_be_bytes());
        packet.extend([0x60, 0, 0, 0]);
        packet.extend(udp_bytes.to_be_bytes());
        packet.extend([17, 64]);
        let mut addresses = OWN_V6.to_vec();
        addresses[15] = self.source;
        addresses.extend(&self.destination);
        packet.extend(&addresses);
        addresses
    }
}

/// Reference implementation of the UDP checksum, which sums one big-endian word at a time.
pub fn udp_checksum(addresses: &[u8], udp: &[u8]) -> u16 {
    let mut sum = 17 + udp.len() as u64;
    for part in [addresses, udp] {
        for word in part.chunks(2) {
            sum += u64::from(word[0]) << 8 | u64::from(*word.get(1).unwrap_or(&0));
        }
    }
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    match !(sum as u16) {
        0 => 0xffff,
        checksum => checksum,
    }
}

/// A packet and its expected verdict.
pub struct Case {
    pub name: String,
    pub packet: Vec<u8>,
    /// The checksum policy to configure in the program.
    pub verify_checksum: u32,
    pub refuse: bool,
    pub verdict: Verdict,
}

impl Case {
    #[allow(dead_code)] // not every test binary that includes this file uses it
    /// Returns whether the verdict depends on one of the host's VLANs or on its bridge.
    pub fn needs_links(&self) -> bool {
        let is_tagged = matches!(self.packet[12..14], [0x81, 0x00] | [0x88, 0xa8]);
        let is_in_own_vlan =
            is_tagged && matches!(self.packet[14..], [high, low, ..] if high & 0xf == 0 && low == VLAN as u8);
        is_in_own_vlan || self.packet.starts_with(&BRIDGE_MAC)
    }
}

fn case(name: &str, packet: Vec<u8>, verdict: Verdict) -> Case {
    Case { name: name.into(), packet, verify_checksum: CHECKSUM_UNVERIFIED, refuse: false, verdict }
}

/// Returns cases for every verdict that depends on the packet and the configuration. [`Verdict::NoSocket`] depends on
/// the queue instead.
pub fn cases() -> Vec<Case> {
    let mut all = steered_cases();
    all.extend(passed_cases());
    all.extend(link_cases());
    all.extend(length_cases());
    all.extend(checksum_cases());
    let own = UdpPacket::new(OWN_V4, 64).build();
    all.push(Case { refuse: true, ..case("ours while refusing", own.clone(), Verdict::Refused) });
    let other = UdpPacket { port: PORT + 1, ..UdpPacket::new(OWN_V4, 64) }.build();
    all.push(Case { refuse: true, ..case("other port while refusing", other, Verdict::OtherPort) });
    all
}

/// The networks allowed on [`PORT`] for [`sender_cases`], as prefix length and base address.
pub const SENDERS: [(u32, AddressKey); 2] = [(96 + 28, v4_mapped([198, 18, 0, 0])), (124, FIRST_V6)];
const FIRST_V6: AddressKey = [0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Returns packets from inside and outside [`SENDERS`], with their expected verdicts when the sender check is enabled.
#[allow(dead_code)] // see `Case::needs_links`
pub fn sender_cases() -> Vec<(String, Vec<u8>, Verdict)> {
    let mut all = Vec::new();
    for (own, tags, option_bytes) in
        [(OWN_V4, &[][..], 0), (OWN_V4, &[0x8100], 8), (OWN_V6, &[], 0), (OWN_V6, &[0x88a8, 0x8100], 0)]
    {
        for (source, verdict) in [(0, Verdict::Steered), (15, Verdict::Steered), (16, Verdict::SourceRefused)] {
            let packet = UdpPacket { source, tags: tags.to_vec(), option_bytes, ..UdpPacket::new(own, 64) };
            all.push((format!("from {source} to {own:?}, tags {tags:x?}"), packet.build(), verdict));
        }
        let blocked = UdpPacket { source: 16, tags: tags.to_vec(), ..UdpPacket::new(own, 64) };
        let elsewhere = UdpPacket { port: PORT + 1, ..blocked.clone() };
        all.push(("blocked sender to another port".into(), elsewhere.build(), Verdict::OtherPort));
        let other_host = UdpPacket { mac: [2, 0, 0, 0, 0, 9], ..blocked.clone() };
        all.push(("blocked sender to another host".into(), other_host.build(), Verdict::OtherMac));
        let large = UdpPacket { payload: vec![0; 2_000], ..blocked };
        all.push(("oversized packet from a blocked sender".into(), large.build(), Verdict::SourceRefused));
    }
    all
}

fn steered_cases() -> Vec<Case> {
    let mut all = Vec::new();
    for (family, own) in [("v4", OWN_V4), ("v6", OWN_V6), ("v4 group", GROUP_V4)] {
        for tags in [&[][..], &[0x8100], &[0x88a8], &[0x88a8, 0x8100], &[0x8100, 0x8100]] {
            for payload_bytes in [0, 1, 18, 64, 1_472] {
                let name = format!("{family}, tags {tags:x?}, {payload_bytes} bytes");
                let packet = UdpPacket { tags: tags.to_vec(), ..UdpPacket::new(own, payload_bytes) };
                all.push(case(&name, packet.build(), Verdict::Steered));
            }
        }
    }
    for option_bytes in [4, 20, 40] {
        let packet = UdpPacket { option_bytes, ..UdpPacket::new(OWN_V4, 64) };
        all.push(case(&format!("{option_bytes} option bytes"), packet.build(), Verdict::Steered));
    }
    let padded = UdpPacket { padding: 18, ..UdpPacket::new(OWN_V4, 0) };
    all.push(case("padded to 60 bytes", padded.build(), Verdict::Steered));
    let full = UdpPacket::new(OWN_V4, FRAME_ROOM as usize - 42);
    all.push(case("exactly fills the frame", full.build(), Verdict::Steered));
    all
}

fn passed_cases() -> Vec<Case> {
    let v4 = UdpPacket::new(OWN_V4, 64);
    let v6 = UdpPacket::new(OWN_V6, 64);
    let mut all = Vec::new();
    let mut add = |name: &str, base: &UdpPacket, offset: usize, bytes: &[u8], verdict| {
        let mut packet = base.build();
        packet[offset..offset + bytes.len()].copy_from_slice(bytes);
        all.push(case(name, packet, verdict));
    };
    add("ARP", &v4, 12, &[0x08, 0x06], Verdict::NotIp);
    add("802.3 length field", &v4, 12, &[0x00, 0x40], Verdict::NotIp);
    add("v6 type over a v4 header", &v4, 12, &[0x86, 0xdd], Verdict::IpHeader);
    add("v4 type over a v6 header", &v6, 12, &[0x08, 0x00], Verdict::IpHeader);
    add("v4 header of 16 bytes", &v4, 14, &[0x44], Verdict::IpHeader);
    for source in [[0; 4], [127, 0, 0, 1], [224, 0, 0, 1], [239, 255, 255, 255], [255; 4]] {
        add(&format!("from {source:?}"), &v4, 26, &source, Verdict::IpHeader);
    }
    for source in [[1, 0, 0, 1], [126, 0, 0, 1], [128, 0, 0, 1], [223, 0, 0, 1], [240, 0, 0, 1]] {
        add(&format!("from {source:?}"), &v4, 26, &source, Verdict::Steered);
    }
    let v6_source = |text: &str| text.parse::<std::net::Ipv6Addr>().unwrap().octets();
    for source in ["::", "::1", "::ffff:198.18.0.2", "ff02::1"] {
        add(&format!("from {source}"), &v6, 22, &v6_source(source), Verdict::IpHeader);
    }
    for source in ["64:ff9b::1", "fe80::1"] {
        add(&format!("from {source}"), &v6, 22, &v6_source(source), Verdict::Steered);
    }
    add("v6 to the mapped form of our v4 address", &v6, 38, &OWN_V4, Verdict::IpHeader);
    add("TCP over v4", &v4, 23, &[6], Verdict::NotUdp);
    add("TCP over v6", &v6, 20, &[6], Verdict::NotUdp);
    add("no next header", &v6, 20, &[59], Verdict::NotUdp);
    add("first fragment", &v4, 20, &[0x20, 0x00], Verdict::Fragment);
    add("last fragment", &v4, 20, &[0x00, 0xb9], Verdict::Fragment);
    add("v6 fragment", &v6, 20, &[44], Verdict::Fragment);
    for next_header in [0, 43, 50, 51, 60, 135, 139, 140] {
        let name = format!("v6 extension {next_header}");
        add(&name, &v6, 20, &[next_header], Verdict::ExtensionHeader);
    }
    let three = UdpPacket { tags: vec![0x88a8, 0x8100, 0x8100], ..v4.clone() };
    all.push(case("three tags", three.build(), Verdict::VlanDepth));
    for port in [0, PORT - 1, PORT + 1, PORT + 64, PORT ^ 0x8000, u16::MAX] {
        let packet = UdpPacket { port, ..v4.clone() };
        all.push(case(&format!("port {port}"), packet.build(), Verdict::OtherPort));
    }
    let mut other = OWN_V6;
    other[15] = 9;
    for destination in [v4_mapped([198, 18, 0, 9]), v4_mapped([255; 4]), other] {
        let packet = UdpPacket { destination, ..v4.clone() };
        all.push(case(&format!("to {destination:?}"), packet.build(), Verdict::OtherAddress));
    }
    all
}

/// Returns the cases for MAC address and VLAN matching.
fn link_cases() -> Vec<Case> {
    let mut all = Vec::new();
    let mut add = |name: &str, packet: UdpPacket, verdict| all.push(case(name, packet.build(), verdict));
    let [v4, v6, group] = [OWN_V4, OWN_V6, GROUP_V4].map(|own| UdpPacket::new(own, 64));
    let (of_group, broadcast) = ([0x01, 0x00, 0x5e, 1, 2, 3], [0xff; 6]);
    for (name, own) in [("v4", &v4), ("v6", &v6)] {
        let to = |mac| UdpPacket { mac, ..own.clone() };
        add(&format!("{name}, the bridge's address"), to(BRIDGE_MAC), Verdict::Steered);
        add(&format!("{name}, a machine behind the bridge"), to([2, 0, 0, 0, 0, 9]), Verdict::OtherMac);
        add(&format!("{name}, a group's MAC address"), to(of_group), Verdict::OtherMac);
        add(&format!("{name}, broadcast MAC address"), to(broadcast), Verdict::OtherMac);
        let tagged = |vlan, tags: &[u16]| UdpPacket { vlan, tags: tags.to_vec(), ..own.clone() };
        add(&format!("{name}, priority tag"), tagged(0xe000, &[0x8100]), Verdict::Steered);
        add(&format!("{name}, own VLAN with priority"), tagged(0xe000 | VLAN, &[0x8100]), Verdict::Steered);
        add(&format!("{name}, other VLAN"), tagged(VLAN + 1, &[0x8100]), Verdict::OtherVlan);
        add(
            &format!("{name}, own VLAN with an inner service tag"),
            tagged(VLAN, &[0x8100, 0x88a8]),
            Verdict::OtherVlan,
        );
        let both = UdpPacket { mac: BRIDGE_MAC, ..tagged(VLAN, &[0x8100]) };
        add(&format!("{name}, own VLAN, other address"), both, Verdict::OtherMac);
    }
    for (mac, tags, vlan, verdict) in [
        (of_group, &[][..], VLAN, Verdict::Steered),
        (broadcast, &[], VLAN, Verdict::Steered),
        (of_group, &[0x8100], VLAN, Verdict::Steered),
        (of_group, &[0x8100], VLAN + 1, Verdict::OtherVlan),
    ] {
        let packet = UdpPacket { mac, tags: tags.to_vec(), vlan, ..group.clone() };
        add(&format!("joined group at {mac:x?}, tags {tags:x?} of {vlan}"), packet, verdict);
    }
    all
}

fn length_cases() -> Vec<Case> {
    let mut all = Vec::new();
    for base in [UdpPacket::new(OWN_V4, 64), UdpPacket::new(OWN_V6, 64)] {
        let length_at = base.ip_at() + if base.is_v6() { 4 } else { 2 };
        let right = base.build();
        let mut add = |name: &str, offset: usize, bytes: [u8; 2]| {
            let mut packet = right.clone();
            packet[offset..offset + 2].copy_from_slice(&bytes);
            all.push(case(name, packet, Verdict::LengthMismatch));
        };
        add("UDP length one short", base.udp_at() + 4, [0, 71]);
        add("UDP length one long", base.udp_at() + 4, [0, 73]);
        add("UDP length below its header", base.udp_at() + 4, [0, 7]);
        add("UDP length zero", base.udp_at() + 4, [0, 0]);
        add("IP length zero", length_at, [0, 0]);
        add("maximum IP length", length_at, [0xff, 0xff]);
        let missing = right[..right.len() - 1].to_vec();
        all.push(case("one byte missing", missing, Verdict::LengthMismatch));
        // Truncate at every length from the Ethernet header, which is the kernel's minimum, to the end of the UDP
        // header.
        for byte_count in 14..base.udp_at() + 8 {
            let cut = right[..byte_count].to_vec();
            all.push(case(&format!("cut to {byte_count}"), cut, Verdict::Truncated));
        }
    }
    for (tags, byte_count) in [(1, 17), (2, 21)] {
        let packet = UdpPacket { tags: vec![0x8100; tags], ..UdpPacket::new(OWN_V4, 64) };
        let cut = packet.build()[..byte_count].to_vec();
        all.push(case("cut in a tag", cut, Verdict::Truncated));
    }
    let large = UdpPacket::new(OWN_V4, FRAME_ROOM as usize - 41);
    all.push(case("one byte too large for the frame", large.build(), Verdict::TooLarge));
    let padded = UdpPacket { padding: 1_751, ..UdpPacket::new(OWN_V4, 0) };
    all.push(case("padded beyond the frame size", padded.build(), Verdict::TooLarge));
    all
}

fn checksum_cases() -> Vec<Case> {
    let mut all = Vec::new();
    for own in [OWN_V4, OWN_V6] {
        // Cover every length modulo eight, and the largest sizes that fit.
        for payload_bytes in (0..=24).chain([1_471, 1_472, 1_700]) {
            for checksum in [Checksum::Absent, Checksum::Right, Checksum::Wrong, Checksum::Partial] {
                let packet = UdpPacket {
                    checksum,
                    tags: vec![0x8100; payload_bytes % 3],
                    padding: payload_bytes % 5,
                    ..UdpPacket::new(own, payload_bytes)
                };
                let is_right = match checksum {
                    Checksum::Right => true,
                    Checksum::Absent => !packet.is_v6(),
                    Checksum::Wrong | Checksum::Partial => false,
                };
                let name = format!("{checksum:?} checksum, v6 {}, {payload_bytes} bytes", packet.is_v6());
                let built = packet.build();
                all.push(case(&format!("{name}, unverified"), built.clone(), Verdict::Steered));
                let on_virtual_link =
                    if matches!(checksum, Checksum::Partial) { Verdict::Steered } else { Verdict::WrongChecksum };
                for (verify_checksum, wrong) in [
                    (CHECKSUM_DROP, Verdict::Filtered),
                    (CHECKSUM_PASS, Verdict::WrongChecksum),
                    (CHECKSUM_PASS | STEER_PARTIAL_CHECKSUMS, on_virtual_link),
                    (CHECKSUM_PASS | STEER_PARTIAL_CHECKSUMS | PASS_PARTIAL_CHECKSUMS, Verdict::WrongChecksum),
                ] {
                    let verdict = if is_right { Verdict::Steered } else { wrong };
                    all.push(Case { verify_checksum, ..case(&name, built.clone(), verdict) });
                }
            }
        }
    }
    all
}
