//! Chooses the cores for the data threads.
//!
//! The data path stays on the interface's NUMA node, because it reads the packets in place. One core is always left for
//! the log and the kernel: the one that handles the disk's interrupts, or else the first.

use std::cmp::Reverse;

use eventstream_config::Config;

use super::{Cpu, Machine, Nic};

/// One core in this many is kept for the log, compression, searches and TLS.
const CORES_PER_CONTROL_CORE: usize = 4;
/// A node with fewer cores gives all of them to the data path, if the log writer can run on another node.
const NODE_WITH_LOG_CORES_MIN: usize = 6;

/// The cores that data threads may use.
#[derive(Clone)]
pub(super) struct Cores {
    /// One CPU of each core, best first, or the CPUs that the operator listed.
    pub cpus: Vec<u32>,
    /// Number of these that the engine uses by its own choice. The others are for threads that the operator adds.
    pub preferred_count: usize,
}

impl Cores {
    pub fn choose(config: &Config, machine: &Machine, nic: &Nic, node: Option<u32>) -> Self {
        let mut cores = machine.usable_cores();
        if cores.len() < 2 || !config.layout.cpus.is_empty() {
            let preferred_count = config.layout.cpus.len().max(1);
            return Self { cpus: hardware_threads(config, machine, node), preferred_count };
        }
        let budget = cores.len() - (cores.len() / CORES_PER_CONTROL_CORE).max(1);
        let is_disks = |core: &mut &Cpu| machine.disk_cpu.is_some_and(|disk| machine.share_core(core.number, disk));
        let has_log_core = cores.extract_if(.., is_disks).count() > 0;
        // A cpuset may leave a single core on the interface's node. Several remote cores are then the better choice.
        let size = |cores: &[&Cpu], node| cores.iter().filter(|core| core.node == node).count();
        let rank = |core: &&&Cpu| {
            let size = size(&cores, core.node);
            (machine.lacks_memory(core.number), size < 2, machine.distance(node, core.node), Reverse(size))
        };
        let home = cores.iter().min_by_key(rank).and_then(|core| core.node);
        cores.sort_by_key(|core| machine.distance(home, core.node));
        if !has_log_core {
            let is_log_at_home = size(&cores, home) >= NODE_WITH_LOG_CORES_MIN.min(cores.len());
            cores.remove(if is_log_at_home { 0 } else { cores.len() - 1 });
        }
        cores.sort_by_cached_key(|core| {
            (machine.distance(home, core.node), nic.interrupts_core(config, machine, core.number))
        });
        let near_count = if nic.queues.is_empty() && node.is_none() { cores.len() } else { size(&cores, home) };
        Self { cpus: cores.iter().map(|core| core.number).collect(), preferred_count: near_count.min(budget) }
    }

    /// Narrows the preferred cores to those of one L3 cache, with `wanted` cores if there is such a cache.
    pub fn keep_together(&mut self, machine: &Machine, wanted: usize) {
        let preferred = &mut self.cpus[..self.preferred_count];
        let size = |cpu: &u32| preferred.iter().filter(|other| machine.are_close(*cpu, **other)).count();
        let Some(first) = preferred.iter().copied().min_by_key(|cpu| Reverse(size(cpu).min(wanted))) else { return };
        self.preferred_count = size(&first);
        preferred.sort_by_cached_key(|cpu| !machine.are_close(first, *cpu));
    }
}

/// Returns the listed CPUs, or else all but those of one core. The first hardware thread of each core comes before any
/// sibling, starting with the cores nearest to `node`. Ties follow hwloc's order, in which neighbors share caches.
pub(super) fn hardware_threads(config: &Config, machine: &Machine, node: Option<u32>) -> Vec<u32> {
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
