//! The steps of opening an interface that do not change it, and can therefore run while another engine uses it.
//!
//! - **Thread**: the thread that builds the engine.

use std::os::fd::OwnedFd;

use eventstream_core::memory::{Backing, FramePool, Paging, Placement, PoolSpec, Region};
use eventstream_steer::maps::{
    CHECKSUM_DROP, CHECKSUM_PASS, CHECKSUM_UNVERIFIED, STEER_FRAGS_PROGRAM, STEER_PARTIAL_CHECKSUMS, STEER_PROGRAM,
};

use super::binder::{explain, without_zero_copy};
use super::served_device::hooks;
use super::{NicSetup, open_prepared};
use crate::assignment::Assignment;
use crate::attach::Link;
use crate::drivers::Facts;
use crate::error::NicError;
use crate::interface::{Hook, Interface};
use crate::jumbo::{JumboLimit, lacks_multi_buffer_sockets};
use crate::options::{Attach, ChecksumPolicy, Mode, Require, XdpOptions};
use crate::privileges::lockable_bytes;
use crate::program::SteerProgram;
use crate::stale::{can_inspect_programs, program_in_the_way};
use crate::umem::{SocketError, Umem, UnboundSocket};

/// The loaded program, the frame pools and the unbound sockets for an interface.
pub struct PreparedNic {
    /// The options, in which `multi_buffer` is set only if the sockets will use it.
    pub(super) options: XdpOptions,
    pub(super) program: Result<SteerProgram, String>,
    pub(super) jumbo_fallback: Option<String>,
    /// The memory of each agent. A failed allocation is repeated and reported when its queues are bound.
    pub(super) memory: Vec<Result<AgentMemory, String>>,
}

/// The frame pool of one agent, and a socket for each UMEM in it.
pub(super) struct AgentMemory {
    pub sockets: Vec<Option<Result<UnboundSocket, SocketError>>>,
    pub pool: FramePool,
    pub huge_pages: bool,
    pub placement: Placement,
}

impl AgentMemory {
    pub fn new(options: &XdpOptions, assignment: &Assignment, queue_count: usize) -> Result<Self, String> {
        let (node, bytes) = (options.memory_node.or(assignment.numa_node()), queue_count * options.umem_bytes());
        if bytes > 1 << 32 {
            return Err(format!(
                "{queue_count} queues share a frame pool, which is limited to 4 GiB: lower xdp.frames"
            ));
        }
        // Registering the UMEM makes all of it resident in any case.
        let mapped = Paging::Prefault.scope(|| Region::map_on(node, bytes));
        let (region, placement) = mapped.map_err(|error| format!("UMEM of {bytes} bytes: {error}"))?;
        let huge_pages = region.backing() == Backing::HugePages;
        let pool = FramePool::new(0, region, &PoolSpec { slot_bytes: options.frame_bytes as usize, reliable: false });
        let socket = |index| Some(Umem::new(pool.memory(), index, options.frames).open_socket());
        Ok(Self { sockets: (0..queue_count).map(socket).collect(), pool, huge_pages, placement })
    }
}

impl PreparedNic {
    /// Loads the program, allocates the UMEMs and creates the sockets.
    pub fn new(options: &XdpOptions) -> Result<Self, NicError> {
        let assignment =
            Assignment::of(&options.interface, options.queues.as_deref(), options.attach, options.interface_count)?;
        let (mut options, mut jumbo_fallback) = (options.clone(), None);
        let program = load_program(&mut options, &assignment, &mut jumbo_fallback);
        let agents = assignment.agents.iter().filter(|_| program.is_ok());
        let memory = agents.map(|queues| AgentMemory::new(&options, &assignment, queues.len())).collect();
        Ok(Self { options, program, jumbo_fallback, memory })
    }

    /// Numbers the pools after the `pool_count` pools of other interfaces.
    pub const fn follow_pools(&mut self, pool_count: u8) {
        self.options.first_pool_index = pool_count;
    }

    /// Returns the reason why the program did not load, if it did not.
    pub fn load_error(&self) -> Option<&str> {
        self.program.as_ref().err().map(String::as_str)
    }

    /// Returns whether the sockets will deliver packets that span several frames.
    pub fn is_multi_buffer(&self) -> bool {
        self.options.multi_buffer
    }

    /// Returns the reason why a queue will have no UMEM or socket, if one is known. Unless a mode is required, the
    /// limit on locked memory may leave some queues to the kernel socket, as it may have done for the predecessor.
    fn socket_error(&self) -> Option<String> {
        let sockets = || self.memory.iter().flatten().flat_map(|memory| memory.sockets.iter().flatten());
        let needed = if self.options.require == Require::Any { 1 } else { sockets().count() };
        // The predecessor's locked memory counts against the limit only until it closes its sockets.
        let fits = lockable_bytes().is_none_or(|limit| (needed * self.options.umem_bytes()) as u64 <= limit);
        let error = sockets().filter_map(|socket| socket.as_ref().err()).find(|error| !(error.is_transient() && fits));
        self.memory.iter().find_map(|memory| memory.as_ref().err().cloned()).or(error.map(SocketError::to_string))
    }

    /// Returns the reason why a device will fall back to the kernel socket, if one is known.
    pub fn fallback_reason(&self, device: &Interface) -> Option<String> {
        let is_native_only = self.options.attach == Attach::Native;
        self.socket_error().or_else(|| is_native_only.then(|| predict_refusal(&self.options, device))?)
    }

    /// Returns the reason why a queue will not get the required mode, as far as that is known without trying it.
    pub fn unmet_requirement(&self) -> Option<String> {
        let options = Some(&self.options).filter(|options| options.require != Require::Any)?;
        let assignment = match self.assignment() {
            Ok(assignment) => assignment,
            Err(error) => return Some(error.to_string()),
        };
        (self.load_error().map(str::to_owned))
            .or_else(|| self.socket_error())
            .or_else(|| assignment.excess.first().map(|queue| assignment.explain_excess(*queue).to_string()))
            .or_else(|| assignment.devices.iter().find_map(|device| predict_refusal(options, device)))
    }

    /// Returns the current devices and queues. Only a program that was loaded for a bond's members can serve them.
    pub fn assignment(&self) -> Result<Assignment, NicError> {
        let XdpOptions { interface, interface_count, queues, attach, .. } = &self.options;
        let is_for_one_device = self.program.as_ref().is_ok_and(|program| !program.is_for_members());
        let attach = if is_for_one_device { Attach::Generic } else { *attach };
        Assignment::of(interface, queues.as_deref(), attach, *interface_count)
    }

    /// Returns whether a predecessor's link is on the best hook of one of the devices.
    pub(super) fn can_use(&self, link: &Link) -> bool {
        let is_best = |device: &Interface| link.hook_on(device).as_ref() == hooks(&self.options, device).0.first();
        self.program.is_ok() && self.assignment().is_ok_and(|assignment| assignment.devices.iter().any(is_best))
    }

    /// Attaches the program and binds the queues, each in the fastest available mode.
    pub fn open(self) -> Result<NicSetup, NicError> {
        let mut setup = open_prepared(self, Vec::new(), false)?;
        setup.start_steering();
        setup.check_requirement().map(|()| setup)
    }

    /// Like [`open`](Self::open), but reuses the predecessor's XDP `links` if possible, and leaves all packets to the
    /// kernel socket until [`NicSetup::start_steering`] is called. The rings would overflow before the agents start.
    pub fn open_held(self, links: impl IntoIterator<Item = OwnedFd>) -> Result<NicSetup, NicError> {
        open_prepared(self, links.into_iter().map(Link::new).collect(), true)
    }
}

impl NicSetup {
    /// Prepares another run with this setup's detached program, for a process that may no longer load programs. That
    /// run accepts any receive mode.
    pub fn recycle(self) -> PreparedNic {
        let program = self.program.ok_or_else(|| "XDP was not in use in the previous run".to_owned());
        let program = program.and_then(|mut program| program.reset().map(|()| program));
        let options = XdpOptions { require: Require::Any, ..self.keeper.options };
        PreparedNic { options, program, jumbo_fallback: None, memory: Vec::new() }
    }
}

/// Returns the reason why a device will refuse the mode that the options require.
fn predict_refusal(options: &XdpOptions, device: &Interface) -> Option<String> {
    // A program that cannot be inspected may be the predecessor's.
    if let Some(program) = program_in_the_way(device).filter(|_| can_inspect_programs()) {
        return Some(program);
    }
    let refusal = |mode: Mode| {
        let text = format!("{} does not support {}", device.name, mode.name());
        explain(text, mode, device, options)
    };
    let is_native = device.attached.iter().any(|attached| attached.hook == Hook::Native);
    let facts = Facts::of(device);
    let mut obstacles = facts.obstacles(options);
    obstacles.retain(|obstacle| obstacle.is_refusal);
    // A native program proves that the host's settings are no obstacle.
    obstacles.retain(|obstacle| obstacle.prevents == Mode::NativeCopy && (!is_native || obstacle.is_configured()));
    let is_missing = !is_native && device.supports(Mode::NativeCopy) == Some(false);
    if !obstacles.is_empty() || is_missing || facts.native_hazard(options).is_some() {
        return Some(refusal(Mode::NativeCopy));
    }
    if options.require != Require::Zerocopy {
        return None;
    }
    let lacks_zero_copy = device.supports(Mode::NativeZerocopy) == Some(false)
        || (options.multi_buffer && JumboLimit::of(device).is_some())
        || facts.zero_copy_frame_bytes(options).is_some_and(|bytes| bytes > options.frame_bytes);
    without_zero_copy(options, device).or_else(|| lacks_zero_copy.then(|| refusal(Mode::NativeZerocopy)))
}

/// Loads the program variant that suits the interface's MTU.
///
/// `options.multi_buffer` stays set only if multi-buffer sockets are both needed and supported. If the kernel does not
/// support them, the reason is stored in `fallback`.
fn load_program(
    options: &mut XdpOptions,
    assignment: &Assignment,
    fallback: &mut Option<String>,
) -> Result<SteerProgram, String> {
    let verify = match options.verify_udp_checksum {
        ChecksumPolicy::Auto if assignment.devices.iter().all(Interface::has_partial_checksums) => {
            CHECKSUM_PASS | STEER_PARTIAL_CHECKSUMS
        }
        ChecksumPolicy::Auto => CHECKSUM_PASS,
        ChecksumPolicy::Always => CHECKSUM_DROP,
        ChecksumPolicy::Never => CHECKSUM_UNVERIFIED,
    };
    let bond = assignment.has_members().then_some(&assignment.interface);
    let is_allowed = std::mem::take(&mut options.multi_buffer);
    // With single-buffer sockets, the multi-buffer program leaves large packets to the kernel.
    let needs_fragments = assignment.devices.iter().any(|device| Facts::of(device).needs_multi_buffer_program());
    let simplest = if needs_fragments { STEER_FRAGS_PROGRAM } else { STEER_PROGRAM };
    let Some(packet_bytes) = assignment.interface.jumbo_packet_bytes(options.frame_bytes).filter(|_| is_allowed) else {
        return SteerProgram::load(options, simplest, verify, bond);
    };
    let cost = JumboLimit::Kernel.cost();
    *fallback = lacks_multi_buffer_sockets().then(|| format!("{}: {cost}", JumboLimit::Kernel));
    // Even with single-buffer sockets, this variant lets the driver run native XDP.
    match SteerProgram::load(options, STEER_FRAGS_PROGRAM, verify, bond) {
        Ok(mut program) => {
            if fallback.is_none() {
                program.set_packet_limit(packet_bytes)?;
                options.multi_buffer = true;
            }
            Ok(program)
        }
        Err(reason) => {
            fallback.get_or_insert(format!("cannot load the multi-buffer XDP program ({reason}): {cost}"));
            SteerProgram::load(options, simplest, verify, bond)
        }
    }
}
