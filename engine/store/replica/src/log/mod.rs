//! One node's log. Entries are stored in segments on disk, and the most recent ones are also kept in memory.
//!
//! - **Thread**: the node's thread plans the writes, and another thread runs the resulting [`Job`]s. The node's thread
//!   reads from disk only to serve a follower that is far behind.
//! - **Invariants**: an intact entry is never overwritten. When a new leader replaces entries, a new segment starts at
//!   the first replaced index and supersedes them. An entry is readable as soon as it is appended, and durable once its
//!   job completes.

mod archive;
mod checkpoints;
mod extents;
mod metadata;
mod open;
mod plan;
mod read;
mod segment;
mod survey;

pub use archive::{Archive, Corruption, Fetch, Repairs, Unavailable};
pub use extents::Extent;
pub use metadata::MetadataFile;
pub use open::{OpenError, create, read_identity};
pub use plan::Job;

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use fastrand::Rng;

use crate::format::{
    CATCHING_UP_FILE, Entry, HEADER_BYTES, Identity, Index, SYNCED_FILE, SegmentHeader, SegmentName, Stamp, State,
    Synced, Tip, Vote, encode_entry, entry_bytes, epoch_of,
};
use crate::safeguard::{Safeguard, is_enabled};
use crate::{Directory, StreamQueue};
use checkpoints::PendingCheckpoint;
use plan::Plan;
use segment::Segment;

/// A segment with events is closed after one part in this many of the age limit, so that it can expire.
const SEGMENTS_PER_AGE: u64 = 4;
const SEGMENT_SPAN_MIN_NS: u64 = 250_000_000;
/// Maximum interval between timestamps in an idle log. It bounds the idle time that a leader change forgets.
const TIMESTAMP_INTERVAL_NS: u64 = 600_000_000_000;

#[derive(Clone, Debug, Default)]
pub struct LogOptions {
    /// Maximum segment size, in bytes. An entry larger than this gets its own segment.
    pub segment_bytes: u64,
    /// Total log size above which the oldest segments are deleted. Segments with entries inside the deduplication
    /// window are always kept.
    pub retention_bytes: u64,
    /// The deduplication window: how long an event id is remembered, in log time.
    pub window_ns: u64,
    /// Bytes of applied entries kept in memory for followers that are slightly behind.
    pub tail_bytes: usize,
    /// The streams that must have synced a segment's events before it is deleted.
    pub streams: Option<Arc<StreamQueue>>,
}

/// Limits above which the oldest segments are deleted. The last segment, any with entries inside the deduplication
/// window, and any with events that the streams have not synced are always kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub bytes: u64,
    /// Maximum age of a segment's last entry, in nanoseconds.
    pub age_ns: Option<u64>,
}

/// An entry in memory.
#[derive(Debug)]
struct Item {
    entry: Entry,
    /// The log's tip after this entry.
    tip: Tip,
    /// Byte position of the entry in its segment.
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
    /// Used to read entries that are no longer in memory.
    reader: Directory,
    /// The error from the last failed attempt to read an entry from disk.
    unreadable: RefCell<Option<OpenError>>,
    vote: Vote,
    /// The latest term in which this node may have acknowledged entries that are now missing from its log. `None`
    /// unless the node is catching up.
    lost_in_term: Option<u64>,
    /// The state before the first retained entry. `base_number` identifies the index file that stores it.
    base: State,
    base_number: u64,
    /// Index files before the base. They stay until the base moves, so that a backup keeps the segments that were lost.
    orphans: Vec<String>,
    segments: VecDeque<Segment>,
    /// Whether the last segment accepts more entries.
    is_open: bool,
    /// Number of segments that have an index file.
    indexed: usize,
    next_number: u64,
    /// The terms of the log's entries, as `(first index, term)` pairs.
    terms: VecDeque<(u64, u64)>,
    /// The tip before the first in-memory entry. `before_tail_end` is the byte position at which the preceding entry
    /// ends.
    before_tail: Tip,
    before_tail_end: u64,
    tail: VecDeque<Item>,
    tail_bytes: usize,
    checkpoint: PendingCheckpoint,
    checkpoint_files: BTreeSet<String>,
    plan: Plan,
    next_job: u64,
    /// The last index that will be durable once all jobs issued so far have completed.
    synced: u64,
}

impl Log {
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the index of the first retained entry.
    pub fn first(&self) -> u64 {
        self.base.tip.index + 1
    }

    /// Returns the tip after the last entry.
    pub fn tip(&self) -> Tip {
        self.tail.back().map_or(self.before_tail, |item| item.tip)
    }

    /// Returns the tip after the entry at `index`, which must not be older than the last applied entry.
    pub fn tip_at(&self, index: u64) -> Option<Tip> {
        match index.checked_sub(self.before_tail.index)? {
            0 => Some(self.before_tail),
            after => self.tail.get(after as usize - 1).map(|item| item.tip),
        }
    }

    /// Returns whether the entry at `index` is the last one in a segment.
    pub fn ends_segment(&self, index: u64) -> bool {
        self.segments.iter().any(|segment| segment.last.index == index)
    }

    /// Takes the error from a failed read of an entry, if there was one.
    pub fn take_unreadable(&self) -> Option<OpenError> {
        self.unreadable.take()
    }

    /// Returns the number of the job that will make all currently planned writes durable.
    pub fn next_job(&self) -> u64 {
        self.next_job
    }

    /// Takes the next disk job. Call this only after the previous job has completed.
    pub fn take_job(&mut self) -> Option<Job> {
        let waits_for_commit = !is_enabled(Safeguard::SegmentsEndUncommitted) && self.indexed + 1 < self.segments.len();
        if self.plan.is_empty() || waits_for_commit {
            return None;
        }
        let number = self.next_job;
        self.next_job += 1;
        self.synced = self.tip().index;
        self.plan.afterwards.overwrite(SYNCED_FILE, self.synced_record());
        Some(std::mem::take(&mut self.plan).into_job(number))
    }

    fn synced_record(&self) -> Vec<u8> {
        let segment = self.segments.back().map_or(self.base_number, |last| last.name.number);
        Synced { segment, index: self.tip().index, next_offset: self.tip().next_offset }.encode()
    }

    /// Records that entries are missing from the log. This node may have acknowledged them in `term` or an earlier
    /// term.
    pub fn note_loss(&mut self, term: u64) {
        self.lost_in_term = Some(term);
        self.plan.main.write_file(CATCHING_UP_FILE, Vec::new());
        self.plan.main.sync_names();
    }

    /// Returns whether the log is still catching up after losing entries. It has caught up once it receives an entry
    /// from a later term, because all previously committed entries precede that entry.
    pub fn is_catching_up(&self) -> bool {
        self.lost_in_term.is_some()
    }

    pub fn set_retention(&mut self, retention: Retention) {
        self.retention = retention;
    }

    /// Schedules a write of the term and vote, which runs before any entries appended later are written. Returns
    /// whether the term or vote changed.
    pub fn set_vote(&mut self, term: u64, candidate: u64) -> bool {
        let has_changed = (self.vote.term, self.vote.candidate) != (term, candidate);
        if has_changed {
            self.vote = Vote { number: self.vote.number + 1, term, candidate };
            self.plan.main.write_vote(&self.vote);
        }
        has_changed
    }

    /// Appends entries. If the first index already exists, that entry and all later ones are replaced.
    pub fn append(&mut self, entries: Vec<Entry>, commit: u64) {
        if entries.first().is_some_and(|first| first.index <= self.tip().index) {
            self.cut(entries[0].index);
        }
        entries.into_iter().for_each(|entry| self.append_one(entry, commit));
        let term = self.tip().term;
        if self.lost_in_term.take_if(|lost| *lost < term).is_some() {
            self.plan.afterwards.remove(CATCHING_UP_FILE);
            self.plan.afterwards.sync_names();
        }
    }

    fn append_one(&mut self, entry: Entry, commit: u64) {
        let (before, bytes) = (self.tip(), entry_bytes(entry.data.len()));
        debug_assert_eq!(entry.index, before.index + 1);
        // A segment may end with uncommitted entries, because committing them may require appending an entry from a new
        // leader.
        let has_room = |last: &Segment| last.is_empty() || last.end + bytes as u64 <= self.options.segment_bytes;
        let epoch = epoch_of(entry.term);
        let fits = self.segments.back().is_some_and(|last| last.epoch == epoch && has_room(last));
        if !self.is_open || !fits || self.is_last_segment_old(Stamp::of(&entry).time_ns) {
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

    /// Returns whether an entry with this log time must start a new segment, so that the last one can expire.
    fn is_last_segment_old(&self, time_ns: u64) -> bool {
        self.segments.back().zip(self.retention.age_ns).is_some_and(|(Segment { before, last, .. }, age_ns)| {
            let span_ns = (age_ns.max(self.options.window_ns) / SEGMENTS_PER_AGE).max(SEGMENT_SPAN_MIN_NS);
            last.next_offset > before.next_offset && time_ns.saturating_sub(before.time_ns) >= span_ns
        })
    }

    /// Returns whether the leader must append an entry with the current log time, so that events can expire.
    pub fn needs_timestamp(&self, now_ns: u64) -> bool {
        self.is_last_segment_old(now_ns) || now_ns.saturating_sub(self.tip().time_ns) >= TIMESTAMP_INTERVAL_NS
    }

    fn begin_segment(&mut self, epoch: u32, first_bytes: usize) {
        self.plan.finish_segment();
        if let Some(last) = self.segments.back() {
            // Release the unused preallocated space.
            self.plan.afterwards.truncate(&last.file, last.end);
        }
        let before = self.tip();
        let name = SegmentName { number: self.next_number, base_index: before.index + 1, salt: self.random.u32(..) };
        self.next_number += 1;
        let header = SegmentHeader { name, epoch, before };
        let segment = Segment::new(&header);
        let preallocate_bytes = self.options.segment_bytes.max((HEADER_BYTES + first_bytes) as u64);
        self.plan.begin_segment(segment.file.clone(), preallocate_bytes, header.encode());
        self.segments.push_back(segment);
        self.is_open = true;
    }

    /// Removes the entry at `index` and all later entries.
    fn cut(&mut self, index: u64) {
        let kept = (index - self.before_tail.index - 1) as usize;
        let Some(first) = self.tail.get(kept) else { return };
        let position = first.position;
        self.tail_bytes -= self.tail.drain(kept..).map(|item| item.bytes()).sum::<usize>();
        while let Some(last) = self.segments.pop_back_if(|last| last.name.base_index >= index) {
            self.plan.afterwards.remove(&last.file);
        }
        let last_tip = self.tip();
        if let Some(segment) = self.segments.back_mut().filter(|segment| segment.last.index >= index) {
            (segment.last, segment.end) = (last_tip, position);
            segment.marks.retain(|mark| mark.index < index);
        }
        while self.terms.pop_back_if(|(first, _)| *first >= index).is_some() {}
        self.synced = self.synced.min(index - 1);
        // Overwriting the old entries would splice two histories if only some of the new entries reached the disk.
        self.is_open = !is_enabled(Safeguard::CutBeginsSegment) && !self.segments.is_empty();
    }

    /// Discards the log and restarts it from a snapshot sent by the leader.
    pub fn restore(&mut self, state: State) {
        self.plan.finish_segment();
        self.orphans.drain(..).for_each(|file| self.plan.afterwards.remove(&file));
        for segment in self.segments.drain(..) {
            self.plan.afterwards.remove(&segment.file);
            self.plan.afterwards.remove(&Index::file(segment.name.number));
        }
        self.plan.afterwards.remove(&Index::file(self.base_number));
        self.base_number = self.next_number;
        self.next_number += 1;
        let index = Index { resets: true, state: state.clone(), ..Index::default() };
        self.plan.main.write_file(&Index::file(self.base_number), index.encode());
        self.plan.main.sync_names();
        (self.is_open, self.indexed, self.synced) = (false, 0, state.tip.index);
        self.checkpoint = PendingCheckpoint::default();
        self.terms.clear();
        self.tail.clear();
        self.tail_bytes = 0;
        self.before_tail = state.tip;
        self.base = state;
    }

    /// Records the state after the last applied entry. Call this after applying each entry and after appending entries.
    pub fn note_applied(&mut self, state: &State) {
        self.write_checkpoint_if_due(state);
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
        let terms = self.terms_of(self.segments[self.indexed].name.base_index, state.tip.index);
        let segment = &mut self.segments[self.indexed];
        let index =
            Index { resets: false, state: state.clone(), end: segment.end, marks: segment.marks.clone(), terms };
        self.plan.afterwards.write_file(&Index::file(segment.name.number), index.encode());
        segment.index = Some(index);
        self.indexed += 1;
    }

    /// Returns the terms of the entries from `first` to `last`, as `(first index, term)` pairs.
    fn terms_of(&self, first: u64, last: u64) -> Vec<(u64, u64)> {
        let terms = self.terms.iter().filter(|(index, _)| *index <= last);
        let mut terms: Vec<_> = terms.map(|(index, term)| ((*index).max(first), *term)).collect();
        // Keep only the last run that starts before the range, since it extends into the range.
        let inherited = terms.iter().filter(|(index, _)| *index == first).count();
        terms.drain(..inherited.saturating_sub(1));
        terms
    }

    /// Deletes the oldest segments until the retention limits are met. `now_ns` is in log time.
    ///
    /// A follower that needs deleted entries receives a snapshot, and rebuilds its deduplication table from the
    /// retained entries.
    pub fn delete_old(&mut self, now_ns: u64) {
        let mut bytes: u64 = self.segments.iter().map(|segment| segment.end).sum();
        while self.segments.len() > 1 {
            let is_older = |age_ns: u64| self.segments[0].last.time_ns.saturating_add(age_ns) < now_ns;
            let is_due = bytes > self.retention.bytes || self.retention.age_ns.is_some_and(is_older);
            if !is_due || !is_older(self.options.window_ns) && is_enabled(Safeguard::WindowIsKept) {
                return;
            }
            if !self.segments[0].index.as_ref().is_some_and(|index| self.is_in_streams(&index.state)) {
                return;
            }
            let Some(oldest) = self.segments.pop_front_if(|_| self.indexed > 0) else { return };
            let Some(index) = oldest.index else { return };
            self.indexed -= 1;
            bytes -= oldest.end;
            // Rewrite the index file: it becomes the node's only base state, and may never have reached the disk.
            self.plan.afterwards.write_file(&Index::file(oldest.name.number), index.encode());
            self.plan.afterwards.sync_names();
            self.orphans.drain(..).for_each(|file| self.plan.afterwards.remove(&file));
            self.plan.afterwards.remove(&oldest.file);
            self.plan.afterwards.sync_names();
            self.plan.afterwards.remove(&Index::file(self.base_number));
            (self.base, self.base_number) = (index.state, oldest.name.number);
            self.forget_before_base();
        }
    }

    /// Returns whether the streams have synced all events up to `state`. Requests the sync if only that is missing.
    fn is_in_streams(&self, state: &State) -> bool {
        let (Some(streams), ends) = (&self.options.streams, state.stream_ends()) else { return true };
        let is_synced = streams.has_reached(&ends, |stream| stream.synced);
        let is_written = streams.has_reached(&ends, |stream| stream.written);
        if !is_enabled(Safeguard::CutsFollowStreams) {
            return is_written;
        }
        if is_written && !is_synced {
            streams.request_sync();
        }
        is_synced
    }

    /// Returns the newest state at the end of a segment for which `is_wanted` holds, or else the base.
    pub fn last_state_where(&self, is_wanted: impl Fn(&State) -> bool) -> &State {
        let states = self.segments.iter().take(self.indexed).filter_map(|segment| segment.index.as_ref());
        states.map(|index| &index.state).rfind(|state| is_wanted(state)).unwrap_or(&self.base)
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
