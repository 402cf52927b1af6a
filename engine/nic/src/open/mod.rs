//! Opens AF_XDP sockets on an interface, falling back to slower modes where necessary.
//!
//!
//! - **Thread**: control, once at startup. **In**: [`XdpOptions`].
//! - **Out**: the program, a queue and frame pool for each ingest agent, and each queue's mode with the reason for any
//!   fallback.
//! - **Invariant**: the UMEM, sockets, fill ring, socket map and addresses are all set up before the program is
//!   attached, so that the first steered packet is not lost.
//!
//! Support for each mode is detected by trying it. Zero-copy is chosen per queue, but native or generic XDP applies to
//! the whole interface. So each queue is first bound in its best mode, and then the program is attached once. Generic
//! XDP cannot feed a zero-copy socket, so falling back to it rebinds those queues.

mod keeper;
mod prepared;

use std::net::IpAddr;

use eventstream_core::memory::{Backing, FramePool, Placement, PoolMemory, PoolSpec, Region};
use eventstream_steer::maps::STEER_FRAGS_PROGRAM;

pub use self::keeper::Kept;
use self::keeper::{Keeper, Socket};
pub use self::prepared::PreparedNic;
use self::prepared::{Restart, find_queues, map_memory};
use super::addresses::NetWatch;
use super::attach::Link;
use super::error::NicError;
use super::interface::{Hook, Interface};
use super::jumbo::{JumboLimit, lacks_multi_buffer_sockets};
use super::options::PortSenders;
use super::options::{Attach, ChecksumPolicy, Mode, Require, XdpOptions};
use super::privileges;
use super::program::{SteerProgram, detach_stale_programs};
use super::queue::XskQueue;
use super::xsk::{Binding, XskHandle, XskRings, XskSpec};

/// The receive mode of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueMode {
    pub interface: String,
    pub queue: u32,
    pub mode: Mode,
    /// The reason why no faster mode is used. Empty if this is the fastest mode.
    pub reason: String,
}

/// A queue that is ready to receive.
pub struct XskReady {
    pub queue: u32,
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
    /// One queue per ingest agent. Their pools are numbered in this order, starting at `first_pool_index`.
    pub queues: Vec<XskReady>,
    pub modes: Vec<QueueMode>,
    pub interface: Interface,
    /// IDs of the stale XDP programs that were removed. Such programs are left behind when an engine is killed.
    pub stale_removed: Vec<u32>,
    /// The reason why the interface's jumbo frames take a slower path, and a description of the impact.
    pub jumbo_fallback: Option<String>,
    /// The interface monitor. Declared after `queues` for drop order, because its handles keep their sockets open.
    keeper: Keeper,
}

impl NicSetup {
    /// Returns whether the sockets deliver packets that span several frames.
    pub fn is_multi_buffer(&self) -> bool {
        self.program.is_some() && self.keeper.options.multi_buffer
    }

    /// Replaces the steered ports and multicast groups.
    pub fn steer(&mut self, ports: &[u16], groups: &[IpAddr]) -> Result<(), String> {
        let Some(program) = &mut self.program else { return Ok(()) };
        program.set_groups(groups);
        program.set_ports(ports)?;
        program.follow(&self.watch)
    }

    /// Like [`steer`](Self::steer), but also replaces the allowed senders.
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

/// A queue whose mode is still being determined.
struct Candidate {
    queue: u32,
    /// The UMEM, if it was allocated in advance.
    memory: Option<(Region, Placement)>,
    ready: Option<Ready>,
    /// The reason why each faster mode failed, in the order tried.
    reasons: Vec<String>,
}

/// A bound queue, with the control thread's handle to its socket.
struct Ready {
    queue: XskReady,
    hold: XskHandle,
    binding: Binding,
}

/// Opens an interface's queues, each in the fastest available mode.
pub fn open(options: &XdpOptions) -> Result<NicSetup, NicError> {
    PreparedNic::new(options)?.open()
}

fn open_prepared(prepared: PreparedNic, restart: Option<Restart>) -> Result<NicSetup, NicError> {
    let PreparedNic { options, program, jumbo_fallback, mut memory } = prepared;
    let (options, is_held) = (&options, restart.is_some());
    let (mut interface, queues) = find_queues(options)?;
    let mut inherited = restart.and_then(|restart| restart.link);
    if inherited.is_some() {
        // Any other link is detached here, so that the best hook is free.
        inherited.take_if(|link| link.hook_on(&interface).as_ref() != hooks(options, &interface).0.first());
        interface = find_queues(options)?.0;
    }
    let watch = NetWatch::new(interface.index).map_err(NicError::Watch)?;
    let candidate = |queue| Candidate { queue, memory: memory.pop(), ready: None, reasons: Vec::new() };
    let mut candidates: Vec<Candidate> = queues.into_iter().map(candidate).collect();
    let mut stale_removed = Vec::new();
    let stale = if inherited.is_some() { Ok(Vec::new()) } else { detach_stale_programs(&interface) };
    let outcome = stale.and_then(|removed| {
        stale_removed = removed;
        steer(program?, options, &interface, &watch, &mut candidates, inherited, is_held)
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
    // Number the pools now that the set of usable queues is known.
    let ready = candidates.into_iter().filter_map(|candidate| candidate.ready);
    for (index, Ready { mut queue, hold, binding }) in (options.first_pool_index..).zip(ready) {
        queue.pool.renumber(index);
        keeper.hold(queue.queue, queue.pool.memory(), queue.rings.renewal(), Socket { hold, binding });
        queues.push(queue);
    }
    let jumbo_fallback = hook.and(jumbo_fallback.or_else(|| driver_fallback(options, &interface, &modes)));
    let mut setup = NicSetup { program, watch, queues, modes, interface, stale_removed, jumbo_fallback, keeper };
    match setup.modes.iter().find(|got| !options.require.is_met_by(got.mode)) {
        None => {
            setup.keep_busy_polling();
            Ok(setup)
        }
        Some(got) => Err(NicError::Require {
            require: options.require,
            interface: got.interface.clone(),
            queue: got.queue,
            mode: got.mode,
            reason: match &setup.jumbo_fallback {
                Some(fallback) => format!("{}; at an MTU of {}, {fallback}", got.reason, setup.interface.mtu),
                None => got.reason.clone(),
            },
        }),
    }
}

/// Loads the program variant that suits the interface's MTU.
///
/// `options.multi_buffer` stays set only if multi-buffer sockets are both needed and supported. If the kernel does not
/// support them, the reason is stored in `fallback`.
fn load_program(
    options: &mut XdpOptions,
    interface: &Interface,
    fallback: &mut Option<String>,
) -> Result<SteerProgram, String> {
    let verify = match options.verify_udp_checksum {
        ChecksumPolicy::Auto => !interface.has_partial_checksums(),
        ChecksumPolicy::Always => true,
        ChecksumPolicy::Never => false,
    };
    let is_allowed = std::mem::take(&mut options.multi_buffer);
    let Some(packet_bytes) = interface.jumbo_packet_bytes(options.frame_bytes).filter(|_| is_allowed) else {
        return SteerProgram::load(options, verify);
    };
    let cost = JumboLimit::Kernel.cost();
    *fallback = lacks_multi_buffer_sockets().then(|| format!("{}: {cost}", JumboLimit::Kernel));
    // Even with single-buffer sockets, this variant lets the driver run native XDP.
    match SteerProgram::load_variant(options, STEER_FRAGS_PROGRAM, verify) {
        Ok(mut program) => {
            if fallback.is_none() {
                program.set_packet_limit(packet_bytes)?;
                options.multi_buffer = true;
            }
            Ok(program)
        }
        Err(reason) => {
            fallback.get_or_insert(format!("cannot load the multi-buffer XDP program ({reason}): {cost}"));
            SteerProgram::load(options, verify)
        }
    }
}

/// Describes the driver limitation that forced multi-buffer sockets into a slower mode, if there is one.
fn driver_fallback(options: &XdpOptions, interface: &Interface, modes: &[QueueMode]) -> Option<String> {
    let limit = options.multi_buffer.then(|| JumboLimit::of(interface))??;
    let is_slower = |queue: &QueueMode| match limit {
        JumboLimit::Driver => queue.mode == Mode::GenericCopy && hooks(options, interface).0.contains(&Hook::Native),
        _ => queue.mode == Mode::NativeCopy && options.zero_copy,
    };
    modes.iter().any(is_slower).then(|| format!("{limit}: {}", limit.cost()))
}

/// Binds as many queues as possible and attaches the program. On failure, returns a message for the operator, and the
/// caller must drop any sockets already created. If `is_held`, the sockets stay out of the program's map.
fn steer(
    mut program: SteerProgram,
    options: &XdpOptions,
    interface: &Interface,
    watch: &NetWatch,
    candidates: &mut [Candidate],
    mut inherited: Option<Link>,
    is_held: bool,
) -> Result<(SteerProgram, Hook), String> {
    program.follow(watch)?;
    let (hooks, skip_reason) = hooks(options, interface);
    candidates.iter_mut().for_each(|candidate| candidate.reasons.extend(skip_reason.map(str::to_owned)));
    for hook in hooks {
        for candidate in candidates.iter_mut() {
            candidate.bind(options, interface, *hook);
            if !is_held {
                candidate.enter(&mut program);
            }
        }
        if candidates.iter().all(|candidate| candidate.ready.is_none()) {
            return Err("no queue could be bound".to_owned());
        }
        match program.attach(interface.index, *hook, inherited.take()) {
            Ok(()) => return Ok((program, *hook)),
            Err(reason) => candidates.iter_mut().for_each(|candidate| candidate.reasons.push(reason.clone())),
        }
    }
    // Each candidate has already recorded the detailed reasons.
    Err("the steering program could not be attached in any mode".to_owned())
}

/// Returns the hooks to try, in order, and the reason if native XDP is skipped.
pub(super) fn hooks(options: &XdpOptions, interface: &Interface) -> (&'static [Hook], Option<&'static str>) {
    match options.attach {
        Attach::Generic => (&[Hook::Generic], Some("generic XDP is configured")),
        Attach::Native => (&[Hook::Native], None),
        Attach::Auto if options.require != Require::Any => (&[Hook::Native], None),
        Attach::Auto if interface.receives_through_others() => {
            (&[Hook::Generic], Some("native XDP would receive packets on another device's queues"))
        }
        Attach::Auto => (&[Hook::Native, Hook::Generic], None),
    }
}

/// A socket, bound to its queue.
pub(super) struct Bound {
    pub rings: XskRings,
    pub hold: XskHandle,
    pub binding: Binding,
}

/// Binds a socket on `memory` in the fastest mode that the hook allows. Appends the reason for each fallback to
/// `reasons`.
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
            reasons.push("zero-copy: disabled by xdp.zero_copy".to_owned());
            &[Binding::Copy]
        }
        _ => &[Binding::Copy],
    };
    let (rx_ring, fill_ring, is_multi_buffer) = (options.rx_ring, options.fill_ring, options.multi_buffer);
    bindings.iter().find_map(|binding| {
        let spec =
            XskSpec { interface_index: interface.index, queue, rx_ring, fill_ring, binding: *binding, is_multi_buffer };
        match XskRings::bind(memory, &spec) {
            Ok((rings, hold)) => Some(Bound { rings, hold, binding: *binding }),
            Err(reason) => {
                reasons.push(privileges::explain(format!("{}: {reason}", binding.name()), privileges::SOCKET));
                None
            }
        }
    })
}

/// Returns the receive mode for a binding and a hook.
pub(super) fn mode(binding: Binding, hook: Hook) -> Mode {
    match (hook, binding) {
        (Hook::Native, Binding::Zerocopy) => Mode::NativeZerocopy,
        (Hook::Native, Binding::Copy) => Mode::NativeCopy,
        _ => Mode::GenericCopy,
    }
}

impl Candidate {
    /// Binds the queue in the fastest mode that the hook allows, unless it already has a suitable binding.
    fn bind(&mut self, options: &XdpOptions, interface: &Interface, hook: Hook) {
        if let Some(ready) = &self.ready
            && (hook == Hook::Native || ready.binding == Binding::Copy)
        {
            return;
        }
        self.ready = None; // a queue can only have one socket at a time
        let (region, placement) = match self.memory.take().map_or_else(|| map_memory(options, interface), Ok) {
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

// The setup is created on the control thread, and its queues then move to their agents' threads.
const _: fn() = || {
    fn can_be_sent<T: Send>() {}
    can_be_sent::<NicSetup>();
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synthetic_nics_and_bonds_default_to_generic_xdp() {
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
