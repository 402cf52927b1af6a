//! Applies committed entries in log order.

use super::{Node, Records};
use crate::format::{Entry, Kind, Stamp, for_each_listed_id, lost_checksum};
use crate::safeguard::{Safeguard, is_enabled};
use crate::{LoggedId, decoding};

/// Calls `each` for the ids in an entry's payload.
pub(super) fn for_each_id(records: &impl Records, kind: Kind, payload: &[u8], each: &mut dyn FnMut(LoggedId<'_>)) {
    match kind {
        Kind::Events => records.for_each_id(payload, each),
        Kind::Runs => for_each_listed_id(payload, each),
        Kind::Empty | Kind::Members | Kind::Position => {}
    }
}

impl<R: Records> Node<R> {
    pub(super) fn apply(&mut self, committed: Vec<Entry>) {
        let Some(last) = committed.last().map(|entry| entry.index) else { return };
        committed.iter().for_each(|entry| self.apply_one(entry));
        self.raft.advance_apply_to(last);
    }

    fn apply_one(&mut self, entry: &Entry) {
        let Some(tip) = self.log().tip_at(entry.index) else { return };
        let Stamp { kind, .. } = Stamp::of(entry);
        self.state.apply(kind, &entry.data);
        self.state.tip = tip;
        let Self { raft, records, ids, lead, .. } = self;
        let saved_ids = raft.mut_store().0.note_entry(entry.index, entry.data.len());
        if lost_checksum(entry).is_none() {
            for_each_id(records, kind, &entry.data, &mut |logged| {
                saved_ids.push(logged, tip.time_ns);
                let key = records.key(logged);
                // The leader has followed the number when it received the event.
                if !lead.has_proposed(&tip) {
                    ids.follow(records, key, logged, tip.time_ns);
                }
                if lead.may_commit_id(&key, &tip)
                    && let Some(with_payload) = ids.insert(&key, logged.digest, tip.time_ns)
                {
                    lead.may_commit_id(&with_payload, &tip);
                }
            });
        }
        self.ids.advance(tip.time_ns);
        if kind == Kind::Position {
            self.apply_gaps(&entry.data, self.lead.has_proposed(&tip));
        }
        self.lead.settle(&tip, &mut self.output.settled);
        self.raft.mut_store().0.note_applied(&self.state);
        if kind == Kind::Members {
            self.apply_change(entry);
        }
    }

    fn apply_change(&mut self, entry: &Entry) {
        let Ok(change) = decoding::membership_change(&entry.data) else { return };
        let applied = self.raft.apply_conf_change(&change);
        debug_assert!(applied.is_ok(), "the leader proposed a membership change that raft rejected: {applied:?}");
        // Otherwise raft would panic on the next follower response, because the leader's own progress entry is gone.
        let id = self.identity().node;
        if self.leads() && !self.votes(id) && is_enabled(Safeguard::RemovedLeaderStepsDown) {
            self.step_down();
            self.follow_role();
        }
        // After a power failure, a node applies only the changes that it knows are committed, and only a later entry
        // records that.
        if self.leads()
            && is_enabled(Safeguard::ChangesAreConfirmed)
            && self.raft.propose(Vec::new(), Vec::new()).is_ok()
        {
            self.lead.confirmation = self.raft.raft.raft_log.last_index();
        }
    }
}
