//! The invariants that are checked after each step of a node.

use super::truth::Violation;
use super::world::World;

impl World<'_> {
    pub fn check_applied(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let Some(node) = &machine.node else { return Ok(()) };
        let (id, applied) = (machine.id, node.state().tip.index);
        if node.log().is_catching_up() && !machine.is_flipped {
            return Err(format!("node {id} reports data loss on an intact disk"));
        }
        if node.is_leader() && self.truth.check_leader(id, node.term())? && self.is_traced {
            println!("{:>9} node {id} is the leader in term {}", self.time, node.term());
        }
        if machine.checked == applied {
            return Ok(());
        }
        machine.checked = applied;
        let known = self.truth.state.tip.index;
        if applied > known {
            let mut entries = Vec::new();
            node.log()
                .walk(known + 1, applied, |head, payload, _| {
                    entries.push(head.to_entry(payload));
                    true
                })
                .map_err(|error| error.to_string())?;
            entries.iter().try_for_each(|entry| self.truth.add(entry))?;
            // The old members commit the entries that the leader has appended before it applies a change.
            if self.truth.last_change > known {
                self.truth.last_change = node.log().tip().index;
            }
        }
        self.truth.check(id, node.state())
    }

    /// Checks invariant 3: an acknowledged entry is durable on a majority.
    pub fn check_majority(&mut self, index: u64, term: u64) {
        if index < self.truth.last_change + 20 && self.truth.last_change > 0 {
            // Nodes may disagree about the membership shortly after a change.
            return;
        }
        let voters = self.truth.state.members.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id);
        let durable: Vec<bool> = voters
            .map(|id| &self.machines[id as usize - 1])
            // A faulty disk may have lost the entry after its node acknowledged it.
            .map(|machine| machine.is_flipped || (machine.durable.index >= index && machine.durable.term >= term))
            .collect();
        if 2 * durable.iter().filter(|durable| **durable).count() <= durable.len() {
            self.violated(format!("entry {index} of term {term} was acknowledged but is not durable on a majority"));
        }
    }
}
