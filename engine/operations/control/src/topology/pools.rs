//! Plans the memory that is allocated at startup. Each frame pool is placed on the NUMA node of the thread that reads
//! it.

use eventstream_config::{Config, SOCKET_SLOT_BYTES, UmemHost};
use eventstream_config::{Topic, storage_options::fitted_letter_buffer_bytes};
use eventstream_core::acks::Ack;
use eventstream_core::dedup::DedupTable;
use eventstream_core::frame::Class;
use eventstream_core::memory::{BYTES_BEFORE_COPY, Event, Slab};
use eventstream_core::user::UserTag;
use eventstream_dispatch::{MATCHED_TOPICS_BYTES, TopicTable};
use eventstream_nic::PACKET_HEADROOM_BYTES;
use eventstream_replication::BATCH_SLOT_BYTES;
use eventstream_steer::maps::JUMBO_PACKET_BYTES_MAX;
use eventstream_storage::feed_bytes;
use eventstream_subscribe::{Interest, live_link_bytes};
use eventstream_worker::Windows;
use serde::Serialize;

use super::agents::{Role, ack_link_depth, in_path_order};
use super::{AgentPlan, Machine, Nic, Plan, PlanError, RunnerPlan};

/// A frame pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PoolPlan {
    pub owner: String,
    pub slots: u64,
    pub slot_bytes: u64,
    /// NUMA node for the pool's memory. `None` if there is no preference or the node is unknown.
    pub node: Option<u32>,
}

impl PoolPlan {
    /// Returns whether the kernel receives packets into this pool.
    pub(crate) fn is_umem(&self) -> bool {
        self.owner.starts_with("xdp-") && !self.owner.ends_with(JUMBO)
    }

    /// Returns whether the senders of this pool's events get backpressure instead of being shed.
    pub(crate) fn is_reliable(&self) -> bool {
        self.owner.starts_with("tcp-")
    }
}

/// Maximum number of pools. An event identifies its pool by one byte.
const POOLS_MAX: usize = u8::MAX as usize;
const JUMBO: &str = "jumbo";

/// Slot size of the spill and retry pools, which is also the largest event that can be copied out of its frame.
const SPILL_SLOT_BYTES: u64 = 64 << 10;

/// The last words in the owner names of a dispatcher's backlog, and of its pool for dead letters.
pub(crate) const BACKLOG: &str = "backlog";
pub(crate) const DEAD_LETTERS: &str = "dead letters";
/// Slot size of a backlog, which fits the largest datagram with its headers.
const BACKLOG_SLOT_BYTES: u64 = 128 << 10;

/// Returns the number of slots that the backlogs of all dispatchers may use together. Each can address all of them.
pub(crate) fn backlog_slots(config: &Config, dispatchers: usize) -> u64 {
    (config.control.backlog_bytes / BACKLOG_SLOT_BYTES).max(4 * dispatchers as u64)
}

/// Returns the frame pools, ordered by the engine's pool number.
pub(super) fn pools(
    config: &Config,
    machine: &Machine,
    nic: &Nic,
    nic_node: Option<u32>,
    runners: &[RunnerPlan],
) -> Vec<PoolPlan> {
    let mut pools = Vec::new();
    let mut add = |owner: String, slots: u64, slot_bytes: u64, node| {
        pools.push(PoolPlan { owner, slots, slot_bytes, node });
    };
    // Finds the node with memory that is nearest to an agent's CPU.
    let node_of = |agent: &AgentPlan| {
        let runner = runners.iter().find(|runner| runner.agents.contains(agent))?;
        machine.memory_near(machine.cpu(runner.cpu?)?.node?)
    };
    let spill_slots = (config.spill.bytes_per_class / SPILL_SLOT_BYTES).max(1);
    for agent in in_path_order(runners) {
        let node = node_of(agent);
        let name = &agent.name;
        match agent.role {
            // The UMEM goes on the interface's node, because the NIC writes to it.
            Role::Xdp { queue } => {
                let frames = config.umem_frames(UmemHost { queue_count: nic.queue_count(), ..UmemHost::default() });
                let slots = nic.queue_count_of(queue) as u64 * u64::from(frames);
                add(name.clone(), slots, u64::from(config.xdp.frame_bytes), nic_node);
            }
            Role::Udp => add(name.clone(), u64::from(config.udp.slots), u64::from(SOCKET_SLOT_BYTES), node),
            Role::Tcp => {
                add(name.clone(), u64::from(config.tcp.slots), u64::from(SOCKET_SLOT_BYTES), node);
                add(format!("{name} large"), u64::from(config.tcp.large_slots), large_slot_bytes(config), node);
            }
            Role::Dispatcher => {
                for class in Class::ALL {
                    add(format!("{name} spill {class}"), spill_slots, SPILL_SLOT_BYTES, node);
                }
            }
            Role::Worker(Class::Transactional | Class::Batch) => {
                add(format!("{name} retry"), retry_slots(config), SPILL_SLOT_BYTES, node);
                if config.has_windows() && agent.role == Role::Worker(Class::Batch) {
                    let slots = config.batch.memory.bytes / SPILL_SLOT_BYTES;
                    add(format!("{name} windows"), slots, SPILL_SLOT_BYTES, node);
                }
            }
            Role::Worker(Class::Realtime) | Role::DeadLetter => {}
        }
    }
    if config.storage.directory.is_some() {
        let slot_bytes = tagged_slot_bytes(config).max(REPLAY_SLOT_BYTES_MIN);
        add(REPLAY.into(), (REPLAY_BYTES / slot_bytes).clamp(4, 16), slot_bytes, None);
    }
    let dispatchers = Vec::from_iter(in_path_order(runners).into_iter().filter(|agent| agent.role == Role::Dispatcher));
    if config.cluster.is_on() {
        // Each slot holds a batch.
        let frame_bytes = config.limits.frame_bytes as usize + BYTES_BEFORE_COPY;
        let slot_bytes = frame_bytes.next_power_of_two().max(BATCH_SLOT_BYTES) as u64;
        add(ADMISSION.into(), CLUSTER_SLOTS, slot_bytes, None);
        add(FORWARDING.into(), CLUSTER_SLOTS, slot_bytes, None);
        add(CLUSTER_RETRY.into(), retry_slots(config), SPILL_SLOT_BYTES, None);
        for dispatcher in &dispatchers {
            add(cluster_spill(&dispatcher.name), spill_slots, SPILL_SLOT_BYTES, None);
        }
    }
    for agent in &dispatchers {
        add(format!("{} {BACKLOG}", agent.name), backlog_slots(config, dispatchers.len()), BACKLOG_SLOT_BYTES, None);
        if config.storage.directory.is_some() {
            add(format!("{} {DEAD_LETTERS}", agent.name), spill_slots, SPILL_SLOT_BYTES, node_of(agent));
        }
    }
    pools
}

/// Slot size of a jumbo pool. A slot fits the largest steered packet, plus the same headroom as a UMEM frame.
const JUMBO_SLOT_BYTES: u64 = (JUMBO_PACKET_BYTES_MAX + PACKET_HEADROOM_BYTES) as u64;

impl Plan {
    /// Returns whether the plan leaves indexes for the jumbo pools, and three eighths of the memory for the decoders'
    /// tables and the kernel.
    pub(super) fn fits(&self, config: &Config, machine: &Machine) -> bool {
        let host_bytes = Some(machine.nodes.iter().map(|node| node.memory_bytes).sum()).filter(|bytes| *bytes > 0);
        self.pools.len() + self.pools.iter().filter(|pool| pool.is_umem()).count() <= POOLS_MAX
            && self.memory_bytes() <= config.share_of_limit(1, host_bytes.unwrap_or(u64::MAX)) / 8 * 5
    }

    /// Adds a pool for jumbo datagrams and large decoded records to each AF_XDP agent that needs one. Fails if there are
    /// too many pools.
    pub(crate) fn with_jumbo_pools(mut self, config: &Config, is_multi_buffer: bool) -> Result<Self, PlanError> {
        let umems: Vec<PoolPlan> = self.pools.iter().filter(|pool| pool.is_umem()).cloned().collect();
        // Large records have a slower path that needs no pool.
        let decodes = config.inputs.iter().any(|input| input.decoding.is_some());
        if is_multi_buffer || (decodes && self.pools.len() + umems.len() <= POOLS_MAX) {
            self.pools.extend(umems.iter().map(|umem| PoolPlan {
                owner: format!("{} {JUMBO}", umem.owner),
                slots: config.jumbo_slots(umem.slots, umems.len() as u64 * JUMBO_SLOT_BYTES),
                slot_bytes: JUMBO_SLOT_BYTES,
                node: umem.node,
            }));
        }
        if self.pools.len() > POOLS_MAX {
            let message = format!(
                "the agents need {} frame pools, but the limit is {POOLS_MAX}: use fewer queues, sockets, shards, \
                 dispatchers or workers",
                self.pools.len()
            );
            return Err(PlanError::new(config, if umems.is_empty() { "workers" } else { "xdp.queues" }, message));
        }
        Ok(self)
    }
}

/// Owner name of the pool for replicated events arriving at the leader. The next two constants name the dead letter
/// pool and the retry pool for replicated events.
pub(crate) const ADMISSION: &str = "cluster admission";
pub(crate) const FORWARDING: &str = "cluster forwarding";
pub(crate) const CLUSTER_RETRY: &str = "cluster retry";
const CLUSTER_SLOTS: u64 = 16;

/// Returns the owner name of a dispatcher's spill pool for replicated topics.
pub(crate) fn cluster_spill(dispatcher: &str) -> String {
    format!("{dispatcher} spill cluster")
}

/// Owner name of the pool used to replay dead letters.
pub(crate) const REPLAY: &str = "replay";
/// Target size of the replay pool, which is enough for a few bursts.
const REPLAY_BYTES: u64 = 8 << 20;
const REPLAY_SLOT_BYTES_MIN: u64 = 128 << 10;

/// Returns a slot size that holds the largest allowed frame and its length field.
fn large_slot_bytes(config: &Config) -> u64 {
    (u64::from(config.limits.frame_bytes) + 4).next_power_of_two()
}

/// Returns the size of a slot that holds the largest frame and its user tag.
fn tagged_slot_bytes(config: &Config) -> u64 {
    (u64::from(config.limits.frame_bytes) + 4 + UserTag::BYTES as u64).next_power_of_two()
}

/// Returns the number of slots in a retry pool, at least four. Events are packed into slots, and assumed to average 1
/// KiB.
fn retry_slots(config: &Config) -> u64 {
    (u64::from(config.retry.queue_depth) * 1024 / SPILL_SLOT_BYTES).max(4)
}

/// Memory for code, stacks and control plane allocations. An idle engine was measured at 6 MiB of mapped files and 2
/// MiB of heap.
const PROGRAM_BYTES: u64 = 8 << 20;

/// Returns the memory used by queues, tables, partial frames, dead letters and the binary itself.
pub(super) fn other_bytes(config: &Config, agents: &[&AgentPlan], shards: usize) -> u64 {
    // The configured numbers of dispatchers and workers are those of one shard.
    let shards = shards.max(1) as u64;
    let ingest_agents = agents.iter().filter(|agent| agent.role.is_ingest()).count() as u64;
    let workers: u64 = Class::ALL.iter().map(|class| u64::from(config.workers.count(*class))).sum();
    let mpsc = ingest_agents * queue_bytes(config.queues.mpsc_depth);
    let dispatchers = shards * u64::from(config.dispatchers);
    let spsc = dispatchers * workers * 2 * queue_bytes(config.queues.spsc_depth);
    let filtering = if config.cluster.is_on() || config.topics.iter().any(Topic::is_filter) { dispatchers } else { 0 };
    let topics = TopicTable::bytes(config.topics.len()) as u64 + filtering * MATCHED_TOPICS_BYTES;
    let dedup = DedupTable::EMPTY_BYTES as u64;
    let ack_senders = u64::from(config.dispatchers) + workers + u64::from(config.storage.directory.is_some());
    let ack_bytes = Slab::<Ack>::bytes(ack_link_depth(config) as usize) as u64;
    let acks = if config.tcp.enabled { u64::from(config.tcp.agents) * ack_senders * ack_bytes } else { 0 };
    let carries = if config.tcp.enabled { u64::from(config.tcp.agents) * config.tcp.carry_bytes } else { 0 };
    let of_bytes = |bytes: u64| Slab::<u8>::bytes(bytes as usize) as u64;
    let dead_letters = if config.storage.directory.is_some() {
        // Each of the two buffers can use twice its size, and its pending acks as much again.
        2 * 3 * fitted_letter_buffer_bytes(config)
    } else {
        of_bytes(config.dlq.failed_memory_bytes) + of_bytes(config.dlq.shed_memory_bytes)
    };
    let windows = if config.has_windows() {
        shards * u64::from(config.workers.batch) * Windows::bytes(config.batch.memory.events() as usize) as u64
    } else {
        0
    };
    let log = if config.storage.directory.is_some() { log_bytes(config, shards) } else { 0 };
    let outlets = if config.tcp.enabled { live_links_bytes(config, shards) } else { 0 };
    let cluster = if config.cluster.is_on() { cluster_bytes(config) } else { 0 };
    let broadcast = shards * workers * config.broadcast.iter().map(|buffer| buffer.ring_bytes).sum::<u64>();
    let queues = mpsc + spsc + acks + outlets + broadcast;
    queues + topics + dedup + windows + log + carries + dead_letters + cluster + PROGRAM_BYTES
}

/// Returns the memory for the events that are waiting for the leader. Both the engine and raft buffer such events.
fn cluster_bytes(config: &Config) -> u64 {
    config.cluster.buffer_bytes * 2 + feed_bytes(config.limits.frame_bytes as usize) as u64
}

/// Returns the memory for the links to the event log, and for each stream's buffer of unsynced records.
fn log_bytes(config: &Config, shards: u64) -> u64 {
    let workers = u64::from(config.workers.transactional + config.workers.batch);
    let feeds = shards * workers * feed_bytes(config.limits.frame_bytes as usize) as u64;
    let streams = config.storage.streams.len() as u64 + 1;
    feeds + streams * 2 * config.storage.buffer_bytes
}

/// Returns the memory for the links that carry live events to subscribers.
fn live_links_bytes(config: &Config, shards: u64) -> u64 {
    let workers = &config.workers;
    let logged = if config.storage.directory.is_some() { 0 } else { workers.transactional + workers.batch };
    shards * u64::from(workers.realtime + logged) * live_link_bytes(config.limits.frame_bytes as usize) as u64
        + Interest::BYTES as u64
}

fn queue_bytes(depth: u32) -> u64 {
    Slab::<Event>::bytes(depth as usize) as u64
}
