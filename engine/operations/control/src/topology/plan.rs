//! The plan of agents, links, cores and memory, which is derived and validated before the engine is built.

use eventstream_config::{Config, Layout, XdpQueues};
use eventstream_core::memory::THREAD_HEAP_BYTES;
use eventstream_core::runtime::IdleStrategy;
use eventstream_nic::Interface;
use serde::Serialize;

use super::agents::{self, AgentPlan, InterfacePlan, LinkPlan, Role};
use super::bottleneck::{self, Bottleneck};
use super::cores::Cores;
use super::pools::{self, PoolPlan};
use super::{Machine, Nic, check, grouping, place, show};

/// A planned runner thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RunnerPlan {
    /// The runner's name. It is also the thread name, so it is limited to 15 bytes.
    pub name: String,
    pub cpu: Option<u32>,
    #[serde(serialize_with = "show::idle_name")]
    pub idle: IdleStrategy,
    /// The runner's agents, in data path order.
    #[serde(serialize_with = "show::agent_names")]
    pub agents: Vec<AgentPlan>,
}

impl RunnerPlan {
    pub(crate) fn has_source(&self) -> bool {
        self.agents.iter().any(|agent| agent.role.is_ingest())
    }
}

/// Returns the runners that busy-spin.
pub(super) fn spinning(runners: &[RunnerPlan]) -> impl Iterator<Item = &RunnerPlan> {
    runners.iter().filter(|runner| runner.idle == IdleStrategy::BusySpin)
}

/// An error for a layout that cannot work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {message}")]
pub struct PlanError {
    /// The offending configuration key, with its file and line.
    pub place: String,
    pub message: String,
}

impl PlanError {
    pub(super) fn new(config: &Config, key: &str, message: impl Into<String>) -> Self {
        Self { place: config.places.of(key), message: message.into() }
    }
}

/// The layout and memory of an engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub runners: Vec<RunnerPlan>,
    /// Number of runners if each runs the whole pipeline for its own sources, and otherwise zero.
    pub shards: usize,
    /// The interfaces in `xdp.interface`.
    pub interfaces: Vec<InterfacePlan>,
    pub links: Vec<LinkPlan>,
    pub pools: Vec<PoolPlan>,
    /// Memory used outside the pools, in bytes: queues, tables, partial frames, dead letters and the binary itself.
    pub other_bytes: u64,
    /// NUMA node for the UMEMs.
    pub nic_node: Option<u32>,
    /// CPUs for all non-data threads. CPUs without a data thread are preferred.
    pub control_cpus: Vec<u32>,
    /// The control plane CPU used by threads that block on disk I/O.
    pub log_cpu: Option<u32>,
    pub bottleneck: Bottleneck,
    /// Notes about parts of the layout that work but are inefficient.
    pub notes: Vec<String>,
}

impl Plan {
    /// Chooses the settings whose defaults depend on the number of cores. Each TCP agent needs memory of its own, so a
    /// memory limit keeps their number.
    pub fn choose_defaults(config: &mut Config, machine: &Machine) {
        let is_listed = |cpu: u32| config.layout.cpus.is_empty() || config.layout.cpus.contains(&cpu);
        let core_count =
            machine.cpus.iter().filter(|cpu| cpu.is_usable && cpu.thread == 0 && is_listed(cpu.number)).count();
        if config.share_of_limit(1, u64::MAX) == u64::MAX {
            config.choose_tcp_agents(core_count);
        }
        config.choose_sockets(core_count, &|candidate| {
            let plan = Self::derive(candidate, machine, &Nic::default()).ok()?;
            (plan.shards >= candidate.udp.sockets as usize).then(|| plan.memory_bytes())
        });
    }

    /// Returns whether any data thread busy-spins.
    pub fn spins(&self) -> bool {
        spinning(&self.runners).next().is_some()
    }

    /// Returns whether the delivery thread may spin, which it must not do on the CPU of a spinning data thread.
    pub(crate) fn has_spinning_delivery(&self) -> bool {
        let is_apart = |runner: &RunnerPlan| runner.cpu.is_some_and(|cpu| !self.control_cpus.contains(&cpu));
        self.spins() && spinning(&self.runners).all(is_apart)
    }

    /// Returns the number of threads that encode the blocks of a stream. With one CPU, the log's own thread does that.
    pub(crate) fn storage_threads(&self, config: &Config) -> usize {
        let is_only_cpu = |only: u32| self.runners.iter().all(|runner| runner.cpu == Some(only));
        match (config.storage.threads, &self.control_cpus[..]) {
            (0, [only]) if is_only_cpu(*only) => 0,
            (0, cpus) => (cpus.len() / 2).min((config.share_of_limit(1, u64::MAX) >> 30) as usize).clamp(1, 16),
            (count, _) => count as usize,
        }
    }

    /// Derives the plan and checks it.
    pub fn derive(config: &Config, machine: &Machine, nic: &Nic) -> Result<Self, PlanError> {
        check::configured_cpus(config, machine)?;
        let nic_node = check::memory_node(config, machine, nic)?;
        let cores = Cores::choose(config, machine, nic, nic_node);
        let with_shards = |shards| {
            let runners = place::runners(config, machine, nic, nic_node, cores.clone(), shards)?;
            let heap_bytes = (spinning(&runners).count() * THREAD_HEAP_BYTES) as u64;
            let control_cpus = place::control_cpus(config, machine, &runners);
            Ok(Self {
                interfaces: agents::interfaces(config, &runners),
                links: agents::links(config, &runners, shards),
                pools: pools::pools(config, machine, nic, nic_node, &runners),
                other_bytes: pools::other_bytes(config, &agents::in_path_order(&runners), shards) + heap_bytes,
                log_cpu: place::log_cpu(config, machine, nic, &runners, &control_cpus),
                runners,
                shards,
                nic_node,
                control_cpus,
                bottleneck: Bottleneck::default(),
                notes: Vec::new(),
            })
        };
        let mut plan = with_shards(grouping::shard_count(config, nic, &cores))?;
        while config.layout.shards == Layout::AUTO && plan.shards > 1 && !plan.fits(config, machine) {
            plan = with_shards(plan.shards - 1)?;
        }
        check::plan(&plan, config, machine)?;
        plan.bottleneck = bottleneck::predict(config, machine, nic, &plan);
        plan.notes = check::notes(&plan, config, machine, nic);
        Ok(plan)
    }

    /// Derives the plan for the configured interfaces as they are now. Any assumptions are added to the notes.
    pub fn for_host(config: &Config, machine: &Machine) -> Result<Self, PlanError> {
        let (config, (nic, assumed)) = (&mut config.clone(), Nic::wanted(config)?);
        nic.size_umems(config);
        Self::choose_defaults(config, machine);
        let mut plan = Self::derive(config, machine, &nic)?;
        plan.notes.extend(assumed);
        let mut interfaces = config.xdp.interface.iter().filter_map(|name| Interface::named(name).ok());
        let is_jumbo = interfaces.any(|found| found.jumbo_packet_bytes(config.xdp.frame_bytes).is_some());
        plan.with_jumbo_pools(config, config.xdp.multi_buffer && is_jumbo)
    }

    /// Returns the NIC queues selected by `xdp.queues`, given the number of `available` queues on an interface.
    pub(crate) fn xdp_queues(config: &Config, interface: &str, available: u32) -> Result<Vec<u32>, PlanError> {
        let XdpQueues::These(queues) = &config.xdp.queues else { return Ok((0..available).collect()) };
        let Some(queue) = queues.iter().find(|queue| **queue >= available) else { return Ok(queues.clone()) };
        let message = format!("there is no queue {queue}: {interface} has {available} receive queues");
        Err(PlanError::new(config, "xdp.queues", message))
    }

    /// Returns all agents in data path order, regardless of the order of the runners.
    pub fn agents(&self) -> impl Iterator<Item = &AgentPlan> {
        agents::in_path_order(&self.runners).into_iter()
    }

    pub(crate) fn count(&self, role: Role) -> usize {
        self.agents().filter(|agent| agent.role == role).count()
    }

    pub(crate) fn has_link(&self, from: &str, to: &str) -> bool {
        self.links.iter().any(|link| link.from == from && link.to == to)
    }

    pub(crate) fn worker_count(&self) -> usize {
        self.agents().filter(|agent| matches!(agent.role, Role::Worker(_))).count()
    }

    /// Returns the memory with all buffers full. The backlogs share one limit, so only one of them counts.
    pub fn memory_bytes(&self) -> u64 {
        let of_kind =
            |is_backlog| self.pools.iter().filter(move |pool| pool.owner.ends_with(pools::BACKLOG) == is_backlog);
        of_kind(false).chain(of_kind(true).take(1)).map(|pool| pool.slots * pool.slot_bytes).sum::<u64>()
            + self.other_bytes
    }
}
