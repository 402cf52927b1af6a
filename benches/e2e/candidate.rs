//! A candidate is one receiver with its settings. A case compares several candidates under the same load.

use eventstream_harness::program_version;
use eventstream_support::process::find_program;

use super::collector::Collector;

/// The backend through which the engine receives events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    Xdp,
    Socket,
    Tcp,
}

/// Third-party servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Server {
    Nats,
    Redis,
    /// Redis with a stream, which it syncs before each reply.
    RedisStream,
}

impl Server {
    pub fn program(self) -> &'static str {
        match self {
            Server::Nats => "nats-server",
            Server::Redis | Server::RedisStream => "redis-server",
        }
    }
}

/// The receiver of the load.
#[derive(Clone, Copy, Debug)]
pub enum Receiver {
    Engine(Backend),
    /// Three engines on this machine that replicate every event.
    Cluster(Backend),
    /// A minimal receiver with no pipeline, identified by its mode name in the `walk` binary.
    Walk(&'static str),
    /// A minimal receiver that pipes the datagrams into zstd.
    ZstdLoop,
    Server(Server),
    Collector(&'static Collector),
    /// No receiver. Writes a file as fast as the disk allows.
    Disk(Writes),
}

/// Write pattern of the disk baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// Writes 1 MiB blocks while a second thread syncs every 5 ms.
    Overlapped,
    /// Writes the given number of records at a time and syncs after each write, while a second thread zero-fills the
    /// next segment.
    Synced(u32),
}

/// Whether and how a receiver stores events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    Nothing,
    /// Writes events to disk, with the receiver's default sync policy.
    Log,
    /// The same, but without the engine's compression.
    Uncompressed,
    /// Syncs after every batch.
    Synced,
}

#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub name: &'static str,
    pub receiver: Receiver,
    pub persistence: Persistence,
    /// Configuration keys for the engine input that receives the load. If empty, no input is configured and the load
    /// uses the engine's native protocol.
    pub input: &'static str,
    /// Additional YAML for the engine.
    pub config: &'static str,
    /// Further `blast` arguments for the traffic of simulated devices.
    pub traffic: &'static str,
    /// Number of topics when frames are sent over UDP. A TCP load always uses one topic.
    pub topics: u32,
    /// Whether the topics are listed in the engine's configuration. Unlisted topics are routed by priority.
    pub lists_topics: bool,
    /// Number of TCP connections.
    pub connections: u32,
    /// Maximum number of unacknowledged messages. Zero disables acks.
    pub outstanding: u32,
    /// Number of subscribers that receive each message of a TCP load.
    pub subscribers: u32,
    /// Number of additional subscribers that never read.
    pub stopped: u32,
    /// Whether a third-party server is pinned to the receiver's CPU.
    pub is_pinned: bool,
}

impl Candidate {
    pub const fn new(name: &'static str, receiver: Receiver) -> Self {
        Self {
            name,
            receiver,
            persistence: Persistence::Nothing,
            input: "",
            config: "",
            traffic: "",
            topics: 1_000,
            lists_topics: false,
            connections: 1,
            outstanding: 0,
            subscribers: 0,
            stopped: 0,
            is_pinned: true,
        }
    }

    pub fn is_installed(&self) -> bool {
        match self.receiver {
            Receiver::Server(server) => find_program(server.program()).is_some(),
            Receiver::Collector(collector) => find_program(collector.program).is_some(),
            Receiver::ZstdLoop => find_program("zstd").is_some(),
            _ => true,
        }
    }

    /// Returns the name and version of a third-party program.
    pub fn version(&self) -> Option<String> {
        match self.receiver {
            Receiver::Server(server) => Some(program_version(server.program(), "--version")),
            Receiver::Collector(collector) => Some((collector.version)()),
            Receiver::ZstdLoop => Some(program_version("zstd", "--version")),
            _ => None,
        }
    }

    /// Describes the receiver and its non-default settings, in Markdown.
    pub fn settings(&self) -> String {
        let mut parts = vec![match self.receiver {
            Receiver::Engine(Backend::Xdp) => "AF_XDP".to_owned(),
            Receiver::Engine(Backend::Socket) => "UDP socket".to_owned(),
            Receiver::Engine(Backend::Tcp) => "TCP".to_owned(),
            Receiver::Cluster(_) => "three engines that share this machine's CPUs and disk".to_owned(),
            Receiver::Walk(mode) => format!("`walk {mode}`"),
            Receiver::ZstdLoop => "`walk store`, which pipes the datagrams into `zstd -1`, and never syncs".to_owned(),
            Receiver::Server(Server::RedisStream) => "`XADD`, with `appendfsync always` and no rewrites".to_owned(),
            Receiver::Server(Server::Nats) => "default settings, without JetStream".to_owned(),
            Receiver::Server(Server::Redis) => "pipelined `PUBLISH`, without persistence".to_owned(),
            Receiver::Collector(collector) => collector.settings.to_owned(),
            Receiver::Disk(Writes::Overlapped) => "1 MiB writes, while a second thread syncs every 5 ms".to_owned(),
            Receiver::Disk(Writes::Synced(records)) => {
                format!(
                    "one write and one sync per {records} records, while a second thread zero-fills the next segment"
                )
            }
        }];
        parts.extend((!self.input.is_empty()).then(|| format!("input `{{{}}}`", self.input)));
        parts.extend((!self.config.is_empty()).then(|| format!("`{}`", self.config.replace('\n', "`, `"))));
        parts.extend((!self.traffic.is_empty()).then(|| format!("`blast {}`", self.traffic)));
        parts.extend(match (self.receiver, self.persistence) {
            (Receiver::Engine(_), Persistence::Log) if self.outstanding > 0 => {
                Some("event log with default settings".to_owned())
            }
            (Receiver::Engine(_), Persistence::Log) => Some("event log, synced every 200 ms and compressed".to_owned()),
            (Receiver::Engine(_), Persistence::Uncompressed) => Some("event log with `compression: none`".to_owned()),
            (Receiver::Engine(_), Persistence::Synced) => Some("event log with `fsync: always`".to_owned()),
            _ => None,
        });
        parts.extend((self.outstanding > 0).then(|| format!("{} in flight per connection", self.outstanding)));
        parts.join("; ")
    }
}
