//! An input receives exactly its own multicast groups: through XDP and the kernel socket, whole or fragmented, and across reloads.
//!
//! The engine has two links to the sender: A (198.18.0.0/24, fd00::/64) and B (198.18.1.0/24, fd01::/64).

use std::net::{IpAddr, UdpSocket};

use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::{Engine, Exited, Setup};
use eventstream_tests::subscriber::Subscriber;
use rustix::net::{netdevice, sockopt};

use crate::link::{ENGINE, Link, SENDER, ip};
use crate::two_links::{add_line_b, set_up_b, with_two_links};

const PORT: u16 = 30_001;
/// The sender's addresses.
const A: &str = "198.18.0.2";
const OTHER_A: &str = "198.18.0.3";
const B: &str = "198.18.1.2";
const A6: &str = "fd00::2";
const OTHER_A6: &str = "fd00::3";
const B6: &str = "fd01::2";
/// Payload sizes below and above the MTU.
const SIZES: [usize; 2] = [100, 4_000];

fn on_two_links(test: &str, body: impl FnOnce(&Link) + Send) {
    with_two_links(test, 1, |link| {
        ip(&format!("route add 224.0.0.0/4 dev {ENGINE}")).unwrap();
        ip(&format!("route add multicast ff3e::/16 dev {ENGINE} table local")).unwrap();
        link.at_sender(|| {
            ip(&format!("addr add {OTHER_A}/24 dev {SENDER}")).unwrap();
            ip(&format!("addr add {OTHER_A6}/64 dev {SENDER} nodad")).unwrap();
        });
        body(link);
    });
}

fn send(link: &Link, from: &'static str, to: (&str, u16), payload: Vec<u8>) {
    let to = (to.0.parse::<IpAddr>().unwrap(), to.1);
    link.at_sender(move || {
        // IPv4 sends multicast from the interface of the bound address.
        let socket = UdpSocket::bind((from, 0)).unwrap();
        if to.0.is_ipv6() {
            let index = netdevice::name_to_index(&socket, if from == B6 { "sender-b" } else { SENDER }).unwrap();
            sockopt::set_ipv6_multicast_if(&socket, index).unwrap();
        }
        socket.send_to(&payload, to).unwrap();
    });
}

/// Returns the configuration for inputs on [`PORT`]. Each input is specified by its topic and any additional keys.
fn inputs(all: &[(&str, &str)]) -> String {
    let input =
        |(topic, keys): &(&str, &str)| format!("  - {{udp_port: {PORT}, format: datagram, topic: {topic}, {keys}}}\n");
    format!("inputs:\n{}", all.iter().map(input).collect::<String>())
}

struct Run<'a> {
    link: &'a Link,
    engine: Engine,
    subscriber: Subscriber,
    expected_count: u64,
}

impl<'a> Run<'a> {
    fn start(link: &'a Link, has_xdp: bool, address: &str, config: &str) -> Self {
        let setup = Setup::default().listen(&format!("udp_address: '{address}'")).config(config);
        let engine = if has_xdp { setup.interface(ENGINE) } else { setup }.start();
        let mut subscriber = Subscriber::connect(engine.tcp_port());
        subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
        Self { link, engine, subscriber, expected_count: 0 }
    }

    /// For each `(sender, destination, topic)` case, sends one unfragmented and one fragmented datagram, and checks
    /// that they arrive on the topic. If the topic is empty, they must not arrive.
    fn check(&mut self, cases: &[(&'static str, &str, &str)]) {
        let mut expected = Vec::new();
        for (from, to, topic) in cases {
            for size in SIZES {
                let label = format!("{from} to {to}");
                send(self.link, from, (to, PORT), format!("{label:size$}").into_bytes());
                expected.extend((!topic.is_empty()).then(|| (label, size, (*topic).to_owned())));
            }
        }
        let events = self.subscriber.events(expected.len()).into_iter();
        let label = |payload: &[u8]| String::from_utf8_lossy(payload).trim_end().to_owned();
        let mut received: Vec<_> =
            events.map(|event| (label(&event.payload), event.payload.len(), event.topic)).collect();
        received.sort();
        expected.sort();
        assert_eq!(received, expected);
        self.expected_count += expected.len() as u64;
    }

    fn reload(&self, config: &str) {
        self.engine.rewrite_config(config);
        self.engine.ask(&["reload"]);
    }

    /// Stops the engine, and checks that nothing else has arrived.
    fn finish(self) -> Exited {
        drop(self.subscriber);
        let ended = self.engine.drain();
        ended.assert_balanced();
        let received = ended.count("/datagrams/consumed") + ended.count("/datagrams/socket_received");
        assert_eq!([received, ended.processed()], [self.expected_count; 2]);
        ended
    }
}

#[test]
fn inputs_on_one_port_receive_exactly_their_own_groups() {
    on_two_links("inputs_on_one_port_receive_exactly_their_own_groups", |link| {
        // Another socket joins an unrelated group, and joins the inputs' source-specific groups for all sources.
        let other = UdpSocket::bind("[::]:0").unwrap();
        let index = netdevice::name_to_index(&other, ENGINE).unwrap();
        for group in ["239.0.0.9", "232.0.0.1"] {
            other.join_multicast_v4(&group.parse().unwrap(), &[198, 18, 0, 1].into()).unwrap();
        }
        for group in ["ff3e::9", "ff3e::1"] {
            other.join_multicast_v6(&group.parse().unwrap(), index).unwrap();
        }
        let config = inputs(&[
            ("a", "multicast_groups: [239.0.0.1, 'ff02::77'], multicast_interface: engine"),
            ("b", "multicast_groups: [239.0.0.1, 'ff02::77'], multicast_interface: engine-b"),
            ("one", "multicast_groups: [232.0.0.1, 'ff3e::1'], multicast_sources: [198.18.0.2, 'fd00::2']"),
            ("two", "multicast_groups: [232.0.0.1], multicast_sources: [198.18.0.3]"),
            ("address", "multicast_groups: [239.0.0.2], address: 198.18.1.1"),
            ("unicast", ""),
        ]) + "  - {udp_port: 30002, format: datagram, topic: other-port, multicast_groups: [239.0.0.3]}\nudp: {sockets: 2}\n";
        for has_xdp in [false, true] {
            let mut run = Run::start(link, has_xdp, "::", &config);
            run.check(&[
                (A, "239.0.0.9", ""),
                (A6, "ff3e::9", ""),
                (A, "239.0.0.3", ""),
                (A, "224.0.0.1", ""),
                (OTHER_A6, "ff3e::1", ""),
                (B, "232.0.0.1", ""),
                (A, "239.0.0.2", ""),
                (A, "239.0.0.1", "a"),
                (A6, "ff02::77", "a"),
                (B, "239.0.0.1", "b"),
                (B6, "ff02::77", "b"),
                (A, "232.0.0.1", "one"),
                (A6, "ff3e::1", "one"),
                (OTHER_A, "232.0.0.1", "two"),
                (B, "239.0.0.2", "address"),
                (A, "198.18.0.1", "unicast"),
            ]);
            let ended = run.finish();
            assert_eq!(
                ended.count("/datagrams/steered"),
                if has_xdp { 6 } else { 0 },
                "only the unfragmented datagrams on link A are steered"
            );
            let inputs = ended.report["ledger"]["inputs"].as_array().unwrap();
            let events: Vec<u64> = inputs.iter().map(|input| input["events"].as_u64().unwrap()).collect();
            assert_eq!(events, [4, 4, 4, 2, 2, 2, 0]);
        }
    });
}

#[test]
fn a_reload_adds_moves_and_removes_groups() {
    on_two_links("a_reload_adds_moves_and_removes_groups", |link| {
        let (one, two) = ("multicast_groups: [239.0.0.1]", "multicast_groups: [239.0.0.2]");
        for has_xdp in [false, true] {
            // A unicast socket bound to loopback must not block multicast.
            let mut run = Run::start(link, has_xdp, "127.0.0.1", &inputs(&[("plain", "")]));
            run.reload(&inputs(&[("a", one)]));
            run.check(&[(A, "239.0.0.2", ""), (A, "239.0.0.1", "a")]);
            run.reload(&inputs(&[("b", &format!("{two}, allow: [{OTHER_A}]")), ("a", one)]));
            run.check(&[(A, "239.0.0.2", ""), (OTHER_A, "239.0.0.2", "b"), (A, "239.0.0.1", "a")]);
            run.reload(&inputs(&[("b", &format!("{two}, multicast_sources: [{A}]"))]));
            run.check(&[(A, "239.0.0.1", ""), (OTHER_A, "239.0.0.2", ""), (A, "239.0.0.2", "b")]);

            run.engine.rewrite_config(&inputs(&[("a", one), ("c", &format!("{two}, multicast_interface: absent"))]));
            let refused = run.engine.command(&["reload"]).output().unwrap();
            let why = String::from_utf8_lossy(&refused.stderr);
            assert!(!refused.status.success() && why.contains("input udp-30001-2: cannot join"), "{why}");
            run.check(&[(A, "239.0.0.1", ""), (A, "239.0.0.2", "b")]);
            let shared =
                rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::DGRAM, None).unwrap();
            sockopt::set_socket_reuseaddr(&shared, true).unwrap();
            let address = std::net::SocketAddr::from(([127, 0, 0, 1], PORT));
            assert!(rustix::net::bind(&shared, &address).is_err(), "no other socket may share the engine's port");
            run.finish();
        }
    });
}

#[test]
fn groups_of_the_interface_go_to_ports_without_groups_of_their_own() {
    on_two_links("groups_of_the_interface_go_to_ports_without_groups_of_their_own", |link| {
        let xdp = "xdp: {multicast_groups: [239.0.0.5]}\n";
        let mut run = Run::start(link, true, "::", &(inputs(&[("plain", "")]) + xdp));
        run.check(&[(A, "239.0.0.5", "plain")]);
        // Use more groups than one socket can join, and more than one poll can report.
        let groups: Vec<String> = (1..=150).map(|last| format!("239.0.1.{last}")).collect();
        run.reload(&(inputs(&[("own", &format!("multicast_groups: [{}]", groups.join(", ")))]) + xdp));
        let cases: Vec<_> = groups.iter().map(|group| (A, group.as_str(), "own")).collect();
        run.check(&[&[(A, "239.0.0.5", "")], &cases[..]].concat());
        for size in SIZES {
            for (group, topic) in [("239.0.1.1", "foreign"), ("239.0.0.5", "frame")] {
                send(link, A, (group, run.engine.udp_port()), event(Priority::High, topic, &vec![0; size]));
            }
            assert_eq!(run.subscriber.event().topic, "frame");
            run.expected_count += 1;
        }
        run.finish();
    });
}

#[test]
fn groups_are_rejoined_when_their_interface_returns() {
    on_two_links("groups_are_rejoined_when_their_interface_returns", |link| {
        let config = inputs(&[(
            "b",
            "multicast_groups: [239.0.0.1, 'ff3e::1'], multicast_interface: engine-b, address: 239.0.0.1",
        )]);
        let mut run = Run::start(link, false, "::", &config);
        let cases = [(B, "239.0.0.1", "b"), (B6, "ff3e::1", "b")];
        let failures = |report: &serde_json::Value| report["multicast_failures"].as_array().unwrap().len();
        run.check(&cases);
        ip("link del engine-b").unwrap();
        run.engine.wait_until("the failure", |report| failures(report) == 2);
        assert!(run.engine.wait_for_log("cannot join the multicast group 239.0.0.1", WAIT_TIMEOUT).is_some());
        let top = run.engine.ask(&["top", "--once"]);
        assert!(top.contains("Multicast groups that could not be joined: 2"), "{top}");
        add_line_b(link, 1);
        run.engine.wait_until("the new interface", |report| failures(report) == 0);
        run.check(&cases);

        // Moving the interface to another namespace and back keeps its index, but drops its groups.
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        let sender = link.at_sender(|| rustix::thread::gettid().as_raw_nonzero().get());
        ip(&format!("link set engine-b netns {sender}")).unwrap();
        link.at_sender(move || ip(&format!("link set engine-b netns {thread}"))).unwrap();
        set_up_b("engine-b", 1);
        run.engine.wait_until("the memberships", |report| {
            let joined = |table, group| {
                std::fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap().contains(group)
            };
            let v4 = format!("{:08X}", u32::from_ne_bytes([239, 0, 0, 1]));
            failures(report) == 0 && joined("igmp", v4.as_str()) && joined("igmp6", "ff3e0000")
        });
        run.check(&cases);
        run.finish();
    });
}
