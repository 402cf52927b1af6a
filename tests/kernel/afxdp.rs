//! Tests AF_XDP with real packets: steered datagrams arrive as events, and every datagram is counted.
//!
//! Each test creates a veth pair between two private namespaces. Without the required privileges, it is skipped with a
//! message.

use std::io::BufRead as _;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::process::Command;
use std::time::{Duration, Instant};

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_core::runtime::State;
use eventstream_metrics::{Counter, MalformedReason};
use eventstream_nic as nic;
use eventstream_nic::{Attach, ChecksumPolicy, Mode, NetEvent, Require, Switch, XdpOptions};
use eventstream_steer::Verdict;
use eventstream_steer::maps::{CHECKSUM_DROP, CHECKSUM_PASS, CHECKSUM_UNVERIFIED, STEER_PARTIAL_CHECKSUMS};
use eventstream_steer::stamp::STAMP_INTERVAL;
use eventstream_support::process::Process;
use eventstream_tests::{child, skipped};
use libbpf_rs::ObjectBuilder;
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::link::{ENGINE, Link, RawSender, SENDER, ip, with_link};
use crate::receiver::{Receiver, receiver};

const PORT: u16 = 8082;

/// Returns a datagram of `count` events whose payloads are consecutive numbers, starting at `first`.
fn datagram(first: u64, count: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    for number in first..first + count {
        encode(&mut bytes, &FrameHeader::new(Priority::High), b"sensor/temp", &number.to_be_bytes());
    }
    bytes
}

/// Sends `count` datagrams of three events each, from several ports so that both queues get some.
///
/// The ports are fixed, because one correct checksum in 65,536 looks like a partial one, which generic XDP passes.
fn send(to: &str, first: u64, count: u64) {
    let any = if to.starts_with('[') { "::" } else { "0.0.0.0" };
    let sockets: Vec<_> = (20_000..20_016).map(|port| UdpSocket::bind((any, port)).unwrap()).collect();
    for number in 0..count {
        let socket = &sockets[number as usize % sockets.len()];
        socket.send_to(&datagram((first + number) * 3, 3), to).unwrap();
    }
}

#[test]
fn both_queues_receive_and_every_datagram_is_counted() {
    const TEST: &str = "both_queues_receive_and_every_datagram_is_counted";
    with_link(TEST, 2, |link| {
        let options = XdpOptions::new(ENGINE, PORT);
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        assert_eq!(receiver.interface.driver, "veth");
        for got in &receiver.modes {
            assert_eq!(got.mode, Mode::NativeCopy, "{got:?}");
            assert!(got.reason.contains("EOPNOTSUPP"), "{got:?}");
        }
        const ROUNDS: u64 = 50;
        for round in 0..ROUNDS {
            link.at_sender(move || send("198.18.0.1:8082", round * 200, 200));
            receiver.step_until("IPv4", |r| r.steered() == r.total(Counter::DATAGRAMS_CONSUMED));
        }
        receiver.step_until("all IPv4 events", |r| r.received.len() as u64 == ROUNDS * 600);
        let mut numbers: Vec<_> =
            receiver.received.iter().map(|payload| u64::from_be_bytes(payload[..].try_into().unwrap())).collect();
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..ROUNDS * 600), "each event must arrive exactly once");
        link.at_sender(|| send("[fd00::1]:8082", 0, 100));
        receiver.step_until("IPv6", |r| r.received.len() as u64 == ROUNDS * 600 + 300);
        for (queue, verdicts) in receiver.verdicts() {
            assert!(verdicts.steered() > 0, "queue {queue} got nothing");
        }
        receiver.check_balance();
    });
}

#[test]
fn lookahead_finds_the_next_batch_without_consuming_it() {
    const TEST: &str = "lookahead_finds_the_next_batch_without_consuming_it";
    let body = |link: Link| {
        let mut setup = nic::open(&XdpOptions::new(ENGINE, PORT)).expect("the interface exists");
        let Some(nic::XskReady { rings: queue, pool, .. }) = setup.queues.first_mut() else {
            return skipped(TEST, &setup.modes[0].reason);
        };
        queue.fill(pool);
        assert!(!queue.has_packets());
        link.at_sender(|| send("198.18.0.1:8082", 0, 2 * nic::BURST as u64));
        let (mut batch, mut predicted, mut hits) = (nic::Batch::new(), 0..0, 0);
        let (mut left, end) = (2 * nic::BURST, Instant::now() + Duration::from_secs(30));
        while left > 0 {
            assert!(Instant::now() < end, "{left} packets are missing");
            if !queue.has_packets() {
                continue;
            }
            left -= queue.receive(pool, &mut batch).packets;
            let start = pool.position(&batch[0].slot) + batch[0].offset;
            assert_eq!(queue.ahead(pool, &batch, 0), start..start + batch[0].length);
            if !predicted.is_empty() {
                assert_eq!(predicted, queue.ahead(pool, &batch, 0));
                hits += 1;
            }
            predicted = queue.ahead(pool, &batch, batch.len());
            batch.drain(..).for_each(|received| pool.give_back(received.slot));
        }
        assert!(predicted.is_empty() && !queue.has_packets());
        assert!(hits > 0, "the ring never had more than a batch");
    };
    with_link(TEST, 1, body);
}

/// XDP metadata reaches the socket in copy mode, so the engine can measure how long sampled datagrams waited in the rx
/// ring.
#[test]
fn stamps_say_how_long_packets_were_in_the_ring() {
    const TEST: &str = "stamps_say_how_long_packets_were_in_the_ring";
    with_link(TEST, 2, |link| {
        link.complete_checksums();
        for attach in [Attach::Native, Attach::Generic] {
            let options = XdpOptions { attach, ..XdpOptions::new(ENGINE, PORT) };
            let Some(mut receiver) = receiver(TEST, &options) else { return };
            if let Some(reason) = receiver.program.without_stamps() {
                return skipped(TEST, reason);
            }
            for round in 0..10 {
                link.at_sender(move || send("198.18.0.1:8082", round * 200, 200));
                receiver.wait_until_steered((round + 1) * 200);
                // Leave the packets in the ring for the pause, plus a margin for the error between the clocks.
                let pause = Duration::from_millis(20);
                std::thread::sleep(pause + Duration::from_millis(1));
                let before = receiver.waited.len();
                receiver.step_until("a round", |r| r.received.len() as u64 == (round + 1) * 600);
                let waited = &receiver.waited[before..];
                assert!(waited.iter().all(|ns| u128::from(*ns) >= pause.as_nanos()), "{attach:?}: {waited:?}");
            }
            // Each datagram has three events. Each queue and CPU stamps its first packet, and then one in 64.
            let stamped = receiver.waited.len() as u64 / 3;
            let queues = receiver.modes.len() as u64;
            let cpus = std::thread::available_parallelism().map_or(1, usize::from) as u64;
            let expected = 2000 / STAMP_INTERVAL;
            assert!((expected / 2..=expected + queues * cpus).contains(&stamped), "{attach:?}: {stamped} of 2000");
            receiver.check_balance();
        }
    });
}

#[test]
fn other_packets_pass_and_malformed_ones_are_counted() {
    const TEST: &str = "other_packets_pass_and_malformed_ones_are_counted";
    with_link(TEST, 2, |link| {
        let options = XdpOptions::new(ENGINE, PORT);
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        let other_port = UdpSocket::bind("198.18.0.1:8083").unwrap();
        let kernel_socket = UdpSocket::bind("198.18.0.1:8082").unwrap();
        link.at_sender(|| {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.send_to(b"other port", "198.18.0.1:8083").unwrap();
            socket.send_to(&datagram(0, 80), "198.18.0.1:8082").unwrap(); // exceeds a frame, but not the MTU
            socket.send_to(b"\0", "198.18.0.1:8082").unwrap();
            socket.send_to(b"", "198.18.0.1:8082").unwrap();
            send("198.18.0.1:8082", 0, 10);
        });
        for socket in [&other_port, &kernel_socket] {
            socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        }
        let mut bytes = [0; 4096];
        assert_eq!(other_port.recv(&mut bytes).unwrap(), 10);
        assert_eq!(kernel_socket.recv(&mut bytes).unwrap(), datagram(0, 80).len());
        receiver.step_until("the valid events", |r| r.received.len() == 30);
        let malformed = |reason| receiver.total(Counter::datagram_malformed(reason));
        assert_eq!(malformed(MalformedReason::TrailingBytes), 1);
        assert_eq!(malformed(MalformedReason::EmptyDatagram), 1);
        let passed = |verdict| receiver.verdicts().iter().map(|(_, verdicts)| verdicts.count(verdict)).sum::<u64>();
        assert_eq!((passed(Verdict::OtherPort), passed(Verdict::TooLarge)), (1, 1));
        receiver.check_balance();
    });
}

/// Sends the steering test cases over the link to the engine: foreign VLANs, IP options, fragments, extension headers
/// and wrong lengths.
#[test]
fn every_kind_of_packet_gets_its_verdict() {
    const TEST: &str = "every_kind_of_packet_gets_its_verdict";
    with_link(TEST, 2, |link| {
        // A socket stays in the namespace in which it was created.
        let sender = link.at_sender(|| RawSender::new(SENDER)).unwrap();
        for (verify, policy) in [
            (CHECKSUM_UNVERIFIED, ChecksumPolicy::Never),
            (CHECKSUM_PASS | STEER_PARTIAL_CHECKSUMS, ChecksumPolicy::Auto),
            (CHECKSUM_DROP, ChecksumPolicy::Always),
        ] {
            let group = "239.1.2.3".parse().unwrap();
            let options = XdpOptions {
                verify_udp_checksum: policy,
                multicast_groups: vec![group],
                ..XdpOptions::new(ENGINE, PORT)
            };
            let Some(mut receiver) = receiver(TEST, &options) else { return };
            // Skip packets that are too short to send, and cases that need a VLAN or a bridge.
            let sendable = |case: &crate::packets::Case| {
                case.verify_checksum == verify && case.packet.len() > 14 && !case.needs_links()
            };
            for case in crate::packets::cases().into_iter().filter(sendable) {
                let switch = if case.refuse { Switch::Refuse } else { Switch::Steer };
                receiver.program.set_switch(switch).unwrap();
                let counted = |r: &Receiver, verdict| r.verdicts().iter().map(|(_, v)| v.count(verdict)).sum::<u64>();
                let before = (counted(&receiver, case.verdict), receiver.steered());
                sender.send(&case.packet).unwrap_or_else(|error| panic!("{}: {error}", case.name));
                receiver.step_until(&case.name, |r| counted(r, case.verdict) > before.0);
                let steered = receiver.steered() - before.1;
                assert_eq!(steered, u64::from(case.verdict == Verdict::Steered), "{}", case.name);
            }
            receiver.check_balance();
        }
    });
}

#[test]
fn overload_drops_are_counted_and_ingest_recovers() {
    const TEST: &str = "overload_drops_are_counted_and_ingest_recovers";
    with_link(TEST, 2, |link| {
        let options = XdpOptions { frames: 256, rx_ring: 128, fill_ring: 256, ..XdpOptions::new(ENGINE, PORT) };
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        link.at_sender(|| send("198.18.0.1:8082", 0, 5_000));
        receiver.check_balance();
        let lost = receiver.total(Counter::KERNEL_RX_DROPPED) + receiver.total(Counter::KERNEL_RX_RING_FULL);
        assert!(lost > 500, "lost {lost}"); // the link itself may drop most packets
        let before = receiver.received.len();
        link.at_sender(|| send("198.18.0.1:8082", 0, 50));
        receiver.step_until("after the overload", |r| r.received.len() == before + 150);
        receiver.check_balance();
    });
}

#[test]
fn the_switch_refuses_packets_and_a_drain_loses_none() {
    const TEST: &str = "the_switch_refuses_packets_and_a_drain_loses_none";
    with_link(TEST, 2, |link| {
        let options = XdpOptions::new(ENGINE, PORT);
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        link.at_sender(|| send("198.18.0.1:8082", 0, 100));
        receiver.program.set_switch(Switch::Refuse).unwrap();
        link.at_sender(|| send("198.18.0.1:8082", 0, 70));
        receiver.step_until("the events steered before the switch", |r| r.received.len() == 300);
        receiver.check_balance();
        let refused: u64 = receiver.verdicts().iter().map(|(_, verdicts)| verdicts.refused()).sum();
        assert_eq!(refused, 70);
        receiver.program.set_switch(Switch::Steer).unwrap();
        link.at_sender(|| send("198.18.0.1:8082", 0, 100));
        receiver.program.set_switch(Switch::Refuse).unwrap();
        receiver.program.wait_for_runs();
        receiver.state.set(State::Draining);
        assert!(!receiver.is_drained());
        receiver.step_until("the drain", Receiver::is_drained);
        assert_eq!(receiver.received.len(), 600);
        receiver.check_balance();
        receiver.program.detach();
        let attached = nic::Interface::named(ENGINE).unwrap().attached;
        assert!(attached.is_empty(), "{attached:?}");
    });
}

#[test]
fn a_closed_interface_can_be_opened_at_once() {
    const TEST: &str = "a_closed_interface_can_be_opened_at_once";
    with_link(TEST, 2, |link| {
        for round in 0..10 {
            let options = XdpOptions::new(ENGINE, PORT);
            let Some(mut receiver) = receiver(TEST, &options) else { return };
            let modes = &receiver.modes;
            assert!(modes.iter().all(|got| got.mode == Mode::NativeCopy), "round {round}: {modes:?}");
            link.at_sender(|| send("198.18.0.1:8082", 0, 32));
            receiver.step_until("this round's events", |r| r.received.len() == 96);
        }
    });
}

#[test]
fn generic_mode_works_when_configured() {
    const TEST: &str = "generic_mode_works_when_configured";
    with_link(TEST, 2, |link| {
        link.complete_checksums();
        let options = XdpOptions { attach: Attach::Generic, ..XdpOptions::new(ENGINE, PORT) };
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        assert!(receiver.modes.iter().all(|got| got.mode == Mode::GenericCopy), "{:?}", receiver.modes);
        link.at_sender(|| send("198.18.0.1:8082", 0, 100));
        receiver.step_until("generic", |r| r.received.len() == 300);
        receiver.check_balance();
    });
}

#[test]
fn one_queue_alone_leaves_the_other_to_the_kernel() {
    const TEST: &str = "one_queue_alone_leaves_the_other_to_the_kernel";
    with_link(TEST, 2, |link| {
        let options = XdpOptions { queues: Some(vec![1]), ..XdpOptions::new(ENGINE, PORT) };
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        let kernel_socket = UdpSocket::bind("198.18.0.1:8082").unwrap();
        kernel_socket.set_nonblocking(true).unwrap();
        link.at_sender(|| send("198.18.0.1:8082", 0, 100));
        receiver.check_balance();
        let unserved = receiver.program.verdicts(0).unwrap();
        let mut bytes = [0; 2048];
        let by_kernel = std::iter::from_fn(|| kernel_socket.recv(&mut bytes).ok()).count() as u64;
        assert!(by_kernel > 0);
        assert_eq!((by_kernel, unserved.steered()), (unserved.count(Verdict::NoSocket), 0));
        assert_eq!(by_kernel + receiver.steered(), 100);
    });
}

#[test]
fn address_changes_and_interface_removal_are_detected() {
    const TEST: &str = "address_changes_and_interface_removal_are_detected";
    with_link(TEST, 2, |link| {
        let options = XdpOptions::new(ENGINE, PORT);
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        let steer = |receiver: &mut Receiver, command: &str| {
            ip(command).unwrap();
            let events = receiver.watch.poll().unwrap();
            assert_eq!(events, [NetEvent::AddressesChanged], "{command}");
            receiver.program.set_addresses(&receiver.watch.addresses()).unwrap()
        };
        let change = steer(&mut receiver, &format!("addr add 198.18.0.7/24 dev {ENGINE}"));
        assert_eq!((change.added, change.removed), (1, 0));
        link.at_sender(|| send("198.18.0.7:8082", 0, 10));
        receiver.step_until("the new address", |r| r.received.len() == 30);
        let change = steer(&mut receiver, &format!("addr del 198.18.0.7/24 dev {ENGINE}"));
        assert_eq!((change.added, change.removed), (0, 1));
        std::thread::scope(|scope| {
            let load = scope.spawn(|| link.at_sender(send_until_refused));
            receiver.step_until("the load", |r| r.received.len() > 3_000);
            ip(&format!("link del {ENGINE}")).unwrap();
            let start = Instant::now();
            while !receiver.watch.poll().unwrap().contains(&NetEvent::LinkRemoved) {
                assert!(start.elapsed() < Duration::from_secs(30), "the link's removal was not detected");
                receiver.step();
            }
            load.join().unwrap();
        });
        receiver.check_balance();
        receiver.program.detach();
    });
}

/// Sends datagrams until the link is removed.
fn send_until_refused() {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    let datagram = datagram(0, 3);
    while socket.send_to(&datagram, "198.18.0.1:8082").is_ok() {}
}

#[test]
fn a_packet_wakes_a_sleeping_agent() {
    const TEST: &str = "a_packet_wakes_a_sleeping_agent";
    with_link(TEST, 2, |link| {
        let options = XdpOptions::new(ENGINE, PORT);
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        assert!(!receiver.sleep(Duration::from_millis(20)), "woke up without a packet");
        for round in 1..=5 {
            std::thread::scope(|scope| {
                let load = scope.spawn(|| {
                    std::thread::sleep(Duration::from_millis(100)); // let the agent fall asleep
                    link.at_sender(|| send("198.18.0.1:8082", 0, 1));
                });
                assert!(receiver.sleep(Duration::from_secs(5)), "a packet did not wake the agent");
                load.join().unwrap();
            });
            receiver.step_until("the packet", |r| r.received.len() == 3 * round);
        }
        receiver.check_balance();
    });
}

#[test]
fn an_interface_that_is_down_comes_back() {
    const TEST: &str = "an_interface_that_is_down_comes_back";
    with_link(TEST, 2, |link| {
        let options = XdpOptions::new(ENGINE, PORT);
        let Some(mut receiver) = receiver(TEST, &options) else { return };
        for (state, event) in [("down", NetEvent::LinkDown), ("up", NetEvent::LinkUp)] {
            ip(&format!("link set {ENGINE} {state}")).unwrap();
            assert!(receiver.watch.poll().unwrap().contains(&event), "{state}");
        }
        receiver.program.set_addresses(&receiver.watch.addresses()).unwrap();
        link.at_sender(|| send("198.18.0.1:8082", 0, 10));
        receiver.step_until("up again", |r| r.received.len() == 30);
        receiver.check_balance();
    });
}

#[test]
fn a_stale_program_is_replaced_and_a_third_party_one_is_kept() {
    const TEST: &str = "a_stale_program_is_replaced_and_a_third_party_one_is_kept";
    with_link(TEST, 2, |link| {
        let options = XdpOptions::new(ENGINE, PORT);
        let index = nic::Interface::named(ENGINE).unwrap().index as i32;
        // A program attached over netlink outlives its process, as it would on a kernel without XDP links.
        let attach = |object: &[u8]| -> libbpf_rs::Result<()> {
            let object = ObjectBuilder::default().open_memory(object)?.load()?;
            let program = object.progs().next().expect("a program");
            libbpf_rs::Xdp::new(program.as_fd()).attach(index, libbpf_rs::XdpFlags::DRV_MODE)
        };
        if let Err(error) = attach(eventstream_steer::STEER_OBJECT) {
            skipped(TEST, &error.to_string());
            return;
        }
        let setup = nic::open(&options).unwrap();
        assert_eq!((setup.stale_removed.len(), setup.modes[0].mode), (1, Mode::NativeCopy), "{:?}", setup.modes);
        let mut receiver = Receiver::new(setup);
        link.at_sender(|| send("198.18.0.1:8082", 0, 10));
        receiver.step_until("events after replacing the stale program", |r| r.received.len() == 30);

        let second = nic::open(&options).unwrap();
        assert!(second.modes[0].reason.contains("a running engine"), "{:?}", second.modes);
        drop(second);
        drop(receiver);

        attach(eventstream_steer::BLAST_OBJECT).unwrap();
        let before = nic::Interface::named(ENGINE).unwrap().attached;
        let setup = nic::open(&options).unwrap();
        assert!(setup.program.is_none() && setup.queues.is_empty());
        for got in &setup.modes {
            assert_eq!(got.mode, Mode::Socket);
            assert!(got.reason.contains("third-party"), "{got:?}");
            assert!(got.reason.contains(&before[0].program_id.to_string()), "{got:?}");
        }
        let required = XdpOptions { require: Require::Native, ..options };
        let error = nic::open(&required).map(|_| ()).unwrap_err().to_string();
        assert!(error.contains("native is required") && error.contains("third-party"), "{error}");
        assert_eq!(nic::Interface::named(ENGINE).unwrap().attached, before);
    });
}

#[test]
fn without_capabilities_all_queues_use_the_kernel_socket() {
    const TEST: &str = "without_capabilities_all_queues_use_the_kernel_socket";
    with_link(TEST, 2, |_link| {
        let none = CapabilitySets {
            effective: CapabilitySet::empty(),
            permitted: CapabilitySet::empty(),
            inheritable: CapabilitySet::empty(),
        };
        rustix::thread::set_capabilities(None, none).expect("capabilities can be dropped"); // affects only this thread
        let options = XdpOptions::new(ENGINE, PORT);
        let setup = nic::open(&options).expect("missing capabilities cause a fallback, not an error");
        assert!(setup.program.is_none() && setup.queues.is_empty());
        assert_eq!(setup.modes.len(), 2);
        assert!(
            setup.modes.iter().all(|got| got.mode == Mode::Socket && got.reason.contains("EPERM")),
            "{:?}",
            setup.modes
        );
        let required = XdpOptions { require: Require::Native, ..options };
        assert!(nic::open(&required).is_err());
    });
}

/// Environment variable that is set for the child process of [`a_killed_engine_leaves_nothing_attached`].
const VICTIM_VARIABLE: &str = "EVENTSTREAM_TEST_VICTIM";

#[test]
fn a_killed_engine_leaves_nothing_attached() {
    const TEST: &str = "a_killed_engine_leaves_nothing_attached";
    let arguments = child::sibling("victim");
    with_link(TEST, 2, |link| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        // The child runs in this thread's namespace.
        let (mut victim, output) = Process::spawn_piped(command.args(&arguments).env(VICTIM_VARIABLE, ENGINE)).unwrap();
        let lines = output.lines();
        let output =
            lines.map_while(Result::ok).find(|line| line.starts_with("opened:")).expect("the child reports its mode");
        if output != "opened: native-copy" {
            skipped(TEST, &output);
        }
        link.at_sender(|| send("198.18.0.1:8082", 0, 1_000));
        victim.kill();
        let Some(mut receiver) = receiver(TEST, &XdpOptions::new(ENGINE, PORT)) else { return };
        link.at_sender(|| send("198.18.0.1:8082", 0, 10));
        receiver.step_until("after the kill", |r| r.received.len() == 30);
        receiver.check_balance();
    });
}

/// Child process of the test above: opens the interface, prints its mode and waits to be killed.
#[test]
fn victim() {
    let Ok(interface) = std::env::var(VICTIM_VARIABLE) else { return };
    let setup = nic::open(&XdpOptions::new(&interface, PORT)).unwrap();
    let got = &setup.modes[0];
    let output = if got.mode == Mode::NativeCopy { "native-copy" } else { &got.reason };
    println!("\nopened: {output}"); // the test harness may have started a line
    std::thread::sleep(Duration::from_secs(60));
}

#[test]
fn requiring_unavailable_zero_copy_reports_the_reason() {
    const TEST: &str = "requiring_unavailable_zero_copy_reports_the_reason";
    with_link(TEST, 2, |_link| {
        let options = XdpOptions { require: Require::Zerocopy, ..XdpOptions::new(ENGINE, PORT) };
        let error = nic::open(&options).map(|_| ()).unwrap_err().to_string();
        if error.contains("EPERM") {
            skipped(TEST, &error.to_string());
            return;
        }
        assert!(error.contains("zerocopy is required") && error.contains("EOPNOTSUPP"), "{error}");
        let missing = XdpOptions { queues: Some(vec![2]), ..XdpOptions::new(ENGINE, PORT) };
        let error = nic::open(&missing).map(|_| ()).unwrap_err().to_string();
        assert!(error.contains("no receive queue 2"), "{error}");
    });
}
