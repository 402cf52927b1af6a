//! The steps of opening an interface that do not change it, and can therefore run while another engine uses it.
//!
//! - **Thread**: the thread that builds the engine.

use std::io;
use std::os::fd::OwnedFd;

use eventstream_core::memory::{Paging, Placement, Region};

use super::{NicSetup, load_program, open_prepared};
use crate::attach::Link;
use crate::error::NicError;
use crate::interface::Interface;
use crate::options::{Require, XdpOptions};
use crate::program::SteerProgram;

/// The loaded program and the UMEMs for an interface.
pub struct PreparedNic {
    /// The options, in which `multi_buffer` is set only if the sockets will use it.
    pub(super) options: XdpOptions,
    pub(super) program: Result<SteerProgram, String>,
    pub(super) jumbo_fallback: Option<String>,
    pub(super) memory: Vec<(Region, Placement)>,
}

/// Marks an interface as opened by a restarted engine.
pub(super) struct Restart {
    pub link: Option<Link>,
}

impl PreparedNic {
    /// Loads the program and allocates the UMEMs.
    pub fn new(options: &XdpOptions) -> Result<Self, NicError> {
        let (interface, queues) = find_queues(options)?;
        let (mut options, mut jumbo_fallback) = (options.clone(), None);
        let program = load_program(&mut options, &interface, &mut jumbo_fallback);
        // A failed allocation is repeated and reported when the queue is bound.
        let memory = queues.iter().filter(|_| program.is_ok()).flat_map(|_| map_memory(&options, &interface)).collect();
        Ok(Self { options, program, jumbo_fallback, memory })
    }

    /// Returns the reason why the program did not load, if it did not.
    pub fn load_error(&self) -> Option<&str> {
        self.program.as_ref().err().map(String::as_str)
    }

    /// Binds the queues, each in the fastest available mode, and attaches the program.
    pub fn open(self) -> Result<NicSetup, NicError> {
        open_prepared(self, None)
    }

    /// Like [`open`](Self::open), but reuses the predecessor's XDP `link` if possible, and leaves all packets to the
    /// kernel socket until [`NicSetup::start_steering`] is called. The rings would overflow before the agents start.
    pub fn open_held(self, link: Option<OwnedFd>) -> Result<NicSetup, NicError> {
        open_prepared(self, Some(Restart { link: link.map(Link::new) }))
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

/// Returns the interface's current state and the queues to bind.
pub(super) fn find_queues(options: &XdpOptions) -> Result<(Interface, Vec<u32>), NicError> {
    let interface = Interface::named(&options.interface)
        .map_err(|error| NicError::Interface { name: options.interface.clone(), error })?;
    let queues = options.queues.clone().unwrap_or_else(|| (0..interface.queue_count).collect());
    match queues.iter().find(|queue| **queue >= interface.queue_count) {
        Some(&queue) => Err(NicError::Queue { interface: interface.name, queue, queue_count: interface.queue_count }),
        None => Ok((interface, queues)),
    }
}

pub(super) fn map_memory(options: &XdpOptions, interface: &Interface) -> io::Result<(Region, Placement)> {
    // Registering the UMEM makes all of it resident in any case.
    Paging::Prefault.scope(|| Region::map_on(options.memory_node.or(interface.numa_node), options.umem_bytes()))
}
