//! Tests the sender limits of the steering program in the kernel.

use std::time::{Duration, Instant};

use eventstream_steer::Verdict;
use eventstream_steer::maps::{CHECKSUM_UNVERIFIED, SteerConfig};
use eventstream_steer::senders::SourceRate;

use super::fixtures::XskSocket;
use super::kernel::{Receiver, Steer, XDP_DROP, XDP_REDIRECT};
use super::{check, config, configure, configured, is_skipped, settings};
use crate::packets::{OWN_V4, OWN_V6, PORT, SENDERS, UdpPacket, sender_cases};

/// A rate so low that a source's allowance never refills during a test.
const NO_REFILL: SourceRate = SourceRate { interval_ns: 1_000_000_000_000, burst_ns: 3_000_000_000_000 };

#[test]
fn packets_from_disallowed_networks_are_dropped() {
    if is_skipped("packets_from_disallowed_networks_are_dropped") {
        return;
    }
    let mut steer = configured();
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    for (prefix_bits, address) in SENDERS {
        steer.add_network(PORT, prefix_bits, &address);
    }
    let blocked = UdpPacket { source: 16, ..UdpPacket::new(OWN_V4, 64) }.build();
    check(&mut steer, &blocked, Verdict::Steered, "sender check disabled");
    let with_lists = SteerConfig { check_networks: 1, ..config(false, CHECKSUM_UNVERIFIED) };
    steer.configure(with_lists);
    steer.set_shortcut(&settings(with_lists));
    for (name, packet, verdict) in sender_cases() {
        check(&mut steer, &packet, verdict, &name);
    }
    steer.add_port(PORT + 1);
    let other_port = UdpPacket { port: PORT + 1, ..UdpPacket::new(OWN_V4, 64) }.build();
    check(&mut steer, &other_port, Verdict::SourceRefused, "a port without an entry");
    steer.add_network(PORT + 1, 0, &[0; 16]);
    check(&mut steer, &other_port, Verdict::Steered, "a port open to all senders");
}

#[test]
fn a_source_above_its_rate_is_dropped_and_no_other_is() {
    if is_skipped("a_source_above_its_rate_is_dropped_and_no_other_is") {
        return;
    }
    let mut steer = configure(Steer::load_with_rate(NO_REFILL, 1_024));
    steer.set_shortcut(&settings(config(false, CHECKSUM_UNVERIFIED)));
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
fn a_cached_source_is_rechecked_when_the_port_or_lists_change() {
    if is_skipped("a_cached_source_is_rechecked_when_the_port_or_lists_change") {
        return;
    }
    let mut steer = configure(Steer::load_with_rate(SourceRate::new(1_000_000, 1_000), 1_024));
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    let lists = |number| SteerConfig { check_networks: number, ..config(false, CHECKSUM_UNVERIFIED) };
    steer.configure(lists(1));
    steer.add_network(PORT, 0, &[0; 16]);
    let to = |port| UdpPacket { port, ..UdpPacket::new(OWN_V4, 64) }.build();
    check(&mut steer, &to(PORT), Verdict::Steered, "port open to all senders");
    steer.add_port(PORT + 1);
    check(&mut steer, &to(PORT + 1), Verdict::SourceRefused, "port without allowed networks");
    steer.add_port(PORT);
    check(&mut steer, &to(PORT), Verdict::Steered, "still allowed on the first port");
    steer.refuse_network(PORT, 0, &[0; 16]);
    steer.configure(lists(2));
    check(&mut steer, &to(PORT), Verdict::SourceRefused, "refused by the new lists");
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
    // If the test stalls for longer than the burst window, it loses allowance. So require only more than one burst.
    let most = BURST + (start.elapsed().as_nanos() / INTERVAL.as_nanos()) as u32;
    assert!((BURST + 1..=most).contains(&admitted), "{admitted} of at most {most}");
}

#[test]
fn a_full_source_table_refuses_no_sender() {
    if is_skipped("a_full_source_table_refuses_no_sender") {
        return;
    }
    let mut steer = configure(Steer::load_with_rate(NO_REFILL, 64));
    let socket = XskSocket::new().expect("AF_XDP socket");
    steer.add_socket(0, &socket);
    let mut packet = UdpPacket::new(OWN_V4, 64).build();
    for source in 0..2_000_u16 {
        packet[28..30].copy_from_slice(&source.to_be_bytes());
        check(&mut steer, &packet, Verdict::Steered, &format!("source {source}"));
    }
}
