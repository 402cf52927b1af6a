//! Validates a layout. An unworkable layout is rejected with the offending configuration key, and an inefficient one
//! produces notes.

use eventstream_config::{Config, LayoutMode};

use super::place::NAME_BYTES_MAX;
use super::plan::{Plan, PlanError, RunnerPlan, spinning};
use super::{Machine, Nic, Role};

/// Checks that every configured CPU is available to the process, and that each data thread's CPU has local memory.
pub(super) fn configured_cpus(config: &Config, machine: &Machine) -> Result<(), PlanError> {
    let layout = &config.layout;
    let listed = |key: &'static str, cpus: &[u32]| -> Vec<(String, u32)> {
        cpus.iter().enumerate().map(|(index, cpu)| (format!("layout.{key}[{index}]"), *cpu)).collect()
    };
    let data = match layout.mode {
        // In explicit mode, `cpus` only restricts which CPUs the runners may use.
        LayoutMode::Explicit => {
            let pinned = layout.runners.iter().enumerate();
            pinned.filter_map(|(index, runner)| Some((format!("layout.runners[{index}].cpu"), runner.cpu?))).collect()
        }
        _ => listed("cpus", &layout.cpus),
    };
    for (key, cpu) in data.iter().chain(&listed("napi_cpus", &layout.napi_cpus)) {
        match machine.cpu(*cpu) {
            None => return Err(PlanError::new(config, key, format!("this machine has no CPU {cpu}"))),
            Some(known) if !known.is_allowed => {
                let allowed = ranges(&machine.allowed());
                let message = format!("CPU {cpu} is not in this process's control group, which allows {allowed}");
                return Err(PlanError::new(config, key, message));
            }
            Some(_) => {}
        }
    }
    let Some((key, cpu)) = data.iter().find(|(_, cpu)| machine.lacks_memory(*cpu)) else { return Ok(()) };
    let node = machine.cpu(*cpu).and_then(|cpu| cpu.node).unwrap_or_default();
    let message = format!("CPU {cpu} is on NUMA node {node}, which has no memory: choose a CPU on another node");
    Err(PlanError::new(config, key, message))
}

/// Returns the NUMA node for the UMEM. This is the configured node if set, or else the node with memory that is nearest
/// to the interface.
pub(super) fn memory_node(config: &Config, machine: &Machine, nic: &Nic) -> Result<Option<u32>, PlanError> {
    let refuse = |message| Err(PlanError::new(config, "layout.numa_node", message));
    let Some(named) = config.layout.numa_node else {
        // On a single-node machine, the interface must be on that node.
        let only = if let [node] = &machine.nodes[..] { Some(node.number) } else { None };
        return Ok(nic.node.or(only).and_then(|node| machine.memory_near(node)));
    };
    match machine.node(named) {
        None if machine.nodes.is_empty() => refuse("this machine reports no NUMA nodes".to_owned()),
        None => {
            let numbers: Vec<u32> = machine.nodes.iter().map(|node| node.number).collect();
            refuse(format!("this machine has no NUMA node {named}; available nodes: {}", ranges(&numbers)))
        }
        Some(node) if node.memory_bytes == 0 => {
            let nearest = machine.memory_near(named);
            let instead =
                nearest.map_or_else(String::new, |node| format!("; the nearest node with memory is node {node}"));
            refuse(format!("NUMA node {named} has no memory for the UMEM{instead}"))
        }
        Some(_) => Ok(Some(named)),
    }
}

/// Checks that no two threads starve each other, and that the kernel accepts their names.
pub(super) fn plan(plan: &Plan, config: &Config, machine: &Machine) -> Result<(), PlanError> {
    one_spinner_per_cpu(plan, config, machine)?;
    napi_can_run(plan, config)?;
    thread_names_are_valid(plan, config)
}

/// Returns the configuration key to report in errors about a runner's setting.
fn key_of(config: &Config, runner: &RunnerPlan, key: &str) -> String {
    let listed = config.layout.runners.iter().position(|listed| listed.name == runner.name);
    match listed {
        Some(index) if config.layout.mode == LayoutMode::Explicit => format!("layout.runners[{index}].{key}"),
        _ => "layout.idle".to_owned(),
    }
}

fn one_spinner_per_cpu(plan: &Plan, config: &Config, machine: &Machine) -> Result<(), PlanError> {
    let spinning = Vec::from_iter(spinning(&plan.runners));
    for (index, runner) in spinning.iter().enumerate() {
        let rival = spinning[..index].iter().find(|other| other.cpu == runner.cpu);
        if let (Some(cpu), Some(rival)) = (runner.cpu, rival) {
            let message =
                format!("{} and {} would both spin on CPU {cpu}: one would starve the other", rival.name, runner.name);
            return Err(PlanError::new(config, &key_of(config, runner, "cpu"), message));
        }
    }
    let allowed = machine.allowed();
    match spinning.last() {
        Some(last) if spinning.len() > allowed.len() => {
            let count = spinning.len();
            let message = format!("{count} threads would spin on {} CPUs: some would starve the others", allowed.len());
            Err(PlanError::new(config, &key_of(config, last, "idle"), message))
        }
        _ => Ok(()),
    }
}

/// Checks that no busy-spinning thread shares a CPU with a NAPI thread. The spinning thread would never yield, which
/// would prevent the kernel from polling the interface.
fn napi_can_run(plan: &Plan, config: &Config) -> Result<(), PlanError> {
    for (index, cpu) in config.layout.napi_cpus.iter().enumerate() {
        if let Some(runner) = spinning(&plan.runners).find(|runner| runner.cpu == Some(*cpu)) {
            let message = format!("{} spins on CPU {cpu} and would starve the NAPI threads there", runner.name);
            return Err(PlanError::new(config, &format!("layout.napi_cpus[{index}]"), message));
        }
    }
    Ok(())
}

fn thread_names_are_valid(plan: &Plan, config: &Config) -> Result<(), PlanError> {
    for (index, runner) in plan.runners.iter().enumerate() {
        if runner.name.len() > NAME_BYTES_MAX || plan.runners[..index].iter().any(|other| other.name == runner.name) {
            let message = format!("thread name {} is longer than 15 bytes or is not unique", runner.name);
            return Err(PlanError::new(config, &key_of(config, runner, "name"), message));
        }
    }
    Ok(())
}

/// Returns notes about parts of the layout that work but are inefficient.
pub(super) fn notes(plan: &Plan, config: &Config, machine: &Machine, nic: &Nic) -> Vec<String> {
    let mut notes = Vec::new();
    if let (Some(node), None) = (nic.node, config.layout.numa_node)
        && let Some(memory) = plan.nic_node.filter(|memory| *memory != node)
    {
        notes.push(format!("the interface's NUMA node {node} has no memory; its UMEM is on node {memory}"));
    }
    for (name, node) in &nic.remote {
        if let Some(memory) = plan.nic_node.filter(|memory| memory != node) {
            notes.push(format!("{name} is on NUMA node {node}, but all UMEMs and XDP agents are on node {memory}"));
        }
    }
    for runner in &plan.runners {
        let Some(cpu) = runner.cpu else { continue };
        let node = machine.cpu(cpu).and_then(|cpu| cpu.node);
        let reads_the_nic = runner.agents.iter().any(|agent| matches!(agent.role, Role::Xdp { .. }));
        if let (Some(node), Some(wanted)) = (node, plan.nic_node)
            && reads_the_nic
            && node != wanted
        {
            notes.push(format!(
                "{} on CPU {cpu} (NUMA node {node}) reads a UMEM on node {wanted}; remote memory access is slower",
                runner.name
            ));
        }
    }
    let spinning = Vec::from_iter(spinning(&plan.runners).filter_map(|runner| Some((&runner.name, runner.cpu?))));
    for (index, &(name, cpu)) in spinning.iter().enumerate() {
        let sibling = spinning[..index].iter().find(|(_, other)| *other != cpu && machine.share_core(*other, cpu));
        if let Some((other, other_cpu)) = sibling {
            notes.push(format!(
                "{other} on CPU {other_cpu} and {name} on CPU {cpu} spin on the same core, so each runs at half \
                 speed"
            ));
        }
    }
    for runner in plan.runners.iter().filter(|runner| runner.cpu.is_some() && runner.cpu == machine.disk_cpu) {
        let (name, cpu) = (&runner.name, runner.cpu.unwrap_or_default());
        notes.push(format!("{name} is on CPU {cpu}, which handles IRQs for the data disk"));
    }
    notes.extend(idle_shards(plan));
    notes.extend(shared_with_interrupts(plan, config, machine, nic));
    if !nic.queues.is_empty() && plan.nic_node.is_none() && machine.nodes.len() > 1 {
        notes.push("the interface's NUMA node is unknown; set layout.numa_node to keep the data path on it".to_owned());
    }
    let has_a_data_thread = |cpu: &u32| plan.runners.iter().any(|runner| runner.cpu == Some(*cpu));
    if plan.control_cpus.iter().all(has_a_data_thread) {
        let cpus = ranges(&plan.control_cpus);
        notes.push(format!("no CPU is free for the control plane; it shares CPU {cpus} with data threads"));
    }
    if !config.xdp.is_on() && !config.layout.napi_cpus.is_empty() {
        notes.push("layout.napi_cpus has no effect without xdp.interface".to_owned());
    }
    notes
}

/// Returns notes about configured shards that cannot make the engine faster.
fn idle_shards(plan: &Plan) -> impl Iterator<Item = String> {
    let unpinned = plan.runners[..plan.shards].iter().filter(|shard| shard.cpu.is_none());
    let causes = [(false, "no source; add NIC queues, udp.sockets or tcp.agents"), (true, "no CPU, and run unpinned")];
    causes.into_iter().filter_map(move |(has_source, cause)| {
        let count = unpinned.clone().filter(|shard| shard.has_source() == has_source).count();
        (count > 0).then(|| format!("{count} of the {} shards in layout.shards have {cause}", plan.shards))
    })
}

/// Returns a note if the NIC interrupts data threads, although its node has enough other cores.
fn shared_with_interrupts(plan: &Plan, config: &Config, machine: &Machine, nic: &Nic) -> Option<String> {
    let data_cpus = plan.runners.iter().filter_map(|runner| runner.cpu);
    let count = data_cpus.filter(|cpu| nic.interrupts_core(config, machine, *cpu)).count();
    let is_free = |cpu: &u32| {
        plan.control_cpus.contains(cpu)
            && machine.cpu(*cpu).is_some_and(|cpu| cpu.node == plan.nic_node)
            && plan.log_cpu.is_none_or(|log| !machine.share_core(*cpu, log))
    };
    // Receiving costs the kernel more than it costs the engine, so crowding it onto a few cores would be worse.
    let needed = nic.queues.len().min(plan.runners.len()).max(1);
    let has_cores = || machine.usable_cores().iter().filter(|core| is_free(&core.number)).count() >= needed;
    (count > 0 && config.layout.napi_cpus.is_empty() && has_cores()).then(|| {
        let free = ranges(&machine.usable().into_iter().filter(is_free).collect::<Vec<_>>());
        format!(
            "the NIC's interrupts may run on the cores of {count} data threads; move them to {free} with \
             /proc/irq/N/smp_affinity_list, or list those CPUs in layout.napi_cpus"
        )
    })
}

/// Parses a list such as `0-3,8`, ignoring invalid parts.
pub(super) fn parse_ranges(list: &str) -> Vec<u32> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<u32>().ok()?..=last.parse().ok()?)
    };
    list.split(',').filter_map(range).flatten().collect()
}

/// Formats numbers as a `taskset` list, such as `0-3,8`.
pub(super) fn ranges(numbers: &[u32]) -> String {
    let shown = numbers.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    Vec::from_iter(shown).join(",")
}
