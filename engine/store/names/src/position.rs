//! The saved position of a cursor, and the difference between two of them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::is_zero;

/// Unacknowledged records with consecutive offsets and the same state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RunFields", into = "RunFields")]
pub struct Run {
    pub count: u64,
    /// The number of the current attempt, or 0 if the records were never sent.
    pub attempt: u8,
    /// The UNIX time in milliseconds of the retry that the records wait for, or 0.
    pub retry_ms: u64,
    /// Whether each record must be sent alone.
    pub is_suspect: bool,
}

type RunFields = (u64, u8, u64, u8);

impl From<RunFields> for Run {
    fn from((count, attempt, retry_ms, suspect): RunFields) -> Self {
        Self { count, attempt, retry_ms, is_suspect: suspect != 0 }
    }
}

impl From<Run> for RunFields {
    fn from(run: Run) -> Self {
        (run.count, run.attempt, run.retry_ms, run.is_suspect.into())
    }
}

impl Run {
    pub const fn single(attempt: u8) -> Self {
        Self { count: 1, attempt, retry_ms: 0, is_suspect: false }
    }
}

/// The records that a cursor has yet to finish.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPosition {
    /// The stream's epoch at the time of saving.
    pub epoch: u32,
    /// The offset of the next record to read. All earlier records are acknowledged, except those in `open`.
    pub next: u64,
    /// The UNIX time at which an operator last moved the cursor, or 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub moved_ns: u64,
    /// The unacknowledged records before `next`, by the first offset of each run. Runs are as long as they can be,
    /// because [`Changes`] apply only if both sides have the same ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub open: BTreeMap<u64, Run>,
}

/// The difference between two positions with the same epoch and the same last move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    pub next: u64,
    /// The first offset of each run that is gone or has changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub opened: Vec<(u64, Run)>,
}

impl Changes {
    pub fn opened_offsets(&self) -> impl Iterator<Item = u64> {
        self.opened.iter().flat_map(|(first, run)| *first..first + run.count)
    }
}

/// Joins runs that follow each other and have the same state.
pub(crate) fn join_runs(mut runs: Vec<(u64, Run)>) -> BTreeMap<u64, Run> {
    runs.sort_by_key(|(first, _)| *first);
    runs.dedup_by(|(first, run), (earlier_first, earlier)| {
        let continues = *earlier_first + earlier.count == *first && *run == Run { count: run.count, ..*earlier };
        earlier.count += if continues { run.count } else { 0 };
        continues
    });
    BTreeMap::from_iter(runs)
}

impl SavedPosition {
    pub fn at(epoch: u32, next: u64) -> Self {
        Self { epoch, next, ..Self::default() }
    }

    /// Returns the offset of the first unacknowledged record.
    pub fn first_open(&self) -> u64 {
        self.open.keys().next().copied().unwrap_or(self.next)
    }

    pub fn open_count(&self) -> usize {
        self.open.values().map(|run| run.count as usize).sum()
    }

    /// Returns each unacknowledged record with its run.
    pub fn records(&self) -> impl Iterator<Item = (u64, Run)> {
        self.open.iter().flat_map(|(first, run)| (*first..first + run.count).map(|offset| (offset, *run)))
    }

    /// Returns the position of the first unacknowledged record, from which all later ones are read again.
    pub fn outline(&self) -> Self {
        Self { moved_ns: self.moved_ns, ..Self::at(self.epoch, self.first_open()) }
    }

    /// Moves the position back to `next`, unless it is before that.
    pub fn truncate(&mut self, next: u64) {
        self.next = self.next.min(next);
        self.open.split_off(&next);
        if let Some((first, last)) = self.open.iter_mut().next_back() {
            last.count = last.count.min(next - first);
        }
    }

    /// Keeps the oldest `count` unacknowledged records, and moves the position back to the next one.
    pub fn shorten(&mut self, count: usize) {
        let first_left_out = self.records().nth(count);
        if let Some((offset, _)) = first_left_out {
            self.truncate(offset);
        }
    }

    /// Marks a record as unacknowledged.
    pub fn reopen(&mut self, offset: u64) {
        let before = self.open.range(..=offset).next_back().map(|(first, run)| (*first, *run));
        if offset < self.next && before.is_none_or(|(first, run)| first + run.count <= offset) {
            let after = self.open.remove_entry(&(offset + 1));
            self.open
                .extend(join_runs([before, Some((offset, Run::single(1))), after].into_iter().flatten().collect()));
        }
    }

    /// Returns `None` if the cursor was moved or the epoch has changed.
    pub fn changes_since(&self, old: &Self) -> Option<Changes> {
        let closed = runs_not_in(&old.open, &self.open).map(|(first, _)| first).collect();
        let opened = runs_not_in(&self.open, &old.open).collect();
        (self.epoch == old.epoch && self.moved_ns == old.moved_ns).then_some(Changes {
            next: self.next,
            closed,
            opened,
        })
    }

    pub fn apply(&mut self, changes: &Changes) {
        self.next = changes.next;
        changes.closed.iter().for_each(|first| _ = self.open.remove(first));
        self.open.extend(changes.opened.iter().copied());
    }
}

fn runs_not_in(runs: &BTreeMap<u64, Run>, others: &BTreeMap<u64, Run>) -> impl Iterator<Item = (u64, Run)> {
    let mut others = others.iter().peekable();
    let is_new = move |(first, run): &(&u64, &Run)| {
        while others.next_if(|(other, _)| other < first).is_some() {}
        others.peek() != Some(&(first, run))
    };
    runs.iter().filter(is_new).map(|(first, run)| (*first, *run))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a position in which about one record in `spacing` is open.
    pub fn random_position(random: &mut fastrand::Rng, next: u64, spacing: u8) -> SavedPosition {
        let run = |offset| random.u8(..spacing).eq(&0).then(|| (offset, Run::single(random.u8(1..3))));
        SavedPosition { open: join_runs((0..next).filter_map(run).collect()), ..SavedPosition::at(1, next) }
    }

    #[test]
    fn changes_turn_any_position_into_any_other() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..200 {
            let [mut old, new] = [40, 60].map(|next| random_position(&mut random, next, 2));
            old.apply(&new.changes_since(&old).unwrap());
            assert_eq!(old, new);
            assert_eq!(new.changes_since(&old), Some(Changes { next: 60, ..Changes::default() }));
        }
    }
}
