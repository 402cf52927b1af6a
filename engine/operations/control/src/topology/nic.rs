//! Properties of the XDP network interfaces that affect the plan.

use std::collections::BTreeMap;

use eventstream_config::{Config, UmemHost, Xdp, XdpMode, XdpQueues, XdpRequire};
use eventstream_nic::{
    Assignment, Attach, Facts, Interface, NicError, Require, XdpOptions, check_distinct, host_memory_bytes,
    lockable_bytes, zero_copy_frames,
};

use super::check::parse_ranges;
use super::plan::PlanError;
use super::{Machine, Plan};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nic {
    /// The number of each AF_XDP agent: its first queue, plus the [offset](Xdp::AGENT_NUMBERS) of its interface.
    pub queues: Vec<u32>,
    /// Number of queues that each of these agents serves. An agent without an entry serves one.
    pub queue_counts: BTreeMap<u32, usize>,
    /// The NUMA node of the first interface whose node is known.
    pub node: Option<u32>,
    /// The interfaces that are on another node, each with that node.
    pub remote: Vec<(String, u32)>,
    /// CPUs that may handle the interrupts of these queues. Empty if unknown.
    pub irq_cpus: Vec<u32>,
}

impl Nic {
    /// Queries the configured interfaces without opening any sockets. If a query fails, assumes one queue and also
    /// returns a note about that assumption.
    pub fn wanted(config: &Config) -> Result<(Self, Vec<String>), PlanError> {
        check_distinct(&config.xdp.interface).map_err(|error| PlanError::new(config, "xdp.interface", error))?;
        let mut nic = Self::default();
        let mut notes = Vec::new();
        for (name, first_agent) in config.xdp.numbered_interfaces() {
            match Self::assignment(config, name) {
                Ok(assignment) => nic.add(config, &assignment, first_agent),
                Err(error) => {
                    let queues = assumed_queues(config, name, &error)?.into_iter();
                    nic.queues
                        .extend(queues.filter(|queue| *queue < Xdp::AGENT_NUMBERS).map(|queue| first_agent + queue));
                    notes.push(format!("cannot query {error}; assuming one queue"));
                }
            }
        }
        nic.irq_cpus.sort_unstable();
        nic.irq_cpus.dedup();
        Ok((nic, notes))
    }

    fn add(&mut self, config: &Config, assignment: &Assignment, first_agent: u32) {
        let agents = assignment.agents.iter().map(|queues| (first_agent + queues[0].number, queues.len()));
        let queue_counts = BTreeMap::from_iter(agents);
        self.queues.extend(queue_counts.keys());
        self.queue_counts.extend(queue_counts);
        self.node = self.node.or(assignment.numa_node());
        let remote_node = assignment.numa_node().filter(|node| Some(*node) != self.node);
        self.remote.extend(remote_node.map(|node| (assignment.interface.name.clone(), node)));
        let is_selected = |queue| Self::selection(config).0.is_none_or(|numbers| numbers.contains(&queue));
        let interrupts = assignment.devices.iter().flat_map(Interface::interrupts);
        // Use the configured affinity. The kernel chooses the effective CPU again when attaching XDP resets the NIC,
        // so `topology` would disagree with the running engine.
        let ours = interrupts.filter(|interrupt| interrupt.queue.is_some_and(is_selected));
        self.irq_cpus.extend(ours.flat_map(|interrupt| parse_ranges(&interrupt.allowed)));
    }

    /// Returns the devices and the selected queues of one of the configured interfaces.
    pub fn assignment(config: &Config, name: &str) -> Result<Assignment, NicError> {
        let (numbers, attach) = Self::selection(config);
        Assignment::of(name, numbers, attach, config.xdp.interface.len())
    }

    /// Returns the devices of one of the configured interfaces, or none if it cannot be queried.
    pub fn devices(config: &Config, name: &str) -> Vec<Interface> {
        let assignment = Assignment::of(name, None, Self::selection(config).1, config.xdp.interface.len());
        assignment.map_or(Vec::new(), |found| found.devices)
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

    /// Returns the slowest mode that the configuration accepts.
    pub const fn required(config: &Config) -> Require {
        match config.xdp.require {
            XdpRequire::Any => Require::Any,
            XdpRequire::Native => Require::Native,
            XdpRequire::Zerocopy => Require::Zerocopy,
        }
    }

    /// Returns the options that decide an interface's XDP mode. The others have their defaults.
    pub fn mode_options(config: &Config, name: &str) -> XdpOptions {
        let xdp = &config.xdp;
        XdpOptions {
            require: Self::required(config),
            attach: Self::selection(config).1,
            zero_copy: xdp.zero_copy,
            accepts_small_umem: !config.has_automatic_frames() || xdp.require == XdpRequire::Zerocopy,
            frame_bytes: xdp.frame_bytes,
            multi_buffer: xdp.multi_buffer,
            frames: xdp.frames,
            ..XdpOptions::new(name, config.listen.udp_port)
        }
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
        let devices = Vec::from_iter(config.xdp.interface.iter().flat_map(|name| Self::devices(config, name)));
        let frame_bytes =
            |device: &Interface| Facts::of(device).zero_copy_frame_bytes(&Self::mode_options(config, &device.name));
        config.xdp.is_on().then(|| UmemHost {
            queue_count: self.queue_count(),
            zero_copy_frames: devices.iter().map(Interface::hardware_ring).max().map_or(0, zero_copy_frames),
            zero_copy_frame_bytes: devices.iter().filter_map(frame_bytes).max().unwrap_or(0),
            lockable_bytes: lockable_bytes(),
            memory_bytes: Some(host_memory_bytes()),
        })
    }
}

/// Returns the queues to plan for an interface whose query has failed with `error`.
fn assumed_queues(config: &Config, name: &str, error: &NicError) -> Result<Vec<u32>, PlanError> {
    let available = match (error, Nic::selection(config).0.and_then(|numbers| numbers.iter().max())) {
        (NicError::Queue { queue_count, .. }, _) => *queue_count,
        (_, Some(last)) if config.places.is_unattended => last + 1,
        _ => 1,
    };
    Plan::xdp_queues(config, name, available)
}
