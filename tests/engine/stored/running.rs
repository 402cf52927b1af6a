//! Starts engines on stored directories, and continues their work.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::process::Command;
use std::time::UNIX_EPOCH;

use eventstream_support::process::{Process, capture, child_command, feed};
use eventstream_support::wait;
use eventstream_tests::binaries;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use serde_json::{Value, json};

use super::assert_searches;
use super::expected::{Expected, assert_events, json_lines};

/// Runs a single engine or the nodes of a cluster, which all have the same expectations.
pub fn resume(directories: &[Expected]) {
    let _reservation = directories[0].config.get("cluster").map(reserve_addresses);
    let nodes = Vec::from_iter(directories.iter().map(Node::start));
    for node in &nodes {
        node.assert_events();
        node.assert_ids_are_duplicates();
    }
    let node = &nodes[0];
    node.assert_event_keys();
    // Only a cluster's leader serves consumers.
    node.assert_consumers_resume(&Vec::from_iter(nodes.iter().map(Node::address)).join(","));
    node.assert_inputs_continue();
    node.assert_letters_replay();
    node.assert_bridges_resume();
    if nodes.len() > 1 {
        let verify = || capture(&mut node.engine.command(&["cluster", "verify"]));
        wait::poll(WAIT_TIMEOUT, 100, verify).unwrap_or_else(|error| panic!("{error}"));
    }
    for Node { engine, .. } in nodes {
        let exited = engine.drain();
        exited.assert_balanced();
        // A state file that cannot be read is only logged.
        let is_complaint = |line: &&String| ["cannot read", "corrupt", "newer"].iter().any(|it| line.contains(it));
        assert_eq!(exited.log.iter().find(is_complaint), None);
    }
}

/// Waits until no other test run uses the cluster's addresses, which are in its log. The nodes use them only for TCP.
fn reserve_addresses(cluster: &Value) -> UdpSocket {
    let address = cluster["nodes"][0]["address"].as_str().unwrap();
    wait::poll(WAIT_TIMEOUT, 100, || UdpSocket::bind(address)).unwrap_or_else(|error| panic!("{address}: {error}"))
}

struct Node<'a> {
    engine: Engine,
    expected: &'a Expected,
    /// The configured inputs, with their ports.
    inputs: Vec<Value>,
}

impl<'a> Node<'a> {
    fn start(expected: &'a Expected) -> Self {
        let mut config = expected.config.clone();
        if config.contains_key("bridges") {
            // The engine looks for the gateway beside its own binary.
            binaries::gateway();
        }
        let mut inputs = config.remove("inputs").and_then(|it| it.as_array().cloned()).unwrap_or_default();
        inputs.iter_mut().for_each(|input| input["udp_port"] = free_ports::<1>()[0].into());
        if let Some(cluster) = config.get_mut("cluster") {
            cluster["election_timeout_ms"] = 300.into();
        }
        config.insert("inputs".into(), inputs.clone().into());
        config.insert("storage".into(), json!({"directory": expected.data(), "streams": expected.routes}));
        // A start reserves disk space in proportion to these limits.
        config.insert("dlq".into(), json!({"failed_disk_bytes": "16MiB", "shed_disk_bytes": "16MiB"}));
        config.insert("dedup".into(), json!({"window_ms": 3_600_000}));
        let yaml = String::from_iter(config.iter().map(|(section, keys)| format!("{section}: {keys}\n")));
        // Events, ids and templates expire, so the engine's clock shows a few seconds after the release has stopped.
        let clock = expected.directory.join("clock");
        let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
        fs::write(&clock, (expected.written_s + 5 - now_s).to_string()).unwrap();
        let setup = Setup::default().config(&yaml).environment("EVENTSTREAM_CLOCK_FAULT", clock.to_str().unwrap());
        // The paths in the bridges' journals lead through the working directory.
        let engine = setup.wrapped_by(&["env", "--chdir", expected.directory.to_str().unwrap()]).start();
        Self { engine, expected, inputs }
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.engine.tcp_port())
    }

    fn client(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binaries::engine());
        command.args(arguments);
        if !arguments.contains(&"--address") {
            command.args(["--address", &self.address()]);
        }
        command
    }

    fn run(&self, arguments: &[&str]) -> Vec<Value> {
        let output = capture(&mut self.client(arguments));
        json_lines(&output.unwrap_or_else(|error| panic!("{error}\n{:#?}", self.engine.log())))
    }

    fn tail(&self, count: usize, arguments: &[&str]) -> Vec<Value> {
        let tail = ["tail", "--json", "--start", "earliest", "--timeout", "30", "-n", &count.to_string()];
        self.run(&[&tail, arguments].concat())
    }

    fn assert_events(&self) {
        for (stream, events) in &self.expected.streams {
            assert_events(&self.tail(events.len(), &["--stream", stream, "#"]), events, stream);
        }
        assert_searches(self.expected, |arguments| self.run(arguments));
    }

    fn assert_ids_are_duplicates(&self) {
        let events = self.expected.streams.values().flatten().filter(|event| event["id"].is_string());
        let again = events.map(|event| json!({"topic": event["topic"], "id": event["id"], "payload": "again"}));
        let lines = String::from_iter(again.map(|event| format!("{event}\n")));
        let (output, _) = feed(&mut self.client(&["send", "--json"]), lines.as_bytes()).unwrap();
        let acks = json_lines(&String::from_utf8_lossy(&output.stdout));
        assert_events(&acks, &vec![json!({"duplicate": true}); lines.lines().count()], "ids that are sent again");
    }

    /// Returns the first reply to a request that no command makes.
    fn request(&self, name: &str, keys: &Value) -> Value {
        let topic = format!("$esc/{name}");
        let body = [&[2, 0, topic.len() as u8], topic.as_bytes(), keys.to_string().as_bytes()].concat();
        let mut stream = TcpStream::connect(self.address()).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(&[&(body.len() as u32).to_be_bytes(), &body[..]].concat()).unwrap();
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let mut reply = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut reply).unwrap();
        serde_json::from_slice(&reply[3 + usize::from(reply[2])..]).unwrap()
    }

    /// Clients compare the log's id when they reconnect, and targets find duplicates by the runs' ids.
    fn assert_event_keys(&self) {
        let Expected { identity, runs, .. } = self.expected;
        if let Some(identity) = identity {
            assert_eq!(self.request("hello", &json!({"version": 1}))["log"], **identity);
        }
        if !runs.is_empty() {
            let reply =
                self.request("subscribe", &json!({"sub": 1, "filter": "site/#", "group": "keys", "runs": true}));
            assert!(reply["runs"].as_array().is_some_and(|found| found.starts_with(runs)), "{reply} lacks {runs:?}");
        }
    }

    fn assert_consumers_resume(&self, addresses: &str) {
        for consumer in &self.expected.consumers {
            let events = self.expected.streams[&consumer.stream].iter().enumerate();
            let left = events.filter(|(offset, _)| !consumer.done.contains(offset)).map(|(_, event)| event.clone());
            let left = Vec::from_iter(left);
            let kind = format!("--{}", consumer.kind);
            let found = self.tail(left.len(), &[&kind, &consumer.name, "orders/#", "--address", addresses]);
            assert_events(&found, &left, &consumer.name);
        }
    }

    fn assert_inputs_continue(&self) {
        if let Some(count) = self.expected.syslog_messages {
            let senders = json_lines(&self.engine.ask(&["senders", "--input", "syslog", "--json"]));
            assert_eq!(senders[0]["inputs"][0]["senders"][0]["messages"], count, "{senders:?}");
        }
        if let Some(name) = &self.expected.alert {
            let alert = json!({"name": name, "active": 1});
            assert_events(self.engine.status()["alerts"]["rules"].as_array().unwrap(), &[alert], "alerts");
        }
        for probe in &self.expected.probes {
            let input = self.inputs.iter().find(|input| input["name"] == probe.input).unwrap();
            let address = (Ipv4Addr::LOCALHOST, input["udp_port"].as_u64().unwrap() as u16);
            UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().send_to(&probe.datagram, address).unwrap();
            assert_eq!(self.tail(1, &["--where", &probe.condition, &probe.filter]).len(), 1, "{}", probe.condition);
        }
    }

    fn assert_letters_replay(&self) {
        let letters = &self.expected.letters;
        let list = || json_lines(&self.engine.ask(&["dlq", "list", "--text"]));
        assert_events(&list(), letters, "dead letters");
        if letters.is_empty() {
            return;
        }
        self.engine.ask(&["dlq", "replay"]);
        assert_events(&list(), &[], "dead letters after the replay");
        for letter in letters {
            // A rejected event returns to its group, and any other one to the log.
            let topic = letter["topic"].as_str().unwrap();
            let arguments: &[&str] =
                if letter["queue"] == "failed" { &["--group", "picky", "returns/#"] } else { &[topic] };
            let event = json!({"topic": topic, "payload": letter["payload"]});
            assert_events(&self.tail(1, arguments), &[event], "the replayed event");
        }
    }

    fn assert_bridges_resume(&self) {
        let Expected { directory, files, gateway_bridges, waiting_bridge, .. } = self.expected;
        let _gateway = (!gateway_bridges.is_empty()).then(|| {
            let config = json!({
                "engine": {"address": self.address()},
                "status": {"address": "127.0.0.1:0"},
                "bridges": gateway_bridges,
            });
            fs::write(directory.join("gateway.yaml"), config.to_string()).unwrap();
            let mut command = child_command(binaries::gateway());
            Process::spawn(command.args(["bridge", "--config", "gateway.yaml"]).current_dir(directory)).unwrap()
        });
        for (name, wanted) in files {
            let read = || fs::read_to_string(directory.join("files").join(name)).unwrap_or_default();
            let last_line = wanted.lines().last().unwrap();
            wait::until(WAIT_TIMEOUT, 20, || read().ends_with(&format!("{last_line}\n")));
            assert_eq!(read(), *wanted, "{name}: {:#?}", self.engine.log());
        }
        if let Some(name) = waiting_bridge {
            let is_waiting = |bridge: &Value| bridge["name"] == **name && bridge["state"] == "waiting";
            let bridges = |report: &Value| report["bridges"].as_array().cloned().unwrap_or_default();
            self.engine.wait_until("the renamed bridge to wait", |report| bridges(report).iter().any(is_waiting));
        }
    }
}
