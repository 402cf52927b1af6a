//! Three nodes, each with its own network namespace and disk, and the faults that can be injected into them.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use eventstream_support::testbed::network::{self, Network};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::mounted::Mounted;
use rustix::process::{Signal, kill_process};

use crate::cluster::nodes::ELECTION_TIMEOUT;

pub const NODES: usize = 3;
pub const CLIENT_PORT: u16 = 8081;
/// Port of the input that uses each datagram's payload as its id. The next two ports receive JSON records and TCP
/// lines without ids.
pub const FEED_PORT: u16 = 30_001;
pub const DATAGRAM_PORT: u16 = 30_002;
pub const LINES_PORT: u16 = 30_003;
const DISK_BYTES: usize = 96 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Kill,
    Freeze,
    Cut,
    FullDisk,
    BitFlip,
}

pub struct Host {
    // Dropped in this order.
    engine: Option<Engine>,
    disk: Mounted,
    directory: DataDir,
    setup: Setup,
    index: usize,
}

impl Host {
    /// Starts a node. `feed_id` is the `id` setting of its feed input.
    pub fn start(network: &Network, index: usize, window_ms: u64, feed_id: &str) -> Result<Self, String> {
        let directory = DataDir::new();
        let disk = Mounted::at(directory.path(), DISK_BYTES)?;
        let node = |index| format!("{{id: {}, address: '{}:7400'}}", index + 1, network::address(index));
        let config = format!(
            "{}limits: {{frame_bytes: 66048}}\ndedup: {{window_ms: {window_ms}}}\n\
             dlq: {{failed_disk_bytes: 16777216, shed_disk_bytes: 16777216}}\n\
             access: {{allow_anonymous: true}}\n\
             cluster: {{topics: ['orders/#'], node: {}, election_timeout_ms: {}, nodes: [{}]}}\n\
             inputs:\n- {{udp_port: {FEED_PORT}, format: datagram, topic: orders/feed, id: {feed_id}}}\n\
             - {{udp_port: {DATAGRAM_PORT}, decode: json, topic: orders/records}}\n\
             - {{tcp_port: {LINES_PORT}, format: lines, topic: orders/lines}}\n",
            directory.storage("segment_bytes: 1048576, retention_bytes: 1GiB"),
            index + 1,
            ELECTION_TIMEOUT.as_millis(),
            (0..NODES).map(node).collect::<Vec<_>>().join(", "),
        );
        let setup = Setup::default().wrapped_by(&["ip", "netns", "exec", network.namespace(index)]);
        let setup = setup.tcp_port(CLIENT_PORT).listen("tcp_address: 0.0.0.0").config(&config);
        Ok(Self { engine: Some(setup.start()), disk, directory, setup, index })
    }

    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("the node runs")
    }

    pub fn drain(mut self) {
        self.engine.take().expect("the node runs").drain().assert_balanced();
    }

    pub fn inject(&mut self, fault: Fault, network: &Network, random: &mut fastrand::Rng) {
        match fault {
            Fault::Kill => self.engine.take().expect("the node runs").kill(),
            Fault::Freeze => kill_process(self.engine().pid(), Signal::STOP).unwrap(),
            Fault::Cut => network.connect(self.index, false).unwrap(),
            Fault::FullDisk => drop(self.disk.fill(0)),
            Fault::BitFlip => self.flip_bit(random),
        }
    }

    pub fn heal(&mut self, fault: Fault, network: &Network) {
        match fault {
            Fault::Kill => self.engine = Some(self.setup.start()),
            Fault::Freeze => kill_process(self.engine().pid(), Signal::CONT).unwrap(),
            Fault::Cut => network.connect(self.index, true).unwrap(),
            Fault::FullDisk => self.disk.free(),
            // The node must repair the corruption itself.
            Fault::BitFlip => {}
        }
    }

    /// Flips one bit in the written part of a segment.
    fn flip_bit(&self, random: &mut fastrand::Rng) {
        let files = fs::read_dir(self.directory.path().join("cluster")).unwrap().map(|entry| entry.unwrap().path());
        let mut segments: Vec<PathBuf> =
            files.filter(|path| path.extension().is_some_and(|end| end == "segment")).collect();
        segments.sort();
        let path = random.choice(segments).expect("the node has a segment");
        let bytes = fs::read(&path).unwrap();
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return };
        let position = random.usize(..=last);
        println!("flipping a bit of byte {position} of {last} in {}", path.display());
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&[bytes[position] ^ (1 << random.u8(..8))], position as u64).unwrap();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.as_ref().filter(|_| std::thread::panicking()) {
            println!("log of node {}:\n{}", self.index + 1, engine.log().join("\n"));
        }
    }
}
