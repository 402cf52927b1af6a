//! Tests for the steering decision: every verdict, truncation at every byte, and every single-bit checksum error.

#[path = "../../../tests/kernel/packets.rs"]
mod packets;

use eventstream_steer::maps::{
    AddressKey, CHECKSUM_DROP, CHECKSUM_PASS, CHECKSUM_UNVERIFIED, LinkKey, MODE_REFUSE, MODE_STEER,
    PASS_PARTIAL_CHECKSUMS, STEER_PARTIAL_CHECKSUMS, SteerConfig, mac,
};
use eventstream_steer::shortcut::{Settings, Shortcut};
use eventstream_steer::{Datagram, Packet, Policy, Verdict, decide};

use packets::{
    Case, Checksum, FRAME_ROOM, GROUP_V4, OWN_MAC, OWN_V4, OWN_V6, PORT, SENDERS, UdpPacket, cases, own_links,
    sender_cases,
};

/// One bit away from the source of the test packets.
const LOCAL_SOURCE: [u8; 4] = [198, 18, 128, 2];

struct Fixed(SteerConfig);

impl Policy for Fixed {
    fn config(&self) -> SteerConfig {
        self.0
    }

    fn has_port(&self, port: u16) -> bool {
        port == PORT
    }

    fn has_address(&self, address: &AddressKey) -> bool {
        [OWN_V4, OWN_V6, GROUP_V4].contains(address)
    }

    fn is_local_source(&self, address: [u8; 4]) -> bool {
        address == LOCAL_SOURCE
    }

    fn own_mac(&self) -> u64 {
        mac(OWN_MAC)
    }

    fn has_link(&self, link: &LinkKey) -> bool {
        own_links().contains(link)
    }

    fn refusal(&self, _: u32, port: u16, source: &AddressKey) -> Option<Verdict> {
        let has = |(bits, first): &(u32, AddressKey)| {
            let apart = u128::from_be_bytes(*first) ^ u128::from_be_bytes(*source);
            apart.leading_zeros() >= *bits
        };
        let is_admitted = port == PORT && SENDERS.iter().any(has);
        (!is_admitted).then_some(Verdict::SourceRefused)
    }
}

fn policy(refuse: bool, verify_checksum: u32) -> Fixed {
    Fixed(SteerConfig {
        mode: if refuse { MODE_REFUSE } else { MODE_STEER },
        verify_checksum,
        frame_room: FRAME_ROOM,
        check_networks: 0,
    })
}

#[test]
fn every_case_gets_its_verdict() {
    for Case { name, packet, verify_checksum, refuse, verdict } in cases() {
        assert_eq!(decide(&packet[..], &policy(refuse, verify_checksum)), verdict, "{name}");
    }
}

#[test]
fn senders_are_checked_only_when_configured() {
    let mut policy = policy(false, CHECKSUM_UNVERIFIED);
    policy.0.check_networks = 1;
    for (name, packet, verdict) in sender_cases() {
        assert_eq!(decide(&packet[..], &policy), verdict, "{name}");
    }
    policy.0.check_networks = 0;
    assert!(sender_cases().iter().all(|(_, packet, _)| decide(&packet[..], &policy) != Verdict::SourceRefused));
}

#[test]
fn the_shortcut_agrees_with_the_decision_on_every_case_with_any_header_bit_flipped() {
    let mut packets = Vec::from_iter(cases().into_iter().map(|case| case.packet));
    packets.extend(sender_cases().into_iter().map(|(_, packet, _)| packet));
    let partial_flags = [0, PASS_PARTIAL_CHECKSUMS, STEER_PARTIAL_CHECKSUMS];
    let checksums = partial_flags.into_iter().flat_map(|flag| [CHECKSUM_DROP | flag, CHECKSUM_PASS | flag]);
    for verify_checksum in checksums.chain([CHECKSUM_UNVERIFIED, PASS_PARTIAL_CHECKSUMS]) {
        for (refuse, check_networks) in [(false, 0), (false, 1), (true, 0)] {
            let config = SteerConfig { check_networks, ..policy(refuse, verify_checksum).0 };
            let shortcut = Shortcut::new(&Settings {
                config,
                own_mac: mac(OWN_MAC),
                addresses: &[OWN_V4, OWN_V6, GROUP_V4],
                ports: &[PORT],
                open_ports: &[],
                local_sources: &[LOCAL_SOURCE],
            });
            let mut decided_count = 0;
            for packet in &mut packets {
                // Nothing reads the source MAC address, so its bits also test the unchanged case.
                for bit in 0..8 * packet.len().min(48) {
                    packet[bit / 8] ^= 1 << (bit % 8);
                    if let Some(verdict) = shortcut.decide(&packet[..], &Fixed(config)) {
                        assert_eq!(verdict, decide(&packet[..], &Fixed(config)), "{config:?} {packet:02x?}");
                        decided_count += 1;
                    }
                    packet[bit / 8] ^= 1 << (bit % 8);
                }
            }
            assert_eq!(decided_count == 0, refuse, "{config:?}");
        }
    }
}

#[test]
fn cases_cover_every_stateless_verdict() {
    // These verdicts depend on the caller's state: the queues' sockets, each source's earlier traffic, and the bond.
    let caller_verdicts = [Verdict::NoSocket, Verdict::SourceOverRate, Verdict::StandbyMember];
    for verdict in Verdict::ALL {
        let is_covered = cases().iter().any(|case| case.verdict == verdict)
            || sender_cases().iter().any(|(.., expected)| *expected == verdict);
        assert_eq!(is_covered, !caller_verdicts.contains(&verdict), "{}", verdict.name());
    }
}

#[test]
fn verdict_values_match_counter_indices() {
    for (index, verdict) in Verdict::ALL.into_iter().enumerate() {
        assert_eq!(verdict as usize, index);
        assert_eq!(verdict.is_passed(), Verdict::PASSED.contains(&verdict));
        assert_eq!(verdict.is_passed(), verdict.name().starts_with("passed_"));
        assert_eq!(verdict.is_dropped(), Verdict::DROPPED.contains(&verdict));
    }
}

#[test]
fn truncated_packets_are_never_steered() {
    for base in [UdpPacket::new(OWN_V4, 9), UdpPacket::new(OWN_V6, 9)] {
        for tags in [vec![], vec![0x8100], vec![0x88a8, 0x8100]] {
            let base = UdpPacket { tags, ..base.clone() };
            let packet = base.build();
            for byte_count in 0..packet.len() {
                let verdict = decide(&packet[..byte_count], &policy(false, CHECKSUM_DROP));
                let headers_end = base.udp_at() + 8;
                let expected = if byte_count < headers_end { Verdict::Truncated } else { Verdict::LengthMismatch };
                assert_eq!(verdict, expected, "{base:?} cut to {byte_count}");
            }
        }
    }
}

#[test]
fn an_unconfigured_program_steers_nothing() {
    let packet = UdpPacket::new(OWN_V4, 64).build();
    assert_eq!(decide(&packet[..], &Fixed(SteerConfig::default())), Verdict::TooLarge);
}

#[test]
fn an_unknown_mode_refuses() {
    let packet = UdpPacket::new(OWN_V4, 64).build();
    let mut policy = policy(false, CHECKSUM_UNVERIFIED);
    policy.0.mode = 7;
    assert_eq!(decide(&packet[..], &policy), Verdict::Refused);
}

#[test]
fn any_single_wrong_bit_is_filtered() {
    for base in [UdpPacket::new(OWN_V4, 13), UdpPacket::new(OWN_V6, 13)] {
        let valid = base.build();
        let udp_at = base.udp_at();
        // Skip the destination port and the length, which are checked before the checksum.
        for position in (udp_at..udp_at + 2).chain(udp_at + 6..valid.len()) {
            for bit in 0..8 {
                let mut packet = valid.clone();
                packet[position] ^= 1 << bit;
                let verdict = decide(&packet[..], &policy(false, CHECKSUM_DROP));
                assert_eq!(verdict, Verdict::Filtered, "byte {position} bit {bit}");
            }
        }
    }
}

#[test]
fn checksums_are_verified_up_to_the_bound_and_pass_beyond_it() {
    for (payload_bytes, checksum, verdict) in [
        (4_088, Checksum::Right, Verdict::Steered),
        (4_088, Checksum::Wrong, Verdict::Filtered),
        (4_089, Checksum::Right, Verdict::TooLarge),
    ] {
        let packet = UdpPacket { checksum, ..UdpPacket::new(OWN_V4, payload_bytes) }.build();
        let mut policy = policy(false, CHECKSUM_DROP);
        policy.0.frame_room = 8_000;
        assert_eq!(decide(&packet[..], &policy), verdict, "{payload_bytes}");
    }
}

#[test]
fn a_checksum_that_comes_out_as_zero_is_sent_as_ones() {
    // Search for two payload bytes that make the sum all ones, so that the checksum would be zero.
    let found = (0..=u16::MAX).any(|word| {
        let mut base = UdpPacket::new(OWN_V6, 2);
        base.payload = word.to_be_bytes().to_vec();
        let packet = base.build();
        let is_ones = packet[base.udp_at() + 6..base.udp_at() + 8] == [0xff, 0xff];
        is_ones && decide(&packet[..], &policy(false, CHECKSUM_DROP)) == Verdict::Steered
    });
    assert!(found);
}

#[test]
fn a_steered_payload_can_be_located() {
    for Case { name, packet, verdict, .. } in cases() {
        let located = Datagram::locate(&packet[..]);
        if verdict != Verdict::Steered {
            continue;
        }
        let datagram = located.unwrap_or_else(|verdict| panic!("{name}: {verdict:?}"));
        let end = datagram.payload_at + datagram.payload_bytes;
        let payload = &packet[datagram.payload_at..end];
        assert_eq!(payload, UdpPacket::new(OWN_V4, payload.len()).payload, "{name}");
        assert_eq!(packet.u16_be(datagram.udp_at), Some(4_242), "{name}");
        let source: &[u8] = if datagram.is_v6 { &OWN_V6[..15] } else { &[198, 18, 0] };
        // The cases named "from" replace the usual source address.
        assert!(name.starts_with("from ") || packet[datagram.source_at..].starts_with(source), "{name}");
    }
}

/// A multi-buffer packet with only 128 bytes in its first buffer.
struct MultiBuffer(Vec<u8>);

impl Packet for MultiBuffer {
    const IS_MULTI_BUFFER: bool = true;

    fn byte_count(&self) -> usize {
        self.0.len()
    }

    fn bytes<const N: usize>(&self, position: usize) -> Option<[u8; N]> {
        self.0[..self.first_buffer_bytes()].bytes(position)
    }

    fn first_buffer_bytes(&self) -> usize {
        self.0.len().min(128)
    }

    fn copy_to(&self, position: usize, target: &mut [u8]) -> bool {
        self.0.get(position..position + target.len()).map(|bytes| target.copy_from_slice(bytes)).is_some()
    }
}

#[test]
fn checksums_cover_every_buffer_of_a_jumbo_packet() {
    let mut policy = policy(false, CHECKSUM_DROP);
    policy.0.frame_room = eventstream_steer::maps::JUMBO_PACKET_BYTES_MAX;
    let longest = policy.0.frame_room as usize - 42;
    for payload_bytes in (1..400).chain([8_973, longest]) {
        let mut packet = MultiBuffer(UdpPacket::new(OWN_V4, payload_bytes).build());
        assert_eq!(decide(&packet, &policy), Verdict::Steered, "{payload_bytes}");
        packet.0[41 + payload_bytes] ^= 1;
        assert_eq!(decide(&packet, &policy), Verdict::Filtered, "{payload_bytes}");
    }
    assert_eq!(decide(&MultiBuffer(UdpPacket::new(OWN_V4, longest + 1).build()), &policy), Verdict::TooLarge);
}
