//! Limits on senders, in the kernel's own program.

use std::time::{Duration, Instant};

use eventstream_steer::Verdict;
use eventstream_steer::maps::{CHECKSUM_UNVERIFIED, SteerConfig};
use eventstream_steer::senders::SourceRate;

use super::kernel::{Receiver, Steer, XDP_DROP, XDP_REDIRECT};
use super::surroundings::XskSocket;
use super::{check, config, configure, configured, is_skipped};
use crate::packets::{OWN_V4, OWN_V6, PORT, SENDERS, UdpPacket, sender_cases};

/// So slow that no test lives to see a second packet of a source's rate.
const ONCE: SourceRate = SourceRate { interval_ns: 1_000_000_000_000, burst_ns: 3_000_000_000_000 };

#[test]
fn packets_from_networks_that_may_not_send_are_dropped() {
    if is_skipped("packets_from_networks_that_may_not_send_are_dropped") {
        return;
    }
    let mut steer = configured();
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    for (prefix_bits, address) in SENDERS {
        steer.add_network(PORT, prefix_bits, &address);
    }
    let stranger = UdpPacket { source: 16, ..UdpPacket::new(OWN_V4, 64) }.build();
    check(&mut steer, &stranger, Verdict::Steered, "nobody is looked up");
    steer.configure(SteerConfig { check_networks: 1, ..config(false, CHECKSUM_UNVERIFIED) });
    for (name, packet, verdict) in sender_cases() {
        check(&mut steer, &packet, verdict, &name);
    }
    steer.add_port(PORT + 1);
    let other_port = UdpPacket { port: PORT + 1, ..UdpPacket::new(OWN_V4, 64) }.build();
    check(&mut steer, &other_port, Verdict::SourceRefused, "a port without an entry");
    steer.add_network(PORT + 1, 0, &[0; 16]);
    check(&mut steer, &other_port, Verdict::Steered, "a port for everybody");
}

#[test]
fn a_source_above_its_rate_is_dropped_and_no_other_is() {
    if is_skipped("a_source_above_its_rate_is_dropped_and_no_other_is") {
        return;
    }
    let mut steer = configure(Steer::load_with_rate(ONCE, 1_024));
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    for own in [OWN_V4, OWN_V6] {
        for source in 2..20 {
            let packet = UdpPacket { source, ..UdpPacket::new(own, 64) }.build();
            for number in 0..6 {
                let verdict = if number < 3 { Verdict::Steered } else { Verdict::SourceOverRate };
                check(&mut steer, &packet, verdict, &format!("packet {number} of {source}"));
            }
        }
    }
}

#[test]
fn a_source_that_is_known_is_looked_up_again_for_another_port_and_after_a_change_of_the_lists() {
    if is_skipped("a_source_that_is_known_is_looked_up_again_for_another_port_and_after_a_change_of_the_lists") {
        return;
    }
    let mut steer = configure(Steer::load_with_rate(SourceRate::new(1_000_000, 1_000), 1_024));
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    let lists = |number| SteerConfig { check_networks: number, ..config(false, CHECKSUM_UNVERIFIED) };
    steer.configure(lists(1));
    steer.add_network(PORT, 0, &[0; 16]);
    let to = |port| UdpPacket { port, ..UdpPacket::new(OWN_V4, 64) }.build();
    check(&mut steer, &to(PORT), Verdict::Steered, "everybody may send there");
    steer.add_port(PORT + 1);
    check(&mut steer, &to(PORT + 1), Verdict::SourceRefused, "nobody may send there");
    steer.add_port(PORT);
    check(&mut steer, &to(PORT), Verdict::Steered, "it is still admitted there");
    steer.refuse_network(PORT, 0, &[0; 16]);
    steer.configure(lists(2));
    check(&mut steer, &to(PORT), Verdict::SourceRefused, "the new lists refuse it");
}

#[test]
fn a_source_gets_its_rate_over_time() {
    const INTERVAL: Duration = Duration::from_millis(5);
    const BURST: u32 = 10;
    if is_skipped("a_source_gets_its_rate_over_time") {
        return;
    }
    let mut steer = configure(Steer::load_with_rate(SourceRate::new(200, BURST), 1_024));
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    let packet = UdpPacket::new(OWN_V4, 64).build();
    let start = Instant::now();
    let mut admitted = 0;
    while start.elapsed() < 100 * INTERVAL {
        match steer.run(&packet, Receiver::default()) {
            XDP_REDIRECT => admitted += 1,
            action => assert_eq!(action, XDP_DROP),
        }
    }
    // A pause of this test longer than the burst loses what the source could have sent in it: at least one burst has passed.
    let most = BURST + (start.elapsed().as_nanos() / INTERVAL.as_nanos()) as u32;
    assert!((BURST + 1..=most).contains(&admitted), "{admitted} of at most {most}");
}

#[test]
fn more_sources_than_there_is_room_for_are_all_heard() {
    if is_skipped("more_sources_than_there_is_room_for_are_all_heard") {
        return;
    }
    let mut steer = configure(Steer::load_with_rate(ONCE, 64));
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    let mut packet = UdpPacket::new(OWN_V4, 64).build();
    for source in 0..2_000_u16 {
        packet[28..30].copy_from_slice(&source.to_be_bytes());
        check(&mut steer, &packet, Verdict::Steered, &format!("source {source}"));
    }
}
