//! What `--report` writes, and the control socket and `/report` serve. Released keys keep their names and meaning.
//!
//! `eventstream status` reads it back, also from an engine of another version: unknown keys are ignored, and missing ones are zero.

use serde::{Deserialize, Serialize};

use super::{DiskTrouble, Latencies, Ledger};

/// The mode that a receive queue got, and why it got no better one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueReport {
    /// Name of the network interface, or `any` if none is configured.
    pub iface: String,
    /// Index of the receive queue on the interface.
    pub queue: u32,
    /// `xdp-native-zerocopy`, `xdp-native-copy`, `xdp-generic-copy` or `socket`.
    pub mode: String,
    /// Reason why the queue did not get a better mode. Empty if there is no better mode.
    pub reason: String,
}

/// The state of an interface that the engine is configured to receive on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceReport {
    /// Name of the network interface.
    pub name: String,
    /// `up`, `no_carrier`, `down` or `missing`.
    pub state: String,
}

/// Ingest rates, averaged over the time since startup.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rates {
    /// Datagrams received per second, through AF_XDP and kernel sockets.
    pub datagrams_per_s: f64,
    /// Events accepted per second, from all sources.
    pub events_per_s: f64,
    /// Bits received per second over UDP and TCP, excluding packet headers.
    pub bits_per_s: f64,
}

/// Slots of all frame pools by state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FrameLevels {
    /// Total number of slots.
    pub slots: u64,
    /// Slots available for new data.
    pub free: u64,
    /// Slots handed to the kernel to receive into.
    pub kernel: u64,
    /// Slots held by events in flight.
    pub in_flight: u64,
    /// Events copied out of their slots since startup, so that the slots could be reused.
    pub copied_out: u64,
    /// Slot counts of each pool.
    pub pools: Vec<PoolLevels>,
}

/// Slots of one frame pool by state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolLevels {
    /// Name of the pool, usually that of the agent that owns it, such as `udp-0`.
    pub owner: String,
    /// Total number of slots in the pool.
    pub slots: u64,
    /// Slots available for new data.
    pub free: u64,
    /// Slots handed to the kernel to receive into.
    pub kernel: u64,
    /// Slots held by events in flight.
    pub in_flight: u64,
}

/// State of the deduplication table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DedupLevels {
    /// Configured deduplication window in nanoseconds.
    pub window_ns: u64,
    /// Age of the id that was forgotten last: less than `window_ns` when the table is full.
    pub effective_window_ns: u64,
    /// Room for this many ids.
    pub capacity: u64,
    /// Cells in use.
    pub occupied: u64,
    /// Ids forgotten before their window was over.
    pub evicted_early: u64,
    /// Events let through without remembering their id, because every possible cell belonged to an event in flight.
    pub unremembered: u64,
}

/// The requested and the actual NUMA node of a frame pool's memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// Name of the pool, usually that of the agent that owns it, such as `xdp-0`.
    pub owner: String,
    /// Size of the pool's memory in bytes.
    pub bytes: u64,
    /// Whether the memory was mapped with explicit huge pages.
    pub huge_pages: bool,
    /// The requested NUMA node.
    pub node: Option<u32>,
    /// `bound`, `preferred`, or why neither; empty if no node was requested.
    pub policy: String,
    /// Pages on each node; empty if the kernel does not say.
    pub pages: std::collections::BTreeMap<u32, u64>,
}

/// A thread, its agents and its load.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunnerReport {
    /// Name of the thread.
    pub name: String,
    /// CPU that the thread is pinned to. `None` if it is not pinned.
    pub cpu: Option<u32>,
    /// Name of the thread's idle strategy, such as `busy_spin` or `backoff`.
    pub idle: String,
    /// Names of the agents that the thread runs.
    pub agents: Vec<String>,
    /// Time since the thread's start.
    pub elapsed_ns: u64,
    /// Nanoseconds spent in rounds in which at least one agent had work.
    pub busy_ns: u64,
    /// Ratio of `busy_ns` to `elapsed_ns`, from 0 to 1.
    pub busy_share: f64,
    /// Busy time divided by the number of all accepted events.
    pub busy_ns_per_event: f64,
    /// Why the thread could not be pinned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// What an ingest agent has taken in: that of a receive queue, a kernel socket, or TCP clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngestReport {
    /// `xdp-QUEUE`, `udp-N` or `tcp-N`.
    pub agent: String,
    /// Datagrams received since startup. 0 for a TCP agent.
    pub datagrams: u64,
    /// Events accepted since startup.
    pub events: u64,
    /// Bytes received since startup, excluding packet headers.
    pub bytes: u64,
    /// Datagrams that the kernel dropped because this agent was late.
    pub dropped: u64,
}

/// How long a worker has worked on events: mostly its handler's time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerReport {
    /// Name of the worker, such as `batch-0`.
    pub agent: String,
    /// Nanoseconds spent processing events since startup.
    pub busy_ns: u64,
}

/// A topic or a sender, and how many events come with it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficShare {
    /// Topic name, or the sender's IP address.
    pub name: String,
    /// Estimated events per second for this topic or sender.
    pub events_per_s: f64,
}

/// What the traffic consisted of in the last seconds. Estimated by samples, of which there are up to 1,000 a second for each dispatcher.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Estimated events per second over all topics and senders.
    pub events_per_s: f64,
    /// Topics and senders among the samples.
    pub topic_count: u64,
    /// Number of distinct sender IP addresses among the samples.
    pub sender_count: u64,
    /// Those with the most events.
    pub topics: Vec<TrafficShare>,
    /// Senders with the highest event rates, in descending order.
    pub senders: Vec<TrafficShare>,
}

/// A thread in which the kernel polls the interface, and its CPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NapiReport {
    /// Name of the kernel thread.
    pub name: String,
    /// CPU that the engine pinned the thread to.
    pub cpu: u32,
}

/// The cluster as this host's node sees it, which takes no answer of another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterReport {
    /// 0: the first members have not founded the cluster yet.
    pub node: u64,
    /// `leader`, `candidate`, `follower` or `learner`; `waiting` before the cluster is founded.
    pub role: String,
    /// Absent if this node knows none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    /// Current election term known to this node.
    pub term: u64,
    /// Entries of the log that this node has, knows to be committed, and has applied.
    pub last_entry: u64,
    /// Index of the last log entry that this node knows to be committed.
    pub committed_entry: u64,
    /// Index of the last log entry that this node has applied.
    pub applied_entry: u64,
    /// The offset of the next event. Nodes with the same applied entry have the same offset and checksum.
    pub next_offset: u64,
    /// Running checksum of all log entries up to `applied_entry`.
    pub checksum: u32,
    /// Current members of the cluster, as known to this node.
    pub members: Vec<ClusterMember>,
    /// Nodes that this one refused, and why.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<String>,
    /// Corruption in this node's log that it has found and could not repair so far.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub corruption: Vec<String>,
    /// Why this node takes no part, or does not vote. A disk fault clears once the node has recovered from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Why this node cannot serve the replicated stream now. Absent if it can.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<ClusterTrouble>,
    /// When the certificate of `cluster.tls` expires, in seconds since the UNIX epoch. Absent without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expires_s: Option<u64>,
}

/// Why a node cannot serve the replicated stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterTrouble {
    /// `waiting`, `failed`, `stalled`, `not_member`, `no_leader` or `corrupt`.
    pub reason: String,
    /// The cause, for people.
    pub message: String,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterMember {
    /// Node id of the member.
    pub node: u64,
    /// Host and port at which the other nodes reach the member.
    pub address: String,
    /// A node without a vote receives the log until it has caught up.
    pub votes: bool,
    /// Whether the reporting node has a connection to the member. Always true for the reporting node itself.
    pub connected: bool,
    /// Time since its last message. Absent for this node, and if there was none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// Entries that it has not confirmed, if this node leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Why there is no connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// The report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Random identifier of this run of the engine.
    pub run_id: String,
    /// Uptime in seconds.
    pub seconds: f64,
    /// Name of the engine's current [`State`](crate::engine::State).
    pub state: String,
    /// Changes of the state since the start.
    pub state_transitions: u64,
    /// Mode of each receive queue.
    pub queues: Vec<QueueReport>,
    /// State of `xdp.interface`, and of each interface on which multicast groups are joined.
    pub interfaces: Vec<InterfaceReport>,
    /// One message for each configured multicast group that is not joined at present.
    pub multicast_failures: Vec<String>,
    /// Placement and load of each data thread.
    pub runners: Vec<RunnerReport>,
    /// NAPI threads that the engine pinned.
    pub napi_threads: Vec<NapiReport>,
    /// Size and NUMA placement of the frame pools' memory.
    pub memory: Vec<MemoryReport>,
    /// Average ingest rates since startup.
    pub rates: Rates,
    /// Accounting of every datagram and event since startup.
    pub ledger: Ledger,
    /// Latency percentiles since startup, in nanoseconds.
    pub latency_ns: Latencies,
    /// Sum over the runners: the CPU time of one event from rx to the end of its handler.
    pub busy_ns_per_event: f64,
    /// Current occupancy of the frame pools.
    pub frames: FrameLevels,
    /// Absent if nothing is deduplicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup: Option<DedupLevels>,
    /// Links to workers that had events and finished none for `workers.stall_ms`.
    pub stalled_links: u64,
    /// What cannot be written to disk now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_troubles: Vec<DiskTrouble>,
    /// Absent where no topic is replicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterReport>,
    /// All counters that are in no equation, such as wake-ups, retries and connections.
    pub counters: std::collections::BTreeMap<String, u64>,
    /// Events on each link.
    pub depths: std::collections::BTreeMap<String, u64>,
    /// The number of events that fit on each link.
    pub capacities: std::collections::BTreeMap<String, u64>,
    /// Totals of each ingest agent.
    pub ingest: Vec<IngestReport>,
    /// Busy time of each worker.
    pub workers: Vec<WorkerReport>,
    /// Busiest topics and senders, estimated from recent samples.
    pub traffic: Traffic,
    /// Number of heap allocations and frees on the data path. `None` without the `counting-allocator` feature.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_allocations: Option<u64>,
}
