//! Tests that the steering program in the kernel matches the shared decision function for every verdict and counter,
//! and that the load generator's counts are accurate.
//!
//! No NIC is needed, because `BPF_PROG_TEST_RUN` supplies the packets. Without the privileges to load programs, each
//! test prints a line starting with `SKIPPED:` and passes.

mod fixtures;
mod kernel;
mod senders;
mod stamping;

use eventstream_core::runtime::clock::kernel_now;
use eventstream_steer::maps::{
    AddressKey, CHECKSUM_DROP, CHECKSUM_PASS, CHECKSUM_UNVERIFIED, LinkKey, MODE_PARKED, MODE_REFUSE, MODE_STEER,
    PASS_PARTIAL_CHECKSUMS, QUEUE_COUNT, ROW_COUNT, SteerConfig, mac, row,
};
use eventstream_steer::shortcut::Settings;
use eventstream_steer::stamp::{is_due, stamped_time};
use eventstream_steer::{Policy, Verdict, decide};
use eventstream_tests::skipped;
use proptest::prelude::*;

use crate::packets::{
    BRIDGE_MAC, Case, Checksum, FRAME_ROOM, GROUP_V4, OWN_MAC, OWN_V4, OWN_V6, PORT, UdpPacket, VLAN, cases, own_links,
};
use fixtures::{XskSocket, with_veth_pair};
use kernel::{Counts, Receiver, Steer, XDP_DROP, XDP_PASS, XDP_REDIRECT};

/// Returns whether this machine cannot run the test, and prints the reason if so.
fn is_skipped(test: &str) -> bool {
    let Some(reason) = kernel::missing_privileges() else {
        return false;
    };
    skipped(test, &reason);
    true
}

fn config(refuse: bool, verify_checksum: u32) -> SteerConfig {
    SteerConfig {
        mode: if refuse { MODE_REFUSE } else { MODE_STEER },
        verify_checksum,
        frame_room: FRAME_ROOM,
        check_networks: 0,
    }
}

/// A policy that matches the contents of the program's maps.
struct MapPolicy(SteerConfig);

impl Policy for MapPolicy {
    fn config(&self) -> SteerConfig {
        self.0
    }

    fn has_port(&self, port: u16) -> bool {
        port == PORT
    }

    fn has_address(&self, address: &AddressKey) -> bool {
        [OWN_V4, OWN_V6, GROUP_V4].contains(address)
    }

    fn own_mac(&self) -> u64 {
        mac(OWN_MAC)
    }

    fn has_link(&self, link: &LinkKey) -> bool {
        own_links().contains(link)
    }
}

fn configured() -> Steer {
    configure(Steer::load())
}

fn configure(mut steer: Steer) -> Steer {
    steer.add_port(PORT);
    for address in [OWN_V4, OWN_V6, GROUP_V4] {
        steer.add_address(&address);
    }
    steer.set_own_mac(mac(OWN_MAC));
    own_links().iter().for_each(|link| steer.add_link(link));
    steer.configure(config(false, CHECKSUM_UNVERIFIED));
    steer
}

/// Returns the settings of [`configured`], for the shortcut.
fn settings(config: SteerConfig) -> Settings<'static> {
    Settings {
        config,
        own_mac: mac(OWN_MAC),
        addresses: &[OWN_V4, OWN_V6, GROUP_V4],
        ports: &[PORT],
        ..Settings::default()
    }
}

fn action(verdict: Verdict) -> u32 {
    match verdict {
        Verdict::Steered => XDP_REDIRECT,
        dropped if dropped.is_dropped() => XDP_DROP,
        _ => XDP_PASS,
    }
}

/// Runs the program on a packet. Checks the XDP action, and that only the verdict's counter and the run counter
/// increased.
fn check(steer: &mut Steer, packet: &[u8], verdict: Verdict, what: &str) {
    let before = steer.counts(0);
    let got = steer.run(packet, Receiver::default());
    let after = steer.counts(0);
    assert_eq!(after, before.plus(verdict), "{what}: expected {}", verdict.name());
    assert_eq!(got, action(verdict), "{what}: action");
}

#[test]
fn every_case_gets_its_verdict_and_its_counter() {
    if is_skipped("every_case_gets_its_verdict_and_its_counter") {
        return;
    }
    let mut steer = configured();
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    for Case { name, packet, verify_checksum, refuse, verdict } in cases() {
        steer.configure(config(refuse, verify_checksum));
        steer.set_shortcut(&Settings::default());
        check(&mut steer, &packet, verdict, &name);
        steer.set_shortcut(&settings(config(refuse, verify_checksum)));
        check(&mut steer, &packet, verdict, &format!("{name}, with the shortcut"));
    }
    for other in 1..ROW_COUNT as u32 {
        assert_eq!(steer.counts(other).runs, 0, "row {other}");
    }
}

#[test]
fn a_verdict_does_not_depend_on_the_first_buffer() {
    const TEST: &str = "a_verdict_does_not_depend_on_the_first_buffer";
    if is_skipped(TEST) {
        return;
    }
    let mut steer = configure(Steer::load_multi_buffer());
    if steer.run_split(&UdpPacket::new(OWN_V4, 64).build(), 0).is_none() {
        return skipped(TEST, "BPF_PROG_TEST_RUN cannot leave the first buffer empty");
    }
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    for Case { name, packet, verify_checksum, refuse, verdict } in cases() {
        steer.configure(config(refuse, verify_checksum));
        steer.set_shortcut(&settings(config(refuse, verify_checksum)));
        // The buffer ends before, within and after each header. The longest headers have 90 bytes.
        for first_bytes in [0, 14, 30, 41, 42, 61, 89, 90].into_iter().filter(|bytes| *bytes < packet.len()) {
            let before = steer.counts(0);
            assert_eq!(steer.run_split(&packet, first_bytes), Some(action(verdict)), "{name}, {first_bytes} bytes");
            assert_eq!(steer.counts(0), before.plus(verdict), "{name}, {first_bytes} bytes");
        }
    }
}

#[test]
fn a_parked_program_passes_every_packet_and_counts_none() {
    if is_skipped("a_parked_program_passes_every_packet_and_counts_none") {
        return;
    }
    let mut steer = configured();
    let parked = SteerConfig { mode: MODE_PARKED, ..config(false, CHECKSUM_DROP) };
    steer.configure(parked);
    steer.set_shortcut(&settings(parked));
    for Case { name, packet, .. } in cases() {
        assert_eq!(steer.run(&packet, Receiver::default()), XDP_PASS, "{name}");
    }
    assert_eq!(steer.counts(0), Counts { runs: 0, verdicts: [0; Verdict::COUNT] });
}

#[test]
fn the_shortcut_needs_no_other_map_to_steer_a_plain_packet() {
    if is_skipped("the_shortcut_needs_no_other_map_to_steer_a_plain_packet") {
        return;
    }
    let mut steer = Steer::load();
    let config = SteerConfig { check_networks: 1, ..config(false, CHECKSUM_DROP) };
    steer.set_shortcut(&Settings { open_ports: &[PORT], ..settings(config) });
    // These lengths cover every combination of the checksum's blocks.
    for payload_bytes in 0..200 {
        let packet = UdpPacket::new(OWN_V4, payload_bytes).build();
        check(&mut steer, &packet, Verdict::NoSocket, &format!("{payload_bytes} bytes"));
    }
}

#[test]
fn packets_pass_and_are_counted_if_the_queue_has_no_socket() {
    if is_skipped("packets_pass_and_are_counted_if_the_queue_has_no_socket") {
        return;
    }
    let mut steer = configured();
    let packet = UdpPacket::new(OWN_V4, 64).build();
    check(&mut steer, &packet, Verdict::NoSocket, "empty map");
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(1, &socket);
    check(&mut steer, &packet, Verdict::NoSocket, "socket of another queue");
    steer.add_socket(0, &socket);
    check(&mut steer, &packet, Verdict::Steered, "socket of the queue");
    drop(socket);
    check(&mut steer, &packet, Verdict::NoSocket, "socket closed");
}

#[test]
fn steered_packets_that_are_due_are_stamped_and_no_others() {
    const TEST: &str = "steered_packets_that_are_due_are_stamped_and_no_others";
    if is_skipped(TEST) {
        return;
    }
    if let Some(reason) = kernel::missing_stamps() {
        return skipped(TEST, &reason);
    }
    let mut steer = configure(Steer::load_with_stamps());
    let ours = UdpPacket::new(OWN_V4, 64).build();
    for _ in 0..2 {
        assert_eq!(steer.run_with_metadata(&ours), (XDP_PASS, Vec::new()), "without a socket");
    }
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    // The test is not pinned, and each CPU has its own counter, so the number of timestamps can only be bounded.
    let (mut stamped, mut newest) = (0, 0);
    for steered in 1..=200 {
        let before = kernel_now();
        let (action, metadata) = steer.run_with_metadata(&ours);
        assert_eq!(action, XDP_REDIRECT, "packet {steered}");
        if metadata.is_empty() {
            continue;
        }
        let time =
            stamped_time(metadata[..].try_into().expect("the metadata has the size of a timestamp")).expect("a stamp");
        assert!(time > newest && (before..=kernel_now()).contains(&time), "packet {steered}: {time}");
        (stamped, newest) = (stamped + 1, time);
    }
    let cpus = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let least = (1..=200 / cpus).filter(|steered| is_due(*steered)).count() as u64;
    assert!((least..=4 + cpus).contains(&stamped), "{stamped} stamps");
    steer.configure(config(true, CHECKSUM_UNVERIFIED));
    for _ in 0..64 * cpus {
        assert_eq!(steer.run_with_metadata(&ours), (XDP_DROP, Vec::new()), "refused");
    }
}

#[test]
fn an_unconfigured_program_passes_everything() {
    if is_skipped("an_unconfigured_program_passes_everything") {
        return;
    }
    let mut steer = Steer::load();
    let packet = UdpPacket::new(OWN_V4, 64).build();
    check(&mut steer, &packet, Verdict::OtherPort, "no port");
    steer.add_port(PORT);
    check(&mut steer, &packet, Verdict::OtherAddress, "no address");
    steer.add_address(&OWN_V4);
    check(&mut steer, &packet, Verdict::TooLarge, "no frame size");
}

/// Older loaders do not set a MAC address. The program must then skip the MAC address and VLAN checks, as older
/// versions did.
#[test]
fn an_unset_mac_address_disables_the_link_check() {
    if is_skipped("an_unset_mac_address_disables_the_link_check") {
        return;
    }
    let mut steer = configured();
    steer.set_own_mac(0);
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    let packet =
        UdpPacket { mac: [2, 0, 0, 0, 0, 9], tags: vec![0x8100], vlan: VLAN + 1, ..UdpPacket::new(OWN_V4, 64) };
    check(&mut steer, &packet.build(), Verdict::Steered, "no own address");
}

#[test]
fn each_queue_has_a_counter_row_and_excess_queues_share_one() {
    const TEST: &str = "each_queue_has_a_counter_row_and_excess_queues_share_one";
    if is_skipped(TEST) {
        return;
    }
    let result = with_veth_pair(QUEUE_COUNT as u32 + 2, |pair| {
        let mut steer = configured();
        let socket = XskSocket::new().expect("AF_XDP socket");
        let ours = UdpPacket::new(OWN_V4, 64).build();
        let others = UdpPacket { port: PORT + 1, ..UdpPacket::new(OWN_V4, 64) }.build();
        for queue in 0..QUEUE_COUNT as u32 {
            steer.add_socket(queue, &socket);
        }
        for queue in [0, 1, 2, 63, 64, 255, 256] {
            let expected = if queue < 256 { Verdict::Steered } else { Verdict::NoSocket };
            let from = Receiver { interface_index: pair.receiver, queue };
            let before = steer.counts(row(queue));
            assert_eq!(steer.run(&ours, from), action(expected), "queue {queue}");
            assert_eq!(steer.run(&others, from), XDP_PASS, "queue {queue}");
            let after = before.plus(expected).plus(Verdict::OtherPort);
            assert_eq!(steer.counts(row(queue)), after, "queue {queue}");
        }
        assert_eq!(steer.counts(row(64)).runs, 6);
    });
    if let Err(reason) = result {
        skipped(TEST, &reason);
    }
}

/// Generates packets near the boundary of each check, by mutating, truncating or padding a valid packet.
fn packets_to_try() -> impl Strategy<Value = Vec<u8>> {
    let tag = prop_oneof![Just(0x8100_u16), Just(0x88a8)];
    let destination = prop_oneof![Just(OWN_V4), Just(OWN_V6), Just(GROUP_V4), any::<[u8; 16]>()];
    let checksum = prop_oneof![Just(Checksum::Absent), Just(Checksum::Right), Just(Checksum::Wrong)];
    let port = prop_oneof![4 => Just(PORT), 1 => any::<u16>()];
    let payload = prop::collection::vec(any::<u8>(), 0..200);
    let to = prop_oneof![8 => Just(OWN_MAC), 1 => Just(BRIDGE_MAC), 1 => Just([0xff; 6]), 1 => any::<[u8; 6]>()];
    let vlan = prop_oneof![8 => Just(VLAN), 1 => Just(0), 1 => any::<u16>()];
    let base = (to, prop::collection::vec(tag, 0..4), vlan, destination, checksum, port, payload);
    // Half of the mutations target a field that affects the verdict, or use a significant value.
    let position = prop_oneof![0_usize..120, prop::sample::select(vec![12, 13, 14, 16, 17, 18, 20, 23, 38, 39])];
    let value =
        prop_oneof![any::<u8>(), prop::sample::select(vec![0, 6, 17, 43, 44, 60, 0x08, 0x45, 0x46, 0x60, 0x81, 0xdd])];
    let changes = prop::collection::vec((position, value), 0..4);
    let padding = prop_oneof![9 => 0_usize..40, 1 => 1_600_usize..2_000];
    let options = prop_oneof![Just(0), 0_usize..11];
    (base, options, padding, changes, prop::option::weighted(0.2, 14_usize..140)).prop_map(
        |((mac, tags, vlan, destination, checksum, port, payload), options, padding, changes, cut)| {
            let option_bytes = options * 4;
            let packet =
                UdpPacket { mac, tags, vlan, destination, option_bytes, port, payload, checksum, padding, source: 2 };
            let mut packet = packet.build();
            for (position, byte) in changes {
                let byte_count = packet.len();
                packet[position % byte_count] = byte;
            }
            packet.truncate(cut.unwrap_or(usize::MAX));
            packet
        },
    )
}

#[test]
fn program_and_pure_decision_agree_on_changed_packets() {
    if is_skipped("program_and_pure_decision_agree_on_changed_packets") {
        return;
    }
    let mut steer = configured();
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    let mut expected = Counts { runs: 0, verdicts: [0; Verdict::COUNT] };
    let steer_cell = std::cell::RefCell::new((&mut steer, &mut expected));
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig {
        cases: 20_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let verify = prop::sample::select(vec![CHECKSUM_UNVERIFIED, CHECKSUM_DROP, CHECKSUM_PASS, PASS_PARTIAL_CHECKSUMS]);
    let tried = (packets_to_try(), prop::bool::weighted(0.05), verify);
    runner
        .run(&tried, |(packet, refuse, verify_checksum)| {
            let (steer, expected) = &mut *steer_cell.borrow_mut();
            let config = config(refuse, verify_checksum);
            steer.configure(config);
            steer.set_shortcut(&settings(config));
            let verdict = decide(&packet[..], &MapPolicy(config));
            prop_assert_eq!(steer.run(&packet, Receiver::default()), action(verdict));
            **expected = expected.plus(verdict);
            // Many verdicts map to XDP_PASS, so check the counters often enough to identify the failing packet.
            if verdict.is_passed() || expected.runs % 64 == 0 {
                prop_assert_eq!(&steer.counts(0), &**expected);
            }
            Ok(())
        })
        .unwrap();
    assert_eq!(steer.counts(0), expected);
    for verdict in Verdict::ALL {
        let is_reached = expected.verdicts[verdict as usize] > 0;
        let is_of_other_tests =
            [Verdict::NoSocket, Verdict::SourceRefused, Verdict::SourceOverRate, Verdict::StandbyMember]
                .contains(&verdict);
        assert!(is_reached || is_of_other_tests, "{}", verdict.name());
    }
}
