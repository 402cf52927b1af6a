//! The machine's topology: CPUs, cores, NUMA nodes and their distances.
//!
//! These types are plain data, so a plan can be derived for any machine.

use serde::Serialize;

/// A hardware thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Cpu {
    /// The CPU number assigned by the operating system.
    pub number: u32,
    pub package: u32,
    /// Index of the physical core. Sibling hardware threads have the same value.
    pub core: u32,
    /// Index among the hardware threads of its core, starting at 0.
    pub thread: u32,
    pub node: Option<u32>,
    /// Whether the CPU is in the process's control group, so that a thread can be pinned to it.
    pub is_allowed: bool,
    /// Whether unpinned threads can run on this CPU. False if the CPU was isolated at boot or excluded by taskset. Such
    /// a CPU is only used if the configuration lists it.
    pub is_usable: bool,
}

/// A NUMA node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Node {
    pub number: u32,
    /// Amount of this node's memory that the process may use, in bytes. 0 if it may use none.
    pub memory_bytes: u64,
    pub cpus: Vec<u32>,
    /// Distance to each node, in the order of [`Machine::nodes`]. A node's distance to itself is 10. Empty if the
    /// firmware does not report distances.
    pub distances: Vec<u64>,
}

/// A cache and the CPUs that share it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Cache {
    pub name: String,
    pub bytes: u64,
    pub cpus: Vec<u32>,
}

/// The host's topology, read once at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Machine {
    /// False for a machine described by HWLOC_SYNTHETIC or HWLOC_XMLFILE.
    pub is_this_system: bool,
    /// The CPUs in hwloc's order, in which adjacent entries share the most caches.
    pub cpus: Vec<Cpu>,
    /// The NUMA nodes, in ascending order.
    pub nodes: Vec<Node>,
    pub caches: Vec<Cache>,
    /// The CPU that handles interrupts for the data directory's disk, if it is always the same CPU.
    pub disk_cpu: Option<u32>,
}

/// Distance between different nodes when the firmware does not report one. Linux uses the same default.
const REMOTE_DISTANCE: u64 = 20;
const LOCAL_DISTANCE: u64 = 10;

impl Machine {
    /// Creates a machine from CPU numbers alone. Each CPU is a separate core, and there are no NUMA nodes.
    pub fn flat(cpus: impl IntoIterator<Item = u32>) -> Self {
        let cpu =
            |number| Cpu { number, package: 0, core: number, thread: 0, node: None, is_allowed: true, is_usable: true };
        Self { is_this_system: true, cpus: cpus.into_iter().map(cpu).collect(), ..Self::default() }
    }

    pub fn cpu(&self, number: u32) -> Option<&Cpu> {
        self.cpus.iter().find(|cpu| cpu.number == number)
    }

    pub fn node(&self, number: u32) -> Option<&Node> {
        self.nodes.iter().find(|node| node.number == number)
    }

    /// Returns the CPUs that the plan may choose automatically, in ascending order.
    pub fn usable(&self) -> Vec<u32> {
        self.numbers(|cpu| cpu.is_usable)
    }

    /// Returns the first usable CPU of each core, in hwloc's order.
    pub(super) fn usable_cores(&self) -> Vec<&Cpu> {
        let mut cores: Vec<&Cpu> = self.cpus.iter().filter(|cpu| cpu.is_usable).collect();
        cores.dedup_by_key(|cpu| cpu.core);
        cores
    }

    /// Returns the CPUs that the configuration may list, in ascending order.
    pub fn allowed(&self) -> Vec<u32> {
        self.numbers(|cpu| cpu.is_allowed)
    }

    fn numbers(&self, wanted: impl Fn(&Cpu) -> bool) -> Vec<u32> {
        let mut numbers: Vec<u32> = self.cpus.iter().filter(|cpu| wanted(cpu)).map(|cpu| cpu.number).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Whether two CPUs share a core. True for a CPU and itself.
    pub fn share_core(&self, one: u32, other: u32) -> bool {
        one == other || self.cpu(one).zip(self.cpu(other)).is_some_and(|(one, other)| one.core == other.core)
    }

    /// Whether two CPUs share a NUMA node and, if they have one, an L3 cache.
    pub(super) fn are_close(&self, one: u32, other: u32) -> bool {
        let separates = |cache: &Cache| cache.name == "L3" && cache.cpus.contains(&one) != cache.cpus.contains(&other);
        self.cpu(one).map(|cpu| cpu.node) == self.cpu(other).map(|cpu| cpu.node) && !self.caches.iter().any(separates)
    }

    pub fn distance(&self, from: Option<u32>, to: Option<u32>) -> u64 {
        let (Some(from), Some(to)) = (from, to) else { return LOCAL_DISTANCE };
        let place = self.nodes.iter().position(|node| node.number == to);
        let known = self.node(from).zip(place).and_then(|(node, place)| node.distances.get(place));
        known.copied().unwrap_or(if from == to { LOCAL_DISTANCE } else { REMOTE_DISTANCE })
    }

    /// Returns `node` if it has memory, or else the nearest node that does.
    pub(crate) fn memory_near(&self, node: u32) -> Option<u32> {
        let with_memory = self.nodes.iter().filter(|node| node.memory_bytes > 0).map(|node| node.number);
        with_memory.min_by_key(|candidate| (*candidate != node, self.distance(Some(node), Some(*candidate))))
    }

    /// Whether the CPU's node is known to have no memory for this process.
    pub(crate) fn lacks_memory(&self, cpu: u32) -> bool {
        let node = self.cpu(cpu).and_then(|cpu| self.node(cpu.node?));
        // If no node reports any memory, treat the sizes as unknown.
        node.is_some_and(|node| node.memory_bytes == 0 && self.memory_near(node.number).is_some())
    }
}
