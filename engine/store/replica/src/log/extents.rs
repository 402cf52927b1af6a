//! The ranges of the log files that other threads may check or copy.

use std::sync::Arc;

use super::Log;
use super::segment::Segment;
use crate::format::{Mark, Tip};

/// The readable entries of one segment.
#[derive(Clone, Copy, Debug)]
pub struct Extent<'l> {
    pub file: &'l Arc<str>,
    /// The segment number, which is unique within the log.
    pub number: u64,
    /// Salt for the entry header checksums.
    pub salt: u32,
    /// The epoch of all events in the segment.
    pub epoch: u32,
    /// Offset of the segment's first event.
    pub first_offset: u64,
    /// Offset following the last readable event.
    pub next_offset: u64,
    /// Byte position of the end of the last readable entry.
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
    /// Returns the segments that contain applied entries, oldest first. `applied` is the tip after the last applied
    /// entry.
    pub fn extents(&self, applied: &Tip) -> Vec<Extent<'_>> {
        let with_applied = self.segments.iter().take_while(|segment| segment.name.base_index <= applied.index);
        with_applied.map(|segment| self.extent(segment, applied)).collect()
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

    /// Returns the byte position at which the entry at `index` ends in its segment. The entry must be in memory, or
    /// immediately precede the first entry in memory.
    fn end_of(&self, index: u64) -> u64 {
        match index.checked_sub(self.before_tail.index + 1) {
            None => self.before_tail_end,
            Some(at) => self.tail.get(at as usize).map_or(0, |item| item.position + item.bytes() as u64),
        }
    }
}
