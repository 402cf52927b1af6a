//! What other threads may read from the log's files.

use std::sync::Arc;

use super::Log;
use super::segment::Segment;
use crate::format::{Mark, Tip};

/// The entries of one segment that may be read.
#[derive(Clone, Copy, Debug)]
pub struct Extent<'l> {
    pub file: &'l Arc<str>,
    /// Tells the segment from all others of the log.
    pub number: u64,
    /// Of the heads' checksums.
    pub salt: u32,
    /// Of all its events.
    pub epoch: u32,
    /// Of its first event.
    pub first_offset: u64,
    /// Behind the last event.
    pub next_offset: u64,
    /// Where the last entry ends.
    pub end: u64,
    pub marks: &'l [Mark],
}

impl Segment {
    pub fn extent(&self) -> Extent<'_> {
        let Self { file, name, epoch, before, last, end, marks, .. } = self;
        let (first_offset, next_offset) = (before.next_offset, last.next_offset);
        Extent {
            file,
            number: name.number,
            salt: name.salt,
            epoch: *epoch,
            first_offset,
            next_offset,
            end: *end,
            marks,
        }
    }
}

impl Log {
    /// Changes whenever a segment is begun, cut or deleted, and when the log is opened again.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The segments with applied entries, oldest first. `applied` is where the log stands after the last of these.
    pub fn extents(&self, applied: &Tip) -> Vec<Extent<'_>> {
        let with_applied = self.segments.iter().take_while(|segment| segment.name.base_index <= applied.index);
        with_applied.map(|segment| self.extent(segment, applied)).collect()
    }

    /// The last of them.
    pub fn last_extent(&self, applied: &Tip) -> Option<Extent<'_>> {
        let last = self.segments.iter().rev().find(|segment| segment.name.base_index <= applied.index);
        last.map(|segment| self.extent(segment, applied))
    }

    fn extent<'l>(&'l self, segment: &'l Segment, applied: &Tip) -> Extent<'l> {
        let is_whole = segment.last.index <= applied.index;
        let (next_offset, end) = if is_whole {
            (segment.last.next_offset, segment.end)
        } else {
            (applied.next_offset, self.end_of(applied.index))
        };
        Extent { next_offset, end, ..segment.extent() }
    }

    /// Where an entry ends in its segment, if a later one is in memory.
    fn end_of(&self, index: u64) -> u64 {
        match index.checked_sub(self.before_tail.index + 1) {
            None => self.before_tail_end,
            Some(at) => self.tail.get(at as usize).map_or(0, |item| item.position + item.bytes() as u64),
        }
    }
}
