//! Interface names from Debian's snmpd, on loopback.

use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::Duration;

use eventstream_client::{Delivery, Start, Subscriber, Subscription};
use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, child_command};
use eventstream_tests::bridge::{Gateway, WAIT_TIMEOUT, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, skipped};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::bridges::full_run::is_full_run;

/// Each SNMPv3 user's protocols, in our terms and in those of snmpd.
const USERS: [[&str; 4]; 5] = [
    ["sha1", "aes128", "SHA", "AES"],
    ["sha256", "aes128", "SHA-256", "AES"],
    ["sha512", "aes256", "SHA-512", "AES-256"],
    ["sha1", "aes192", "SHA", "AES-192"],
    ["sha1", "aes256-cisco", "SHA", "AES-256-C"],
];

struct Router {
    root: PathBuf,
    dir: TempDir,
    port: u16,
}

impl Router {
    fn new() -> eventstream_support::Result<Self> {
        let (root, [port]) = (Suite::open("bookworm")?.programs("snmpd", &["snmpd"])?, free_ports());
        Ok(Self { root, dir: TempDir::new().unwrap(), port })
    }

    /// Starts the agent with the host's interfaces, and 50 more from index 9001, the first of which has `name`.
    fn boot(&self, name: &str) -> Process {
        let mut config = "rocommunity secret-c 127.0.0.1\nrocommunity blind 127.0.0.1 .1.3.6.1.2.1.1\n".to_owned();
        for (index, [.., auth, privacy]) in USERS.iter().enumerate() {
            config += &format!("createUser u{index} {auth} secret-a {privacy} secret-p\nrouser u{index} priv\n");
        }
        let mut set = |value: &str| config += &format!("override .1.3.6.1.2.1.{value}\n");
        (9001..=9050).for_each(|index| set(&format!("2.2.1.2.{index} octet_str \"Serial|a|b|c|d|{index}\"")));
        set(&format!("31.1.1.1.1.9001 octet_str \"{name}\""));
        set("31.1.1.1.18.9001 octet_str 0x612c22620aff00");
        set("31.1.1.1.18.9050 octet_str 0x2352454621");
        set("2.2.1.5.9001 uinteger 4294967295");
        set("31.1.1.1.15.9001 uinteger 100000");
        set("2.2.1.5.9050 uinteger 1544000");
        set("31.1.1.1.15.9050 uinteger 2");
        fs::write(self.file("agent.conf"), config).unwrap();
        let _ = fs::remove_file(self.file("log"));
        let paths =
            ["usr/lib", "lib"].map(|path| self.root.join(format!("{path}/{}-linux-gnu", std::env::consts::ARCH)));
        let mut command = child_command(self.root.join("usr/sbin/snmpd"));
        command.env("LD_LIBRARY_PATH", std::env::join_paths(paths).unwrap()).env("MIBS", "");
        // The agent keeps its engine id and boot count in snmpd.conf.
        command.env("SNMP_PERSISTENT_DIR", self.dir.path()).current_dir(&self.dir);
        command.args("-f -r -C -c agent.conf,snmpd.conf -I -smux -Lf log".split(' '));
        let mut agent = Process::spawn(command.arg(format!("udp:127.0.0.1:{}", self.port))).unwrap();
        agent.ready_when(WAIT_TIMEOUT, || read(&self.file("log")).contains("NET-SNMP version")).unwrap();
        agent
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn user(index: usize) -> String {
    let [auth, privacy, ..] = USERS[index];
    format!(
        "v3: {{username: u{index}, auth: {auth}, privacy: {privacy}, auth_password: secret-a, privacy_password: secret-p}}"
    )
}

/// Returns the port of a relay that passes on only some requests, which `passes` chooses by their number and content.
fn failing_relay(agent_port: u16, passes: fn(usize, &[u8]) -> bool) -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let (port, mut buffer) = (socket.local_addr().unwrap().port(), vec![0; 65_536]);
    std::thread::spawn(move || {
        for number in 0..usize::MAX {
            let (length, client) = socket.recv_from(&mut buffer).unwrap();
            if !passes(number, &buffer[..length]) {
                continue;
            }
            socket.send_to(&buffer[..length], ("127.0.0.1", agent_port)).unwrap();
            let length = socket.recv(&mut buffer).unwrap();
            socket.send_to(&buffer[..length], client).unwrap();
        }
    });
    port
}

#[test]
fn each_router_is_polled_with_its_own_credentials() {
    let router = match Router::new() {
        Ok(router) => router,
        Err(error) => return skipped("each_router_is_polled_with_its_own_credentials", &error.to_string()),
    };
    let (_agent, table, community) = (router.boot("xe-0"), router.file("table.csv"), router.file("community"));
    fs::write(&community, "secret-c\n").unwrap();

    let mut routers = vec![(router.port, "community: secret-x".to_owned()), (router.port, String::new())];
    routers.extend((0..USERS.len()).map(|index| (router.port, user(index))));
    // These bytes are the end of ifAlias's identifier.
    let without_aliases = failing_relay(router.port, |_, request| request.windows(5).all(|it| it != [31, 1, 1, 1, 18]));
    routers.push((without_aliases, String::new()));
    let working = 1..routers.len();
    routers.extend([user(0).replace("secret-a", "secret-x"), "community: blind".into()].map(|it| (router.port, it)));
    routers.push((failing_relay(router.port, |number, _| number < 2), String::new()));
    let entry = |(index, (port, keys)): (usize, &(u16, String))| {
        format!("{{exporter: 127.0.1.{index}, address: '127.0.0.1:{port}', {keys}}},")
    };
    let gateway = Gateway::with_config(&format!(
        "engine: {{address: '127.0.0.1:1'}}\nstatus: {{address: '127.0.0.1:0'}}\nlog: {{level: trace}}\n\
         snmp: {{file: {table:?}, community_file: {community:?}, timeout_ms: 1s, interval_ms: 5s, routers: [{}]}}",
        routers.iter().enumerate().map(entry).collect::<String>()
    ));
    let sample = |index| format!("127.0.1.{index}\"}} {}", u8::from(working.contains(&index)));
    wait_until("the polls", || {
        let metrics = gateway.metrics();
        (0..routers.len()).all(|index| metrics.contains(&sample(index))) && gateway.log().contains("no interfaces")
    });
    let (rows, log) = (read(&table), gateway.log());
    for index in 0..routers.len() {
        let is_up = working.contains(&index);

        for row in ["1,\"lo\",", "9049,\"Serial|a|b|c|d|9049\",\"\",\n"] {
            assert_eq!(rows.contains(&format!("\"127.0.1.{index}\",{row}")), is_up, "{rows}");
        }
    }
    assert!(log.contains("no response") && log.contains("reading ifAlias"), "{log}");
    assert!(!(log + &rows).contains("secret-"));
    assert!(gateway.stop().status.success());
}

/// Sends NetFlow v5 from interface 9001 to 9050, until a flow is stored with `name`. Returns that flow.
fn flow_named(engine: &Engine, port: u16, name: Option<&str>) -> Value {
    let flow = [&[0, 5, 0, 1][..], &[0; 32], &9001_u16.to_be_bytes(), &9050_u16.to_be_bytes(), &[1; 32]].concat();
    let (address, subscription) = (format!("127.0.0.1:{}", engine.tcp_port()), Subscription::new("flows"));
    let (mut flows, mut last) = (Subscriber::new(&address, subscription.start(Start::Latest)).unwrap(), Value::Null);
    wait_until(&format!("the name {name:?}"), || {
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&flow, ("127.0.0.1", port)).unwrap();
        let Some(Delivery::Event(event)) = flows.next_within(Duration::from_millis(100)).unwrap() else { return false };
        last = serde_json::from_slice(&event.payload).unwrap();
        last["in_if_name"].as_str() == name
    });
    last
}

#[test]
fn flows_keep_their_names_while_a_router_reboots() {
    if !is_full_run() {
        return skipped("flows_keep_their_names_while_a_router_reboots", "only `cargo xtask verify --full` runs it");
    }
    let router = Router::new().unwrap();
    binaries::gateway();
    let (dir, [port], table) = (DataDir::new(), free_ports(), router.file("new/table.csv"));
    let lookups = "lookup: [{key: in_if, from: snmp}, {key: out_if, from: snmp}]";
    let plain = dir.storage("fsync: every")
        + &format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows, {lookups}}}]\n");
    let entry = format!("{{exporter: 127.0.0.1, address: '127.0.0.1:{}', {}}}", router.port, user(1));
    let entry = entry.replace("secret-a", "'${AUTH}'");
    let config = format!("{plain}gateway: {{snmp: {{file: {table:?}, interval_ms: 1s, routers: [{entry}]}}}}\n");
    let start = |config: &str| Setup::default().environment("AUTH", "secret-a").config(config).start();
    let has_finding = |report: &Value, text: &str| report["findings"].to_string().contains(text);
    let wait_for_failure = |engine: &Engine| {
        engine.wait_for_log("cannot poll a router", WAIT_TIMEOUT).unwrap();
        engine.wait_until("the finding", |report| has_finding(report, "Router 127.0.0.1 cannot be polled"));
    };

    let engine = start(&plain);
    flow_named(&engine, port, None);
    assert!(!has_finding(&engine.status(), "lookup_table"));
    engine.rewrite_config(&config);
    engine.ask(&["reload", "--strict"]);
    wait_for_failure(&engine);
    let mut agent = router.boot("17");
    let flow = flow_named(&engine, port, Some("17"));
    let fields = ["in_if_description", "in_if_speed", "out_if_name", "out_if_description", "out_if_speed"];
    let expected = json!(["a,\"b ÿ", 100_000_000_000_u64, "Serial|a|b|c|d|9050", "#REF", 1_544_000]);
    assert_eq!(json!(fields.map(|name| &flow[name])), expected);
    agent.terminate(WAIT_TIMEOUT);
    agent = router.boot("xe-1");
    flow_named(&engine, port, Some("xe-1"));
    engine.wait_until("the recovery", |report| !has_finding(report, "lookup_table"));
    engine.drain().assert_balanced();

    agent.terminate(WAIT_TIMEOUT);
    assert!(read(&router.file("snmpd.conf")).contains("engineBoots 2"));
    let engine = start(&config);
    wait_for_failure(&engine);
    flow_named(&engine, port, Some("xe-1"));
    assert!(!engine.log().concat().contains("secret-"));
    engine.drain().assert_balanced();
}
