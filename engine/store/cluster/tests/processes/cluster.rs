//! Manages the processes of a test cluster.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use eventstream_cluster::Directory;
use eventstream_cluster::format::{Identity, Member, State, Tip};
use eventstream_cluster::{create, transport};
use eventstream_support::process::Process;
use eventstream_support::wait;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::node;

pub const NODES: [u64; 3] = [1, 2, 3];
/// Environment variable that makes the test binary run as a node.
const SETUP: &str = "EVENTSTREAM_CLUSTER_TEST_NODE";
pub const PEER_PORT: u16 = 7000;
pub const TEST_PORT: u16 = 7001;
/// Timeout for `wait_for`. It is far longer than any expected wait, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Response timeout. It is long enough for a healthy node, but short enough that a paused node does not stall the test.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's configuration, which tests vary to create mismatches.
#[derive(Clone, Debug)]
pub struct Variant {
    pub cluster: u64,
    pub topics: &'static str,
    pub protocol: u32,
    /// The node's directory id, or 0 for the id that the cluster expects.
    pub directory: u64,
    /// Set to `short` for a short deduplication window and low retention.
    pub window: &'static str,
}

impl Default for Variant {
    fn default() -> Self {
        Self { cluster: 7, topics: "a", protocol: transport::PROTOCOL, directory: 0, window: "long" }
    }
}

/// The status reported by a node.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    /// The leader's id, or 0 if unknown.
    pub leader: u64,
    pub term: u64,
    pub committed: u64,
    /// Index of the first retained entry.
    pub first: u64,
    pub index: u64,
    pub offset: u64,
    pub running: u64,
    /// The offset following the last event delivered to the application.
    pub delivered: u64,
}

impl Status {
    /// Returns the fields that are equal on nodes with identical logs.
    pub fn log(&self) -> [u64; 3] {
        [self.index, self.offset, self.running]
    }
}

/// Polls `look` until it succeeds. On timeout, panics with the last error that `look` returned.
pub fn wait_for<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::poll(TIMEOUT, 20, look).unwrap_or_else(|seen| panic!("timed out waiting for {what}; last seen: {seen}"))
}

/// A cluster of child processes. Dropping it kills them and removes their files.
pub struct Cluster {
    processes: BTreeMap<u64, Process>,
    test: &'static str,
    root: TempDir,
    /// The first three octets of the nodes' addresses. Each cluster has its own loopback subnet, so a restarted node
    /// finds its ports free.
    network: String,
}

impl Cluster {
    /// Creates a bootstrapped cluster. `test` is the name of the calling test. Each child process runs that test and
    /// becomes a node when it reaches this call.
    pub fn new(test: &'static str) -> Self {
        let this = Self::without_directories(test);
        NODES.into_iter().for_each(|node| this.make_directory(node, &Variant::default()));
        this
    }

    /// Like [`Cluster::new`], but leaves the nodes to bootstrap the cluster themselves.
    pub fn without_directories(test: &'static str) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        if let Ok(setup) = std::env::var(SETUP) {
            node::run(&setup);
        }
        let number = std::process::id().wrapping_mul(8) + NUMBER.fetch_add(1, Ordering::Relaxed);
        let root = TempDir::new().unwrap();
        let network = format!("127.{}.{}", 64 + number / 256 % 128, number % 256);
        Self { test, root, network, processes: BTreeMap::new() }
    }

    pub fn host(&self, node: u64) -> String {
        format!("{}.{node}", self.network)
    }

    pub fn directory(&self, node: u64) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    /// Creates the directory of a new node, replacing any existing one.
    pub fn make_directory(&self, node: u64, variant: &Variant) {
        let directory = self.directory(node);
        let _ = std::fs::remove_dir_all(&directory);
        let number = |id: u64| if id == node && variant.directory > 0 { variant.directory } else { id };
        let address = |id| format!("{}:{PEER_PORT}", self.host(id));
        let member = |id| (id, Member { votes: true, address: address(id), directory: number(id) });
        let tip = Tip { index: 1, term: 1, ..Tip::default() };
        // A node that joins later starts with an empty state.
        let is_first = NODES.contains(&node);
        let members = NODES.into_iter().map(member).collect();
        let state = if is_first { State { tip, members, ..State::default() } } else { State::default() };
        let identity = Identity { cluster: variant.cluster, node, epoch: 1, directory: number(node) };
        create(&mut Directory::new(&directory).unwrap(), &identity, &state).unwrap();
        // `cluster add` would give the node the secret, if the members have agreed on one.
        let _ = std::fs::copy(self.directory(1).join("secret"), directory.join("secret"));
    }

    pub fn start(&mut self, node: u64, variant: &Variant) {
        let setup = [
            self.directory(node).to_str().unwrap().to_owned(),
            self.host(node),
            variant.topics.to_owned(),
            variant.protocol.to_string(),
            variant.window.to_owned(),
        ];
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([self.test, "--exact", "--nocapture"]).env(SETUP, setup.join("\n"));
        // The child exits when this pipe closes, so it cannot outlive the test.
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        self.processes.insert(node, Process::spawn(&mut command).unwrap());
    }

    /// Waits for a node's process to exit on its own.
    pub fn wait_for_exit(&mut self, node: u64) {
        self.processes.remove(&node).unwrap().wait_within(TIMEOUT).expect("the process exits");
    }

    /// Kills a node. Unlike a power failure, this preserves the page cache.
    pub fn kill(&mut self, node: u64) {
        self.processes.remove(&node);
    }

    pub fn signal(&self, node: u64, signal: Signal) {
        self.processes[&node].signal(signal);
    }

    /// Shuts a node down gracefully.
    pub fn stop(&mut self, node: u64) {
        // The process exits instead of responding.
        let _ = self.ask(node, "stop");
        self.processes.remove(&node).unwrap().finish(TIMEOUT).unwrap_or_else(|error| panic!("node {node}: {error}"));
    }

    /// Sends a one-line command to a node. Returns `None` if the node does not respond.
    pub fn ask(&self, node: u64, line: &str) -> Option<String> {
        Connection::new(&self.host(node))?.ask(line)
    }

    pub fn status(&self, node: u64) -> Option<Status> {
        let answer = self.ask(node, "status")?;
        let numbers: Vec<u64> = answer.split(' ').map(|number| number.parse().unwrap()).collect();
        let [leader, term, committed, first, index, offset, running, delivered] = numbers.try_into().unwrap();
        Some(Status { leader, term, committed, first, index, offset, running, delivered })
    }

    /// Returns the node that claims leadership in the highest term.
    pub fn leader(&self) -> Option<u64> {
        let all = self.processes.keys().filter_map(|node| Some((*node, self.status(*node)?)));
        all.filter(|(node, status)| status.leader == *node).max_by_key(|(_, status)| status.term).map(|(node, _)| node)
    }

    pub fn describe(&self) -> String {
        let of = |node| format!("node {node}: {:?}, {:?}", self.status(node), self.ask(node, "errors"));
        self.processes.keys().map(|node| of(*node)).collect::<Vec<_>>().join("\n")
    }
}

/// A connection to a node's test port.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    pub fn new(host: &str) -> Option<Self> {
        let address = format!("{host}:{TEST_PORT}").parse().unwrap();
        let stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).ok()?;
        stream.set_nodelay(true).ok()?;
        Some(Self(BufReader::new(stream)))
    }

    /// Sends a command and returns the response. If this returns `None`, the connection is no longer usable.
    pub fn ask(&mut self, line: &str) -> Option<String> {
        self.0.get_mut().write_all(format!("{line}\n").as_bytes()).ok()?;
        let mut answer = String::new();
        self.0.read_line(&mut answer).ok().filter(|count| *count > 0)?;
        Some(answer.trim_end().to_owned())
    }
}
