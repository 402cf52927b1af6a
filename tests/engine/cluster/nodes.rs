//! A cluster of engines on loopback that replicates the topics under `orders`.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use std::{fmt, fs};

use eventstream_support::testbed::network::{self, Network};
use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Exited, Setup};
use eventstream_tests::publisher::payload_of;
use eventstream_tests::subscriber::{Incoming, Subscriber};
use eventstream_tests::{binaries, ports};
use serde_json::Value;

pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// Deduplication settings with a window that is longer than any test run.
pub const LONG_WINDOW: &str = "dedup: {window_ms: 3600000}\n";

/// A test cluster. Dropping it kills the engines and deletes their files.
pub struct Cluster {
    dirs: Vec<DataDir>,
    setups: Vec<Setup>,
    engines: Vec<Option<Engine>>,
    addresses: Vec<SocketAddr>,
    more: &'static str,
}

/// All events in the replicated stream, as received by a subscriber.
#[derive(PartialEq, Eq)]
pub struct Stream {
    /// Event IDs in offset order. The offsets are contiguous.
    pub ids: Vec<u64>,
    /// Hash of all topics and payloads.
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
        assert_eq!(found.len(), self.ids.len(), "an event is duplicated");
        let expected: BTreeSet<u64> = expected.into_iter().collect();
        let different: Vec<_> = found.symmetric_difference(&expected).take(10).collect();
        assert!(different.is_empty(), "missing, or never sent: {different:?}");
    }
}

/// Runs a command and returns its exit code and output.
pub fn outcome(mut command: Command) -> (Option<i32>, String) {
    let output = command.output().expect("the command starts");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Reserves `count` loopback addresses.
fn free_addresses(count: usize) -> Vec<SocketAddr> {
    (0..count).map(|_| ([127, 0, 0, 1], ports::reserved()).into()).collect()
}

impl Cluster {
    /// Bootstraps a cluster of `count` nodes.
    pub fn of(count: usize) -> Self {
        Self::with(count, "")
    }

    /// Bootstraps a cluster with the extra configuration in `more`.
    pub fn with(count: usize, more: &'static str) -> Self {
        Self::at(free_addresses(count), more, |_| Setup::default())
    }

    /// Bootstraps a cluster with the admin ports enabled.
    pub fn with_http(count: usize) -> Self {
        Self::at(free_addresses(count), "", |_| Setup::default().with_http())
    }

    /// Replaces text in a node's configuration for its next start. The node also gets a new TCP port.
    pub fn reconfigure(&mut self, node: usize, from: &str, to: &str) {
        let file = self.dirs[node].path().with_extension("yaml");
        let config = fs::read_to_string(&file).expect("the configuration exists").replace(from, to);
        fs::write(file, &config).expect("the directory is writable");
        self.setups[node] = Setup::default().same_tcp_port().config(&config);
    }

    /// Bootstraps a cluster with each node on its own host in `network`.
    pub fn on_hosts(network: &Network, count: usize, more: &'static str) -> Self {
        let address = |host| format!("{}:7400", network::address(host)).parse().expect("an address");
        let on_host = |host| Setup::default().wrapped_by(&["ip", "netns", "exec", network.namespace(host)]);
        Self::at((0..count).map(address).collect(), more, on_host)
    }

    fn at(addresses: Vec<SocketAddr>, more: &'static str, setup: impl Fn(usize) -> Setup) -> Self {
        let count = addresses.len();
        let mut this = Self { dirs: Vec::new(), setups: Vec::new(), engines: Vec::new(), addresses, more };
        (0..count).for_each(|node| this.set_up(node, setup(node)));
        (0..count).for_each(|node| this.start(node));
        this.leader();
        // A node refuses subscriptions until it has heard from the leader.
        for engine in this.engines.iter().flatten() {
            engine.wait_until("the leader's id", |status| status["cluster"]["leader"].is_u64());
        }
        this
    }

    /// Configures a node with an empty data directory and the current list of nodes.
    fn set_up(&mut self, node: usize, setup: Setup) {
        let entry = |(at, address)| format!("{{id: {}, address: '{address}'}}", at + 1);
        let nodes = self.addresses.iter().enumerate().map(entry).collect::<Vec<_>>().join(", ");
        let dir = DataDir::new();
        let cluster = format!(
            "cluster: {{topics: ['orders/#'], node: {}, election_timeout_ms: {}, buffer_bytes: 2097152, nodes: [{nodes}]}}\n",
            node + 1,
            ELECTION_TIMEOUT.as_millis()
        );
        let config = dir.storage("segment_bytes: 2097152") + &cluster + self.more;
        fs::write(dir.path().with_extension("yaml"), &config).expect("the directory is writable");
        let setup = setup.same_tcp_port().config(&config);
        self.dirs.push(dir);
        self.setups.push(setup);
        self.engines.push(None);
    }

    /// Starts a new node and adds it to the cluster.
    pub fn add(&mut self) {
        let node = self.prepare();
        let (id, address) = ((node + 1).to_string(), self.addresses[node].to_string());
        self.engine(0).ask(&["cluster", "add", &id, &address]);
    }

    /// Starts a new node without adding it to the cluster.
    pub fn prepare(&mut self) -> usize {
        let node = self.engines.len();
        self.addresses.extend(free_addresses(1));
        self.set_up(node, Setup::default());
        self.start(node);
        node
    }

    /// Replaces a lost node with a new one. Returns the new node's index.
    pub fn replace(&mut self, lost: usize) -> usize {
        let node = self.prepare();
        let [old, id] = [lost, node].map(|node| (node + 1).to_string());
        self.engine(0).ask(&["cluster", "replace", &old, &id, &self.addresses[node].to_string()]);
        node
    }

    /// Returns a command that uses a node's configuration. The node need not be running.
    pub fn offline(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(binaries::engine());
        command.args(arguments).arg("--config").arg(self.dirs[node].path().with_extension("yaml"));
        command
    }

    /// Returns a `log` command for the data directory of a stopped node.
    pub fn log_command(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(binaries::engine());
        command.arg("log").args(arguments).arg("--directory").arg(self.dirs[node].path());
        command
    }

    /// Returns a node's data directory. The node's configuration file has the same path, with a `yaml` extension.
    pub fn directory(&self, node: usize) -> std::path::PathBuf {
        self.dirs[node].path()
    }

    /// Returns the node's peer address.
    pub fn address(&self, node: usize) -> String {
        self.addresses[node].to_string()
    }

    /// Deletes a stopped node's cluster data, to simulate a lost disk.
    pub fn lose(&mut self, node: usize) {
        fs::remove_dir_all(self.dirs[node].path().join("cluster")).expect("the node has files");
    }

    /// Waits until a restarted node reports a leader.
    pub fn wait_for_member(&self, node: usize) {
        self.engine(node).wait_until("a leader", |status| status["cluster"]["leader"].is_u64());
    }

    /// Removes a node from the cluster and shuts it down.
    pub fn remove(&mut self, node: usize) -> Exited {
        self.engine(0).ask(&["cluster", "remove", &(node + 1).to_string()]);
        self.drain_one(node)
    }

    pub fn start(&mut self, node: usize) {
        self.engines[node] = Some(self.setups[node].start());
    }

    /// Replaces a node's engine in a takeover, and returns the old one's result.
    pub fn take_over(&mut self, node: usize) -> Exited {
        let socket = self.engine(node).socket().display().to_string();
        let successor = self.setups[node].clone().arguments(&["--take-over", &socket]).start();
        self.engines[node].replace(successor).expect("the node is running").exited()
    }

    /// Attempts a takeover that must be refused, and returns the successor's message.
    pub fn refused_takeover(&self, node: usize) -> String {
        let socket = self.engine(node).socket().display().to_string();
        self.setups[node].clone().arguments(&["--take-over", &socket]).launch().refused().1
    }

    pub fn kill(&mut self, node: usize) {
        self.engines[node].take().expect("the node is running").kill();
    }

    pub fn engine(&self, node: usize) -> &Engine {
        self.engines[node].as_ref().expect("the node is running")
    }

    /// Shuts down one node gracefully.
    pub fn drain_one(&mut self, node: usize) -> Exited {
        self.engines[node].take().expect("the node is running").drain()
    }

    /// Waits for a leader and returns its index.
    pub fn leader(&self) -> usize {
        let engine = self.engines.iter().flatten().next().expect("a node runs");
        let named = |status: &Value| status["cluster"]["leader"].as_u64().map(|id| id as usize - 1);
        // The queried node may still report a former leader that has since been killed and restarted.
        let status =
            engine.wait_until("a leader", |status| named(status).and_then(|node| self.leader_term(node)).is_some());
        named(&status).expect("the status names a leader")
    }

    /// Returns the node's term if it is the leader.
    fn leader_term(&self, node: usize) -> Option<u64> {
        let status = self.engines[node].as_ref()?.status();
        status["cluster"]["term"].as_u64().filter(|_| status["cluster"]["role"] == "leader")
    }

    /// Runs `action` on the leader, and retries if the leadership changed in the meantime. A busy machine can cause
    /// elections.
    pub fn at_leader<T>(&self, action: impl Fn(&Engine) -> T) -> T {
        let attempt = || {
            let node = self.leader();
            let term = self.leader_term(node)?;
            let result = action(self.engine(node));
            (self.leader_term(node) == Some(term)).then_some(result)
        };
        wait::poll(WAIT_TIMEOUT, 0, || attempt().ok_or(())).expect("no node stays the leader for long enough")
    }

    /// Transfers leadership to `node` by sending the request to the first node.
    pub fn transfer_leadership_to(&self, node: usize) {
        let id = (node + 1).to_string();
        let (_, text) = outcome(self.engine(0).command(&["cluster", "transfer-leader", &id]));
        let is_leader = |when| text.contains(&format!("node {id} is {when} the leader"));
        assert!(is_leader("now") || is_leader("already"), "{text}");
    }

    /// Waits until a majority has the acks that the nodes have received so far.
    pub fn save_positions(&self) {
        // Each node reports its changes within 400 ms. Creating a name then saves all that the leader has.
        std::thread::sleep(Duration::from_millis(600));
        let request =
            serde_json::json!({"sub": 1, "filter": "orders/none", "durable": format!("{}", fastrand::u64(..))});
        eventstream_tests::subscriber::Subscriber::subscribed(self.engine(self.leader()).tcp_port(), request);
    }

    /// Waits until all nodes have applied the entries that any node had applied at the time of the call.
    pub fn wait_until_caught_up(&self) {
        let applied = |status: &Value| status["cluster"]["applied_entry"].as_u64().unwrap_or_default();
        let target = self.engines.iter().flatten().map(|engine| applied(&engine.status())).max();
        for engine in self.engines.iter().flatten() {
            engine.wait_until("the log", |status| Some(applied(status)) >= target);
        }
    }

    /// Waits until all nodes report one event per distinct ID and have the same entries. A node's status can lag its
    /// acks by a tick.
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

    /// Reads a replicated stream whose second epoch starts at the offset `second_epoch`.
    pub fn read_recovered(&self, node: usize, second_epoch: u64) -> Stream {
        let engine = self.engine(node);
        let end = engine.status()["cluster"]["next_offset"].as_u64().expect("a number");
        let mut subscriber = Subscriber::connect(engine.tcp_port());
        subscriber.subscribe(r##"{"sub": 1, "filter": "orders/#", "start": "earliest"}"##);
        let (mut ids, mut hasher) = (Vec::new(), DefaultHasher::new());
        while (ids.len() as u64) < end {
            let event = match subscriber.receive() {
                Some(Incoming::Event(event)) => event,
                other => panic!("{other:?} after {} of {end} events", ids.len()),
            };
            assert_eq!((event.offset, event.epoch), (ids.len() as u64, 1 + u32::from(event.offset >= second_epoch)));
            assert_eq!(event.payload, payload_of(event.number()));
            (&event.topic, &event.payload).hash(&mut hasher);
            ids.push(event.number());
        }
        Stream { ids, digest: hasher.finish() }
    }

    /// Shuts down all nodes gracefully.
    pub fn drain(self) -> Vec<Exited> {
        self.engines.into_iter().flatten().map(Engine::drain).collect()
    }
}
