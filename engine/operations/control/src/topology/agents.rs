//! Derives the agents, and the links between them, from a configuration.

use eventstream_config::Config;
use eventstream_core::frame::Class;
use eventstream_storage::{BATCHES, is_logged};
use serde::Serialize;

use super::RunnerPlan;

/// An agent's role. The variants are in data path order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// AF_XDP ingest for one NIC queue.
    Xdp {
        /// The queue's number, plus the [offset](eventstream_config::Xdp::AGENT_NUMBERS) of its interface.
        queue: u32,
    },
    Udp,
    Tcp,
    Dispatcher,
    Worker(Class),
    DeadLetter,
}

impl Role {
    pub const fn is_ingest(self) -> bool {
        matches!(self, Self::Xdp { .. } | Self::Udp | Self::Tcp)
    }
}

/// A planned agent, with its index among the agents that have the same role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentPlan {
    pub name: String,
    pub role: Role,
    pub index: usize,
}

/// An interface, and the names of the agents that read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InterfacePlan {
    pub name: String,
    pub agents: Vec<String>,
}

/// A queue from one agent to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LinkPlan {
    pub from: String,
    pub to: String,
    pub kind: &'static str,
    pub depth: u64,
    /// Description of the link's behavior when it is full.
    pub overload: &'static str,
}

/// Depth of each agent's link to the dead letter queue.
///
/// The link fits one dispatcher burst, because a whole burst may be shed before the dead letter agent gets to run on
/// the same core. A deeper link would pin more frames.
pub(crate) const DEAD_LETTER_LINK_DEPTH: u64 = 2048;

/// Factor by which the ack link depth is increased when the event log is enabled. A disk write takes milliseconds, so
/// far more events are waiting for an ack at any time.
const DISK_ACK_DEPTH_FACTOR: u64 = 16;

/// Returns the depth of each ack link to a TCP agent, which limits the number of frames awaiting an ack.
///
/// Without an event log, the depth equals the agent's in-flight limit, so that both limits are reached at about the
/// same time.
pub(crate) fn ack_link_depth(config: &Config) -> u64 {
    let in_flight = u64::from(config.queues.spsc_depth) / 2 / u64::from(config.tcp.agents);
    let waiting = if config.storage.directory.is_some() { DISK_ACK_DEPTH_FACTOR } else { 1 };
    (in_flight * waiting).max(1).next_power_of_two()
}

/// Name of the log writer. It blocks on disk I/O, so it is not an agent and runs on its own thread on a control plane
/// CPU.
pub const LOG: &str = "log";
/// Name of the thread that sends events to subscribers.
pub(crate) const SUBSCRIBERS: &str = "subscribers";
/// Name of the dead letter stage. With a data directory, this stage runs on the log writer's thread. Otherwise, it runs
/// as an agent.
pub(crate) const DEAD_LETTER: &str = "dead-letter";

/// Returns all agents in data path order. Each of the `shards` has a dispatcher, and a worker of each class.
pub(super) fn agents(config: &Config, queues: &[u32], shards: usize) -> Vec<AgentPlan> {
    let mut agents = Vec::new();
    let mut add = |prefix: &str, index: usize, role| {
        agents.push(AgentPlan { name: format!("{prefix}-{index}"), role, index });
    };
    for queue in queues {
        add("xdp", *queue as usize, Role::Xdp { queue: *queue });
    }
    (0..config.udp.sockets as usize).for_each(|index| add("udp", index, Role::Udp));
    if config.tcp.enabled {
        (0..config.tcp.agents as usize).for_each(|index| add("tcp", index, Role::Tcp));
    }
    (0..shards.max(config.dispatchers as usize)).for_each(|index| add("dispatcher", index, Role::Dispatcher));
    for class in Class::ALL {
        for index in 0..shards.max(config.workers.count(class) as usize) {
            add(class.as_str(), index, Role::Worker(class));
        }
    }
    // With a data directory, the log writer's thread writes dead letters to disk, so no agent is needed.
    if config.storage.directory.is_none() {
        agents.push(AgentPlan { name: DEAD_LETTER.into(), role: Role::DeadLetter, index: 0 });
    }
    agents
}

/// Returns the agents of all runners, sorted into data path order.
pub(super) fn in_path_order(runners: &[RunnerPlan]) -> Vec<&AgentPlan> {
    let mut agents: Vec<&AgentPlan> = runners.iter().flat_map(|runner| &runner.agents).collect();
    agents.sort_by_key(|agent| (agent.role, agent.index));
    agents
}

pub(super) fn interfaces(config: &Config, runners: &[RunnerPlan]) -> Vec<InterfacePlan> {
    let plan = |name: &String| {
        let reads_it = |agent: &&AgentPlan| match agent.role {
            Role::Xdp { queue } => config.xdp.interface_of_agent(queue) == Some(name.as_str()),
            _ => false,
        };
        let agents = in_path_order(runners).into_iter().filter(reads_it).map(|agent| agent.name.clone()).collect();
        InterfacePlan { name: name.clone(), agents }
    };
    config.xdp.interface.iter().map(plan).collect()
}

/// Returns the links. Shards have none to each other, except for dead letters that are stored in memory.
pub(super) fn links(config: &Config, runners: &[RunnerPlan], shards: usize) -> Vec<LinkPlan> {
    match shards {
        0 => links_among(config, &in_path_order(runners)),
        _ => runners.chunks(1).flat_map(|shard| links_among(config, &in_path_order(shard))).collect(),
    }
}

fn links_among(config: &Config, agents: &[&AgentPlan]) -> Vec<LinkPlan> {
    let dispatchers: Vec<&AgentPlan> = agents.iter().filter(|agent| agent.role == Role::Dispatcher).copied().collect();
    let mut links = Vec::new();
    let mut add = |from: &str, to: &str, kind, depth, overload| {
        links.push(LinkPlan { from: from.into(), to: to.into(), kind, depth, overload });
    };
    for (agent, dispatcher) in agents.iter().filter(|agent| agent.role.is_ingest()).zip(dispatchers.iter().cycle()) {
        let overload = match agent.role {
            Role::Tcp => "reliable: reading from the sender pauses",
            _ => "lossy: the kernel drops and counts packets",
        };
        add(&agent.name, &dispatcher.name, "mpsc", u64::from(config.queues.mpsc_depth), overload);
    }
    for dispatcher in &dispatchers {
        for worker in agents.iter().filter(|agent| matches!(agent.role, Role::Worker(_))) {
            let overload = "TCP senders wait; datagram events go to the backlog, which sheds the excess";
            add(&dispatcher.name, &worker.name, "spsc", u64::from(config.queues.spsc_depth), overload);
        }
    }
    for agent in agents.iter().filter(|agent| matches!(agent.role, Role::Dispatcher | Role::Worker(_))) {
        add(&agent.name, DEAD_LETTER, "spsc", DEAD_LETTER_LINK_DEPTH, "lost as dead_letter_link_full");
        if config.storage.directory.is_some() && matches!(agent.role, Role::Worker(class) if is_logged(class)) {
            let overload = "the worker stops reading its input links";
            add(&agent.name, LOG, "feed", BATCHES as u64, overload);
        }
    }
    let ends = |agent: &&&AgentPlan| matches!(agent.role, Role::Dispatcher | Role::Worker(_));
    let ack_senders = agents.iter().filter(ends).map(|agent| agent.name.as_str());
    for from in ack_senders.chain(config.storage.directory.is_some().then_some(DEAD_LETTER)) {
        for tcp in agents.iter().filter(|agent| agent.role == Role::Tcp) {
            let overload = "never full: frames that need an ack are read only if there is space";
            add(from, &tcp.name, "spsc", ack_link_depth(config), overload);
        }
    }
    links
}
