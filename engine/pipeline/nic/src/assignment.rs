//! Finds the devices and queues on which an interface receives, and assigns the queues to ingest agents.
//!
//! An agent has its own frame pool, queue to the dispatcher and decoder tables. To bound that memory, queues share an
//! agent if there are more than the interface's share of [`AGENTS_MAX`]. So do the queues with the same number on a
//! bond's members. Two interfaces never share an agent, because it tells the inputs where a datagram has arrived.

use eventstream_steer::maps::{MEMBER_COUNT, QUEUE_COUNT};

use super::drivers::{Facts, Obstacle, Remedy};
use super::error::NicError;
use super::interface::Interface;
use super::links::Links;
use super::options::{Attach, Mode};

const AGENTS_MAX: usize = 64;

/// A receive queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceQueue {
    /// Position of the queue's device in [`Assignment::devices`].
    pub device: usize,
    pub number: u32,
}

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Assignment {
    pub interface: Interface,
    /// The devices that get the XDP program: the members of a bond, or else the interface itself.
    pub devices: Vec<Interface>,
    /// The queues of each agent. An agent is named after the number of its first queue.
    pub agents: Vec<Vec<DeviceQueue>>,
    /// The selected queues that the XDP program cannot steer.
    pub excess: Vec<DeviceQueue>,
}

impl Assignment {
    /// Assigns the queues with the given numbers, or all of them. The engine has `interface_count` interfaces.
    pub fn of(name: &str, numbers: Option<&[u32]>, attach: Attach, interface_count: usize) -> Result<Self, NicError> {
        let failed = |error| NicError::Interface { name: name.to_owned(), error };
        let interface = Interface::named(name).map_err(failed)?;
        let mut devices = if attach == Attach::Generic { Vec::new() } else { interface.members().map_err(failed)? };
        if devices.is_empty() {
            devices.push(interface.clone());
        }
        let counts: Vec<u32> = devices.iter().map(|device| device.queue_count).collect();
        let queue_count = counts.iter().copied().fold(interface.queue_count, u32::max);
        if let Some(&queue) = numbers.unwrap_or_default().iter().find(|queue| **queue >= queue_count) {
            return Err(NicError::Queue { interface: interface.name, queue, queue_count });
        }
        let is_selected = |number: &u32| numbers.is_none_or(|numbers| numbers.contains(number));
        let (agents, excess) = assign(&counts, (0..queue_count).filter(is_selected), interface_count);
        // A bond can have more queues than its members.
        if let Some(&[queue, ..]) = numbers.filter(|_| agents.is_empty() && excess.is_empty()) {
            let queue_count = counts.into_iter().max().unwrap_or(0);
            return Err(NicError::Queue { interface: interface.name, queue, queue_count });
        }
        Ok(Self { interface, devices, agents, excess })
    }

    /// Returns whether the devices are the members of a bond.
    pub fn has_members(&self) -> bool {
        self.devices[0].index != self.interface.index
    }

    /// Returns the interface's NUMA node. For a bond, that is the node of its first member that has one.
    pub fn numa_node(&self) -> Option<u32> {
        self.devices.iter().find_map(|device| device.numa_node)
    }

    /// Returns the reason why one of the [`excess`](Self::excess) queues uses the kernel socket.
    pub fn explain_excess(&self, queue: DeviceQueue) -> Obstacle {
        let device = &self.devices[queue.device];
        let (limit, fix) = if queue.device >= MEMBER_COUNT {
            (format!("{MEMBER_COUNT} members of a bond"), Some(format!("ip link set dev {} nomaster", device.name)))
        } else {
            (
                format!("{QUEUE_COUNT} queues"),
                Facts::of(device).native_queues(QUEUE_COUNT as u32).map(|(_, command)| command),
            )
        };
        let cause = format!("the XDP program supports at most {limit}");
        let remedy = if queue.device >= MEMBER_COUNT { Remedy::Other } else { Remedy::QueueCount };
        Obstacle { prevents: Mode::GenericCopy, ..Obstacle::native(cause, fix).changing(remedy) }
    }
}

/// Checks that no device would be served twice. Ignores the interfaces that do not exist.
pub fn check_distinct(names: &[String]) -> Result<(), String> {
    if names.len() < 2 {
        return Ok(());
    }
    let found = Vec::from_iter(names.iter().filter_map(|name| Some((name, Interface::named(name).ok()?))));
    let links = Links::load().unwrap_or_default();
    for (position, (name, interface)) in found.iter().enumerate() {
        if let Some((earlier, _)) = found[..position].iter().find(|(_, other)| other.index == interface.index) {
            return Err(format!("{earlier} and {name} are the same interface; list it only once"));
        }
        let has_member = |bond: &Interface| links.members(bond.index).any(|member| member == interface.index);
        if let Some((bond, _)) = found.iter().find(|(_, other)| other.driver == "bonding" && has_member(other)) {
            return Err(format!("{name} is a member of the bond {bond}; list only the bond, which covers its members"));
        }
    }
    Ok(())
}

/// Returns the queues of each agent, and the excess ones, given the number of queues on each device.
fn assign(
    counts: &[u32],
    numbers: impl Iterator<Item = u32>,
    interface_count: usize,
) -> (Vec<Vec<DeviceQueue>>, Vec<DeviceQueue>) {
    let agent_count = (AGENTS_MAX / interface_count.max(1)).max(1);
    let mut agents = vec![Vec::new(); agent_count];
    let mut excess = Vec::new();
    for (position, number) in numbers.enumerate() {
        for device in (0..counts.len()).filter(|device| number < counts[*device]) {
            let is_supported = device < MEMBER_COUNT && (number as usize) < QUEUE_COUNT;
            let list = if is_supported { &mut agents[position % agent_count] } else { &mut excess };
            list.push(DeviceQueue { device, number });
        }
    }
    agents.retain(|queues| !queues.is_empty());
    (agents, excess)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(queues: &[DeviceQueue]) -> Vec<(usize, u32)> {
        queues.iter().map(|queue| (queue.device, queue.number)).collect()
    }

    #[test]
    fn queues_share_agents_beyond_64_and_are_excess_beyond_256() {
        assert!(assign(&[64], 0..64, 1).0.iter().all(|queues| queues.len() == 1));
        let (agents, excess) = assign(&[257], 0..257, 1);
        assert_eq!((agents.len(), pairs(&excess)), (64, vec![(0, 256)]));
        assert_eq!(pairs(&agents[63]), [(0, 63), (0, 127), (0, 191), (0, 255)]);
        assert_eq!(assign(&[256], [3, 67].into_iter(), 1).0.len(), 2);
        assert_eq!(assign(&[64], 0..64, 2).0.len(), 32, "two interfaces divide the agents");
    }

    #[test]
    fn members_share_the_agent_of_each_queue_number() {
        let agents: Vec<_> = assign(&[1, 2], 0..16, 1).0.iter().map(|queues| pairs(queues)).collect();
        assert_eq!(agents, [vec![(0, 0), (1, 0)], vec![(1, 1)]]);
        assert_eq!(pairs(&assign(&[1; 9], 0..1, 1).1), [(8, 0)]);
    }
}
