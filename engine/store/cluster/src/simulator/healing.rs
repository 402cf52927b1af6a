//! The second phase of a simulation, in which the faults are cleared. A healthy majority must then acknowledge every
//! event, even if the other nodes never recover.

use super::faults::Fault;
use super::machine::Machine;
use super::world::{Cut, World};
use crate::format::State;

impl World<'_> {
    /// Clears all faults. It may then inject one permanent fault: a member that stays down, a one-way link failure or a
    /// hung disk.
    pub fn heal(&mut self) {
        self.trace(|| "all faults cleared".into());
        self.is_healed = true;
        self.target = self.truth.state.members.len().max(1) | 1;
        self.leaving = None;
        self.cut.clear();
        for machine in &mut self.machines {
            (machine.paused_until, machine.hangs_until, machine.is_full_until) = (0, 0, 0);
        }
        let members: Vec<u64> = self.truth.state.members.keys().copied().collect();
        let is_whole = |id: &u64| !self.machines[*id as usize - 1].is_flipped;
        if members.len() < 3
            || !members.iter().all(is_whole)
            || !self.has_settled_members()
            || !self.is_membership_final()
        {
            return;
        }
        let id = members[self.random.usize(..members.len())];
        let other = members[self.random.usize(..members.len())];
        match self.random.u64(..5) {
            0 => {
                self.trace(|| format!("node {id} stays down"));
                self.machines[id as usize - 1].stays_away = true;
                self.commit(Fault::PowerCut, id as usize - 1);
            }
            1 if id != other => {
                self.trace(|| format!("the link from node {id} to node {other} stays down"));
                self.cut.insert((id, other), Cut { until: u64::MAX, period: u64::MAX });
                // If either node is the leader, the other may never catch up.
                [id, other].iter().for_each(|id| self.machines[*id as usize - 1].may_stay_behind = true);
            }
            2 => {
                let id = self.machines.iter().find(|machine| machine.is_leader()).map_or(id, |leader| leader.id);
                self.trace(|| format!("the disk of node {id} hangs permanently"));
                let machine = &mut self.machines[id as usize - 1];
                (machine.hangs_until, machine.may_stay_behind) = (u64::MAX, true);
            }
            _ => {}
        }
    }

    /// Returns whether all running nodes agree on the membership and all members are voters.
    fn has_settled_members(&self) -> bool {
        let members = &self.truth.state.members;
        let mut nodes =
            self.machines.iter().filter(|machine| !machine.is_retired).filter_map(|machine| machine.node.as_ref());
        members.values().all(|member| member.votes) && nodes.all(|node| node.state().members == *members)
    }

    fn member_machines(&self) -> impl Iterator<Item = &Machine> {
        self.truth.state.members.keys().map(|id| &self.machines[*id as usize - 1])
    }

    /// Returns whether all events are acknowledged and all members have identical logs.
    pub fn is_whole(&self) -> bool {
        let tip = self.truth.state.tip;
        let is_equal = |machine: &Machine| {
            machine.stays_away
                || machine.may_stay_behind
                || machine.node.as_ref().is_some_and(|node| node.state().tip == tip && node.log().tip() == tip)
                    && machine.streams.equal(&self.truth.streams)
        };
        self.clients.iter().all(|client| client.is_answered())
            && self.are_feeds_acknowledged()
            && self.unfinished_record().is_none()
            && self.truth.state.members.values().all(|member| member.votes)
            && self.member_machines().all(|machine| !machine.is_lost && is_equal(machine))
    }

    /// Reads every member's log from disk and compares it with the reference model.
    pub fn verify(&mut self) -> Result<(), String> {
        self.summary.entries = self.truth.state.tip.index;
        self.summary.terms = self.truth.state.tip.term;
        for machine in self.member_machines() {
            let Some(node) = &machine.node else { continue };
            let (first, last) = (node.log().first(), node.state().tip.index);
            let mut differs = None;
            node.log()
                .walk(first, last, |head, _, _| {
                    differs = Some(head.tip).filter(|tip| self.truth.tip_at(tip.index) != Some(*tip));
                    differs.is_none()
                })
                // Injected corruption remains if nothing has read it yet.
                .or_else(|error| if machine.is_flipped { Ok(()) } else { Err(error.to_string()) })?;
            if let Some(tip) = differs {
                return Err(format!("node {} has {tip:?} on disk", machine.id));
            }
        }
        Ok(())
    }

    pub fn describe(&self) -> String {
        let waiting: usize = self.clients.iter().map(|client| client.waiting.len()).sum();
        let State { tip, members, .. } = &self.truth.state;
        let mut text =
            format!("the last entry is {} of term {}; {waiting} events are unacknowledged", tip.index, tip.term);
        text.extend(self.unfinished_record());
        members
            .iter()
            .filter(|(_, member)| !member.votes)
            .for_each(|(id, _)| text.push_str(&format!("; {id} is not a voter")));
        for machine in self.member_machines() {
            let state = match &machine.node {
                Some(node) => format!(
                    "leader {:?}, term {}, applied {}, last {}",
                    node.leader(),
                    node.term(),
                    node.state().tip.index,
                    node.log().tip().index
                ),
                None if machine.is_lost => "lost".into(),
                None => "off".into(),
            };
            text.push_str(&format!("; node {}: {state}", machine.id));
        }
        text
    }
}
