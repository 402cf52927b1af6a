//! The log of one node: entries in segments on disk, and the latest of them in memory.
//!
//! - **Thread**: that of the node. It plans what is to be written; another thread performs the [`Job`]s. Only a follower that is far behind
//!   makes this thread read from disk.
//! - **Invariants**: no intact entry is written over. Entries that a new leader replaces are superseded by a segment that begins at the first of them.
//!   An entry is readable from the moment it is appended, and durable once the job that was planned with it is done.

mod archive;
mod extents;
mod open;
mod plan;
mod segment;
mod storage;
mod survey;
#[cfg(test)]
mod tests;

pub use archive::{Archive, Corruption, Fetch, Repairs, Unavailable};
pub use extents::Extent;
pub use open::{OpenError, create, read_identity};
pub use plan::Job;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use fastrand::Rng;
use raft::eraftpb::Entry;

use crate::disk::Disk;
use crate::format::{
    CATCHING_UP_FILE, HEADER_BYTES, Identity, Index, SYNCED_FILE, SegmentHeader, SegmentName, State, Synced, Tip, Vote,
    encode_entry, entry_bytes, epoch_of,
};
use crate::mend::{Mend, in_place};
use plan::Plan;
use segment::Segment;

#[derive(Clone, Debug)]
pub struct LogOptions {
    /// A segment is closed before it becomes larger. An entry that is larger by itself gets a segment of its own.
    pub segment_bytes: u64,
    /// The oldest segments are deleted when all together are larger, but none that has entries within the window.
    pub retention_bytes: u64,
    /// How long an id is remembered, by the log's time.
    pub window_ns: u64,
    /// Applied entries that stay in memory, for followers that are a little behind.
    pub tail_bytes: usize,
}

/// Limits above which the oldest segments are deleted. Those with entries within the window are kept, and so is the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub bytes: u64,
    /// The age of a segment's last entry.
    pub age_ns: Option<u64>,
}

/// An entry in memory.
#[derive(Debug)]
struct Item {
    entry: Entry,
    /// Where the log stands after it.
    tip: Tip,
    /// Where it stands in its segment.
    position: u64,
}

impl Item {
    fn bytes(&self) -> usize {
        entry_bytes(self.entry.data.len())
    }
}

pub struct Log {
    options: LogOptions,
    retention: Retention,
    identity: Identity,
    random: Rng,
    /// For entries that are not in memory any more.
    reader: Box<dyn Disk>,
    /// Why an entry could not be read back.
    unreadable: RefCell<Option<OpenError>>,
    vote: Vote,
    /// While the node catches up after losing entries: the last term in which it may have confirmed any of them.
    lost_in_term: Option<u64>,
    /// The state that raft starts with.
    start: State,
    /// The state before the first entry that is kept, and the number of the file with it.
    base: State,
    base_number: u64,
    segments: VecDeque<Segment>,
    /// Whether the last segment takes more entries.
    is_open: bool,
    /// How many segments have an index.
    indexed: usize,
    next_number: u64,
    /// First index and term of each run of entries of one term.
    terms: VecDeque<(u64, u64)>,
    /// Where the log stands before the first entry in memory, and where the entry before that ends in its segment.
    before_tail: Tip,
    before_tail_end: u64,
    tail: VecDeque<Item>,
    tail_bytes: usize,
    plan: Plan,
    next_job: u64,
    /// The last index that earlier jobs make durable.
    synced: u64,
    /// Counts changes of the list of segments.
    changes: u64,
}

impl Log {
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The first entry that is kept.
    pub fn first(&self) -> u64 {
        self.base.tip.index + 1
    }

    /// Where the log stands after its last entry.
    pub fn tip(&self) -> Tip {
        self.tail.back().map_or(self.before_tail, |item| item.tip)
    }

    /// Where the log stands after an entry that is not older than the last applied one.
    pub fn tip_at(&self, index: u64) -> Option<Tip> {
        match index.checked_sub(self.before_tail.index)? {
            0 => Some(self.before_tail),
            after => self.tail.get(after as usize - 1).map(|item| item.tip),
        }
    }

    /// Whether a segment ends with this entry.
    pub fn ends_segment(&self, index: u64) -> bool {
        self.segments.iter().any(|segment| segment.last.index == index)
    }

    /// Why an entry could not be read back, if that has happened.
    pub fn take_unreadable(&self) -> Option<OpenError> {
        self.unreadable.take()
    }

    /// The number of the job that makes everything durable that is planned now.
    pub fn next_job(&self) -> u64 {
        self.next_job
    }

    /// What is to be done on disk next. To be called once the job before is done.
    pub fn take_job(&mut self) -> Option<Job> {
        let waits_for_commit = !in_place(Mend::SegmentsEndUncommitted) && self.indexed + 1 < self.segments.len();
        if self.plan.is_empty() || waits_for_commit {
            return None;
        }
        let number = self.next_job;
        self.next_job += 1;
        self.synced = self.tip().index;
        self.plan.overwrite_afterwards(SYNCED_FILE.into(), self.synced_record());
        Some(std::mem::take(&mut self.plan).into_job(number))
    }

    fn synced_record(&self) -> Vec<u8> {
        let segment = self.segments.back().map_or(self.base_number, |last| last.name.number);
        Synced { segment, index: self.tip().index, next_offset: self.tip().next_offset }.encode()
    }

    /// Records that entries are gone which this node may have confirmed in `term` or before.
    pub fn note_loss(&mut self, term: u64) {
        self.lost_in_term = Some(term);
        self.plan.write_file(CATCHING_UP_FILE.into(), Vec::new());
        self.plan.sync_names();
    }

    /// Whether the log has lost entries, and has no entry of a later term yet. Such an entry comes after all that were committed before.
    pub fn is_catching_up(&self) -> bool {
        self.lost_in_term.is_some()
    }

    pub fn set_retention(&mut self, retention: Retention) {
        self.retention = retention;
    }

    /// Plans a new term or vote. Entries that are appended later are written later.
    pub fn set_vote(&mut self, term: u64, candidate: u64) -> bool {
        let has_changed = (self.vote.term, self.vote.candidate) != (term, candidate);
        if has_changed {
            self.vote = Vote { number: self.vote.number + 1, term, candidate };
            self.plan.write_vote(&self.vote);
        }
        has_changed
    }

    /// Appends entries; the first may replace one that is there, and all behind it.
    pub fn append(&mut self, entries: Vec<Entry>, commit: u64) {
        if entries.first().is_some_and(|first| first.index <= self.tip().index) {
            self.cut(entries[0].index);
        }
        entries.into_iter().for_each(|entry| self.append_one(entry, commit));
        let term = self.tip().term;
        if self.lost_in_term.take_if(|lost| *lost < term).is_some() {
            self.plan.remove_afterwards(CATCHING_UP_FILE.into());
            self.plan.sync_names_afterwards();
        }
    }

    fn append_one(&mut self, entry: Entry, commit: u64) {
        let (before, bytes) = (self.tip(), entry_bytes(entry.data.len()));
        debug_assert_eq!(entry.index, before.index + 1);
        // A segment may end with entries that are not committed. They may need an entry of a new leader for that, which needs room.
        let has_room = |last: &Segment| last.is_empty() || last.end + bytes as u64 <= self.options.segment_bytes;
        let epoch = epoch_of(entry.term);
        if !self.is_open || !self.segments.back().is_some_and(|last| last.epoch == epoch && has_room(last)) {
            self.begin_segment(epoch, bytes);
        }
        let Some(segment) = self.segments.back_mut() else { return };
        let (position, salt, known) = (segment.end, segment.name.salt, (commit, self.synced));
        let tip = self.plan.write(&segment.file, position, |out| encode_entry(out, &entry, &before, known, salt));
        segment.add(tip, bytes);
        if self.terms.back().is_none_or(|(_, term)| *term != entry.term) {
            self.terms.push_back((entry.index, entry.term));
        }
        self.tail_bytes += bytes;
        self.tail.push_back(Item { entry, tip, position });
    }

    fn begin_segment(&mut self, epoch: u32, first_bytes: usize) {
        self.plan.finish_segment();
        if let Some(last) = self.segments.back() {
            // Gives back the room that was set aside.
            self.plan.truncate_afterwards(last.file.clone(), last.end);
        }
        let before = self.tip();
        let name = SegmentName { number: self.next_number, base_index: before.index + 1, salt: self.random.u32(..) };
        self.next_number += 1;
        let header = SegmentHeader { name, epoch, before };
        let segment = Segment::new(&header);
        let room = self.options.segment_bytes.max((HEADER_BYTES + first_bytes) as u64);
        self.plan.begin_segment(segment.file.clone(), room, header.encode());
        self.segments.push_back(segment);
        self.changes += 1;
        self.is_open = true;
    }

    /// Takes away all entries from `index` on.
    fn cut(&mut self, index: u64) {
        let kept = (index - self.before_tail.index - 1) as usize;
        let Some(first) = self.tail.get(kept) else { return };
        let position = first.position;
        self.tail_bytes -= self.tail.drain(kept..).map(|item| item.bytes()).sum::<usize>();
        while let Some(last) = self.segments.pop_back_if(|last| last.name.base_index >= index) {
            self.plan.remove_afterwards(last.file);
        }
        let last_tip = self.tip();
        if let Some(segment) = self.segments.back_mut().filter(|segment| segment.last.index >= index) {
            (segment.last, segment.end) = (last_tip, position);
            segment.marks.retain(|mark| mark.index < index);
        }
        while self.terms.pop_back_if(|(first, _)| *first >= index).is_some() {}
        self.synced = self.synced.min(index - 1);
        self.changes += 1;
        // Writing over the old entries would splice two histories where only some of the new ones reach the disk.
        self.is_open = !in_place(Mend::CutBeginsSegment) && !self.segments.is_empty();
    }

    /// Begins anew after a state that the leader has sent.
    pub fn restore(&mut self, state: State) {
        self.plan.finish_segment();
        for segment in self.segments.drain(..) {
            self.plan.remove_afterwards(segment.file);
            self.plan.remove_afterwards(Index::file(segment.name.number).into());
        }
        self.plan.remove_afterwards(Index::file(self.base_number).into());
        self.base_number = self.next_number;
        self.next_number += 1;
        let index = Index { resets: true, state: state.clone(), ..Index::default() };
        self.plan.write_file(Index::file(self.base_number).into(), index.encode());
        self.plan.sync_names();
        (self.is_open, self.indexed, self.synced) = (false, 0, state.tip.index);
        self.changes += 1;
        self.terms.clear();
        self.tail.clear();
        self.tail_bytes = 0;
        self.before_tail = state.tip;
        self.base = state;
    }

    /// Takes note of the state after the last applied entry. To be called after each one, and after entries were appended.
    pub fn note_applied(&mut self, state: &State) {
        let closed = self.segments.len() - usize::from(self.is_open);
        if self.indexed < closed && self.segments[self.indexed].last.index == state.tip.index {
            self.write_index(state);
            self.delete_old(state.tip.time_ns);
        }
        while self.tail_bytes > self.options.tail_bytes
            && let Some(item) = self.tail.pop_front_if(|item| item.tip.index <= state.tip.index)
        {
            self.forget(item);
        }
    }

    fn forget(&mut self, item: Item) {
        self.tail_bytes -= item.bytes();
        (self.before_tail, self.before_tail_end) = (item.tip, item.position + item.bytes() as u64);
    }

    fn write_index(&mut self, state: &State) {
        let segment = &mut self.segments[self.indexed];
        let in_segment = |first: u64| first <= segment.last.index;
        let terms = self.terms.iter().filter(|(first, _)| in_segment(*first));
        let mut terms: Vec<_> = terms.map(|(first, term)| ((*first).max(segment.name.base_index), *term)).collect();
        // Of the runs that begin before the segment, the last one reaches into it.
        let inherited = terms.iter().filter(|(first, _)| *first == segment.name.base_index).count();
        terms.drain(..inherited.saturating_sub(1));
        let index =
            Index { resets: false, state: state.clone(), end: segment.end, marks: segment.marks.clone(), terms };
        self.plan.write_file_afterwards(Index::file(segment.name.number).into(), index.encode());
        segment.index = Some(index);
        self.indexed += 1;
    }

    /// Deletes the oldest segments while they exceed the retention. `now_ns` is in the log's time.
    ///
    /// A node that is behind them receives the snapshot, and learns the ids of the window from the entries that are kept.
    pub fn delete_old(&mut self, now_ns: u64) {
        let mut bytes: u64 = self.segments.iter().map(|segment| segment.end).sum();
        while self.segments.len() > 1 {
            let is_older = |age_ns: u64| self.segments[0].last.time_ns.saturating_add(age_ns) < now_ns;
            let is_due = bytes > self.retention.bytes || self.retention.age_ns.is_some_and(is_older);
            if !is_due || !is_older(self.options.window_ns) && in_place(Mend::WindowIsKept) {
                return;
            }
            let Some(oldest) = self.segments.pop_front_if(|oldest| oldest.index.is_some()) else { return };
            let Some(index) = oldest.index else { return };
            self.indexed -= 1;
            self.changes += 1;
            bytes -= oldest.end;
            let file: Arc<str> = Index::file(oldest.name.number).into();
            // Written again, because the file is the node's only base from now on and may never have reached the disk.
            self.plan.write_file_afterwards(file, index.encode());
            self.plan.sync_names_afterwards();
            self.plan.remove_afterwards(oldest.file);
            self.plan.sync_names_afterwards();
            self.plan.remove_afterwards(Index::file(self.base_number).into());
            (self.base, self.base_number) = (index.state, oldest.name.number);
            self.forget_before_base();
        }
    }

    fn forget_before_base(&mut self) {
        let base = self.base.tip.index;
        while let Some(item) = self.tail.pop_front_if(|item| item.tip.index <= base) {
            self.forget(item);
        }
        while self.terms.get(1).is_some_and(|(first, _)| *first <= base + 1) {
            self.terms.pop_front();
        }
    }
}
