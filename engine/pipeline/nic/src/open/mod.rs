//! Opens AF_XDP sockets on an interface, falling back to slower modes where necessary.
//!
//! - **Thread**: control, once at startup. **In**: [`XdpOptions`].
//! - **Out**: the program, the queues and frame pool of each ingest agent, and each queue's mode with the reason for any
//!   fallback.
//! - **Invariant**: a socket enters the program's map only after its fill ring is populated, so that the first steered
//!   packet is not lost.
//!
//! Support for each mode is detected by trying it. The program is attached first, because only native XDP can feed a
//! zero-copy socket. Until a queue has a socket, the program leaves its packets to the kernel.

mod binder;
mod evidence;
mod faults;
mod keeper;
mod link_changes;
mod losses;
mod prepared;
mod released;
mod served_device;
mod served_queue;

use std::collections::BTreeMap;
use std::net::IpAddr;

use eventstream_core::memory::{FramePool, Placement};

use self::binder::{Binder, ReleaseWait};
use self::keeper::Keeper;
pub use self::keeper::Kept;
pub use self::losses::DeviceLosses;
use self::prepared::AgentMemory;
pub use self::prepared::PreparedNic;
pub use self::released::ReleasedDevices;
use self::served_device::{ServedDevice, hooks};
use self::served_queue::ServedQueue;
use super::addresses::NetWatch;
use super::assignment::{Assignment, DeviceQueue};
use super::attach::Link;
use super::error::NicError;
use super::interface::{Hook, Interface};
use super::jumbo::JumboLimit;
use super::options::{Mode, PortSenders, XdpOptions};
use super::program::SteerProgram;
use super::queue::XskQueue;
use super::umem::Umem;
use super::xsk::XskRings;

const LOG_TARGET: &str = "eventstream::nic::keeper";

/// The receive mode of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueMode {
    pub interface: String,
    pub queue: u32,
    pub mode: Mode,
    /// The reason why no faster mode is used. Empty if this is the fastest mode.
    pub reason: String,
}

/// The queues of one agent, ready to receive.
pub struct XskReady {
    /// The number of the agent's first queue.
    pub queue: u32,
    /// The number that the agent is named after, which is unique among all interfaces.
    pub agent: u32,
    pub rings: XskQueue<XskRings>,
    pub pool: FramePool,
    pub huge_pages: bool,
    /// The requested and the actual NUMA placement of the UMEM.
    pub placement: Placement,
}

/// The XDP program, sockets and state of one interface. Dropping it detaches the program before closing the sockets.
/// Code that moves the fields out must preserve that order.
pub struct NicSetup {
    /// The steering program, used by the control thread. `None` if all queues use the kernel socket.
    pub program: Option<SteerProgram>,
    /// Watches the host's addresses and the interface's state, for the control thread.
    pub watch: NetWatch,
    /// One entry per ingest agent. Their pools are numbered in this order, starting at `first_pool_index`.
    pub queues: Vec<XskReady>,
    pub modes: Vec<QueueMode>,
    pub interface: Interface,
    /// IDs of the stale XDP programs that were removed. Such programs are left behind when an engine is killed.
    pub stale_removed: Vec<u32>,
    /// The reason why the interface's jumbo frames take a slower path, and a description of the impact.
    pub jumbo_fallback: Option<String>,
    /// The agent of each queue number that has one.
    agents: BTreeMap<u32, u32>,
    /// The interface monitor. Declared after `queues` for drop order, because its handles keep their sockets open.
    keeper: Keeper,
}

impl NicSetup {
    /// Returns the interface's name as it is configured, which may be an alternative name.
    pub fn name(&self) -> &str {
        &self.keeper.options.interface
    }

    /// Returns the number of the agent that reads the queues with this number, if there is one.
    pub fn agent_of(&self, queue: u32) -> Option<u32> {
        self.agents.get(&queue).copied()
    }

    /// Returns whether the sockets deliver packets that span several frames.
    pub fn is_multi_buffer(&self) -> bool {
        self.program.is_some() && self.keeper.options.multi_buffer
    }

    /// Returns the number of frames in each queue's UMEM.
    pub fn frames(&self) -> u32 {
        self.keeper.options.frames
    }

    /// Replaces the steered ports and multicast groups, and the allowed senders.
    pub fn steer_from(&mut self, senders: &[PortSenders], ports: &[u16], groups: &[IpAddr]) -> Result<(), String> {
        self.program.as_mut().map_or(Ok(()), |program| program.steer_from(senders, ports, groups, &self.watch))
    }

    fn check_requirement(&self) -> Result<(), NicError> {
        let require = self.keeper.options.require;
        let Some(got) = self.modes.iter().find(|got| !require.is_met_by(got.mode)) else { return Ok(()) };
        let reason = match &self.jumbo_fallback {
            Some(fallback) => format!("{}; at an MTU of {}, {fallback}", got.reason, self.interface.mtu),
            None => got.reason.clone(),
        };
        Err(NicError::Require { require, interface: got.interface.clone(), queue: got.queue, mode: got.mode, reason })
    }
}

/// Opens an interface's queues, each in the fastest available mode.
pub fn open(options: &XdpOptions) -> Result<NicSetup, NicError> {
    PreparedNic::new(options)?.open()
}

/// Attaches the program and binds the queues, but leaves the sockets out of the program's map. A restart
/// [defers](Binder::deferring) most of the binding.
fn open_prepared(prepared: PreparedNic, mut links: Vec<Link>, is_restart: bool) -> Result<NicSetup, NicError> {
    // Any other inherited link is detached here, so that the best hook is free.
    links.retain(|link| prepared.can_use(link));
    let assignment = prepared.assignment()?;
    let PreparedNic { mut options, mut program, jumbo_fallback, memory } = prepared;
    if assignment.agents.iter().any(|queues| queues.len() > 1) {
        options.fill_ring = options.frames;
    }
    program.iter_mut().for_each(|program| program.has_borrowed_links = !links.is_empty());
    let watch = NetWatch::new(assignment.interface.index).map_err(NicError::Watch)?;
    let (mut devices, mut stale_removed) = (Vec::new(), Vec::new());
    for (position, interface) in assignment.devices.iter().enumerate() {
        let link = links.extract_if(.., |link| link.hook_on(interface).is_some()).next();
        let mut device = ServedDevice::new(position, interface.clone());
        match program.as_mut() {
            Ok(program) => stale_removed.extend(device.attach(program, &options, &watch, link)),
            Err(reason) => device.reasons.push(reason.clone()),
        }
        devices.push(device);
    }
    let queues = bind_queues(&options, &assignment, &mut devices, memory, is_restart);
    for queue in &assignment.excess {
        devices[queue.device].set_mode(queue.number, Mode::Socket, assignment.explain_excess(*queue).to_string());
    }
    if let Ok(program) = &mut program {
        devices.iter_mut().for_each(|device| device.complete_start(program, &options, &watch));
    }
    let program = program.ok().filter(|_| !queues.is_empty());
    let of_drivers = || devices.iter().find_map(|device| driver_fallback(&options, device));
    let jumbo_fallback = jumbo_fallback.or_else(of_drivers).filter(|_| program.is_some());
    let agents = agents_by_queue(&assignment, &queues);
    let keeper = Keeper::new(options, devices, assignment.has_members());
    let interface = assignment.interface;
    let mut setup = NicSetup {
        program,
        watch,
        queues,
        modes: Vec::new(),
        interface,
        stale_removed,
        jumbo_fallback,
        agents,
        keeper,
    };
    setup.collect_modes();
    setup.check_requirement().map(|()| setup)
}

/// Binds as many queues as possible, and records the mode of each. Returns the agents that have a socket.
fn bind_queues(
    options: &XdpOptions,
    assignment: &Assignment,
    devices: &mut [ServedDevice],
    prepared: Vec<Result<AgentMemory, String>>,
    defers: bool,
) -> Vec<XskReady> {
    let binder = |device: &ServedDevice| {
        let wait = ReleaseWait::at_start(&device.interface);
        Some(Binder::new(options, &device.interface, device.hook?, wait).deferring(defers))
    };
    let mut binders: Vec<_> = devices.iter().map(binder).collect();
    let (mut agents, mut prepared) = (Vec::new(), prepared.into_iter());
    for queues in &assignment.agents {
        for DeviceQueue { device, number } in queues {
            let reason = devices[*device].reasons.join("; ");
            devices[*device].set_mode(*number, Mode::Socket, reason);
        }
        let memory = prepared.next().and_then(Result::ok).filter(|memory| memory.sockets.len() == queues.len());
        if queues.iter().all(|queue| binders[queue.device].is_none()) {
            continue;
        }
        match memory.map_or_else(|| AgentMemory::new(options, assignment, queues.len()), Ok) {
            Ok(mut memory) => {
                memory.pool.renumber(options.first_pool_index + agents.len() as u8);
                agents.extend(bind_agent(queues, memory, options, devices, &mut binders));
            }
            Err(error) => queues.iter().for_each(|of| devices[of.device].set_mode(of.number, Mode::Socket, &error)),
        }
    }
    agents
}

/// Binds the queues of one agent to consecutive UMEMs of its pool, and populates their fill rings.
fn bind_agent(
    queues: &[DeviceQueue],
    memory: AgentMemory,
    options: &XdpOptions,
    devices: &mut [ServedDevice],
    binders: &mut [Option<Binder<'_>>],
) -> Option<XskReady> {
    let AgentMemory { mut sockets, mut pool, huge_pages, placement } = memory;
    let frames = options.frames;
    let (mut all, mut bound) = (XskQueue::sharing(frames, &pool), Vec::new());
    all.keep_for_copies();
    for queue in queues {
        let (device, Some(binder)) = (&mut devices[queue.device], &mut binders[queue.device]) else { continue };
        let (umem, mut reasons) = (Umem::new(pool.memory(), bound.len(), frames), device.reasons.clone());
        let prepared = sockets[bound.len()].take().and_then(Result::ok);
        let (rings, socket) = binder.bind(queue.number, &umem, prepared, &mut reasons).unzip();
        device.set_mode(queue.number, socket.as_ref().map_or(Mode::Socket, |socket| socket.mode), reasons.join("; "));
        let Some((rings, socket)) = rings.zip(socket) else { continue };
        // A zero-copy queue receives nothing until it has frames, and binding the next queue can take long.
        all.add(rings, &mut pool);
        all.wake_if_asked();
        bound.push((queue, umem, socket));
    }
    if bound.is_empty() {
        return None;
    }
    for ((queue, umem, socket), renewal) in bound.into_iter().zip(all.renewals()) {
        devices[queue.device].queues.push(ServedQueue::new(queue.number, umem, renewal, socket));
    }
    let queue = queues[0].number;
    Some(XskReady { queue, agent: options.first_agent + queue, rings: all, pool, huge_pages, placement })
}

fn agents_by_queue(assignment: &Assignment, ready: &[XskReady]) -> BTreeMap<u32, u32> {
    let mut agents = BTreeMap::new();
    for queues in &assignment.agents {
        if let Some(ready) = ready.iter().find(|ready| ready.queue == queues[0].number) {
            agents.extend(queues.iter().map(|queue| (queue.number, ready.agent)));
        }
    }
    agents
}

/// Describes the driver limitation that forced multi-buffer sockets into a slower mode, if there is one.
fn driver_fallback(options: &XdpOptions, device: &ServedDevice) -> Option<String> {
    let limit = options.multi_buffer.then(|| JumboLimit::of(&device.interface))??;
    let tries_native = hooks(options, &device.interface).0.contains(&Hook::Native);
    let is_slower = |queue: QueueMode| match limit {
        JumboLimit::Driver => queue.mode == Mode::GenericCopy && tries_native,
        _ => queue.mode == Mode::NativeCopy && options.zero_copy && !device.interface.profile.resets_at_bind,
    };
    device.modes().any(is_slower).then(|| format!("{limit}: {}", limit.cost()))
}

// The setup is created on the control thread, and its queues then move to their agents' threads.
const _: fn() = || {
    fn can_be_sent<T: Send>() {}
    can_be_sent::<NicSetup>();
};
