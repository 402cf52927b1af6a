//! A simulated machine, consisting of a node, its disk and its clock. If the disk is lost, the machine is replaced by a
//! new one.

use std::collections::BTreeMap;

use super::disk::SimulatedDisk;
use super::records::TestRecords;
use super::streams::Streams;
use crate::EventId;
use crate::format::Tip;
use crate::log::Job;
use crate::node::Node;

pub struct Machine {
    /// The node id. A machine that loses its disk is replaced by one with a new id.
    pub id: u64,
    pub disk: SimulatedDisk,
    pub node: Option<Node<TestRecords>>,
    pub streams: Streams,
    /// The offset of a corrupt event in the main stream.
    pub corrupt_offset: Option<u64>,
    /// Start count, used to discard events scheduled before the latest restart.
    pub start: u64,
    /// The clock's offset, and its drift in parts per thousand.
    pub clock: (u64, u64),
    /// The machine is suspended until this time.
    pub paused_until: u64,
    /// The disk completes no jobs until this time.
    pub hangs_until: u64,
    pub is_full_until: u64,
    pub job: Option<Job>,
    /// The log's tip once the current job completes. `durable` is the tip after the previous job.
    pub job_covers: Tip,
    pub durable: Tip,
    /// Whether corruption has been injected into the disk.
    pub is_flipped: bool,
    /// Whether the disk is beyond repair, so that the node never restarts.
    pub is_lost: bool,
    pub was_member: bool,
    /// Whether the machine has been removed from the cluster and shut down.
    pub is_retired: bool,
    /// Whether the machine is permanently down while still being a member.
    pub stays_away: bool,
    /// Whether the machine may never catch up, because of a one-way link or a hung disk.
    pub may_stay_behind: bool,
    /// The last index that has been compared with the reference model.
    pub checked: u64,
    /// The last term in which the node lost leadership.
    pub lost_term: u64,
    /// Event ids of proposed entries, keyed by index and term.
    pub proposed: BTreeMap<(u64, u64), Vec<EventId>>,
}

impl Machine {
    pub fn new(id: u64, clock: (u64, u64)) -> Self {
        Self {
            id,
            disk: SimulatedDisk::default(),
            node: None,
            streams: Streams::default(),
            corrupt_offset: None,
            start: 0,
            clock,
            paused_until: 0,
            hangs_until: 0,
            is_full_until: 0,
            job: None,
            job_covers: Tip::default(),
            durable: Tip::default(),
            is_flipped: false,
            is_lost: false,
            was_member: false,
            is_retired: false,
            stays_away: false,
            may_stay_behind: false,
            checked: 0,
            lost_term: 0,
            proposed: BTreeMap::new(),
        }
    }

    /// Converts simulation time to the time on a machine's clock.
    pub(crate) fn time_of((offset, faster): (u64, u64), time: u64) -> u64 {
        offset + time * (1000 + faster) / 1000
    }

    pub fn is_leader(&self) -> bool {
        self.node.as_ref().is_some_and(Node::is_leader)
    }
}
