//! Assigns agents to threads, and threads to CPUs.
//!
//! The first hardware thread of each core is used before any sibling, starting with the cores nearest to the
//! interface's memory. Ties follow hwloc's order, so that consecutive agents share caches. Agents are placed in data
//! path order, which puts ingest nearest to the interface. With NIC queues, [`near_nic`] chooses the cores of the
//! `auto` layout instead.

use eventstream_config::{Config, Idle, LayoutMode};
use eventstream_core::runtime::IdleStrategy;

use super::agents::{AgentPlan, Role};
use super::near_nic::{self, DataThreads};
use super::plan::{PlanError, RunnerPlan};
use super::{Machine, Nic};

/// The kernel's limit on the length of a thread name, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 15;

pub(super) fn runners(
    config: &Config,
    machine: &Machine,
    nic: &Nic,
    node: Option<u32>,
    agents: Vec<AgentPlan>,
) -> Result<Vec<RunnerPlan>, PlanError> {
    match config.layout.mode {
        LayoutMode::Explicit => explicit(config, machine, agents),
        _ if near_nic::applies(config, nic) => {
            let threads = near_nic::data_threads(config, machine, nic, node, &agents);
            Ok(pinned(share_queues(agents, &threads), threads.cpus, idle(config.layout.idle, false)))
        }
        mode => placed(config, machine, node, mode, agents),
    }
}

fn idle(wanted: Idle, alone_on_core: bool) -> IdleStrategy {
    match wanted {
        Idle::BusySpin => IdleStrategy::BusySpin,
        Idle::Yield => IdleStrategy::Yield,
        Idle::Backoff => IdleStrategy::Backoff,
        Idle::Auto if alone_on_core => IdleStrategy::BusySpin,
        Idle::Auto => IdleStrategy::Backoff,
    }
}

/// Returns the CPUs for the data path, in order of preference.
///
/// Unless `layout.cpus` is set, a multi-core machine keeps one core free for the control plane and the kernel. This is
/// the core that handles disk interrupts, or else the lowest-numbered one.
fn data_cpus(config: &Config, machine: &Machine, node: Option<u32>) -> Vec<u32> {
    let usable = machine.usable();
    let mut cpus = config.layout.cpus.clone();
    if cpus.is_empty() {
        let of_disk = machine.disk_cpu.filter(|cpu| usable.contains(cpu));
        let left = of_disk.or(usable.first().copied()).unwrap_or(0);
        cpus = machine.cpus.iter().filter(|cpu| cpu.is_usable).map(|cpu| cpu.number).collect();
        if usable.iter().any(|cpu| !machine.share_core(*cpu, left)) {
            cpus.retain(|cpu| !machine.share_core(*cpu, left));
        } else if cpus.len() > 1 {
            cpus.retain(|cpu| *cpu != left);
        }
    }
    let rank = |cpu: &u32| {
        let known = machine.cpu(*cpu);
        (known.map_or(0, |cpu| cpu.thread), machine.distance(node, known.and_then(|cpu| cpu.node)))
    };
    cpus.sort_by_key(rank); // The sort is stable, so ties keep their order.
    cpus
}

/// Returns the number of threads that can run at full speed. Sibling hardware threads slow each other down, so each
/// core counts once, unless the operator listed the CPUs.
fn core_count(config: &Config, machine: &Machine, cpus: &[u32]) -> usize {
    if !config.layout.cpus.is_empty() {
        return cpus.len();
    }
    let shares = |index: &usize| cpus[..*index].iter().any(|other| machine.share_core(*other, cpus[*index]));
    (0..cpus.len()).filter(|index| !shares(index)).count()
}

/// Places agents for every mode except `explicit`.
///
/// - `shared` uses one thread, or one per listed CPU.
/// - `dedicated` uses one thread per agent.
/// - `auto` uses one thread per agent if there are enough cores, and otherwise groups agents by stage.
fn placed(
    config: &Config,
    machine: &Machine,
    node: Option<u32>,
    mode: LayoutMode,
    agents: Vec<AgentPlan>,
) -> Result<Vec<RunnerPlan>, PlanError> {
    let cpus = data_cpus(config, machine, node);
    if mode == LayoutMode::Dedicated && cpus.len() < agents.len() {
        let message =
            format!("{} agents each need their own CPU, but only {} CPUs are available", agents.len(), cpus.len());
        return Err(PlanError::new(config, "layout.mode", message));
    }
    let cores = core_count(config, machine, &cpus);
    let is_dedicated = mode == LayoutMode::Dedicated || (mode == LayoutMode::Auto && cores >= agents.len());
    let groups = match mode {
        _ if is_dedicated => agents.into_iter().map(|agent| vec![agent]).collect(),
        LayoutMode::Shared if config.layout.cpus.is_empty() => vec![agents],
        _ => fold(agents, cores.max(1)),
    };
    // `auto` runs on untuned machines, so it never occupies whole cores by busy-spinning.
    let spins = mode == LayoutMode::Dedicated && has_spare_cpu(machine, &cpus);
    Ok(pinned(groups, cpus, idle(config.layout.idle, spins)))
}

/// Returns a runner for each group of agents, on the corresponding CPU.
fn pinned(groups: Vec<Vec<AgentPlan>>, cpus: Vec<u32>, idle: IdleStrategy) -> Vec<RunnerPlan> {
    let (names, mut cpus) = (thread_names(&groups), cpus.into_iter());
    groups.into_iter().zip(names).map(|(agents, name)| RunnerPlan { name, cpu: cpus.next(), idle, agents }).collect()
}

/// Distributes the NIC queues over their threads, and the other agents over the remaining ones.
fn share_queues(mut agents: Vec<AgentPlan>, threads: &DataThreads) -> Vec<Vec<AgentPlan>> {
    let DataThreads { cpus, xdp_count, far_count } = threads;
    let queues = agents.extract_if(.., |agent| *xdp_count > 0 && matches!(agent.role, Role::Xdp { .. })).collect();
    let mut others = fold(agents, (cpus.len() - xdp_count - far_count).max(1));
    if *far_count > 0 {
        let is_worker = |agent: &mut AgentPlan| agent.role > Role::Dispatcher;
        let mut workers: Vec<_> = others.iter_mut().flat_map(|group| group.extract_if(.., is_worker)).collect();
        workers.sort_by_key(|agent| (agent.role, agent.index));
        others.retain(|group| !group.is_empty());
        let count = workers.len().min(cpus.len() - xdp_count - others.len());
        others.extend(round_robin(workers, count));
    }
    [round_robin(queues, *xdp_count), others].concat()
}

fn round_robin(agents: Vec<AgentPlan>, threads: usize) -> Vec<Vec<AgentPlan>> {
    let mut groups = vec![Vec::new(); threads];
    agents.into_iter().enumerate().for_each(|(index, agent)| groups[index % threads].push(agent));
    groups
}

/// Returns whether the process may use any CPU that is not in `cpus`.
fn has_spare_cpu(machine: &Machine, cpus: &[u32]) -> bool {
    machine.allowed().iter().any(|cpu| !cpus.contains(cpu))
}

/// Distributes agents over `threads` threads by stage: ingest, dispatch and workers. With two threads, ingest and
/// dispatch share one. Each additional thread goes to the stage with the most agents per thread.
fn fold(agents: Vec<AgentPlan>, threads: usize) -> Vec<Vec<AgentPlan>> {
    if threads == 1 {
        return vec![agents];
    }
    let stage = |agent: &AgentPlan| match agent.role {
        role if role.is_ingest() => 0,
        Role::Dispatcher if threads == 2 => 0,
        Role::Dispatcher => 1,
        _ => 2,
    };
    let mut stages: [Vec<AgentPlan>; 3] = Default::default();
    agents.into_iter().for_each(|agent| stages[stage(&agent)].push(agent));
    let mut counts = stages.each_ref().map(|stage| stage.len().min(1));
    while counts.iter().sum::<usize>() < threads {
        let open = (0..3).filter(|stage| counts[*stage] < stages[*stage].len());
        // On a tie, prefer the earliest stage, because datagrams are lost if ingest falls behind.
        let fullest = open.rev().max_by_key(|stage| stages[*stage].len().div_ceil(counts[*stage]));
        let Some(fullest) = fullest else { break };
        counts[fullest] += 1;
    }
    stages.into_iter().zip(counts).flat_map(|(stage, count)| round_robin(stage, count)).collect()
}

/// Names each thread after its agent or its stages, adding a number if several threads would have the same name.
fn thread_names(groups: &[Vec<AgentPlan>]) -> Vec<String> {
    let stage = |agents: &[AgentPlan]| {
        let has = |wanted: fn(Role) -> bool| agents.iter().any(|agent| wanted(agent.role));
        let workers = has(|role| matches!(role, Role::Worker(_) | Role::DeadLetter));
        match (has(Role::is_ingest), has(|role| role == Role::Dispatcher), workers) {
            (true, false, false) => "ingest",
            (true, true, false) => "ingest-dispatch",
            (false, true, false) => "dispatch",
            (false, false, true) => "workers",
            _ => "data",
        }
    };
    let stages: Vec<&str> = groups.iter().map(|agents| stage(agents)).collect();
    let name = |(index, agents): (usize, &Vec<AgentPlan>)| match agents.as_slice() {
        // Only the name of a transactional worker is too long with a two-digit index.
        [agent] if agent.name.len() > NAME_BYTES_MAX => agent.name.replace("transactional", "transact"),
        [agent] => agent.name.clone(),
        _ if stages.iter().filter(|stage| **stage == stages[index]).count() == 1 => stages[index].to_owned(),
        _ => format!("{}-{}", stages[index], stages[..index].iter().filter(|stage| **stage == stages[index]).count()),
    };
    groups.iter().enumerate().map(name).collect()
}

fn explicit(config: &Config, machine: &Machine, agents: Vec<AgentPlan>) -> Result<Vec<RunnerPlan>, PlanError> {
    let wanted = &config.layout.runners;
    let pinned: Vec<u32> = wanted.iter().filter_map(|runner| runner.cpu).collect();
    let runner = |runner: &eventstream_config::Runner| {
        let on_its_core = |cpu| pinned.iter().filter(|other| machine.share_core(**other, cpu)).count();
        let alone = runner.cpu.is_some_and(|cpu| on_its_core(cpu) == 1)
            && has_spare_cpu(machine, &pinned)
            && machine.allowed().len() > 2;
        let idle_wanted = if runner.idle == Idle::Auto { config.layout.idle } else { runner.idle };
        RunnerPlan { name: runner.name.clone(), cpu: runner.cpu, idle: idle(idle_wanted, alone), agents: Vec::new() }
    };
    let mut runners: Vec<RunnerPlan> = wanted.iter().map(runner).collect();
    for agent in agents {
        let Some(index) = config.layout.runner_of(&agent.name) else {
            let message = format!(
                "agent {} is not assigned to a runner; add it to one, or add `*` to match the remaining agents",
                agent.name
            );
            return Err(PlanError::new(config, "layout.runners", message));
        };
        runners[index].agents.push(agent);
    }
    // A runner is empty if its agents belong to NIC queues without an AF_XDP socket.
    runners.retain(|runner| !runner.agents.is_empty());
    Ok(runners)
}

/// Returns the control plane CPU for the log writer. It reads what the workers write, so it is best on their node.
pub(super) fn log_cpu(
    config: &Config,
    machine: &Machine,
    nic: &Nic,
    runners: &[RunnerPlan],
    control: &[u32],
) -> Option<u32> {
    let node_of = |cpu| machine.cpu(cpu)?.node;
    let data_node = runners.first().and_then(|runner| node_of(runner.cpu?));
    let rank = |cpu| (machine.distance(data_node, node_of(cpu)), nic.interrupts_core(config, machine, cpu));
    let best = control.iter().copied().min_by_key(|cpu| near_nic::applies(config, nic).then(|| rank(*cpu)));
    machine.disk_cpu.filter(|cpu| control.contains(cpu)).or(best)
}

/// Returns the CPUs for the control plane.
///
/// Uses the first of these sets that is not empty: CPUs on idle cores, CPUs without a data thread, CPUs without a
/// spinning thread, and all usable CPUs.
pub(super) fn control_cpus(config: &Config, machine: &Machine, runners: &[RunnerPlan]) -> Vec<u32> {
    let usable = machine.usable();
    let pinned: Vec<u32> =
        runners.iter().filter_map(|runner| runner.cpu).chain(config.layout.napi_cpus.clone()).collect();
    let spinning: Vec<u32> =
        runners.iter().filter(|runner| runner.idle == IdleStrategy::BusySpin).filter_map(|runner| runner.cpu).collect();
    let choices: [&dyn Fn(u32) -> bool; 3] =
        [&|cpu| !pinned.iter().any(|other| machine.share_core(cpu, *other)), &|cpu| !pinned.contains(&cpu), &|cpu| {
            !spinning.contains(&cpu)
        }];
    let mut found = choices.iter().map(|free| usable.iter().copied().filter(|cpu| free(*cpu)).collect::<Vec<u32>>());
    found.find(|cpus| !cpus.is_empty()).unwrap_or(usable)
}
