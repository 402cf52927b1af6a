//! Turns the groups of agents into named threads on CPUs, and gives the remaining CPUs to the control plane.

use eventstream_config::{Config, Idle, LayoutMode};
use eventstream_core::runtime::IdleStrategy;

use super::agents::{AgentPlan, Role, agents};
use super::cores::{Cores, hardware_threads};
use super::plan::{PlanError, RunnerPlan, spinning};
use super::{Machine, Nic, grouping};

/// The kernel's limit on the length of a thread name, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 15;

pub(super) fn runners(
    config: &Config,
    machine: &Machine,
    nic: &Nic,
    node: Option<u32>,
    mut cores: Cores,
    shards: usize,
) -> Result<Vec<RunnerPlan>, PlanError> {
    let agents = agents(config, &nic.queues, shards);
    let groups = match config.layout.mode {
        LayoutMode::Explicit => return explicit(config, machine, agents),
        LayoutMode::Dedicated => return dedicated(config, machine, node, agents),
        _ if shards > 0 => grouping::shards(config, nic, agents, shards),
        LayoutMode::Shared if config.layout.cpus.is_empty() => vec![agents],
        _ => grouping::stages(config, machine, nic, &mut cores, agents),
    };
    // These modes run on untuned machines, so they never occupy whole cores by busy-spinning.
    let mut runners = pinned(groups, cores.cpus, idle(config.layout.idle, false));
    for runner in runners.iter_mut().take(shards).filter(|runner| !runner.has_source()) {
        (runner.cpu, runner.idle) = (None, IdleStrategy::Backoff);
    }
    Ok(runners)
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

fn dedicated(
    config: &Config,
    machine: &Machine,
    node: Option<u32>,
    agents: Vec<AgentPlan>,
) -> Result<Vec<RunnerPlan>, PlanError> {
    let cpus = hardware_threads(config, machine, node);
    if cpus.len() < agents.len() {
        let message =
            format!("{} agents each need their own CPU, but only {} CPUs are available", agents.len(), cpus.len());
        return Err(PlanError::new(config, "layout.mode", message));
    }
    let idle = idle(config.layout.idle, has_spare_cpu(machine, &cpus));
    Ok(pinned(agents.into_iter().map(|agent| vec![agent]).collect(), cpus, idle))
}

/// Returns a runner for each group of agents, on the corresponding CPU.
fn pinned(groups: Vec<Vec<AgentPlan>>, cpus: Vec<u32>, idle: IdleStrategy) -> Vec<RunnerPlan> {
    let (names, mut cpus) = (thread_names(&groups), cpus.into_iter());
    groups.into_iter().zip(names).map(|(agents, name)| RunnerPlan { name, cpu: cpus.next(), idle, agents }).collect()
}

/// Returns whether the process may use any CPU that is not in `cpus`.
fn has_spare_cpu(machine: &Machine, cpus: &[u32]) -> bool {
    machine.allowed().iter().any(|cpu| !cpus.contains(cpu))
}

/// Names each thread after its agent or its stages, adding a number if several threads would have the same name.
fn thread_names(groups: &[Vec<AgentPlan>]) -> Vec<String> {
    let dispatchers = groups.iter().flatten().filter(|agent| agent.role == Role::Dispatcher).count();
    let stage = |agents: &[AgentPlan]| {
        let has = |wanted: fn(Role) -> bool| agents.iter().any(|agent| wanted(agent.role));
        let workers = has(|role| matches!(role, Role::Worker(_)));
        match (has(Role::is_ingest), has(|role| role == Role::Dispatcher), workers) {
            (true, false, false) => "ingest",
            (true, true, false) if dispatchers == 1 => "ingest-dispatch",
            (_, true, false) => "dispatch",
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

/// Returns the control plane CPU for the log writer. It reads what the workers write, so it is best near them.
pub(super) fn log_cpu(
    config: &Config,
    machine: &Machine,
    nic: &Nic,
    runners: &[RunnerPlan],
    control: &[u32],
) -> Option<u32> {
    let node_of = |cpu| machine.cpu(cpu)?.node;
    let data_cpu = runners.first().and_then(|runner| runner.cpu).filter(|_| config.layout.mode == LayoutMode::Auto);
    let rank = |data, cpu| {
        let is_interrupted = nic.interrupts_core(config, machine, cpu);
        (machine.distance(node_of(data), node_of(cpu)), is_interrupted, !machine.are_close(data, cpu))
    };
    let best = control.iter().copied().min_by_key(|cpu| data_cpu.map(|data| rank(data, *cpu)));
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
    let has_idle_core = |cpu| !pinned.iter().any(|other| machine.share_core(cpu, *other));
    let has_no_spinner = |cpu| spinning(runners).all(|runner| runner.cpu != Some(cpu));
    let choices: [&dyn Fn(u32) -> bool; 3] = [&has_idle_core, &|cpu| !pinned.contains(&cpu), &has_no_spinner];
    let mut found = choices.iter().map(|free| usable.iter().copied().filter(|cpu| free(*cpu)).collect::<Vec<u32>>());
    found.find(|cpus| !cpus.is_empty()).unwrap_or(usable)
}
