//! Applying committed entries, in the order of the log.

use raft::eraftpb::Entry;

use super::{Node, Records};
use crate::format::{Kind, Stamp, decode_change};
use crate::mend::{Mend, in_place};

impl<R: Records> Node<R> {
    pub(super) fn apply(&mut self, committed: Vec<Entry>) {
        let Some(last) = committed.last().map(|entry| entry.index) else { return };
        committed.iter().for_each(|entry| self.apply_one(entry));
        self.raft.advance_apply_to(last);
    }

    fn apply_one(&mut self, entry: &Entry) {
        let Some(tip) = self.raft.store().tip_at(entry.index) else { return };
        let Stamp { kind, .. } = Stamp::of(entry);
        self.state.apply(kind, &entry.data);
        self.state.tip = tip;
        if kind == Kind::Events {
            let Self { records, ids, lead, .. } = self;
            records.for_each_id(&entry.data, &mut |id| {
                if lead.yields(id, &tip) {
                    ids.insert(*id, tip.time_ns);
                }
            });
        }
        self.lead.settle(&tip, &mut self.output.settled);
        self.raft.mut_store().note_applied(&self.state);
        if kind == Kind::Members {
            self.apply_change(entry);
        }
    }

    fn apply_change(&mut self, entry: &Entry) {
        let Some(change) = decode_change(&entry.data) else { return };
        let applied = self.raft.apply_conf_change(&change);
        debug_assert!(applied.is_ok(), "the leader proposes only changes that raft can make: {applied:?}");
        // Raft would panic at the next answer of a follower: it looks for its own progress, which is gone.
        let id = self.identity().node;
        if self.leads() && !self.votes(id) && in_place(Mend::RemovedLeaderStepsDown) {
            self.step_down();
            self.follow_role();
        }
        // After a power cut a node has the members that it knows to be committed, and only later entries tell of that.
        if self.leads() && in_place(Mend::ChangesAreConfirmed) && self.raft.propose(Vec::new(), Vec::new()).is_ok() {
            self.lead.confirmation = self.raft.raft.raft_log.last_index();
        }
    }
}
