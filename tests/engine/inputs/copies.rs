//! Copies of datagrams. Each test has its own network, in which host 0 runs the engine and host 1 everything else.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use eventstream_support::process::capture;
use eventstream_support::testbed::in_namespace;
use eventstream_support::testbed::network::Network;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::skipped;
use serde_json::{Value, json};

struct Hosts(Network);

impl Hosts {
    fn create(test: &str) -> Option<Self> {
        let hosts = Self(Network::create(2).map_err(|error| skipped(test, &error.to_string())).ok()?);
        for host in [0, 1] {
            hosts.run(host, &format!("ip address add 198.19.7.{}/24 dev eth0", host + 1));
            hosts.run(host, &format!("ip address add fd00:7::{}/64 dev eth0 nodad", host + 1));
        }
        Some(hosts)
    }

    fn run(&self, host: usize, line: &str) {
        let (program, arguments) = line.split_once(' ').unwrap();
        capture(self.0.command(host, program.as_ref()).args(arguments.split(' '))).unwrap();
    }

    fn socket(&self, host: usize, address: &str) -> UdpSocket {
        let socket = in_namespace(self.0.namespace(host), || UdpSocket::bind(address)).unwrap().unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket
    }

    fn engine(&self, host: usize, wrapper: &[&str]) -> Setup {
        let command = [&["ip", "netns", "exec", self.0.namespace(host)], wrapper].concat();
        Setup::default().wrapped_by(&command).listen("udp_address: '::'")
    }
}

fn input(keys: &str, receivers: &str) -> String {
    format!("inputs: [{{udp_port: 514, topic: t, {keys}, copy_to: [{receivers}]}}]\n")
}

fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = vec![0; 65_536];
    let (length, source) = socket.recv_from(&mut buffer).unwrap();
    (buffer[..length].to_vec(), source)
}

fn copies<'a>(report: &'a Value, receiver: &str) -> &'a Value {
    let all = report["ledger"]["inputs"][0]["copies"].as_array().unwrap();
    all.iter().find(|copies| copies["name"] == receiver).unwrap()
}

fn has_finding(report: &Value, condition: &str) -> bool {
    report["findings"].as_array().is_some_and(|all| all.iter().any(|finding| finding["condition"] == condition))
}

/// Calls `send` until the engine reports the condition.
fn send_until(engine: &Engine, condition: &str, send: impl Fn()) {
    engine.wait_until(condition, |report| {
        send();
        has_finding(report, condition)
    });
}

#[test]
fn copies_are_unchanged_and_keep_their_source_on_both_paths() {
    let Some(hosts) = Hosts::create("copies_are_unchanged_and_keep_their_source_on_both_paths") else { return };
    let receivers = "{address: '198.19.7.2:601', keep_source: true, from: [0.0.0.0/0]}, \
                     {address: '[::1]:602', keep_source: true}, {address: '[fd00:7::2]:603'}, \
                     {address: '127.0.0.1:604', keep_source: true, from: [198.19.7.3]}, \
                     {address: '[fd00:7::2]:605', keep_source: true, from: ['fd00::/8']}";
    // Otherwise, host 1 would drop the copies that come back with one of its own addresses.
    hosts.run(
        1,
        "sysctl -q net.ipv4.conf.eth0.accept_local=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0",
    );
    hosts.run(1, "ip address add 198.19.7.3/24 dev eth0");
    let (kept4, kept6, plain) =
        (hosts.socket(1, "0.0.0.0:601"), hosts.socket(0, "[::1]:602"), hosts.socket(1, "[::]:603"));
    let (limited, remote6) = (hosts.socket(0, "127.0.0.1:604"), hosts.socket(1, "[::]:605"));
    let senders = [
        (hosts.socket(1, "198.19.7.2:514"), "198.19.7.1:514", vec![&kept4]),
        (hosts.socket(1, "198.19.7.3:0"), "198.19.7.1:514", vec![&kept4, &limited]),
        (hosts.socket(1, "[fd00:7::2]:0"), "[fd00:7::1]:514", vec![&kept6, &remote6]),
    ];
    // The flow decoder can read none of these datagrams. The plain input would otherwise take the fast path.
    for (is_steered, keys) in [(false, "decode: flow"), (true, "format: datagram")] {
        let setup = hosts.engine(0, &[]).config(&input(keys, receivers));
        let engine = if is_steered { setup.interface("eth0") } else { setup }.start();
        let sizes = [1, 2, 3, 0, 333, 1400, 1400, 1400, 9001, 60_000];
        for (sender, to, kept) in &senders {
            for size in sizes {
                let payload: Vec<u8> = (0..size).map(|index: u32| (index * 7 + size) as u8).collect();
                sender.send_to(&payload, to).unwrap();
                kept.iter()
                    .for_each(|socket| assert!(receive(socket) == (payload.clone(), sender.local_addr().unwrap())));
                let (copy, source) = receive(&plain);
                assert!(copy == payload && source.ip().to_string() == "fd00:7::1", "{size} from {source}");
            }
        }
        let exited = engine.drain();
        exited.assert_balanced();
        assert_eq!(exited.count("/datagrams/steered") > 0, is_steered);
        let counts = |receiver| ["offered", "sent", "dropped"].map(|key| copies(&exited.report, receiver)[key].clone());
        assert_eq!(counts("198.19.7.2:601"), [json!(20), json!(20), json!({})]);
        assert_eq!(counts("[::1]:602"), [json!(30), json!(10), json!({"address_family": 20})]);
        assert_eq!(counts("127.0.0.1:604"), [json!(10), json!(10), json!({})]);
    }
    // Each round has 8 IPv6 copies above the link's MTU, and 3 with their source that are above the minimum MTU.
    let counters = capture(hosts.0.command(1, "cat".as_ref()).arg("/proc/net/snmp6")).unwrap();
    assert_eq!(counters.split_whitespace().skip_while(|word| *word != "Ip6ReasmOKs").nth(1), Some("22"));
}

#[test]
fn copies_stay_in_order_through_failing_receivers_reloads_and_a_takeover() {
    let Some(hosts) = Hosts::create("copies_stay_in_order_through_failing_receivers_reloads_and_a_takeover") else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let setup = hosts.engine(0, &[]).taking_over(&directory.path().join("control.sock"));
    let (sender, good) = (hosts.socket(0, "127.0.0.1:0"), hosts.socket(0, "127.0.0.1:601"));
    let send = |number: u32| _ = sender.send_to(&number.to_be_bytes(), "127.0.0.1:514").unwrap();
    let old = setup.clone().config(&input("format: datagram", "")).start();

    old.rewrite_config(&input("format: datagram", "{address: '198.19.7.1:514'}"));
    let refusal = capture(&mut old.command(&["reload"])).unwrap_err().to_string();
    assert!(refusal.contains("would loop back to this engine"), "{refusal}");

    // A closed port, a network without a route, and a host that does not respond.
    let failing = "{address: '127.0.0.1:602'}, {address: '198.19.99.1:9'}, {address: '198.19.7.99:9'}";
    let config = input("format: datagram", &format!("{failing}, {{address: '127.0.0.1:601', keep_source: true}}"));
    old.rewrite_config(&config);
    old.ask(&["reload"]);
    let mut next = 0;
    let mut exchange = |count: u32| {
        (next..next + count).for_each(send);
        (next..next + count).for_each(|number| assert_eq!(receive(&good).0, number.to_be_bytes()));
        next += count;
    };
    let report = eventstream_support::wait::poll(WAIT_TIMEOUT, 50, || {
        exchange(100);
        Some(old.status()).filter(|report| has_finding(report, "copies_failing")).ok_or("no finding")
    });
    assert!(copies(&report.unwrap(), "127.0.0.1:602")["bounced"].as_u64() > Some(0));

    let new = setup.config(&config).launch();
    while new.printed().is_empty() {
        exchange(20);
        std::thread::sleep(Duration::from_millis(5));
    }
    let (new, old) = (new.ready(), old.exited());
    // A receiver that comes back gets the very next datagram, despite the errors for the earlier ones.
    exchange(1);
    let revived = hosts.socket(0, "127.0.0.1:602");
    exchange(1);
    assert_eq!(receive(&revived).0, (next - 1).to_be_bytes());

    new.rewrite_config(&input("format: datagram", ""));
    new.ask(&["reload"]);
    send(next);
    let new = new.drain();
    [&old, &new].iter().for_each(|run| run.assert_balanced());
    let total =
        |receiver, path| [&old, &new].map(|run| copies(&run.report, receiver).pointer(path).and_then(Value::as_u64));
    let sum = |receiver, path| total(receiver, path).iter().flatten().sum::<u64>();
    assert_eq!([sum("127.0.0.1:601", "/sent"), sum("198.19.99.1:9", "/dropped/unreachable")], [u64::from(next); 2]);
    assert_eq!(old.count("/events/accepted") + new.count("/events/accepted"), u64::from(next) + 1);
}

#[test]
fn a_loop_between_two_engines_stops_and_is_reported() {
    let Some(hosts) = Hosts::create("a_loop_between_two_engines_stops_and_is_reported") else { return };
    let copying =
        |host, to| hosts.engine(host, &[]).config(&input("format: datagram", &format!("{{address: '{to}'}}")));
    let (first, second) =
        (copying(0, "198.19.7.2:514").interface("eth0").start(), copying(1, "[fd00:7::1]:514").start());
    let (sender, sent) = (hosts.socket(0, "127.0.0.1:0"), std::cell::Cell::new(0));
    send_until(&second, "copy_loop", || sent.set(sent.get() + sender.send_to(b"x", "127.0.0.1:514").unwrap() as u64));
    second.wait_until("the end of the loop", |report| count(report, "/inputs/0/copies/0/dropped/loop") == sent.get());
    for exited in [first.drain(), second.drain()] {
        exited.assert_balanced();
        assert_eq!(exited.count("/events/accepted"), 2 * sent.get());
    }
}

#[test]
fn without_the_capability_only_the_copies_that_need_it_fail() {
    let Some(hosts) = Hosts::create("without_the_capability_only_the_copies_that_need_it_fail") else { return };
    let receivers = "{address: '127.0.0.1:601'}, {address: '127.0.0.1:602', keep_source: true}";
    let setup = hosts.engine(0, &["setpriv", "--inh-caps=-all", "--bounding-set=-net_raw"]);
    let engine = setup.config(&input("format: lines", receivers)).start();
    assert!(engine.wait_for_log("lacks CAP_NET_RAW", WAIT_TIMEOUT).is_some());
    let (sender, plain) = (hosts.socket(0, "127.0.0.1:0"), hosts.socket(0, "127.0.0.1:601"));
    send_until(&engine, "copies_failing", || _ = sender.send_to(b"a\nb\n", "127.0.0.1:514").unwrap());
    assert_eq!(receive(&plain).0, b"a\nb\n");
    engine.rewrite_config(&input("format: lines", "{address: '127.0.0.1:603', keep_source: true}"));
    assert!(capture(&mut engine.command(&["reload"])).unwrap_err().to_string().contains("lacks CAP_NET_RAW"));
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.count("/inputs/0/copies/1/dropped/no_socket"), exited.count("/inputs/0/datagrams/received"));
}
