//! Tests that the steering program takes only the host's own traffic, and tracks changes to MAC addresses, bridges and
//! other sockets on the engine's port. All other traffic must arrive as it would without the engine.
//!
//! Each test creates a veth pair between two private namespaces. Without the required privileges, it is skipped with a
//! message.

use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use eventstream_nic as nic;
use eventstream_nic::{ChecksumPolicy, Mode, XdpOptions};
use eventstream_steer::Verdict;
use eventstream_tests::skipped;
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::link::{ENGINE, Link, RawSender, SENDER, ip, with_link};
use crate::packets::{OWN_V4, PORT, UdpPacket, VLAN};
use crate::receiver::{Receiver, receiver};

fn count(receiver: &Receiver, verdict: Verdict) -> u64 {
    receiver.verdicts().iter().map(|(_, verdicts)| verdicts.count(verdict)).sum()
}

/// Updates the program's maps from the host's state, as the control thread does.
fn follow(receiver: &mut Receiver) {
    receiver.watch.poll().unwrap();
    receiver.program.follow(&receiver.watch).unwrap();
}

/// A socket that stands in for another service on the host.
struct Service(UdpSocket);

impl Service {
    fn bind(address: &str) -> Self {
        let socket = UdpSocket::bind(address).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        Self(socket)
    }

    fn received(&self) -> usize {
        let mut bytes = [0; 2048];
        std::iter::from_fn(|| self.0.recv(&mut bytes).ok()).count()
    }
}

fn send(link: &Link, to: &'static str, count: usize) {
    link.at_sender(move || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_broadcast(true).unwrap();
        for _ in 0..count {
            socket.send_to(b"a datagram", to).unwrap();
        }
    });
}

#[test]
fn only_packets_to_the_hosts_mac_addresses_are_steered() {
    const TEST: &str = "only_packets_to_the_hosts_mac_addresses_are_steered";
    with_link(TEST, 1, |link| {
        let Some(mut receiver) = receiver(TEST, &XdpOptions::new(ENGINE, PORT)) else { return };
        let sender = link.at_sender(|| RawSender::new(SENDER)).unwrap();
        let check = |receiver: &mut Receiver, last: u8, verdict: Verdict| {
            follow(receiver);
            let before = count(receiver, verdict);
            let packet = UdpPacket { mac: [2, 0, 0, 0, 0, last], ..UdpPacket::new(OWN_V4, 64) };
            sender.send(&packet.build()).unwrap();
            receiver.step_until(&format!("{verdict:?} for {last}"), |r| count(r, verdict) > before);
        };
        check(&mut receiver, 1, Verdict::Steered);
        check(&mut receiver, 7, Verdict::OtherMac);
        ip("link add br0 address 02:00:00:00:00:07 type bridge").unwrap();
        ip(&format!("link set {ENGINE} master br0")).unwrap();
        check(&mut receiver, 7, Verdict::Steered);
        check(&mut receiver, 9, Verdict::OtherMac);
        ip(&format!("link set {ENGINE} nomaster")).unwrap();
        check(&mut receiver, 7, Verdict::OtherMac);
        ip(&format!("link set {ENGINE} address 02:00:00:00:00:09")).unwrap();
        check(&mut receiver, 9, Verdict::Steered);
        check(&mut receiver, 1, Verdict::OtherMac);
        receiver.check_balance();
    });
}

#[test]
fn packets_from_the_hosts_own_addresses_are_left_to_the_kernel() {
    const TEST: &str = "packets_from_the_hosts_own_addresses_are_left_to_the_kernel";
    with_link(TEST, 1, |link| {
        let Some(mut receiver) = receiver(TEST, &XdpOptions::new(ENGINE, PORT)) else { return };
        let sender = link.at_sender(|| RawSender::new(SENDER)).unwrap();
        let check = |receiver: &mut Receiver, source: u8, verdict: Verdict| {
            follow(receiver);
            let before = count(receiver, verdict);
            sender.send(&UdpPacket { source, ..UdpPacket::new(OWN_V4, 64) }.build()).unwrap();
            receiver.step_until(&format!("{verdict:?} from {source}"), |r| count(r, verdict) > before);
        };
        check(&mut receiver, 1, Verdict::IpHeader);
        check(&mut receiver, 255, Verdict::IpHeader);
        // This address maps to the same filter bit as the sender's, but is not the same address.
        ip("addr add 198.19.0.7/32 dev lo").unwrap();
        check(&mut receiver, 7, Verdict::Steered);
        ip("addr add 198.18.0.7/32 dev lo").unwrap();
        check(&mut receiver, 7, Verdict::IpHeader);
        ip("addr del 198.18.0.7/32 dev lo").unwrap();
        check(&mut receiver, 7, Verdict::Steered);
        receiver.check_balance();
    });
}

#[test]
fn a_vlan_is_ours_while_the_host_has_it() {
    const TEST: &str = "a_vlan_is_ours_while_the_host_has_it";
    with_link(TEST, 1, |link| {
        if let Err(reason) = ip(&format!("link add link {ENGINE} name vlan42 type vlan id {VLAN}")) {
            return skipped(TEST, &reason);
        }
        let Some(mut receiver) = receiver(TEST, &XdpOptions::new(ENGINE, PORT)) else { return };
        let sender = link.at_sender(|| RawSender::new(SENDER)).unwrap();
        let check = |receiver: &mut Receiver, vlan: u16, verdict: Verdict| {
            follow(receiver);
            let before = count(receiver, verdict);
            let packet = UdpPacket { tags: vec![0x8100], vlan, ..UdpPacket::new(OWN_V4, 64) };
            sender.send(&packet.build()).unwrap();
            receiver.step_until(&format!("{verdict:?} in VLAN {vlan}"), |r| count(r, verdict) > before);
        };
        check(&mut receiver, VLAN, Verdict::OtherVlan);
        ip("link set vlan42 up").unwrap();
        check(&mut receiver, VLAN, Verdict::Steered);
        check(&mut receiver, VLAN + 1, Verdict::OtherVlan);
        ip("link del vlan42").unwrap();
        check(&mut receiver, VLAN, Verdict::OtherVlan);
        receiver.check_balance();
    });
}

#[test]
fn another_service_keeps_the_datagrams_to_its_address() {
    const TEST: &str = "another_service_keeps_the_datagrams_to_its_address";
    with_link(TEST, 1, |link| {
        ip(&format!("addr add 198.18.0.5/24 dev {ENGINE}")).unwrap();
        // Bind the engine to the wildcard, and to a specific address, which needs no check for other sockets.
        for address in ["::", "198.18.0.1"] {
            let udp_address: IpAddr = address.parse().unwrap();
            let options = XdpOptions { udp_address, ..XdpOptions::new(ENGINE, PORT) };
            let service = Service::bind("198.18.0.5:8082");
            let Some(mut receiver) = receiver(TEST, &options) else { return };
            send(&link, "198.18.0.5:8082", 20);
            send(&link, "198.18.0.1:8082", 20);
            receiver.step_until("the engine's datagrams", |r| r.steered() == 20);
            assert_eq!((service.received(), count(&receiver, Verdict::OtherAddress)), (20, 20), "{address}");
            drop(service);
            if address == "198.18.0.1" {
                continue;
            }
            // The address is steered while it is unused, and released when a service binds it again.
            let expected = |receiver: &mut Receiver, verdict| {
                let start = Instant::now();
                let before = count(receiver, verdict);
                while count(receiver, verdict) == before {
                    assert!(start.elapsed() < Duration::from_secs(30), "{address}: no packet {verdict:?}");
                    follow(receiver);
                    send(&link, "198.18.0.5:8082", 1);
                    receiver.step();
                }
            };
            expected(&mut receiver, Verdict::Steered);
            let _service = Service::bind("198.18.0.5:8082");
            expected(&mut receiver, Verdict::OtherAddress);
            receiver.check_balance();
        }
    });
}

#[test]
fn broadcasts_pass_to_the_kernel() {
    const TEST: &str = "broadcasts_pass_to_the_kernel";
    with_link(TEST, 1, |link| {
        ip(&format!("addr add 198.18.3.1/24 broadcast 198.18.3.255 dev {ENGINE}")).unwrap();
        link.at_sender(|| {
            ip(&format!("addr add 198.18.3.2/24 broadcast 198.18.3.255 dev {SENDER}")).unwrap();
            ip(&format!("route add default dev {SENDER}")).unwrap();
        });
        let Some(mut receiver) = receiver(TEST, &XdpOptions::new(ENGINE, PORT)) else { return };
        let kernel_socket = Service::bind("0.0.0.0:8082");
        for address in ["198.18.0.255:8082", "198.18.3.255:8082", "255.255.255.255:8082"] {
            send(&link, address, 10);
            assert_eq!(kernel_socket.received(), 10, "{address}");
        }
        assert_eq!((receiver.steered(), count(&receiver, Verdict::OtherAddress)), (0, 30));
        receiver.check_balance();
    });
}

#[test]
fn partial_checksums_pass_to_the_kernel() {
    const TEST: &str = "partial_checksums_pass_to_the_kernel";
    with_link(TEST, 1, |link| {
        if let Err(reason) = ip(&format!("link add macvlan0 link {ENGINE} address 02:00:00:00:00:08 type macvlan")) {
            return skipped(TEST, &reason);
        }
        ip("link set macvlan0 up").unwrap();
        ip("addr add 198.18.4.1/24 dev macvlan0").unwrap();
        link.at_sender(|| {
            ip(&format!("route add 198.18.4.0/24 dev {SENDER}")).unwrap();
            ip(&format!("neigh add 198.18.4.1 lladdr 02:00:00:00:00:08 dev {SENDER}")).unwrap();
        });
        let kernel_socket = Service::bind("198.18.4.1:8082");
        for verify_udp_checksum in [ChecksumPolicy::Auto, ChecksumPolicy::Always, ChecksumPolicy::Never] {
            let udp_address = "198.18.4.1".parse().unwrap();
            let options = XdpOptions { verify_udp_checksum, udp_address, ..XdpOptions::new("macvlan0", PORT) };
            let Some(mut receiver) = receiver(TEST, &options) else { return };
            send(&link, "198.18.4.1:8082", 10);
            let passed = (kernel_socket.received(), count(&receiver, Verdict::WrongChecksum));
            assert_eq!(passed, (10, 10), "{verify_udp_checksum:?}");
            receiver.check_balance();
        }
    });
}

#[test]
fn the_drivers_reason_for_rejecting_the_program_is_reported() {
    const TEST: &str = "the_drivers_reason_for_rejecting_the_program_is_reported";
    if rustix::param::page_size() > 9000 {
        return skipped(TEST, "a jumbo frame fits into a page, so the driver accepts the program");
    }
    with_link(TEST, 1, |link| {
        ip(&format!("link set {ENGINE} mtu 9000")).unwrap();
        link.at_sender(|| ip(&format!("link set {SENDER} mtu 9000"))).unwrap();
        let setup = nic::open(&XdpOptions::new(ENGINE, PORT)).unwrap();
        let got = &setup.modes[0];
        if got.mode == Mode::Socket {
            return skipped(TEST, &got.reason);
        }
        assert_eq!(got.mode, Mode::GenericCopy, "{got:?}");
        assert!(got.reason.contains("Peer MTU is too large to set XDP: ERANGE"), "{got:?}");
    });
}

#[test]
fn a_missing_capability_is_named() {
    const TEST: &str = "a_missing_capability_is_named";
    with_link(TEST, 1, |_link| {
        let own = rustix::thread::capabilities(None).unwrap();
        let needed = [
            ("CAP_BPF", CapabilitySet::BPF),
            ("CAP_PERFMON", CapabilitySet::PERFMON),
            ("CAP_NET_ADMIN", CapabilitySet::NET_ADMIN),
            ("CAP_NET_RAW", CapabilitySet::NET_RAW),
        ];
        let options = XdpOptions::new(ENGINE, PORT);
        if let Some(reason) =
            nic::open(&options).map(|setup| setup.modes[0].clone()).ok().filter(|got| got.mode == Mode::Socket)
        {
            return skipped(TEST, &reason.reason);
        }
        for (name, right) in needed {
            let effective = own.effective.difference(right | CapabilitySet::SYS_ADMIN);
            rustix::thread::set_capabilities(None, CapabilitySets { effective, ..own }).unwrap();
            let setup = nic::open(&options);
            rustix::thread::set_capabilities(None, own).unwrap();
            let got = setup.unwrap().modes[0].clone();
            // CAP_SYS_ADMIN was dropped too, because it can replace CAP_BPF and CAP_PERFMON.
            let output = got.reason.split("the process lacks ").nth(1).unwrap_or_default();
            assert_eq!(output.split(';').next(), Some(name), "{got:?}");
        }
    });
}
