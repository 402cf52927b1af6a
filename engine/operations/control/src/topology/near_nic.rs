//! Chooses the cores of the `auto` layout when there are NIC queues.
//!
//! Drivers create about one queue per CPU, so the number of queues does not reflect the load. The queues share as many
//! threads as the later stages can keep up with. The data path stays on one NUMA node, because every stage reads the
//! packets in place.

use std::cmp::Reverse;

use eventstream_config::{Config, LayoutMode};

use super::agents::{AgentPlan, Role};
use super::bottleneck::{DISPATCH_NS, XDP_NS};
use super::{Cpu, Machine, Nic};

/// One core in this many is kept for the log, compression, searches and TLS.
const CORES_PER_CONTROL_CORE: usize = 4;
/// A node with fewer cores gives all of them to the data path, if the log writer can run on another node.
const NODE_WITH_LOG_CORES_MIN: usize = 6;
/// If a node has no more cores than this, decoders and added dispatchers also use the other nodes of its package.
const SMALL_NODE_CORES: usize = 8;
/// Twice the number that saturates a dispatcher, because flows are uneven and interrupts may share the cores.
const XDP_THREADS_PER_DISPATCHER: usize = (2 * XDP_NS).div_ceil(DISPATCH_NS) as usize;
/// Number of queues per thread while there are spare cores. A thread polls all of its queues in every round.
const QUEUES_PER_THREAD: usize = 8;

/// Returns whether this module chooses the cores.
pub(super) fn applies(config: &Config, nic: &Nic) -> bool {
    config.layout.mode == LayoutMode::Auto && config.layout.cpus.is_empty() && !nic.queues.is_empty()
}

/// The threads of the data path.
pub(super) struct DataThreads {
    /// The CPU of each thread, in data path order.
    pub cpus: Vec<u32>,
    /// Number of threads that only read NIC queues. Zero if there are too few cores to separate them from the sockets.
    pub xdp_count: usize,
    /// Number of threads, at the end of `cpus`, that are on other nodes and only run workers.
    pub far_count: usize,
}

pub(super) fn data_threads(
    config: &Config,
    machine: &Machine,
    nic: &Nic,
    node: Option<u32>,
    agents: &[AgentPlan],
) -> DataThreads {
    let cores = machine.usable_cores();
    if cores.len() < 2 {
        let cpu = machine.usable().into_iter().max_by_key(|cpu| Some(*cpu) != machine.disk_cpu);
        return DataThreads { cpus: cpu.into_iter().collect(), xdp_count: 0, far_count: 0 };
    }
    let budget = cores.len() - (cores.len() / CORES_PER_CONTROL_CORE).max(1);
    let (mut near, far) = candidates(config, machine, cores, node);
    let near_budget = near.len().min(budget);
    let other_count = agents.len() - nic.queues.len();
    let available = if near_budget < 4 { 0 } else { near_budget.saturating_sub(other_count).max(near_budget / 2) };
    let xdp_count = available.min(useful_xdp_threads(config, nic.queues.len(), near_budget));

    let is_interrupted = |cpu: &u32| nic.interrupts_core(config, machine, *cpu);
    near.sort_by_key(is_interrupted);
    let wanted = if xdp_count == 0 { agents.len() } else { xdp_count + other_count };
    near.truncate(near_budget.min(wanted));
    // All events pass through the later stages, so those get the cores without interrupts.
    near.sort_by_key(|cpu| !is_interrupted(cpu));
    // Workers are added for slow handlers, which gain more from a core than they lose to remote memory.
    let added_workers = agents.iter().filter(|agent| matches!(agent.role, Role::Worker(_)) && agent.index > 0).count();
    let far_count = added_workers.min(budget.min(wanted) - near.len()).min(far.len());
    near.extend(far.into_iter().take(far_count));
    DataThreads { cpus: near, xdp_count, far_count }
}

/// Decoders run on the threads that read the queues, and cost far more than the later stages.
fn has_decoders(config: &Config) -> bool {
    config.inputs.iter().any(|input| input.udp_port.is_some() && input.decoding.is_some())
}

fn useful_xdp_threads(config: &Config, queue_count: usize, core_count: usize) -> usize {
    if has_decoders(config) {
        return queue_count;
    }
    let for_polling = queue_count.div_ceil(QUEUES_PER_THREAD).min(core_count / 2);
    (config.dispatchers as usize * XDP_THREADS_PER_DISPATCHER).max(for_polling).min(queue_count)
}

/// Returns one CPU of each core that a data thread may use: those on the data path's node, and the others by distance.
fn candidates(config: &Config, machine: &Machine, mut cores: Vec<&Cpu>, node: Option<u32>) -> (Vec<u32>, Vec<u32>) {
    let of_disk = machine.disk_cpu.and_then(|disk| cores.iter().position(|core| machine.share_core(core.number, disk)));
    if let Some(index) = of_disk {
        cores.remove(index);
    }
    // A cpuset may leave a single core on the interface's node. Several remote cores are then the better choice.
    let rank = |core: &&&Cpu| {
        let size = cores.iter().filter(|other| other.node == core.node).count();
        (machine.lacks_memory(core.number), size < 2, machine.distance(node, core.node), Reverse(size))
    };
    let home = cores.iter().min_by_key(rank).and_then(|core| core.node);
    cores.sort_by_key(|core| machine.distance(home, core.node));
    let at_home: Vec<_> = cores.iter().filter(|core| core.node == home).collect();
    let is_too_small = at_home.len() <= SMALL_NODE_CORES && (has_decoders(config) || config.dispatchers > 1);
    let package = at_home.first().filter(|_| is_too_small).map(|core| core.package);
    let is_near = move |core: &Cpu| core.node == home || Some(core.package) == package;
    let numbers = |wanted| cores.iter().filter(move |core| is_near(core) == wanted).map(|core| core.number);
    let (mut near, far): (Vec<u32>, Vec<u32>) = (numbers(true).collect(), numbers(false).collect());
    if of_disk.is_none() && (far.is_empty() || near.len() >= NODE_WITH_LOG_CORES_MIN) {
        near.remove(0);
    }
    (near, far)
}
