//! Properties of the XDP network interface that affect the plan.

use super::Plan;
use super::plan::PlanError;
use crate::config::{Config, UmemHost};
use crate::nic::{Interface, lockable_bytes};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nic {
    /// Queues that have or will get an AF_XDP socket.
    pub queues: Vec<u32>,
    /// The interface's NUMA node, if known.
    pub node: Option<u32>,
}

impl Nic {
    /// Queries the configured interface without opening any sockets. If the query fails, assumes one queue and also
    /// returns a note about that assumption.
    pub fn wanted(config: &Config) -> Result<(Self, Option<String>), PlanError> {
        let Some(name) = &config.xdp.interface else { return Ok((Self::default(), None)) };
        let (queue_count, node, unknown) = match Interface::named(name) {
            Ok(interface) => (interface.queue_count, interface.numa_node, None),
            Err(error) => (1, None, Some(format!("interface {name} cannot be queried ({error}); assuming one queue"))),
        };
        Ok((Self { queues: Plan::xdp_queues(config, queue_count)?, node }, unknown))
    }

    /// Chooses `xdp.frames` and `xdp.rx_ring` for these queues, where they are `auto`.
    pub fn size_umems(&self, config: &mut Config) {
        let Some(name) = &config.xdp.interface else { return };
        let settings = Interface::named(name).and_then(|interface| interface.settings()).unwrap_or_default();
        config.choose_umem_sizes(UmemHost {
            queue_count: self.queues.len(),
            hardware_ring: settings.ring.map_or(0, |(descriptors, _)| descriptors),
            lockable_bytes: lockable_bytes(),
        });
    }
}
