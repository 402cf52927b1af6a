//! From an interface's name to sockets that receive: the ladder of modes, and what each queue really got.
//!
//! - **Thread**: control, once at start. **In**: [`XdpOptions`]. **Out**: the program (control's), a queue with its
//!   frame pool for each ingest agent, and for every queue its mode and the reason of each fallback.
//! - **Invariant**: UMEM, sockets, fill ring, socket map, addresses, and only then the program: the first packet it
//!   steers finds everything in place.
//!
//! What is possible is found by trying. Zero-copy is a property of a queue's binding, native or generic one of the whole
//! interface's program; so the queues are bound first, each as well as it can be, and the program is attached once.
//! Generic XDP cannot feed a zero-copy socket: when only that is left, such queues are bound anew.

mod keeper;

use std::net::IpAddr;

use eventstream_core::memory::{Backing, FramePool, Placement, PoolMemory, PoolSpec, Region};

pub use self::keeper::Kept;
use self::keeper::{Keeper, Socket};
use super::addresses::NetWatch;
use super::error::NicError;
use super::interface::{Hook, Interface};
use super::options::PortSenders;
use super::options::{Attach, ChecksumPolicy, Mode, Require, XdpOptions};
use super::program::{SteerProgram, clear_way};
use super::queue::XskQueue;
use super::rights;
use super::xsk::{Binding, XskHold, XskRings, XskSpec};

/// What one queue got.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueMode {
    pub interface: String,
    pub queue: u32,
    pub mode: Mode,
    /// Why nothing better; empty when there is nothing better.
    pub reason: String,
}

/// A queue that is ready to receive.
pub struct XskReady {
    pub queue: u32,
    pub rings: XskQueue<XskRings>,
    pub pool: FramePool,
    pub huge_pages: bool,
    /// Where the UMEM was to lie, and where it does.
    pub placement: Placement,
}

/// Everything about one interface. Dropping it whole detaches the program before the sockets close; whoever takes it
/// apart must do the same.
pub struct NicSetup {
    /// Control's. None when every queue is the kernel socket's.
    pub program: Option<SteerProgram>,
    /// Control's: follows addresses and the interface's fate.
    pub watch: NetWatch,
    /// One for each ingest agent; pools are numbered from `first_pool_index` on, in this order.
    pub queues: Vec<XskReady>,
    pub modes: Vec<QueueMode>,
    pub interface: Interface,
    /// Programs of killed runs that were taken away.
    pub stale_removed: Vec<u32>,
    /// Behind `queues`: a hold on their sockets would keep these open.
    keeper: Keeper,
}

impl NicSetup {
    /// Steers the datagrams of other ports and multicast groups from now on.
    pub fn steer(&mut self, ports: &[u16], groups: &[IpAddr]) -> Result<(), String> {
        let Some(program) = &mut self.program else { return Ok(()) };
        program.set_groups(groups);
        program.set_ports(ports)?;
        program.follow(&self.watch)
    }

    /// The same, and lets only these senders send.
    pub fn steer_from(&mut self, senders: &[PortSenders], ports: &[u16], groups: &[IpAddr]) -> Result<(), String> {
        let Some(program) = &mut self.program else { return Ok(()) };
        let before = program.admit(senders)?;
        let steered = self.steer(ports, groups);
        let Some(program) = &mut self.program else { return steered };
        if steered.is_err() {
            program.admit(&before)?;
        }
        program.refuse_others()?;
        steered
    }
}

/// A queue on its way up or down the ladder.
struct Candidate {
    queue: u32,
    ready: Option<Ready>,
    /// Why each better mode could not be had, in the order of trying.
    reasons: Vec<String>,
}

/// A queue with a socket, and control's hold on that.
struct Ready {
    queue: XskReady,
    hold: XskHold,
    binding: Binding,
}

/// Opens an interface's queues, each in the best mode it can have.
pub fn open(options: &XdpOptions) -> Result<NicSetup, NicError> {
    let interface = Interface::named(&options.interface)
        .map_err(|error| NicError::Interface { name: options.interface.clone(), error })?;
    let queues = options.queues.clone().unwrap_or_else(|| (0..interface.queue_count).collect());
    if let Some(queue) = queues.iter().find(|queue| **queue >= interface.queue_count) {
        let (interface, queue_count) = (interface.name, interface.queue_count);
        return Err(NicError::Queue { interface, queue: *queue, queue_count });
    }
    let watch = NetWatch::new(interface.index).map_err(NicError::Watch)?;
    let mut candidates: Vec<Candidate> =
        queues.into_iter().map(|queue| Candidate { queue, ready: None, reasons: Vec::new() }).collect();
    let mut stale_removed = Vec::new();
    let outcome = clear_way(&interface).and_then(|removed| {
        stale_removed = removed;
        steer(options, &interface, &watch, &mut candidates)
    });
    let (program, hook) = match outcome {
        Ok((program, hook)) => (Some(program), Some(hook)),
        Err(reason) => {
            for candidate in &mut candidates {
                candidate.ready = None;
                candidate.reasons.push(reason.clone());
            }
            (None, None)
        }
    };
    let modes: Vec<QueueMode> = candidates.iter().map(|candidate| candidate.mode(&interface, hook)).collect();
    let mut keeper = Keeper::new(options, hook);
    let mut queues = Vec::new();
    // Only now is it known which queues there are.
    let ready = candidates.into_iter().filter_map(|candidate| candidate.ready);
    for (index, Ready { mut queue, hold, binding }) in (options.first_pool_index..).zip(ready) {
        queue.pool.renumber(index);
        keeper.hold(queue.queue, queue.pool.memory(), queue.rings.renewal(), Socket { hold, binding });
        queues.push(queue);
    }
    let setup = NicSetup { program, watch, queues, modes, interface, stale_removed, keeper };
    match setup.modes.iter().find(|got| !options.require.is_met_by(got.mode)) {
        None => Ok(setup),
        Some(got) => Err(NicError::Require {
            require: options.require,
            interface: got.interface.clone(),
            queue: got.queue,
            mode: got.mode,
            reason: got.reason.clone(),
        }),
    }
}

/// Binds what can be bound and attaches the program. The reason on failure is for the operator; sockets made
/// until then are the caller's to drop.
fn steer(
    options: &XdpOptions,
    interface: &Interface,
    watch: &NetWatch,
    candidates: &mut [Candidate],
) -> Result<(SteerProgram, Hook), String> {
    let verify = match options.verify_udp_checksum {
        ChecksumPolicy::Auto => !interface.has_partial_checksums(),
        ChecksumPolicy::Always => true,
        ChecksumPolicy::Never => false,
    };
    let mut program = SteerProgram::load(options, verify)?;
    program.follow(watch)?;
    let (hooks, passed_over) = hooks(options, interface);
    candidates.iter_mut().for_each(|candidate| candidate.reasons.extend(passed_over.map(str::to_owned)));
    for hook in hooks {
        for candidate in candidates.iter_mut() {
            candidate.bind(options, interface, *hook);
            candidate.enter(&mut program);
        }
        if candidates.iter().all(|candidate| candidate.ready.is_none()) {
            return Err("no queue could be bound".to_owned());
        }
        match program.attach(interface.index, *hook) {
            Ok(()) => return Ok((program, *hook)),
            Err(reason) => candidates.iter_mut().for_each(|candidate| candidate.reasons.push(reason.clone())),
        }
    }
    // Each candidate knows already.
    Err("no hook takes the program".to_owned())
}

/// Where the program may be attached, in the order of trying, and why not everywhere.
pub(super) fn hooks(options: &XdpOptions, interface: &Interface) -> (&'static [Hook], Option<&'static str>) {
    match options.attach {
        Attach::Generic => (&[Hook::Generic], Some("generic XDP is configured")),
        Attach::Native => (&[Hook::Native], None),
        Attach::Auto if options.require != Require::Any => (&[Hook::Native], None),
        Attach::Auto if interface.receives_through_others() => {
            (&[Hook::Generic], Some("native XDP sees the packets of another device's queues"))
        }
        Attach::Auto => (&[Hook::Native, Hook::Generic], None),
    }
}

/// A socket, bound to its queue.
pub(super) struct Bound {
    pub rings: XskRings,
    pub hold: XskHold,
    pub binding: Binding,
}

/// Binds a socket over `memory` as well as the hook allows; `reasons` says why no better.
pub(super) fn bind(
    options: &XdpOptions,
    interface: &Interface,
    queue: u32,
    hook: Hook,
    memory: &PoolMemory,
    reasons: &mut Vec<String>,
) -> Option<Bound> {
    let bindings: &[Binding] = match hook {
        Hook::Native if options.zero_copy => &[Binding::Zerocopy, Binding::Copy],
        Hook::Native => {
            reasons.push("zero-copy: switched off by xdp.zero_copy".to_owned());
            &[Binding::Copy]
        }
        _ => &[Binding::Copy],
    };
    let (rx_ring, fill_ring) = (options.rx_ring, options.fill_ring);
    bindings.iter().find_map(|binding| {
        let spec = XskSpec { interface_index: interface.index, queue, rx_ring, fill_ring, binding: *binding };
        match XskRings::bind(memory, &spec) {
            Ok((rings, hold)) => Some(Bound { rings, hold, binding: *binding }),
            Err(reason) => {
                reasons.push(rights::explain(format!("{}: {reason}", binding.name()), rights::SOCKET));
                None
            }
        }
    })
}

/// How a queue's packets come in.
pub(super) fn mode(binding: Binding, hook: Hook) -> Mode {
    match (hook, binding) {
        (Hook::Native, Binding::Zerocopy) => Mode::NativeZerocopy,
        (Hook::Native, Binding::Copy) => Mode::NativeCopy,
        _ => Mode::GenericCopy,
    }
}

impl Candidate {
    /// Binds the queue as well as the hook allows, unless it is bound so already.
    fn bind(&mut self, options: &XdpOptions, interface: &Interface, hook: Hook) {
        if let Some(ready) = &self.ready
            && (hook == Hook::Native || ready.binding == Binding::Copy)
        {
            return;
        }
        self.ready = None; // a queue takes one socket at a time
        let (region, placement) =
            match Region::map_on(options.memory_node.or(interface.numa_node), options.umem_bytes()) {
                Ok(mapped) => mapped,
                Err(error) => return self.reasons.push(format!("UMEM of {} bytes: {error}", options.umem_bytes())),
            };
        let huge_pages = region.backing() == Backing::HugePages;
        let spec = PoolSpec { slot_bytes: options.frame_bytes as usize, reliable: false };
        let mut pool = FramePool::new(0, region, &spec);
        let bound = bind(options, interface, self.queue, hook, &pool.memory(), &mut self.reasons);
        self.ready = bound.map(|Bound { rings, hold, binding }| {
            let mut rings = XskQueue::new(rings, &pool);
            rings.keep_for_copies(&pool);
            rings.fill(&mut pool);
            let queue = XskReady { queue: self.queue, rings, pool, huge_pages, placement };
            Ready { queue, hold, binding }
        });
    }

    fn enter(&mut self, program: &mut SteerProgram) {
        if let Some(ready) = &self.ready
            && let Err(reason) = program.set_socket(self.queue, ready.hold.descriptor())
        {
            self.ready = None;
            self.reasons.push(reason);
        }
    }

    fn mode(&self, interface: &Interface, hook: Option<Hook>) -> QueueMode {
        let mode = match (&self.ready, hook) {
            (Some(ready), Some(hook)) => mode(ready.binding, hook),
            _ => Mode::Socket,
        };
        QueueMode { interface: interface.name.clone(), queue: self.queue, mode, reason: self.reasons.join("; ") }
    }
}

// Opened on the control thread, then taken apart: queues go to their agents' threads.
const _: fn() = || {
    fn can_be_sent<T: Send>() {}
    can_be_sent::<NicSetup>();
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_synthetic_nic_and_a_bond_get_generic_xdp_unless_native_is_asked_for() {
        let options = XdpOptions::new("lo", 8082);
        let native = XdpOptions { attach: Attach::Native, ..options.clone() };
        let mut interface = Interface::named("lo").unwrap();
        assert_eq!(hooks(&options, &interface), (&[Hook::Native, Hook::Generic][..], None));
        for driver in ["hv_netvsc", "bonding"] {
            interface.driver = driver.to_owned();
            let (found, reason) = hooks(&options, &interface);
            assert!(found == [Hook::Generic] && reason.is_some(), "{driver}");
            assert_eq!(hooks(&native, &interface).0, [Hook::Native]);
        }
    }
}
