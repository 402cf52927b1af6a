//! Implements raft's `Storage` trait for the log.

use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::segment::Scan;
use super::{Log, OpenError};
use crate::format::Head;
use crate::safeguard::{Safeguard, is_enabled};

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let hard_state = HardState {
            term: self.vote.term,
            vote: self.vote.candidate,
            // Raft refuses to start with a commit index that is not within the log.
            commit: if is_enabled(Safeguard::StartWithinLog) { self.start.tip.index } else { 0 },
            ..HardState::default()
        };
        Ok(RaftState::new(hard_state, self.start.conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.tip.index {
            return Err(StorageError::Compacted.into());
        }
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if low <= self.before_tail.index {
            let until = high.min(self.before_tail.index + 1);
            return self.read(low, until, max_bytes).map_err(|error| {
                *self.unreadable.borrow_mut() = Some(error);
                // Raft sends nothing on this error, and panics on any other. The node then stops itself.
                StorageError::LogTemporarilyUnavailable.into()
            });
        }
        let from = (low - self.before_tail.index - 1) as usize;
        let items = self.tail.iter().skip(from).take((high - low) as usize);
        let mut bytes = 0;
        let fitting = items.take_while(|item| {
            let is_first = bytes == 0;
            bytes += item.bytes() as u64;
            is_first || bytes <= max_bytes
        });
        Ok(fitting.map(|item| item.entry.clone()).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.tip.index {
            return Ok(self.base.tip.term);
        }
        if index < self.base.tip.index {
            return Err(StorageError::Compacted.into());
        }
        if index > self.tip().index {
            return Err(StorageError::Unavailable.into());
        }
        let run = self.terms.iter().rev().find(|(first, _)| *first <= index);
        run.map(|(_, term)| *term).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.tip().index)
    }

    /// Returns a snapshot of the state before the first retained entry.
    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut snapshot = Snapshot::new();
        snapshot.data = self.base.encode().into();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.base.tip.index;
        metadata.term = self.base.tip.term;
        let mut members = self.base.conf_state();
        if !self.base.members.contains_key(&to) {
            // Raft ignores a snapshot whose membership excludes the recipient. A node that joined later receives the
            // entry that adds it afterwards.
            members.learners.push(to);
        }
        metadata.set_conf_state(members);
        Ok(snapshot)
    }
}

impl Log {
    /// Reads entries from disk, up to `max_bytes` in total but always at least one.
    fn read(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, OpenError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        self.walk(low, high - 1, |head, payload, _| {
            bytes += head.entry_bytes() as u64;
            let fits = bytes <= max_bytes || entries.is_empty();
            if fits {
                entries.push(head.to_entry(payload));
            }
            fits
        })?;
        Ok(entries)
    }

    /// Reads the entries from `first` to `last` from disk, and calls `each` with every entry and its position until it
    /// returns `false`.
    pub fn walk(
        &self,
        first: u64,
        last: u64,
        mut each: impl FnMut(&Head, &[u8], u64) -> bool,
    ) -> Result<(), OpenError> {
        let mut next = first;
        let skipped = self.segments.partition_point(|segment| segment.last.index < first);
        for segment in self.segments.iter().skip(skipped) {
            let mut scan =
                Scan::new(&*self.reader, &segment.file, segment.name.salt, segment.mark_before(next).position);
            while next <= last.min(segment.last.index) {
                let position = scan.position;
                let found = scan.next()?;
                let (head, payload) = found
                    .filter(|(head, _)| head.tip.index <= next)
                    .ok_or_else(|| OpenError::Corrupt(format!("entry {next} in {}", segment.file)))?;
                if head.tip.index == next {
                    if !each(&head, payload, position) {
                        return Ok(());
                    }
                    next += 1;
                }
            }
        }
        Ok(())
    }
}
