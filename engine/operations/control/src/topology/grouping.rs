//! Decides which agents share a thread.
//!
//! A *shard* is a thread that runs the whole pipeline for its own sources, so that no event moves between cores. If the
//! configuration needs all sources to reach the same dispatchers or workers, the threads are *stages* instead.

use eventstream_config::{Config, Layout, LayoutMode};

use super::agents::{AgentPlan, Role, agents};
use super::cores::Cores;
use super::{Machine, Nic};

/// Number of threads that can saturate a dispatcher, unless they decode.
const INGEST_THREADS_PER_DISPATCHER: usize = 4;

type Threads = Vec<Vec<AgentPlan>>;

/// Returns whether an agent reads a part of the datagram load. Beside XDP, a single socket gets only what XDP passes on.
fn takes_datagram_load(config: &Config, nic: &Nic, role: Role) -> bool {
    matches!(role, Role::Xdp { .. }) || role == Role::Udp && (nic.queues.is_empty() || config.udp.sockets > 1)
}

/// Returns the number of shards that the sources and the cores allow, or zero for stages.
pub(super) fn shard_count(config: &Config, nic: &Nic, cores: &Cores) -> usize {
    let keeps_stages = config.layout.mode != LayoutMode::Auto
        || config.key_against_shards().is_some()
        || config.places.has_custom_handlers;
    if config.layout.shards != Layout::AUTO || keeps_stages {
        return config.layout.shards as usize;
    }
    let is_source = |agent: &&AgentPlan| agent.role == Role::Tcp || takes_datagram_load(config, nic, agent.role);
    let source_count = agents(config, &nic.queues, 1).iter().filter(is_source).count();
    source_count.min(cores.preferred_count).min(Layout::SHARDS_MAX as usize)
}

/// Distributes the agents over `count` shards.
///
/// TCP gets the shards that would not lighten the fullest datagram shard, so that a decoder's flood delays no acks.
pub(super) fn shards(config: &Config, nic: &Nic, agents: Vec<AgentPlan>, count: usize) -> Threads {
    let datagram_count = agents.iter().filter(|agent| takes_datagram_load(config, nic, agent.role)).count();
    let tcp_count = agents.iter().filter(|agent| agent.role == Role::Tcp).count();
    let spare_count = count - datagram_count.div_ceil(datagram_count.div_ceil(count));
    let tcp_shards = tcp_count.min(spare_count);
    let datagram_shards = datagram_count.min(count - tcp_shards);
    let (last, mut shards) = (datagram_shards + tcp_shards - 1, vec![Vec::new(); count]);
    for (position, agent) in agents.into_iter().enumerate() {
        let shard = match agent.role {
            Role::Dispatcher | Role::Worker(_) => agent.index,
            _ if position < datagram_count => position % datagram_shards,
            Role::Tcp if tcp_shards > 0 => datagram_shards + agent.index % tcp_shards,
            // The last shards have the fewest sources.
            _ => last - agent.index % (last + 1),
        };
        shards[shard].push(agent);
    }
    shards
}

/// Distributes the agents over stages, and moves the cores for them to the front.
///
/// Dispatchers get cores first, then workers, and then further sources. The threads exceed one L3 cache only
/// where a core gains more than the distance costs: for what the operator added, for handlers, and for a few decoders.
pub(super) fn stages(
    config: &Config,
    machine: &Machine,
    nic: &Nic,
    cores: &mut Cores,
    agents: Vec<AgentPlan>,
) -> Threads {
    let count = |wanted: &dyn Fn(Role) -> bool| agents.iter().filter(|agent| wanted(agent.role)).count();
    let may_block = config.places.has_custom_handlers || config.layout.mode == LayoutMode::Shared;
    let is_separate = |role| matches!(role, Role::Worker(class) if may_block || config.workers.count(class) > 1);
    let (dispatchers, workers) = (config.dispatchers as usize, count(&is_separate));
    let sources = count(&|role| takes_datagram_load(config, nic, role) || role == Role::Tcp && config.tcp.agents > 1);
    let saturating = sources.min(dispatchers * INGEST_THREADS_PER_DISPATCHER);
    let decodes = config.inputs.iter().any(|input| input.decoding.is_some());
    let sockets = config.udp.sockets.max(config.tcp.agents) as usize;
    let needed = workers + dispatchers.max(sockets).max(if decodes { saturating } else { 0 });
    let added = if config.key_against_shards().is_some() { dispatchers + workers } else { 1 + workers.min(1) };
    let least = needed.min(cores.preferred_count).max(added.min(cores.cpus.len()));
    let sources = if decodes { sources } else { saturating.max(sockets) };
    if config.layout.cpus.is_empty() {
        cores.keep_together(machine, sources.max(dispatchers) + workers);
    }
    let available = cores.preferred_count.max(least);
    let worker_threads = workers.min(available.saturating_sub(dispatchers).max(1)).min(available - 1);
    let front_threads = sources.max(dispatchers).min(available - worker_threads);

    let mut threads = vec![Vec::new(); front_threads + worker_threads];
    let mut own_threads = (front_threads..threads.len()).cycle();
    for (position, agent) in agents.into_iter().enumerate() {
        let thread = match agent.role {
            role if role.is_ingest() => position % front_threads,
            role if is_separate(role) => own_threads.next().unwrap_or(0),
            _ => agent.index % front_threads,
        };
        threads[thread].push(agent);
    }
    threads
}
