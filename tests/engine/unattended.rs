//! Under a supervisor, a missing address, interface or file costs only the part that needs it, until it is repaired.

use std::fs;
use std::net::{TcpStream, UdpSocket};
use std::path::Path;

use eventstream_client::{Endpoint, Message, Options, Publisher};
use eventstream_support::process::{capture, tool};
use eventstream_support::testbed::in_namespace;
use eventstream_support::testbed::network::Network;
use eventstream_support::wait;
use eventstream_tests::certificates::TestCa;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup, finding};
use eventstream_tests::users::Users;
use eventstream_tests::{mmdb, skipped};
use serde_json::{Value, json};

use self::Accident::{HalfWritten, NoAddress, NoFile, NoInterface, NotADirectory, TcpPortInUse, UdpPortInUse};
use self::Outcome::{Collects, CollectsUntilRestart, Stops};

#[derive(Clone, Copy, Debug)]
enum Accident {
    NoFile(&'static str),
    HalfWritten(&'static str),
    NotADirectory(&'static str),
    NoAddress(&'static str),
    NoInterface(&'static str),
    UdpPortInUse(&'static str),
    TcpPortInUse(&'static str),
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    /// The rest collects, and the part has this finding until it starts by itself.
    Collects(&'static str),
    CollectsUntilRestart(&'static str),
    /// The start fails with the code for a retry. docs/guarantees.md lists these.
    Stops,
}

const CASES: [(Accident, Outcome); 31] = [
    (NoAddress("192.0.2.1"), Collects("input_down")),
    (NoAddress("192.0.2.2"), Collects("input_down")),
    (NoAddress("192.0.2.3"), Collects("port_down")),
    (NoAddress("192.0.2.4"), Collects("port_down")),
    (NoAddress("192.0.2.5"), Collects("port_down")),
    (NoAddress("192.0.2.6"), Collects("input_down")),
    (NoInterface("feed0"), Collects("input_down")),
    (NoInterface("xdp0"), CollectsUntilRestart("xdp_not_started")),
    (UdpPortInUse("192.0.2.6:7001"), Collects("input_down")),
    (TcpPortInUse("192.0.2.4:9100"), Collects("port_down")),
    (HalfWritten("optional.csv"), Collects("lookup_table_missing")),
    (HalfWritten("optional.mmdb"), Collects("lookup_table_missing")),
    (HalfWritten("needed.csv"), Collects("input_down")),
    (NoFile("needed.csv"), Collects("input_down")),
    (HalfWritten("input.pem"), Collects("input_down")),
    (NoFile("input.key"), Collects("input_down")),
    (NoFile("senders.pem"), Collects("input_down")),
    (HalfWritten("tcp.pem"), Collects("input_down")),
    (NoFile("tcp.key"), Collects("input_down")),
    (HalfWritten("admin.pem"), Collects("port_down")),
    (NoFile("admin.key"), Collects("port_down")),
    (NoFile("users.yaml"), Collects("input_down")),
    (NoFile("token"), Collects("bridge_failing")),
    (HalfWritten("engine.pem"), Collects("bridge_failing")),
    (HalfWritten("cluster.pem"), Stops),
    (NoFile("cluster.key"), Stops),
    (NoFile("nodes.pem"), Stops),
    (UdpPortInUse("192.0.2.1:8082"), Stops),
    (TcpPortInUse("192.0.2.2:8081"), Stops),
    (NotADirectory("data"), Stops),
    (NotADirectory("buffers"), Stops),
];

/// The harness adds the ports on 192.0.2.1 to 192.0.2.3. `DIR` stands for the directory of the files.
const CONFIG: &str = "
tls: {cert_file: DIR/tcp.pem, key_file: DIR/tcp.key}
access: {users_file: DIR/users.yaml}
storage: {directory: DIR/data}
broadcast: [{name: all, filter: a, directory: DIR/buffers}]
xdp: {interface: xdp0, frames: 4096, rx_ring: 4096}
cluster:
  topics: [orders]
  node: 1
  nodes: [{id: 1, address: '192.0.2.5:7400'}]
  tls: {cert_file: DIR/cluster.pem, key_file: DIR/cluster.key, ca_file: DIR/nodes.pem}
gateway: {status: {address: '192.0.2.4:9100'}, engine: {tls: {ca_file: DIR/engine.pem}, token_file: DIR/token}}
bridges: [{name: files, filter: syslog, target: {file: {path: DIR/out/syslog.log}}}]
inputs:
  - {name: syslog, address: 127.0.0.1, udp_port: 7000, format: datagram, topic: syslog}
  - {name: addressed, address: 192.0.2.6, udp_port: 7001, format: datagram, topic: a}
  - {name: needed, address: 127.0.0.1, udp_port: 7002, decode: syslog, topic: b,
     lookup: [{key: source, table: DIR/needed.csv}]}
  - {name: optional, address: 127.0.0.1, udp_port: 7003, decode: syslog, topic: c,
     lookup: [{key: source, table: DIR/optional.csv, optional: true, fields: [site]},
              {key: source, mmdb: DIR/optional.mmdb, optional: true, fields: [country]}]}
  - {name: feed, address: 239.1.1.1, udp_port: 7004, format: datagram, topic: d,
     multicast_groups: [239.1.1.1], multicast_interface: feed0}
  - {name: secure, address: 127.0.0.1, tcp_port: 6514, format: lines, topic: e,
     tls: {cert_file: DIR/input.pem, key_file: DIR/input.key, client_ca_file: DIR/senders.pem}}
";

/// The destinations of the UDP inputs, in their order.
const UDP_INPUTS: [&str; 5] =
    ["127.0.0.1:7000", "192.0.2.6:7001", "127.0.0.1:7002", "127.0.0.1:7003", "239.1.1.1:7004"];

fn ip(arguments: &str) {
    capture(tool("ip").args(arguments.split(' '))).unwrap();
}

fn add_interface(name: &str) {
    ip(&format!("link add {name} up type veth peer name {name}-peer"));
    ip(&format!("link set {name}-peer up"));
    if name == "feed0" {
        ip("route add 239.1.1.1 dev feed0");
    }
}

/// Causes an accident, and returns its repair.
fn cause(accident: Accident, directory: &Path) -> Box<dyn FnOnce()> {
    match accident {
        NoFile(name) | HalfWritten(name) => {
            let path = directory.join(name);
            let bytes = fs::read(&path).unwrap();
            fs::remove_file(&path).unwrap();
            if let HalfWritten(_) = accident {
                fs::write(&path, &bytes[..bytes.len() / 2]).unwrap();
            }
            Box::new(move || fs::write(path, bytes).unwrap())
        }
        NotADirectory(name) => {
            let path = directory.join(name);
            let aside = path.with_extension("aside");
            fs::rename(&path, &aside).and_then(|()| fs::write(&path, "")).unwrap();
            Box::new(move || fs::remove_file(&path).and_then(|()| fs::rename(aside, path)).unwrap())
        }
        NoAddress(address) => {
            ip(&format!("address del {address}/32 dev lo"));
            Box::new(move || ip(&format!("address add {address}/32 dev lo")))
        }
        NoInterface(name) => {
            ip(&format!("link del {name}"));
            Box::new(move || add_interface(name))
        }
        UdpPortInUse(address) => {
            let socket = UdpSocket::bind(address).unwrap();
            Box::new(move || drop(socket))
        }
        TcpPortInUse(address) => {
            let listener = std::net::TcpListener::bind(address).unwrap();
            Box::new(move || drop(listener))
        }
    }
}

/// Writes the files of [`CONFIG`], and returns a user's token.
fn write_files(authority: &TestCa) -> String {
    let path = |name: &str| authority.dir().join(name);
    for (name, host) in [("tcp", "192.0.2.2"), ("admin", "192.0.2.3"), ("cluster", "192.0.2.5"), ("input", "127.0.0.1")]
    {
        let signed = authority.sign(host);
        fs::rename(signed.certificate, path(&format!("{name}.pem"))).unwrap();
        fs::rename(signed.key, path(&format!("{name}.key"))).unwrap();
    }
    for name in ["senders.pem", "nodes.pem", "engine.pem"] {
        fs::copy(authority.file(), path(name)).unwrap();
    }
    // The first half ends within the key of a row.
    let table = "source,site\n127.0.0.1,a\n127.0.0.2,b\n127.0.0.3,ccccccccccc\n";
    ["needed.csv", "optional.csv"].into_iter().for_each(|name| fs::write(path(name), table).unwrap());
    mmdb::write(&path("optional.mmdb"), &[("127.0.0.0/8", json!({"country": "NL"}))]);
    let users = Users::new();
    let token = users.add("sender", &["--publish", "#", "--subscribe", "#", "--durable-name", "*"]);
    fs::write(path("token"), &token).unwrap();
    fs::copy(users.file(), path("users.yaml")).unwrap();
    token
}

/// Sends a datagram to each UDP input that can be reached, and waits until the first `count` inputs have another event.
fn assert_receives(engine: &Engine, count: usize) {
    let events = |report: &Value, index: usize| report["ledger"]["inputs"][index]["events"].as_u64();
    let before = engine.status();
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    UDP_INPUTS.iter().rev().for_each(|address| _ = socket.send_to(b"<11>Jan  5 10:00:00 host app: text", address));
    let report = engine.wait_until("events", |now| (0..count).all(|index| events(now, index) > events(&before, index)));
    if report["down_parts"].to_string().contains("input needed") {
        assert_eq!(events(&report, 2), Some(0), "nothing is stored without its lookup");
    }
}

fn publishes(authority: &TestCa, token: &str) -> bool {
    let engine = Endpoint::new("192.0.2.2:8081").tls(authority.trusted()).token(token);
    let publisher = Publisher::connect(&engine, Options::default());
    let receipt = publisher.as_ref().ok().and_then(|publisher| publisher.publish(Message::new("jobs", "1")).ok());
    receipt.and_then(|receipt| receipt.wait_for(WAIT_TIMEOUT)).is_some_and(|answer| answer.is_ok())
}

fn is_listening(address: &str) -> bool {
    !capture(tool("ss").args(["-ltnH", "src", address])).unwrap().trim().is_empty()
}

fn check(setup: &Setup, authority: &TestCa, token: &str, (accident, outcome): (Accident, Outcome)) {
    let repair = cause(accident, authority.dir());
    let engine = if let Collects(condition) | CollectsUntilRestart(condition) = outcome {
        let engine = setup.start();
        let report = engine.wait_until(condition, |report| finding(report, condition).is_some());
        let is_unready = report["findings"].as_array().unwrap().iter().any(|it| it["unready_reason"] == "input_down");
        assert_eq!(is_unready, condition == "input_down", "{:#}", report["findings"]);
        assert_receives(&engine, 1);
        match accident {
            NoFile("input.key") => assert!(!is_listening("127.0.0.1:6514"), "the input opens only with its TLS"),
            NoFile("admin.key") => assert!(!is_listening("192.0.2.3"), "the admin port opens only with its TLS"),
            NoFile("users.yaml") => assert!(!is_listening("192.0.2.3") && !publishes(authority, token)),
            _ => {}
        }
        // A part that is already down does not fail a reload.
        engine.ask(&["reload"]);
        repair();
        if outcome == Collects(condition) {
            engine
        } else {
            assert!(finding(&engine.status(), condition).is_some());
            engine.drain().assert_balanced();
            setup.start()
        }
    } else {
        assert_eq!(setup.launch().refused().0.code(), Some(75));
        repair();
        setup.start()
    };
    engine.wait_until("all parts", |it| {
        it["down_parts"].is_null()
            && ["lookup_table_missing", "bridge_failing"].iter().all(|name| finding(it, name).is_none())
    });
    assert_receives(&engine, UDP_INPUTS.len());
    assert!(publishes(authority, token));
    engine.wait_until("the gateway's CA", |it| it["certificates"].to_string().contains("engine.tls.ca_file"));
    assert!(wait::until(WAIT_TIMEOUT, 20, || TcpStream::connect("192.0.2.4:9100").is_ok()));
    assert!(
        is_listening("192.0.2.3") && is_listening("127.0.0.1:6514") && TcpStream::connect("192.0.2.5:7400").is_ok()
    );
    engine.drain().assert_balanced();
}

#[test]
fn each_accident_costs_only_its_part_until_it_is_repaired() {
    // Most of the time goes to waiting for retries, so several hosts share the cases.
    const HOST_COUNT: usize = 4;
    let network = match Network::create(HOST_COUNT) {
        Ok(network) => network,
        Err(error) => return skipped("each_accident_costs_only_its_part_until_it_is_repaired", &error.to_string()),
    };
    std::thread::scope(|scope| {
        for (host, cases) in CASES.chunks(CASES.len().div_ceil(HOST_COUNT)).enumerate() {
            let namespace = network.namespace(host);
            scope.spawn(move || check_on_host(namespace, cases));
        }
    });
}

fn check_on_host(namespace: &str, cases: &[(Accident, Outcome)]) {
    let authority = TestCa::new();
    let token = write_files(&authority);
    let in_memory = tempfile::tempdir_in("/dev/shm").unwrap();
    std::os::unix::fs::symlink(&in_memory, authority.dir().join("buffers")).unwrap();
    let directory = authority.dir().display().to_string();
    // The engine finds its gateway beside itself.
    eventstream_tests::binaries::gateway();
    let setup = Setup::default()
        .environment("EVENTSTREAM_EXIT_TEMPFAIL", "1")
        .udp_port(8082)
        .tcp_port(8081)
        .listen("udp_address: 192.0.2.1, tcp_address: 192.0.2.2")
        .with_http()
        .admin(
            &"address: 192.0.2.3, tls: {cert_file: DIR/admin.pem, key_file: DIR/admin.key}".replace("DIR", &directory),
        )
        .config(&CONFIG.replace("DIR", &directory));
    let run = || {
        (1..=6).for_each(|host| ip(&format!("address add 192.0.2.{host}/32 dev lo")));
        ["feed0", "xdp0"].into_iter().for_each(add_interface);
        for &case in cases {
            eprintln!("{namespace}: {:?}", case.0);
            check(&setup, &authority, &token, case);
        }
    };
    in_namespace(namespace, run).unwrap();
}
