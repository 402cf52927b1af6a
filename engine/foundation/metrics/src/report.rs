//! The report that `--report` writes, and that the control socket and `/report` serve.
//!
//! `eventstream status` may parse a report from a different engine version, so unknown keys are ignored and missing
//! keys default to zero.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{BacklogReport, DiskTrouble, ExporterReport, Latencies, Ledger, RestartReport};

/// The mode of a receive queue, and the reason if it is not the fastest mode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueReport {
    /// Name of the network interface, or `any` if none is configured.
    pub iface: String,
    /// Index of the receive queue on the interface.
    pub queue: u32,
    /// Name of the agent that reads the queue's AF_XDP socket, such as `xdp-0`. Empty if the queue has none.
    #[serde(default)]
    pub agent: String,
    /// The queue's mode: `xdp-native-zerocopy`, `xdp-native-copy`, `xdp-generic-copy` or `socket`.
    pub mode: String,
    /// Reason why the queue is not using a faster mode. Empty if there is no faster mode.
    pub reason: String,
}

/// The state of an interface that the engine is configured to receive on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceReport {
    /// Name of the network interface.
    pub name: String,
    /// The link state: `up`, `no_carrier`, `down` or `missing`.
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

/// Slot counts across all frame pools, by state.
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

/// Slot counts of one frame pool, by state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolLevels {
    /// Name of the pool. This is usually the name of the agent that owns it, such as `udp-0`.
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
    /// How far back all ids are known, in nanoseconds. This is less than `window_ns` while a limit evicts ids.
    pub effective_window_ns: u64,
    /// Maximum number of ids that follow no counter.
    pub capacity: u64,
    /// Number of ids in the table.
    pub occupied: u64,
    /// Ids evicted before the end of their window.
    pub evicted_early: u64,
    /// Events whose id could not be stored, because the table was full and had yet to evict.
    pub unremembered: u64,
    /// Producers whose gaps are no longer tracked, because there were too many.
    pub evicted_producers: u64,
}

/// The requested and the actual NUMA node of a frame pool's memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// Name of the pool. This is usually the name of the agent that owns it, such as `xdp-0`.
    pub owner: String,
    /// Size of the pool's memory in bytes.
    pub bytes: u64,
    /// Whether the memory was mapped with explicit huge pages.
    pub huge_pages: bool,
    /// The requested NUMA node.
    pub node: Option<u32>,
    /// The NUMA policy: `bound`, `preferred`, or the reason why neither could be set. Empty if no node was requested.
    pub policy: String,
    /// Number of pages on each NUMA node. Empty if the kernel does not report this.
    pub pages: BTreeMap<u32, u64>,
}

/// The placement, agents and load of a data thread.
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
    /// Time since the thread started, in nanoseconds.
    pub elapsed_ns: u64,
    /// Time spent in duty cycles in which at least one agent had work, in nanoseconds.
    pub busy_ns: u64,
    /// Ratio of `busy_ns` to `elapsed_ns`, from 0 to 1.
    pub busy_share: f64,
    /// Busy time in nanoseconds, divided by the total number of accepted events.
    pub busy_ns_per_event: f64,
    /// The error, if the thread could not be pinned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Totals for one ingest agent, which serves NIC queues, a kernel socket or TCP clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngestReport {
    /// Name of the agent: `xdp-N`, `udp-N` or `tcp-N`.
    pub agent: String,
    /// Datagrams received since startup. 0 for a TCP agent.
    pub datagrams: u64,
    /// Events accepted since startup.
    pub events: u64,
    /// Bytes received since startup, excluding packet headers.
    pub bytes: u64,
    /// Datagrams that the kernel dropped because this agent did not keep up.
    pub dropped: u64,
}

/// The time that a worker has spent processing events, which is mostly handler time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerReport {
    /// Name of the worker, such as `batch-0`.
    pub agent: String,
    /// Nanoseconds spent processing events since startup.
    pub busy_ns: u64,
    /// Whether the handler panicked in its latest tick.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_tick_failing: bool,
    /// A logged topic to which this realtime worker has emitted in the last minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unstored_topic: Option<String>,
}

/// The event rate of one topic or sender.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficShare {
    /// Topic name, or the sender's IP address.
    pub name: String,
    /// Estimated events per second for this topic or sender.
    pub events_per_s: f64,
}

/// A breakdown of the last few seconds of traffic, estimated from up to 1,000 samples per second per dispatcher.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Estimated events per second over all topics and senders.
    pub events_per_s: f64,
    /// Number of distinct topics among the samples.
    pub topic_count: u64,
    /// Number of distinct sender IP addresses among the samples.
    pub sender_count: u64,
    /// Topics with the highest event rates, in descending order.
    pub topics: Vec<TrafficShare>,
    /// Senders with the highest event rates, in descending order.
    pub senders: Vec<TrafficShare>,
}

/// A kernel thread that polls the interface, and its CPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NapiReport {
    /// Name of the kernel thread.
    pub name: String,
    /// CPU that the engine pinned the thread to.
    pub cpu: u32,
}

/// This node's view of the cluster. It is built from local state, without contacting other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterReport {
    /// This node's id, or 0 if the cluster has not been bootstrapped yet.
    pub node: u64,
    /// This node's role: `leader`, `candidate`, `follower` or `learner`, or `waiting` before the cluster is
    /// bootstrapped.
    pub role: String,
    /// Id of the current leader, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    /// Current election term known to this node.
    pub term: u64,
    /// Index of the last entry in this node's log.
    pub last_entry: u64,
    /// Index of the last log entry that this node knows to be committed.
    pub committed_entry: u64,
    /// Index of the last log entry that this node has applied.
    pub applied_entry: u64,
    /// Offset of the next event. Nodes with the same applied entry have the same offset and checksum.
    pub next_offset: u64,
    /// Running checksum of all log entries up to `applied_entry`.
    pub checksum: u32,
    /// Current members of the cluster, as known to this node.
    pub members: Vec<ClusterMember>,
    /// Messages describing the nodes that this node rejected, and why.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<String>,
    /// Corruption that this node has found in its log and has not yet repaired.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub corruption: Vec<String>,
    /// Retained entries that are known to have lost events, because no node had an intact copy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
    /// Reason why this node is not participating in the cluster or is not voting. If the reason is a disk fault, it is
    /// cleared once the node has recovered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Whether the `failure` is that the node has lost the end of its log.
    pub catching_up: bool,
    /// Reason why this node cannot currently serve the replicated stream. Absent if it can.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<ClusterTrouble>,
    /// Expiry time of the certificate in `cluster.tls`, in seconds since the UNIX epoch. Absent without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expires_s: Option<u64>,
}

/// The reason why a node cannot serve the replicated stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterTrouble {
    /// The reason code: `waiting`, `failed`, `stalled`, `not_member`, `no_leader` or `corrupt`.
    pub reason: String,
    /// A human-readable description of the cause.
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
    /// Whether the member is a voter. A learner receives the log, but does not vote until it has caught up.
    pub votes: bool,
    /// Whether the reporting node has a connection to the member. Always true for the reporting node itself.
    pub connected: bool,
    /// Time since the member's last message, in milliseconds. Absent for the reporting node, and if no message was
    /// received.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// Number of entries that the member has not acknowledged. Only the leader reports this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Reason why the member is not connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// A snapshot of the engine's state, counters and ledger.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Random identifier of this run of the engine.
    pub run_id: String,
    /// Uptime in seconds.
    pub seconds: f64,
    /// Name of the engine's current [`State`](eventstream_core::runtime::State).
    pub state: String,
    /// Time since the engine entered its state.
    pub state_seconds: f64,
    /// Number of state transitions since startup.
    pub state_transitions: u64,
    /// The active health conditions, most severe first. `None` if the engine is too old to report them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub findings: Option<Vec<super::Finding>>,
    /// The alerts on summaries. `None` if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<super::AlertReport>,
    /// The bridges in the configuration, and those of other connected gateways.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bridges: Vec<super::BridgeReport>,
    /// The reason why the latest reload failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reload_error: Option<String>,
    /// The parts that could not start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down_parts: Vec<super::DownPart>,
    /// The keys of the ports that listen on a network, but refuse its clients because the engine has no users.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_only_ports: Vec<String>,
    /// Whether `access.allow_anonymous` is set although the engine has users.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_allow_anonymous: bool,
    /// The certificates and CAs in use.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<super::CertificateReport>,
    /// Mode of each receive queue.
    pub queues: Vec<QueueReport>,
    /// The queues that no longer meet `xdp.require`, such as `eth0:2`, each with the reason.
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub queues_below_require: BTreeMap<String, String>,
    /// State of each interface in `xdp.interface`, and of each on which multicast groups are joined.
    pub interfaces: Vec<InterfaceReport>,
    /// Whether a link is down for a few seconds, because attaching the XDP program has reset its NIC.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_link_resetting: bool,
    /// The devices that receive packets, but do not run the XDP program that is attached to them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub xdp_not_running: Vec<String>,
    /// Number of recent packets that reached the XDP program incomplete, by interface. Absent for a few odd ones.
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub xdp_cut_packets: BTreeMap<String, u64>,
    /// Packets that were lost before the XDP program, and are therefore not in the ledger.
    pub nic_drops: Vec<super::NicDrops>,
    /// One message for each configured multicast group that is not currently joined.
    pub multicast_failures: Vec<String>,
    /// One message for each input whose UDP port another program has bound too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shared_ports: Vec<String>,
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
    /// Number of samples of `rx_to_handler` by their upper bound in nanoseconds. The difference between two reports
    /// gives the percentiles of the time between them.
    pub latency_histogram: BTreeMap<u64, u64>,
    /// The same for `socket_to_handler`.
    pub socket_latency_histogram: BTreeMap<u64, u64>,
    /// Average CPU time per event in nanoseconds, from reception until its handler returns, summed over all runners.
    pub busy_ns_per_event: f64,
    /// Current occupancy of the frame pools.
    pub frames: FrameLevels,
    /// Datagram events that are waiting for their workers, and the senders being shed.
    pub backlog: BacklogReport,
    /// State of the deduplication table. Absent if deduplication is disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup: Option<DedupLevels>,
    /// The summaries without `top` whose last window had more keys than `max_keys`, as `INPUT: TOPIC`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overflowing_summaries: Vec<String>,
    /// Names of the data threads that have made no progress for 5 s.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hung_threads: Vec<String>,
    /// Names of the threads that panicked or did not stop in time, so that they may not have saved their state.
    /// Also lists the workers whose last tick failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished_threads: Vec<String>,
    /// Descriptions of the data that the shutdown has lost. Only a final report has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shutdown_losses: Vec<String>,
    /// Number of worker queues that hold events but have made no progress for `workers.stall_ms`.
    pub stalled_links: u64,
    /// Components that currently cannot write to disk, with their errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_troubles: Vec<DiskTrouble>,
    /// Whether workers are blocked on the event log, and it has accepted nothing for 2 s.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_log_stalled: bool,
    /// The size and health of the event log. Absent without a data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<super::StorageReport>,
    /// The cluster's status. Absent if no topic is replicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterReport>,
    /// Counters that are not part of the ledger, such as wake-ups, retries and connections.
    pub counters: BTreeMap<String, u64>,
    /// Number of events in each queue between agents.
    pub depths: BTreeMap<String, u64>,
    /// Capacity of each queue between agents, in events.
    pub capacities: BTreeMap<String, u64>,
    /// Totals of each ingest agent.
    pub ingest: Vec<IngestReport>,
    /// Busy time of each worker.
    pub workers: Vec<WorkerReport>,
    /// Loss in the runs of the kernel's packet generator. Absent until one of its packets arrives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pktgen: Option<super::PktgenReport>,
    /// Busiest topics and senders, estimated from recent samples.
    pub traffic: Traffic,
    /// Flow exporters, in descending order of their losses. At most 256 are listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exporters: Vec<ExporterReport>,
    /// Whether the last attempt to save the flow templates in the data directory failed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unsaved_templates: bool,
    /// The files of the inputs' lookups.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lookup_tables: Vec<super::LookupTableReport>,
    /// The last reverse DNS query, if it has failed recently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reverse_dns_error: Option<String>,
    /// The number of senders of each input. `eventstream senders` lists them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub senders: Vec<super::SenderCounts>,
    /// The feeds and paths that have lost messages in the last minute. Only findings show them.
    #[serde(skip)]
    pub sequence_losses: Vec<super::SequenceLoss>,
    /// The reason why the last attempt to save the senders in the data directory failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub senders_save_error: Option<String>,
    /// The paths of the broadcast buffers whose files have been deleted or could not be created.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_broadcast_files: Vec<String>,
    /// The counters and gauges of an application's handlers.
    #[serde(skip_serializing_if = "super::ApplicationReport::is_empty")]
    pub application: super::ApplicationReport,
    /// How this run followed the previous one. Absent unless it inherited sockets or follows a crash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartReport>,
    /// Takeovers in which the successor failed, and this process continued.
    pub failed_takeovers: u64,
    /// Size of each UDP socket's receive buffer as the kernel reports it, which is twice the size that it granted.
    pub udp_buffer_bytes: u64,
    /// Number of heap allocations and frees on the data path. `None` without the `counting-allocator` feature.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_allocations: Option<u64>,
}
