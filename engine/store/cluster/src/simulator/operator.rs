//! A simulated operator, who replaces members with lost disks and resizes the cluster.

use super::world::{TICK, World};
use crate::format::{Members, State};
use crate::node::{Change, Refused};

impl World<'_> {
    /// Takes the next step towards the target membership. Returns the machine that received the request.
    pub fn operate(&mut self) -> Option<usize> {
        let leaders = (0..self.machines.len()).filter(|at| self.machines[*at].is_leader());
        let at = leaders.max_by_key(|at| self.machines[*at].node.as_ref().map(|node| node.term()))?;
        if self.machines[at].paused_until > self.time {
            return None;
        }
        self.retire(at);
        self.log_position(at);
        let change = self.next_change(at)?;
        if let Ok(place) = self.machines[at].node.as_mut()?.propose_change(&change) {
            self.last_change = self.last_change.max((place.term, place.index));
            self.changed_at = self.time;
            self.trace(|| format!("node {} proposes {change:?}", at + 1));
        }
        Some(at)
    }

    /// Returns whether every proposed membership change has been committed or superseded, and the nodes have had time
    /// to learn of it. Time alone is not enough: an uncommitted change waits in a log until there is a leader again.
    pub fn is_membership_final(&self) -> bool {
        let committed = self.truth.state.tip;
        (committed.term, committed.index) >= self.last_change && self.time > self.changed_at + 300 * TICK
    }

    fn next_change(&mut self, at: usize) -> Option<Change> {
        let members = self.machines[at].node.as_ref()?.state().members.clone();
        let is_lost = |id: &u64| self.machines[*id as usize - 1].is_lost;
        if let Some((learner, _)) = members.iter().find(|(id, member)| !member.votes && !is_lost(id)) {
            let node = self.machines[*learner as usize - 1].node.as_ref()?;
            return (node.state().tip.index > 0 && node.has_all_events()).then_some(Change::Promote { node: *learner });
        }
        let leaving = self.leaving.filter(|id| members.contains_key(id));
        let unwanted: Vec<u64> = members.keys().copied().filter(|id| is_lost(id) || leaving == Some(*id)).collect();
        if members.len() - unwanted.len() < self.target {
            let node = self.new_member();
            return Some(Change::AddLearner { node, address: format!("node-{node}"), directory: node });
        }
        if let Some(node) = unwanted.iter().find(|id| is_lost(id)).or(unwanted.first()) {
            return self.may_remove(*node, &members).then_some(Change::Remove { node: *node });
        }
        self.leaving = None;
        let any = self.random.usize(..members.len());
        let node = members.keys().nth(any).filter(|_| members.len() > self.target)?;
        self.may_remove(*node, &members).then_some(Change::Remove { node: *node })
    }

    /// Returns whether a majority of the remaining members would have intact disks.
    fn may_remove(&self, node: u64, members: &Members) -> bool {
        let is_flipped = |id: &&u64| self.machines[**id as usize - 1].is_flipped;
        let left = members.keys().filter(|id| **id != node);
        2 * left.clone().filter(is_flipped).count() < left.count()
    }

    /// Returns the id of a machine that has never been a member. Creates the machine if necessary.
    fn new_member(&mut self) -> u64 {
        let unused = self.machines.iter().find(|machine| !machine.was_member && !machine.is_lost);
        unused.map(|machine| machine.id).unwrap_or_else(|| self.add_machine(&State::default()))
    }

    /// Shuts down machines that are no longer members.
    fn retire(&mut self, leader: usize) {
        for at in 0..self.machines.len() {
            let is_member = self.truth.state.members.contains_key(&self.machines[at].id);
            let machine = &mut self.machines[at];
            if is_member {
                machine.was_member = true;
            } else if machine.was_member && !machine.is_retired && self.is_removed(leader, at) {
                self.machines[at].is_retired = true;
                self.summary.members_changed += 1;
                self.trace(|| format!("node {} is shut down permanently", at + 1));
                self.stop(at, false);
            }
        }
    }

    fn is_removed(&mut self, leader: usize, at: usize) -> bool {
        let removal = Change::Remove { node: at as u64 + 1 };
        let node = self.machines[leader].node.as_mut();
        node.is_some_and(|node| matches!(node.propose_change(&removal), Err(Refused::Pointless(_))))
    }

    /// Advances the position of a durable subscription.
    fn log_position(&mut self, at: usize) {
        let Some(node) = self.machines[at].node.as_mut().filter(|_| !self.is_healed) else { return };
        let (term, offset) = (node.term(), node.state().tip.next_offset);
        // The proposal is rejected if the position is unchanged or the term has only just begun.
        let _ = node.propose_position(term, "reader", &offset.to_be_bytes());
    }
}
