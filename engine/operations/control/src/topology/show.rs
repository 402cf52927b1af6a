//! Formats a plan and a machine as text or JSON.

use std::collections::BTreeSet;
use std::fmt;

use eventstream_core::runtime::IdleStrategy;
use eventstream_nic::{Interface, Interrupt};
use serde::{Serialize, Serializer};

use super::agents::{DEAD_LETTER, LOG};
use super::check::ranges;
use super::{AgentPlan, Bottleneck, Machine, Plan, RunnerPlan};

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "runners")?;
        for runner in &self.runners {
            writeln!(f, "  {runner}")?;
        }
        if self.links.iter().any(|link| link.to == LOG) {
            let cpu = self.log_cpu.map_or("any cpu".into(), |cpu| format!("cpu {cpu}"));
            writeln!(f, "  {:<16} {cpu:<8} {:<9} {DEAD_LETTER} log", LOG, IdleStrategy::Backoff.as_str())?;
        }
        writeln!(f, "  {:<16} cpu {:<4} everything else", "control", ranges(&self.control_cpus))?;
        if self.interfaces.len() > 1 {
            writeln!(f, "XDP agents")?;
            for interface in &self.interfaces {
                writeln!(f, "  {:<16} {}", interface.name, interface.agents.join(" "))?;
            }
        }
        writeln!(f, "links")?;
        for link in &self.links {
            writeln!(f, "  {:<16} -> {:<16} {} {:>6}  {}", link.from, link.to, link.kind, link.depth, link.overload)?;
        }
        writeln!(f, "frame pools")?;
        for pool in &self.pools {
            let node = pool.node.map_or_else(|| "any node".to_owned(), |node| format!("node {node}"));
            let (owner, slots, slot_bytes) = (&pool.owner, pool.slots, pool.slot_bytes);
            let kibibytes = slots * slot_bytes / 1024;
            writeln!(f, "  {owner:<32} {slots:>6} slots of {slot_bytes:>7} bytes = {kibibytes:>6} KiB  {node}")?;
        }
        let Bottleneck { stage, load, advice } = &self.bottleneck;
        writeln!(f, "limiting stage: {stage}, estimated for {load}\n  {advice}")?;
        for note in &self.notes {
            writeln!(f, "note: {note}")?;
        }
        write!(f, "memory {} MiB in total", self.memory_bytes().div_ceil(1 << 20))
    }
}

impl fmt::Display for RunnerPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpu = self.cpu.map_or("any cpu".into(), |cpu| format!("cpu {cpu}"));
        let agents: Vec<&str> = self.agents.iter().map(|agent| agent.name.as_str()).collect();
        write!(f, "{:<16} {cpu:<8} {:<9} {}", self.name, self.idle.as_str(), agents.join(" "))
    }
}

pub(super) fn idle_name<S: Serializer>(idle: &IdleStrategy, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(idle.as_str())
}

pub(super) fn agent_names<S: Serializer>(agents: &[AgentPlan], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(agents.iter().map(|agent| &agent.name))
}

/// An interface, its NUMA node and its interrupts.
#[derive(Clone, Debug, Serialize)]
pub struct DescribedNic {
    pub name: String,
    pub driver: String,
    pub queue_count: u32,
    pub node: Option<u32>,
    pub interrupts: Vec<Interrupt>,
}

/// A machine, and the layout that a configuration produces on it.
#[derive(Clone, Debug, Serialize)]
pub struct Described {
    pub machine: Machine,
    pub interfaces: Vec<DescribedNic>,
    pub plan: Option<Plan>,
    /// The reason that planning failed, if it did.
    pub refused: Option<String>,
}

impl Described {
    /// Creates the description. The host's interfaces are included unless the topology is synthetic.
    pub fn new(machine: Machine, plan: Result<Plan, String>) -> Self {
        let names = if machine.is_this_system { Interface::names().unwrap_or_default() } else { Vec::new() };
        let described = names.iter().filter_map(|name| Interface::named(name).ok()).map(|interface| DescribedNic {
            interrupts: interface.interrupts(),
            name: interface.name,
            driver: interface.driver,
            queue_count: interface.queue_count,
            node: interface.numa_node,
        });
        let interfaces = described.filter(|interface| interface.name != "lo").collect();
        Self { machine, interfaces, refused: plan.as_ref().err().cloned(), plan: plan.ok() }
    }
}

impl fmt::Display for Described {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.machine)?;
        writeln!(f, "interfaces")?;
        for interface in &self.interfaces {
            let node = interface.node.map_or_else(|| "no node known".to_owned(), |node| format!("node {node}"));
            let driver = if interface.driver.is_empty() { "-" } else { &interface.driver };
            writeln!(f, "  {:<16} {driver:<12} {} queues  {node}", interface.name, interface.queue_count)?;
            for interrupt in &interface.interrupts {
                let queue = interrupt.queue.map_or_else(String::new, |queue| format!("queue {queue}"));
                let Interrupt { number, name, allowed, effective, .. } = interrupt;
                writeln!(f, "    interrupt {number:<4} {name:<24} {queue:<9} cpu {effective} of {allowed}")?;
            }
        }
        match (&self.plan, &self.refused) {
            (Some(plan), _) => write!(f, "{plan}"),
            (None, reason) => write!(f, "no layout: {}", reason.as_deref().unwrap_or_default()),
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_this_system { "machine" } else { "machine (from a description, not this host)" };
        let packages = BTreeSet::from_iter(self.cpus.iter().map(|cpu| cpu.package));
        let cores = BTreeSet::from_iter(self.cpus.iter().map(|cpu| cpu.core));
        let counts = [(packages.len(), "package"), (self.nodes.len(), "node"), (cores.len(), "core")];
        let counts =
            counts.map(|(count, what)| format!("{count} {what}{}", if count == 1 { "" } else { "s" })).join(", ");
        let (cpus, usable) = (self.cpus.len(), ranges(&self.usable()));
        writeln!(f, "{kind}: {counts}, {cpus} CPUs, of which {usable} are used by default")?;
        for package in packages {
            let on = |core: u32| self.cpus.iter().filter(move |cpu| cpu.core == core && cpu.package == package);
            let siblings = |core: &u32| on(*core).map(|cpu| cpu.number.to_string()).collect::<Vec<String>>().join("+");
            let cores: Vec<String> = cores.iter().map(siblings).filter(|core| !core.is_empty()).collect();
            writeln!(f, "  package {package}: cores {}", cores.join(" "))?;
        }
        if let Some(cpu) = self.disk_cpu {
            writeln!(f, "  IRQs for the data disk are handled on CPU {cpu}")?;
        }
        for node in &self.nodes {
            let memory = if node.memory_bytes == 0 { "no memory".to_owned() } else { size(node.memory_bytes) };
            let distances: Vec<String> = node.distances.iter().map(u64::to_string).collect();
            let far = if distances.is_empty() { String::new() } else { format!("  distances {}", distances.join(" ")) };
            writeln!(f, "  node {}: {memory}, cpus {}{far}", node.number, ranges(&node.cpus))?;
        }
        for (name, bytes) in BTreeSet::from_iter(self.caches.iter().map(|cache| (cache.name.as_str(), cache.bytes))) {
            let shared = self.caches.iter().filter(|cache| cache.name == name && cache.bytes == bytes);
            let shared: Vec<String> = shared.map(|cache| ranges(&cache.cpus)).collect();
            writeln!(f, "  {name}: {} for cpus {}", size(bytes), shared.join(" | "))?;
        }
        Ok(())
    }
}

/// Formats a size in the largest unit that gives a value of at least 1.
pub fn size(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return format!("{bytes} bytes");
    };
    let tenths = (bytes * 10) >> shift;
    format!("{} {unit}", tenths as f64 / 10.0)
}
