//! Summaries of a queue's closed segments, from which startup learns which dead letters are held.
//!
//! A summary is a file next to its segment. It is only a cache: it is never synced or backed up, and older releases
//! ignore it. A segment without a valid summary is read instead.
//!
//! - **Invariant**: a summary depends only on its own segment, and is used only while that file is unchanged. Removals
//!   are records in later segments, so no later change to the queue can make it wrong.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::live::LiveSet;
use crate::checked_line;
use crate::error::StorageError;
use crate::format::{Kind, LetterQueue, Reference, SegmentName};
use crate::log::{Item, Position, Segment, View};

const SUFFIX: &str = ".summary";

/// The effect of one segment's records. Sets of offsets are bitmaps, with each word keyed by its first offset.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Summary {
    /// The dead letters, in ascending order.
    added: Vec<(u64, u64)>,
    /// The dead letters, in this segment or an earlier one, that were replayed, purged or replaced.
    removed: BTreeMap<u64, u64>,
    /// The dead letters in the other queue that were replayed and stored again here.
    pub replaced_in_other_queue: Vec<Position>,
    /// The offsets that cannot be read.
    pub gaps: Vec<Range<u64>>,
}

/// Identifies the contents of a segment file. A write or a restore changes its time.
#[derive(PartialEq, Serialize, Deserialize)]
struct FileVersion {
    bytes: u64,
    modified: (i64, i64),
    /// The number of records, which a power failure can change after the time has reached the disk.
    records: u64,
}

impl FileVersion {
    /// Returns `None` if the segment is open or missing.
    fn of(view: &View, segment: &Segment) -> Option<Self> {
        let records = segment.index()?.records;
        let file = view.directory.join(segment.file()).metadata().ok()?;
        Some(Self { bytes: file.len(), modified: (file.mtime(), file.mtime_nsec()), records })
    }
}

fn path(view: &View, segment: &Segment) -> PathBuf {
    view.directory.join(format!("{}{SUFFIX}", segment.header.name))
}

impl Summary {
    /// Loads a segment's summary, or else reads the segment. A queue's writer passes `saves`, to keep the result.
    pub fn of(view: &View, segment: &Arc<Segment>, queue: LetterQueue, saves: bool) -> Result<Self, StorageError> {
        let saved = std::fs::read(path(view, segment)).ok().and_then(|line| checked_line::decode(&line));
        if let Some((version, this)) = saved
            && FileVersion::of(view, segment) == Some(version)
        {
            return Ok(this);
        }
        let (mut this, mut reader) =
            (Self::default(), super::reader(&Arc::new(view.of_segments(vec![segment.clone()]))));
        while let Some(item) = reader.read()? {
            match item {
                Item::Record(record) => this.add(record.offset, record.kind, record.reference, queue),
                Item::Gap(gap) => this.gaps.push(gap.from..gap.until),
            }
        }
        if saves {
            this.save(view, segment);
        }
        Ok(this)
    }

    fn add(&mut self, offset: u64, kind: Kind, reference: Option<Reference>, queue: LetterQueue) {
        if kind == Kind::DeadLetter {
            match self.added.last_mut() {
                Some((first, word)) if *first == offset / 64 * 64 => *word |= 1 << (offset % 64),
                _ => self.added.push((offset / 64 * 64, 1 << (offset % 64))),
            }
        }
        match reference {
            // The epoch needs no check. A removal follows its dead letter in the same log, so truncating the dead
            // letter also truncates the removal.
            Some(was) if was.queue == queue => {
                *self.removed.entry(was.offset / 64 * 64).or_default() |= 1 << (was.offset % 64)
            }
            Some(was) => self.replaced_in_other_queue.push(was.position()),
            None => {}
        }
    }

    pub fn apply(&self, live: &mut LiveSet) {
        self.added.iter().for_each(|(first, word)| live.add_word(*first, *word));
        self.removed.iter().for_each(|(first, word)| _ = live.remove_word(*first, *word));
    }

    /// Writes the file. If that fails, the next startup reads the segment instead. So it does if the segment is corrupt,
    /// because an intact copy that replaces it can have the same version.
    fn save(&self, view: &View, segment: &Segment) {
        let Some(version) = FileVersion::of(view, segment).filter(|version| version.records > 0) else { return };
        let (path, line) = (path(view, segment), checked_line::encode(&(version, self)));
        let _ = view.disk.remove(&path);
        if self.gaps.is_empty() {
            let _ = view.disk.create(&path).and_then(|file| file.pwrite_all(line.as_bytes(), 0));
        }
    }
}

/// Writes the summaries of the segments that this run closes, without reading them.
#[derive(Default)]
pub(super) struct SummaryWriter {
    /// The summary of the active segment up to `next_offset`.
    current: Summary,
    next_offset: u64,
    /// The later records that refer to a dead letter. All others are dead letters themselves.
    references: VecDeque<(u64, Kind, Reference)>,
    /// The end of the last offsets that were found to be unreadable.
    lost_until: u64,
    /// The oldest segment at the time of the last cleanup.
    oldest: Option<SegmentName>,
}

impl SummaryWriter {
    pub fn new(next_offset: u64) -> Self {
        Self { next_offset, ..Self::default() }
    }

    pub fn note_appended(&mut self, offset: u64, kind: Kind, reference: Option<Reference>) {
        self.references.extend(reference.map(|reference| (offset, kind, reference)));
    }

    /// Makes the next startup read the segments that contain these unreadable dead letters.
    pub fn note_lost(&mut self, view: &View, lost: &Range<u64>) {
        self.lost_until = self.lost_until.max(lost.end);
        for segment in
            view.segments().iter().filter(|one| one.base_offset() < lost.end && lost.start < one.next_offset())
        {
            let _ = view.disk.remove(&path(view, segment));
        }
    }

    /// Adds the records that have become durable, and saves the summary of each segment that has been closed.
    pub fn catch_up(&mut self, view: &View, queue: LetterQueue) {
        for segment in view.segments().iter() {
            if segment.base_offset() >= self.next_offset {
                (self.current, self.next_offset) = (Summary::default(), segment.base_offset());
                self.references.retain(|(offset, ..)| *offset >= segment.base_offset());
            }
            for offset in self.next_offset..segment.next_offset() {
                match self.references.pop_front_if(|(at, ..)| *at == offset) {
                    Some((_, kind, reference)) => self.current.add(offset, kind, Some(reference), queue),
                    None => self.current.add(offset, Kind::DeadLetter, None, queue),
                }
            }
            self.next_offset = self.next_offset.max(segment.next_offset());
            let has_records = !self.current.added.is_empty() || !self.current.removed.is_empty();
            if has_records && segment.index().is_some() && segment.next_offset() == self.next_offset {
                let summary = std::mem::take(&mut self.current);
                // After a failed write or sync, the file may lack records.
                if segment.base_offset() >= self.lost_until && !segment.is_abandoned() {
                    summary.save(view, segment);
                }
            }
        }
    }

    /// Deletes the summaries of the segments that have been deleted.
    pub fn remove_stale(&mut self, view: &View) {
        let segments = view.segments();
        let oldest = segments.first().map(|segment| segment.header.name);
        if std::mem::replace(&mut self.oldest, oldest) == oldest {
            return;
        }
        for file in view.disk.list(&view.directory).unwrap_or_default() {
            if SegmentName::of_file(&file, SUFFIX)
                .is_some_and(|name| segments.iter().all(|one| one.header.name != name))
            {
                let _ = view.disk.remove(&view.directory.join(file));
            }
        }
    }
}
