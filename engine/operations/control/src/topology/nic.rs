//! Properties of the XDP network interface that affect the plan.

use std::collections::BTreeMap;

use eventstream_config::{Config, UmemHost, XdpMode, XdpQueues};
use eventstream_nic::{Assignment, Attach, Interface, NicError, host_memory_bytes, lockable_bytes, zero_copy_frames};

use super::check::parse_ranges;
use super::plan::PlanError;
use super::{Machine, Plan};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nic {
    /// The queue that each AF_XDP agent is named after.
    pub queues: Vec<u32>,
    /// Number of queues that each of these agents serves. An agent without an entry serves one.
    pub queue_counts: BTreeMap<u32, usize>,
    /// The interface's NUMA node, if known.
    pub node: Option<u32>,
    /// CPUs that may handle the interrupts of these queues. Empty if unknown.
    pub irq_cpus: Vec<u32>,
}

impl Nic {
    /// Queries the configured interface without opening any sockets. If the query fails, assumes one queue and also
    /// returns a note about that assumption.
    pub fn wanted(config: &Config) -> Result<(Self, Option<String>), PlanError> {
        let Some(name) = &config.xdp.interface else { return Ok((Self::default(), None)) };
        let (numbers, attach) = Self::selection(config);
        let assignment = match Assignment::of(name, numbers, attach) {
            Ok(assignment) => assignment,
            Err(error) => {
                let available = match (&error, numbers.and_then(|numbers| numbers.iter().max())) {
                    (NicError::Queue { queue_count, .. }, _) => *queue_count,
                    (_, Some(last)) if config.places.is_unattended => last + 1,
                    _ => 1,
                };
                let assumed = Self { queues: Plan::xdp_queues(config, available)?, ..Self::default() };
                return Ok((assumed, Some(format!("cannot query {error}; assuming one queue"))));
            }
        };
        let queue_counts = BTreeMap::from_iter(assignment.agents.iter().map(|queues| (queues[0].number, queues.len())));
        let is_selected = |queue| numbers.is_none_or(|numbers| numbers.contains(&queue));
        let interrupts = assignment.devices.iter().flat_map(Interface::interrupts);
        // Use the configured affinity. The kernel chooses the effective CPU again when attaching XDP resets the NIC,
        // so `topology` would disagree with the running engine.
        let ours = interrupts.filter(|interrupt| interrupt.queue.is_some_and(is_selected));
        let mut irq_cpus: Vec<u32> = ours.flat_map(|interrupt| parse_ranges(&interrupt.allowed)).collect();
        irq_cpus.sort_unstable();
        irq_cpus.dedup();
        let queues = queue_counts.keys().copied().collect();
        Ok((Self { queues, queue_counts, node: assignment.numa_node(), irq_cpus }, None))
    }

    /// Returns the settings that select the devices and queues of an [`Assignment`].
    pub fn selection(config: &Config) -> (Option<&[u32]>, Attach) {
        let attach = match config.xdp.mode {
            XdpMode::Auto => Attach::Auto,
            XdpMode::Native => Attach::Native,
            XdpMode::Generic => Attach::Generic,
        };
        (if let XdpQueues::These(numbers) = &config.xdp.queues { Some(numbers) } else { None }, attach)
    }

    pub(super) fn queue_count_of(&self, agent: u32) -> usize {
        self.queue_counts.get(&agent).copied().unwrap_or(1)
    }

    pub(super) fn queue_count(&self) -> usize {
        self.queues.iter().map(|agent| self.queue_count_of(*agent)).sum()
    }

    /// Returns whether the kernel may poll the queues on the core of `cpu`.
    pub(super) fn interrupts_core(&self, config: &Config, machine: &Machine, cpu: u32) -> bool {
        let polling = if config.layout.napi_cpus.is_empty() { &self.irq_cpus } else { &config.layout.napi_cpus };
        let core = machine.cpu(cpu).map(|cpu| cpu.core);
        machine.cpus.iter().any(|sibling| Some(sibling.core) == core && polling.contains(&sibling.number))
    }

    /// Chooses `xdp.frames` and `xdp.rx_ring` for these queues, where they are `auto`.
    pub fn size_umems(&self, config: &mut Config) {
        self.umem_host(config).into_iter().for_each(|host| config.choose_umem_sizes(host));
    }

    /// Returns the properties on which the automatic sizes depend, if XDP is configured.
    pub fn umem_host(&self, config: &Config) -> Option<UmemHost> {
        let name = config.xdp.interface.as_ref()?;
        let devices = Assignment::of(name, None, Self::selection(config).1).map_or(Vec::new(), |found| found.devices);
        Some(UmemHost {
            queue_count: self.queue_count(),
            zero_copy_frames: devices.iter().map(Interface::hardware_ring).max().map_or(0, zero_copy_frames),
            zero_copy_frame_bytes: devices.iter().filter_map(Interface::zero_copy_frame_bytes).max().unwrap_or(0),
            lockable_bytes: lockable_bytes(),
            memory_bytes: Some(host_memory_bytes()),
        })
    }
}
