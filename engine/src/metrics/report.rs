//! What `--report` writes, and the control socket and `/report` serve. Released keys keep their names and meaning.
//!
//! `eventstream status` reads it back, also from an engine of another version: unknown keys are ignored, and missing ones are zero.

use serde::{Deserialize, Serialize};

use super::{DiskTrouble, Latencies, Ledger};

/// The mode that a receive queue got, and why it got no better one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueReport {
    pub iface: String,
    pub queue: u32,
    /// `xdp-native-zerocopy`, `xdp-native-copy`, `xdp-generic-copy` or `socket`.
    pub mode: String,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rates {
    pub datagrams_per_s: f64,
    pub events_per_s: f64,
    pub bits_per_s: f64,
}

/// Slots of all frame pools by state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FrameLevels {
    pub slots: u64,
    pub free: u64,
    pub kernel: u64,
    pub in_flight: u64,
    pub copied_out: u64,
    pub pools: Vec<PoolLevels>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolLevels {
    pub owner: String,
    pub slots: u64,
    pub free: u64,
    pub kernel: u64,
    pub in_flight: u64,
}

/// State of the deduplication table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DedupLevels {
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
    pub owner: String,
    pub bytes: u64,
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
    pub name: String,
    pub cpu: Option<u32>,
    pub idle: String,
    pub agents: Vec<String>,
    /// Time since the thread's start.
    pub elapsed_ns: u64,
    pub busy_ns: u64,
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
    pub datagrams: u64,
    pub events: u64,
    pub bytes: u64,
    /// Datagrams that the kernel dropped because this agent was late.
    pub dropped: u64,
}

/// How long a worker has worked on events: mostly its handler's time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerReport {
    pub agent: String,
    pub busy_ns: u64,
}

/// A topic or a sender, and how many events come with it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficShare {
    pub name: String,
    pub events_per_s: f64,
}

/// What the traffic consisted of in the last seconds. Estimated by samples, of which there are up to 1,000 a second for each dispatcher.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    pub events_per_s: f64,
    /// Topics and senders among the samples.
    pub topic_count: u64,
    pub sender_count: u64,
    /// Those with the most events.
    pub topics: Vec<TrafficShare>,
    pub senders: Vec<TrafficShare>,
}

/// A thread in which the kernel polls the interface, and its CPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NapiReport {
    pub name: String,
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
    pub term: u64,
    /// Entries of the log that this node has, knows to be committed, and has applied.
    pub last_entry: u64,
    pub committed_entry: u64,
    pub applied_entry: u64,
    /// The offset of the next event. Nodes with the same applied entry have the same offset and checksum.
    pub next_offset: u64,
    pub checksum: u32,
    pub members: Vec<ClusterMember>,
    /// Nodes that this one refused, and why.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<String>,
    /// Why this node takes no part any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterMember {
    pub node: u64,
    pub address: String,
    /// A node without a vote receives the log until it has caught up.
    pub votes: bool,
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
    pub run_id: String,
    pub seconds: f64,
    pub state: String,
    /// Changes of the state since the start.
    pub state_transitions: u64,
    pub queues: Vec<QueueReport>,
    pub runners: Vec<RunnerReport>,
    /// NAPI threads that the engine pinned.
    pub napi_threads: Vec<NapiReport>,
    pub memory: Vec<MemoryReport>,
    pub rates: Rates,
    pub ledger: Ledger,
    pub latency_ns: Latencies,
    /// Sum over the runners: the CPU time of one event from rx to the end of its handler.
    pub busy_ns_per_event: f64,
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
    pub ingest: Vec<IngestReport>,
    pub workers: Vec<WorkerReport>,
    pub traffic: Traffic,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_allocations: Option<u64>,
}
