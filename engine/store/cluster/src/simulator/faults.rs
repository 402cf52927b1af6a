//! The injected faults, and the profiles that set their frequency and the cluster's parameters.

use fastrand::Rng;

use super::machine::Machine;
use super::world::{Cut, ELECTION_TICKS, TICK, World};
use crate::log::LogOptions;
use crate::node::NodeOptions;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The process is killed. The page cache survives.
    Kill,
    PowerCut,
    PowerCutEverywhere,
    /// The node is suspended for a while and is not notified.
    Pause,
    /// All of a node's links fail in both directions.
    Isolate,
    /// Like `Isolate`, but lasts one to three deduplication windows.
    IsolateLong,
    /// One link fails in one direction.
    CutLink,
    /// One link fails repeatedly in one direction.
    LinkFlaps,
    DiskHangs,
    DiskIsFull,
    SyncFails,
    /// The newer copy of the vote is corrupted while the machine is powered off.
    VoteFlips,
    /// A bit flips in any file except the vote file while the machine is powered off.
    FileFlips,
    /// The last segment loses synced entries while the machine is off.
    TailIsLost,
    DiskIsWiped,
    /// The target number of members changes.
    Resize,
    /// The operator removes the leader.
    RemoveLeader,
}

/// The parameters of a simulation run. Times are in ticks.
#[derive(Clone, Debug)]
pub struct Profile {
    /// Cluster sizes to choose from.
    pub nodes: &'static [u64],
    /// Duration of the fault injection phase.
    pub ticks: u64,
    /// Mean time between two faults.
    pub fault_interval: u64,
    /// The faults to inject, with their relative weights.
    pub faults: &'static [(Fault, u32)],
    /// Maximum time that a machine stays off.
    pub downtime: u64,
    /// Rate of message loss, and also of message duplication, per thousand messages.
    pub losses: u64,
    /// Mean time between two messages from a client.
    pub send_interval: u64,
    /// Maximum time to handle an event, in simulation time units (`TICK` units per tick).
    pub handler_delay: u64,
    pub window: u64,
    pub segment_bytes: &'static [u64],
    pub retention_bytes: u64,
    /// Whether consumer groups read the events.
    pub has_names: bool,
}

impl Profile {
    /// A mix of all fault types.
    pub(crate) const GENERAL: Self = Self {
        nodes: &[3, 3, 5],
        ticks: 1500,
        fault_interval: 60,
        faults: &[
            (Fault::Kill, 6),
            (Fault::PowerCut, 6),
            (Fault::PowerCutEverywhere, 2),
            (Fault::Pause, 4),
            (Fault::Isolate, 4),
            (Fault::IsolateLong, 1),
            (Fault::CutLink, 3),
            (Fault::LinkFlaps, 2),
            (Fault::DiskHangs, 2),
            (Fault::DiskIsFull, 1),
            (Fault::SyncFails, 1),
            (Fault::VoteFlips, 2),
            (Fault::FileFlips, 1),
            (Fault::TailIsLost, 1),
            (Fault::DiskIsWiped, 1),
            (Fault::Resize, 2),
            (Fault::RemoveLeader, 2),
        ],
        downtime: 100,
        losses: 10,
        send_interval: 8,
        handler_delay: 100 * TICK,
        window: 400,
        segment_bytes: &[700, 2000, 10_000],
        retention_bytes: 8000,
        has_names: false,
    };

    /// Picks a random subset of about half of the faults, and always at least one fault. A run with every fault enabled
    /// rarely exercises any of them in depth.
    pub(crate) fn some_faults(&self, random: &mut Rng) -> Vec<(Fault, u32)> {
        let some: Vec<_> = self.faults.iter().copied().filter(|_| random.bool()).collect();
        if some.is_empty() { self.faults.to_vec() } else { some }
    }

    pub fn options(&self, random: &mut Rng) -> NodeOptions {
        let segment_bytes = self.segment_bytes[random.usize(..self.segment_bytes.len())];
        let log = LogOptions {
            segment_bytes,
            retention_bytes: self.retention_bytes,
            window_ns: self.window * TICK,
            tail_bytes: random.usize(..4000),
            streams: None,
        };
        NodeOptions {
            log,
            election_ticks: ELECTION_TICKS,
            heartbeat_ticks: ELECTION_TICKS / 5,
            uncommitted_bytes: 8000,
            message_bytes: random.u64(..4000),
            entry_bytes_max: 1 << 20,
            messages_in_flight: 1 + random.usize(..16),
            seed: 0,
        }
    }
}

impl World<'_> {
    pub fn inject_random_fault(&mut self) {
        let weights: u32 = self.faults.iter().map(|(_, weight)| weight).sum();
        let mut choice = self.random.u32(..weights);
        let fault = self.faults.iter().copied().find(|(_, weight)| {
            let is_chosen = choice < *weight;
            choice = choice.saturating_sub(*weight);
            is_chosen
        });
        let Some((fault, _)) = fault else { return };
        let members: Vec<usize> = self.truth.state.members.keys().map(|id| *id as usize - 1).collect();
        let at = members[self.random.usize(..members.len())];
        self.trace(|| format!("{fault:?} hits node {}", at + 1));
        self.commit(fault, at);
    }

    /// Injects a fault into a machine.
    pub fn commit(&mut self, fault: Fault, at: usize) {
        let lasts = TICK * (1 + self.random.u64(..4 * ELECTION_TICKS as u64));
        let until = self.time + lasts;
        match fault {
            Fault::Kill => self.stop(at, false),
            Fault::PowerCut => self.stop(at, true),
            Fault::PowerCutEverywhere => (0..self.machines.len()).for_each(|at| self.stop(at, true)),
            Fault::Pause => self.machines[at].paused_until = until,
            Fault::Isolate | Fault::IsolateLong => {
                let window = self.profile.window * TICK;
                let until =
                    if fault == Fault::Isolate { until } else { self.time + self.random.u64(window..3 * window) };
                let id = at as u64 + 1;
                for other in 1..=self.machines.len() as u64 {
                    let cut = Cut { until, period: u64::MAX };
                    self.cut.extend([((id, other), cut), ((other, id), cut)]);
                }
            }
            Fault::CutLink | Fault::LinkFlaps => {
                let other = self.random.u64(..self.machines.len() as u64) + 1;
                let period = if fault == Fault::CutLink { u64::MAX } else { 1 + self.random.u64(..60 * TICK) };
                self.cut.insert((at as u64 + 1, other), Cut { until, period });
            }
            Fault::DiskHangs => self.machines[at].hangs_until = until,
            Fault::DiskIsFull => self.machines[at].is_full_until = until,
            Fault::SyncFails => self.machines[at].disk.fail_sync(),
            Fault::VoteFlips => {
                self.stop(at, true);
                self.machines[at].disk.flip_vote();
            }
            Fault::FileFlips | Fault::TailIsLost | Fault::DiskIsWiped => self.destroy_data(fault, at),
            Fault::Resize => self.target = [1, 3, 5][self.random.usize(..3)],
            Fault::RemoveLeader => {
                self.leaving = self.machines.iter().find(|machine| machine.is_leader()).map(|leader| leader.id)
            }
        }
    }

    /// Kills a node, possibly in the middle of a disk job, and schedules its restart.
    pub fn stop(&mut self, at: usize, loses_power: bool) {
        let machine = &mut self.machines[at];
        if machine.node.take().is_some() {
            self.start_later(at);
        }
        let machine = &mut self.machines[at];
        machine.start += 1;
        if let Some(job) = machine.job.take() {
            machine.disk.begin_job();
            machine.disk.stop_in(Some(self.random.u32(..12)));
            let _ = job.perform(&mut machine.disk.directory());
            machine.disk.stop_in(None);
        }
        if loses_power {
            machine.disk.power_cut(&mut self.random);
        }
    }

    /// Destroys durable data on a machine, provided that the rest of the cluster can tolerate the loss.
    fn destroy_data(&mut self, fault: Fault, at: usize) {
        if !self.may_lose_disk(at) {
            return;
        }
        if fault == Fault::TailIsLost {
            if self.machines[at].node.is_none() {
                // A power failure may have reverted the `synced` file, which is the only evidence of the loss.
                return;
            }
            self.machines[at].disk.write_back_synced();
        }
        self.stop(at, true);
        let machine = &mut self.machines[at];
        if fault == Fault::TailIsLost {
            machine.is_flipped |= machine.disk.lose_tail(&mut self.random);
        } else if fault == Fault::DiskIsWiped {
            machine.disk.wipe();
            machine.is_flipped = true;
        } else {
            machine.is_flipped |= machine.disk.flip(&mut self.random);
        }
        self.summary.disks_lost += u64::from(machine.is_flipped);
    }

    /// Returns whether this machine can lose its disk while leaving a majority of voters with intact disks. Returns
    /// `false` unless the intact voters agree on the membership.
    fn may_lose_disk(&self, at: usize) -> bool {
        let members = &self.truth.state.members;
        let voters: Vec<&Machine> =
            members.iter().filter(|(_, member)| member.votes).map(|(id, _)| &self.machines[*id as usize - 1]).collect();
        let lost = voters.iter().filter(|machine| machine.is_flipped).count();
        let agrees = |machine: &Machine| machine.node.as_ref().is_some_and(|node| node.state().members == *members);
        self.is_membership_final()
            && 2 * (lost + 1) < voters.len()
            && !self.machines[at].is_flipped
            && voters.iter().all(|machine| machine.is_flipped || agrees(machine))
    }
}
