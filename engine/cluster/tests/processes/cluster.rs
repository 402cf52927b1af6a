//! The processes of one cluster.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use eventstream_cluster::disk::FileDisk;
use eventstream_cluster::format::{Identity, Member, State, Tip};
use eventstream_cluster::{create, transport};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::node;

pub const NODES: [u64; 3] = [1, 2, 3];
/// The variable that makes this program a node.
const SETUP: &str = "EVENTSTREAM_CLUSTER_TEST_NODE";
pub const PEER_PORT: u16 = 7000;
pub const TEST_PORT: u16 = 7001;
/// Far longer than anything here takes, on a machine that does other things as well.
const PATIENCE: Duration = Duration::from_secs(60);
/// Longer than a node needs for an answer, and not so long that a paused one stops everything.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// In what a node differs from what it should be.
#[derive(Clone, Debug)]
pub struct Variant {
    pub cluster: u64,
    pub topics: &'static str,
    pub protocol: u32,
    /// The number of its directory, or 0 for the right one.
    pub directory: u64,
    /// `short`: little is remembered and kept.
    pub window: &'static str,
}

impl Default for Variant {
    fn default() -> Self {
        Self { cluster: 7, topics: "a", protocol: transport::PROTOCOL, directory: 0, window: "long" }
    }
}

/// What a node says of itself.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    /// 0: none that it knows.
    pub leader: u64,
    pub term: u64,
    pub committed: u64,
    /// The first entry that is kept.
    pub first: u64,
    pub index: u64,
    pub offset: u64,
    pub running: u64,
    /// The offset behind the last event that the program has received.
    pub delivered: u64,
}

impl Status {
    /// What nodes with the same log have in common.
    pub fn log(&self) -> [u64; 3] {
        [self.index, self.offset, self.running]
    }
}

/// Looks again until there is something. `look` says what it sees instead, which ends up in the message of a test that fails.
pub fn wait_for<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(seen) if started.elapsed() > PATIENCE => panic!("waited in vain for {what}; seen: {seen}"),
            Err(_) => sleep(Duration::from_millis(20)),
        }
    }
}

/// Dropped, it ends its processes and removes their files.
pub struct Cluster {
    test: &'static str,
    folder: TempDir,
    /// The first three numbers of the nodes' addresses. With a network of its own on loopback, a node finds its ports free when it comes back.
    network: String,
    processes: BTreeMap<u64, Child>,
}

impl Cluster {
    /// `test` is the name of the calling test, which each process runs up to here.
    pub fn new(test: &'static str) -> Self {
        let this = Self::without_directories(test);
        NODES.into_iter().for_each(|node| this.make_directory(node, &Variant::default()));
        this
    }

    /// The same, but the nodes have yet to found the cluster.
    pub fn without_directories(test: &'static str) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        if let Ok(setup) = std::env::var(SETUP) {
            node::run(&setup);
        }
        let number = std::process::id().wrapping_mul(8) + NUMBER.fetch_add(1, Ordering::Relaxed);
        let folder = TempDir::new().unwrap();
        let network = format!("127.{}.{}", 64 + number / 256 % 128, number % 256);
        Self { test, folder, network, processes: BTreeMap::new() }
    }

    pub fn host(&self, node: u64) -> String {
        format!("{}.{node}", self.network)
    }

    pub fn directory(&self, node: u64) -> PathBuf {
        self.folder.path().join(node.to_string())
    }

    /// Makes the directory of a new node, in place of the one that is there.
    pub fn make_directory(&self, node: u64, variant: &Variant) {
        let directory = self.directory(node);
        let _ = std::fs::remove_dir_all(&directory);
        let number = |id: u64| if id == node && variant.directory > 0 { variant.directory } else { id };
        let address = |id| format!("{}:{PEER_PORT}", self.host(id));
        let member = |id| (id, Member { votes: true, address: address(id), directory: number(id) });
        let tip = Tip { index: 1, term: 1, ..Tip::default() };
        // A node that joins later knows nothing yet.
        let is_first = NODES.contains(&node);
        let members = NODES.into_iter().map(member).collect();
        let state = if is_first { State { tip, members, ..State::default() } } else { State::default() };
        let identity = Identity { cluster: variant.cluster, node, epoch: 1, directory: number(node) };
        create(&mut FileDisk::new(&directory).unwrap(), &identity, &state).unwrap();
    }

    pub fn start(&mut self, node: u64, variant: &Variant) {
        let setup = [
            self.directory(node).to_str().unwrap().to_owned(),
            self.host(node),
            variant.topics.to_owned(),
            variant.protocol.to_string(),
            variant.window.to_owned(),
        ];
        let process = Command::new(std::env::current_exe().unwrap())
            .args([self.test, "--exact", "--nocapture"])
            .env(SETUP, setup.join("\n"))
            // It ends when this pipe does, so it does not outlive the test.
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn();
        self.processes.insert(node, process.unwrap());
    }

    /// Waits for a process that ends by itself.
    pub fn wait_for_end(&mut self, node: u64) {
        let mut process = self.processes.remove(&node).unwrap();
        let _pipe = process.stdin.take();
        wait_for("the end of the process", || process.try_wait().unwrap().ok_or_else(|| "it runs".to_owned()));
    }

    /// As a power cut ends a process, but for what the kernel still writes.
    pub fn kill(&mut self, node: u64) {
        if let Some(mut process) = self.processes.remove(&node) {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    pub fn signal(&self, node: u64, signal: Signal) {
        kill_process(Pid::from_child(&self.processes[&node]), signal).unwrap();
    }

    /// Ends a node as an operator does.
    pub fn stop(&mut self, node: u64) {
        let mut process = self.processes.remove(&node).unwrap();
        // `wait` would close it, and the process would end at once.
        let _pipe = process.stdin.take();
        // The end of the process is the answer.
        let _ = self.ask(node, "stop");
        let status = process.wait().unwrap();
        assert!(status.success(), "node {node} ended with {status}");
    }

    /// Asks a node for something, in a line. `None`: it does not answer.
    pub fn ask(&self, node: u64, line: &str) -> Option<String> {
        Connection::new(&self.host(node))?.ask(line)
    }

    pub fn status(&self, node: u64) -> Option<Status> {
        let answer = self.ask(node, "status")?;
        let numbers: Vec<u64> = answer.split(' ').map(|number| number.parse().unwrap()).collect();
        let [leader, term, committed, first, index, offset, running, delivered] = numbers.try_into().unwrap();
        Some(Status { leader, term, committed, first, index, offset, running, delivered })
    }

    /// The node that takes itself for the leader, in the latest term.
    pub fn leader(&self) -> Option<u64> {
        let all = self.processes.keys().filter_map(|node| Some((*node, self.status(*node)?)));
        all.filter(|(node, status)| status.leader == *node).max_by_key(|(_, status)| status.term).map(|(node, _)| node)
    }

    pub fn describe(&self) -> String {
        let of = |node| format!("node {node}: {:?}, {:?}", self.status(node), self.ask(node, "troubles"));
        self.processes.keys().map(|node| of(*node)).collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.processes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|node| self.kill(node));
    }
}

/// To a node's port for tests.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    pub fn new(host: &str) -> Option<Self> {
        let address = format!("{host}:{TEST_PORT}").parse().unwrap();
        let stream = TcpStream::connect_timeout(&address, ANSWER_TIME).ok()?;
        stream.set_read_timeout(Some(ANSWER_TIME)).ok()?;
        stream.set_nodelay(true).ok()?;
        Some(Self(BufReader::new(stream)))
    }

    /// After `None` the connection is of no use any more.
    pub fn ask(&mut self, line: &str) -> Option<String> {
        self.0.get_mut().write_all(format!("{line}\n").as_bytes()).ok()?;
        let mut answer = String::new();
        self.0.read_line(&mut answer).ok().filter(|count| *count > 0)?;
        Some(answer.trim_end().to_owned())
    }
}
