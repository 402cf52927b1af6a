//! Engines on loopback that replicate the topics below `orders`.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use std::{fmt, fs};

use eventstream_support::testbed::network::{self, Network};
use eventstream_tests::data_folder::DataFolder;
use eventstream_tests::engine_process::{Ended, Engine, Setup};
use eventstream_tests::publisher::payload_of;
use eventstream_tests::subscriber::{Heard, Subscriber};
use eventstream_tests::{binaries, ports};
use serde_json::Value;

pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// Its deduplication window is longer than any run.
pub const MANY_IDS: &str = "dedup: {window_ms: 3600000, capacity: 16777216}\n";

/// Dropped, it ends its engines and removes their files.
pub struct Cluster {
    folders: Vec<DataFolder>,
    setups: Vec<Setup>,
    engines: Vec<Option<Engine>>,
    addresses: Vec<SocketAddr>,
    more: &'static str,
}

/// All events of the replicated stream, as a subscriber gets them.
#[derive(PartialEq, Eq)]
pub struct Stream {
    /// In the order of their offsets, which have no gap.
    pub ids: Vec<u64>,
    /// Of topics and payloads.
    digest: u64,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} events, digest {:x}", self.ids.len(), self.digest)
    }
}

impl Stream {
    pub fn assert_each_once(&self, expected: impl IntoIterator<Item = u64>) {
        let found: BTreeSet<u64> = self.ids.iter().copied().collect();
        assert_eq!(found.len(), self.ids.len(), "an event is there twice");
        let expected: BTreeSet<u64> = expected.into_iter().collect();
        let different: Vec<_> = found.symmetric_difference(&expected).take(10).collect();
        assert!(different.is_empty(), "missing, or never sent: {different:?}");
    }
}

/// The exit code of a command, and what it says.
pub fn outcome(mut command: Command) -> (Option<i32>, String) {
    let output = command.output().expect("the command starts");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Addresses for as many nodes, which nobody else uses.
fn free_addresses(count: usize) -> Vec<SocketAddr> {
    (0..count).map(|_| ([127, 0, 0, 1], ports::reserved()).into()).collect()
}

impl Cluster {
    /// The first nodes.
    pub fn of(count: usize) -> Self {
        Self::with(count, "")
    }

    /// The same with further configuration.
    pub fn with(count: usize, more: &'static str) -> Self {
        Self::at(free_addresses(count), more, |_| Setup::default())
    }

    /// The first nodes, with their admin ports open.
    pub fn with_http(count: usize) -> Self {
        Self::at(free_addresses(count), "", |_| Setup::default().with_http())
    }

    /// Replaces text in the configuration of a node's next start, which gets another TCP port.
    pub fn reconfigure(&mut self, node: usize, from: &str, to: &str) {
        let file = self.folders[node].path().with_extension("yaml");
        let config = fs::read_to_string(&file).expect("it was written").replace(from, to);
        fs::write(file, &config).expect("the folder is ours");
        self.setups[node] = Setup::default().same_tcp_port().config(&config);
    }

    /// The same with each node on a host of its own.
    pub fn on_hosts(network: &Network, count: usize, more: &'static str) -> Self {
        let address = |host| format!("{}:7400", network::address(host)).parse().expect("an address");
        let on_host = |host| Setup::default().wrapped_by(&["ip", "netns", "exec", network.namespace(host)]);
        Self::at((0..count).map(address).collect(), more, on_host)
    }

    fn at(addresses: Vec<SocketAddr>, more: &'static str, setup: impl Fn(usize) -> Setup) -> Self {
        let count = addresses.len();
        let mut this = Self { folders: Vec::new(), setups: Vec::new(), engines: Vec::new(), addresses, more };
        (0..count).for_each(|node| this.set_up(node, setup(node)));
        (0..count).for_each(|node| this.start(node));
        this.leader();
        this
    }

    /// With an empty data directory, and the nodes that are known now.
    fn set_up(&mut self, node: usize, setup: Setup) {
        let entry = |(at, address)| format!("{{id: {}, address: '{address}'}}", at + 1);
        let nodes = self.addresses.iter().enumerate().map(entry).collect::<Vec<_>>().join(", ");
        let folder = DataFolder::new();
        let cluster = format!(
            "cluster: {{topics: ['orders/#'], node: {}, election_timeout_ms: {}, buffer_bytes: 2097152, nodes: [{nodes}]}}\n",
            node + 1,
            ELECTION_TIMEOUT.as_millis()
        );
        let config = folder.storage("segment_bytes: 2097152") + &cluster + self.more;
        fs::write(folder.path().with_extension("yaml"), &config).expect("the folder is ours");
        let setup = setup.same_tcp_port().config(&config);
        self.folders.push(folder);
        self.setups.push(setup);
        self.engines.push(None);
    }

    /// Starts a node that the cluster does not have, and adds it.
    pub fn add(&mut self) {
        let node = self.prepare();
        let (id, address) = ((node + 1).to_string(), self.addresses[node].to_string());
        self.engine(0).ask(&["cluster", "add", &id, &address]);
    }

    /// Starts a node that the cluster does not have.
    fn prepare(&mut self) -> usize {
        let node = self.engines.len();
        self.addresses.extend(free_addresses(1));
        self.set_up(node, Setup::default());
        self.start(node);
        node
    }

    /// Puts a new node in the place of one that is lost. Gives the place of the new one.
    pub fn replace(&mut self, lost: usize) -> usize {
        let node = self.prepare();
        let [old, id] = [lost, node].map(|node| (node + 1).to_string());
        self.engine(0).ask(&["cluster", "replace", &old, &id, &self.addresses[node].to_string()]);
        node
    }

    /// A command with the configuration of a node, which need not run.
    pub fn offline(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(binaries::engine());
        command.args(arguments).arg("--config").arg(self.folders[node].path().with_extension("yaml"));
        command
    }

    /// A `log` command on the data directory of a node that does not run.
    pub fn log_command(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(binaries::engine());
        command.arg("log").args(arguments).arg("--directory").arg(self.folders[node].path());
        command
    }

    /// The data directory of a node. Its configuration has the same path, with the extension `yaml`.
    pub fn directory(&self, node: usize) -> std::path::PathBuf {
        self.folders[node].path()
    }

    /// Where the node's peers reach it.
    pub fn address(&self, node: usize) -> String {
        self.addresses[node].to_string()
    }

    /// The disk of a node that does not run is lost.
    pub fn lose(&mut self, node: usize) {
        fs::remove_dir_all(self.folders[node].path().join("cluster")).expect("the node has files");
    }

    /// Waits until a node that was started knows the leader again.
    pub fn wait_for_member(&self, node: usize) {
        self.engine(node).wait_until("a leader", |status| status["cluster"]["leader"].is_u64());
    }

    /// Takes a node out, and ends it.
    pub fn remove(&mut self, node: usize) -> Ended {
        self.engine(0).ask(&["cluster", "remove", &(node + 1).to_string()]);
        self.drain_one(node)
    }

    pub fn start(&mut self, node: usize) {
        self.engines[node] = Some(self.setups[node].start());
    }

    pub fn kill(&mut self, node: usize) {
        self.engines[node].take().expect("it runs").kill();
    }

    pub fn engine(&self, node: usize) -> &Engine {
        self.engines[node].as_ref().expect("it runs")
    }

    /// Ends one node in order.
    pub fn drain_one(&mut self, node: usize) -> Ended {
        self.engines[node].take().expect("it runs").drain()
    }

    /// Waits until a node leads, and gives its place.
    pub fn leader(&self) -> usize {
        let engine = self.engines.iter().flatten().next().expect("a node runs");
        let named = |status: &Value| status["cluster"]["leader"].as_u64().map(|id| id as usize - 1);
        // The node that is asked may still name one that was killed, and has been started again.
        let status =
            engine.wait_until("a leader", |status| named(status).and_then(|node| self.lead_of(node)).is_some());
        named(&status).expect("it has one")
    }

    /// The term in which a node leads.
    fn lead_of(&self, node: usize) -> Option<u64> {
        let status = self.engines[node].as_ref()?.status();
        status["cluster"]["term"].as_u64().filter(|_| status["cluster"]["role"] == "leader")
    }

    /// Does something with the leader, and again with the next one if the lead has moved meanwhile: a busy machine causes elections.
    pub fn at_leader<T>(&self, action: impl Fn(&Engine) -> T) -> T {
        loop {
            let node = self.leader();
            let Some(term) = self.lead_of(node) else { continue };
            let result = action(self.engine(node));
            if self.lead_of(node) == Some(term) {
                return result;
            }
        }
    }

    /// Has the first node ask for another leader.
    pub fn let_lead(&self, node: usize) {
        let id = (node + 1).to_string();
        let (_, text) = outcome(self.engine(0).command(&["cluster", "transfer-leader", &id]));
        assert!(text.contains(&format!("node {id} leads")), "{text}");
    }

    /// Waits until all nodes have what the cluster had when it was asked.
    pub fn wait_until_caught_up(&self) {
        let applied = |status: &Value| status["cluster"]["applied_entry"].as_u64().unwrap_or_default();
        let target = self.engines.iter().flatten().map(|engine| applied(&engine.status())).max();
        for engine in self.engines.iter().flatten() {
            engine.wait_until("the log", |status| Some(applied(status)) >= target);
        }
    }

    /// Waits until all nodes show as many events as there are different ids, and the same entries. A node's status may be a tick older
    /// than its answers.
    pub fn wait_for_all(&self, ids: &[u64]) {
        let count = ids.iter().collect::<BTreeSet<_>>().len() as u64;
        for engine in self.engines.iter().flatten() {
            engine.wait_until("all events", |status| status["cluster"]["next_offset"].as_u64() >= Some(count));
        }
        self.wait_until_equal();
    }

    /// Waits until all nodes have applied the same entries.
    pub fn wait_until_equal(&self) {
        let log = |status: &Value| {
            let cluster = &status["cluster"];
            ["applied_entry", "next_offset", "checksum"].map(|key| cluster[key].as_u64().expect("a number"))
        };
        let running = || self.engines.iter().flatten();
        let first = running().next().expect("a node runs");
        first.wait_until("equal logs", |status| running().all(|engine| log(&engine.status()) == log(status)));
    }

    /// Reads the replicated stream from this node.
    pub fn read(&self, node: usize) -> Stream {
        self.read_recovered(node, u64::MAX)
    }

    /// The same for a stream whose second epoch begins at an offset.
    pub fn read_recovered(&self, node: usize, second_epoch: u64) -> Stream {
        let engine = self.engine(node);
        let end = engine.status()["cluster"]["next_offset"].as_u64().expect("a number");
        let mut subscriber = Subscriber::connect(engine.tcp_port());
        subscriber.subscribe(r##"{"sub": 1, "filter": "orders/#", "start": "earliest"}"##);
        let (mut ids, mut hasher) = (Vec::new(), DefaultHasher::new());
        while (ids.len() as u64) < end {
            let event = match subscriber.hear() {
                Some(Heard::Event(event)) => event,
                other => panic!("{other:?} behind {} of {end} events", ids.len()),
            };
            assert_eq!((event.offset, event.epoch), (ids.len() as u64, 1 + u32::from(event.offset >= second_epoch)));
            assert_eq!(event.payload, payload_of(event.number()));
            (&event.topic, &event.payload).hash(&mut hasher);
            ids.push(event.number());
        }
        Stream { ids, digest: hasher.finish() }
    }

    /// Ends all nodes.
    pub fn drain(self) -> Vec<Ended> {
        self.engines.into_iter().flatten().map(Engine::drain).collect()
    }
}
