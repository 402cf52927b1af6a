//! Writes a [`Checkpoint`] at intervals and at the end of each segment, and reads them at startup.
//!
//! - **Invariant**: a checkpoint covers only applied entries, which are committed and were durable on this node. The
//!   checkpoints of a segment are consecutive. Those after a missing or corrupt one are ignored, and written again.

use super::Log;
use super::segment::Segment;
use crate::Directory;
use crate::format::{Checkpoint, HEADER_BYTES, IdList, Index, State, Tip, entry_bytes};

/// Distance between checkpoints, in bytes of entries. Startup reads about twice this much of the log.
const INTERVAL_BYTES: u64 = 1 << 20;
/// Minimum number of intervals in a full segment.
const INTERVALS_PER_SEGMENT: u64 = 4;
/// Minimum ratio of the interval to the size of the subscriptions' positions, which each checkpoint repeats.
const POSITIONS_RATIO: u64 = 16;

/// The applied entries that follow the last checkpoint of their segment.
#[derive(Default)]
pub(super) struct PendingCheckpoint {
    before: Tip,
    /// Byte positions of the first entry, of the last entry, and of its end.
    start: u64,
    last_position: u64,
    end: u64,
    ids: IdList,
    /// Size of the segment's earlier checkpoints.
    file_bytes: u64,
    interval_min_bytes: u64,
}

impl PendingCheckpoint {
    fn first_of(segment: &Segment) -> Self {
        Self { before: segment.before, start: HEADER_BYTES as u64, end: HEADER_BYTES as u64, ..Self::default() }
    }

    fn after(checkpoint: &Checkpoint, file_bytes: u64) -> Self {
        let Index { state, end, .. } = &checkpoint.index;
        let interval_min_bytes = POSITIONS_RATIO * state.positions_bytes() as u64;
        Self { before: state.tip, start: *end, end: *end, file_bytes, interval_min_bytes, ..Self::default() }
    }
}

impl Segment {
    /// Reads the checkpoints up to the entry `last`, each with the position at which it ends in the file.
    pub(super) fn checkpoints(&self, disk: &Directory, last: u64) -> Vec<(Checkpoint, u64)> {
        let bytes = disk.read_all(&Checkpoint::file(&self.name)).unwrap_or_default();
        let (mut found, mut tip, mut position) = (Vec::new(), self.before, 0);
        while let Some((checkpoint, size)) = Checkpoint::decode(&bytes[position..])
            && checkpoint.before == tip
            && checkpoint.tip().index <= last
        {
            (tip, position) = (checkpoint.tip(), position + size);
            found.push((checkpoint, position as u64));
        }
        found
    }
}

impl Log {
    /// Returns the place in the list of the segment that contains the entry at `index`.
    fn segment_with(&self, index: u64) -> usize {
        self.segments.partition_point(|segment| segment.last.index < index)
    }

    /// Returns the checkpoints of the segment that starts with the entry `first`, if there is one, up to the entry
    /// `commit`. The caller must apply them instead of their entries.
    pub fn resume_checkpoints(&mut self, first: u64, commit: u64) -> Vec<Checkpoint> {
        let segment = self.segments.get(self.segment_with(first)).filter(|segment| segment.name.base_index == first);
        let Some(segment) = segment else { return Vec::new() };
        let found = segment.checkpoints(&self.reader, commit.min(segment.last.index));
        if let Some((last, file_bytes)) = found.last() {
            self.checkpoint = PendingCheckpoint::after(last, *file_bytes);
        }
        found.into_iter().map(|(checkpoint, _)| checkpoint).collect()
    }

    /// Adds the entry that is being applied to the next checkpoint. Returns the list to which its ids must be added.
    pub fn note_entry(&mut self, index: u64, payload_bytes: usize) -> &mut IdList {
        if let Some(segment) = self.segments.get(self.segment_with(index)).filter(|one| one.name.base_index == index) {
            self.checkpoint = PendingCheckpoint::first_of(segment);
        }
        self.checkpoint.last_position = self.checkpoint.end;
        self.checkpoint.end += entry_bytes(payload_bytes) as u64;
        &mut self.checkpoint.ids
    }

    pub(super) fn write_checkpoint_if_due(&mut self, state: &State) {
        let at = self.segment_with(state.tip.index);
        let (pending, is_closed) = (&self.checkpoint, at + usize::from(self.is_open) < self.segments.len());
        let Some(segment) = self.segments.get(at).filter(|_| pending.end > pending.start) else { return };
        let interval_bytes = INTERVAL_BYTES.min(self.options.segment_bytes / INTERVALS_PER_SEGMENT);
        let is_at_end = is_closed && segment.last.index == state.tip.index;
        if !is_at_end && pending.end - pending.start < interval_bytes.max(pending.interval_min_bytes) {
            return;
        }
        let PendingCheckpoint { before, last_position, end, ids, file_bytes, .. } =
            std::mem::take(&mut self.checkpoint);
        let marks = segment.marks.iter().filter(|mark| (before.index + 1..=state.tip.index).contains(&mark.index));
        let (marks, terms) = (marks.copied().collect(), self.terms_of(segment.name.base_index, state.tip.index));
        let index = Index { resets: false, state: state.clone(), end, marks, terms };
        let checkpoint = Checkpoint { before, last_position, index, ids };
        let (file, bytes) = (Checkpoint::file(&segment.name), checkpoint.encode());
        self.checkpoint = PendingCheckpoint::after(&checkpoint, file_bytes + bytes.len() as u64);
        self.plan.afterwards.write_cache(&file, file_bytes, bytes);
        self.checkpoint_files.insert(file);
        // Delete the files that the next startup will not read. Their names sort by segment number.
        if let Some(oldest) = self.segments.get(self.segments_before_window(state.tip.time_ns)) {
            let kept = self.checkpoint_files.split_off(&Checkpoint::file(&oldest.name));
            let old = std::mem::replace(&mut self.checkpoint_files, kept);
            old.into_iter().for_each(|file| self.plan.afterwards.remove(&file));
        }
    }
}
