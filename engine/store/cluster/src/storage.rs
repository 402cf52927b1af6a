//! Implements raft's `Storage` trait for the log.

use raft::eraftpb::{self, ConfState, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::Log;
use crate::format::{Entry, State};
use crate::safeguard::{Safeguard, is_enabled};

/// The log, and the state that raft starts with.
pub(crate) struct RaftLog(pub Log, pub State);

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let Self(log, start) = self;
        let vote = log.vote();
        // Raft refuses to start with a commit index that is not within the log.
        let commit = if is_enabled(Safeguard::StartWithinLog) { start.tip.index } else { 0 };
        let hard_state = HardState { term: vote.term, vote: vote.candidate, commit, ..HardState::default() };
        Ok(RaftState::new(hard_state, conf_state(start)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if low < self.0.first() {
            return Err(StorageError::Compacted.into());
        }
        let entries = self.0.entries(low, high, max_size.into().unwrap_or(u64::MAX));
        // Raft sends nothing on this error, and panics on any other. The node then stops itself.
        Ok(entries.ok_or(StorageError::LogTemporarilyUnavailable)?.into_iter().map(to_raft).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let error = if index < self.0.first() { StorageError::Compacted } else { StorageError::Unavailable };
        Ok(self.0.term(index).ok_or(error)?)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.0.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.0.tip().index)
    }

    /// Returns a snapshot of the state before the first retained entry.
    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let (mut snapshot, base) = (Snapshot::new(), self.0.base());
        snapshot.data = base.encode().into();
        let metadata = snapshot.mut_metadata();
        metadata.index = base.tip.index;
        metadata.term = base.tip.term;
        let mut members = conf_state(base);
        if !base.members.contains_key(&to) {
            // Raft ignores a snapshot whose membership excludes the recipient. A node that joined later receives the
            // entry that adds it afterwards.
            members.learners.push(to);
        }
        metadata.set_conf_state(members);
        Ok(snapshot)
    }
}

/// Members change one at a time, so there are no joint configurations.
fn conf_state(state: &State) -> ConfState {
    let of = |votes| state.members.iter().filter(move |(_, member)| member.votes == votes).map(|(id, _)| *id);
    ConfState { voters: of(true).collect(), learners: of(false).collect(), ..ConfState::default() }
}

pub(crate) fn to_raft(Entry { index, term, changes_members, data, context }: Entry) -> eraftpb::Entry {
    let entry_type = if changes_members { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal };
    eraftpb::Entry { entry_type, index, term, data, context, ..Default::default() }
}

pub(crate) fn from_raft(entries: Vec<eraftpb::Entry>) -> Vec<Entry> {
    let convert = |eraftpb::Entry { entry_type, index, term, data, context, .. }| {
        let changes_members = entry_type != EntryType::EntryNormal;
        Entry { index, term, changes_members, data, context }
    };
    entries.into_iter().map(convert).collect()
}
