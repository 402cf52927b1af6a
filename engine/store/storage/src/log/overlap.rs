//! Recognizes a segment whose records are hidden by a later one that has other records at the same offsets.
//!
//! That happens if the segments of two logs get into one directory. It must be told from a superseded range, which a
//! failed write or a crash leaves: such a range is in no index file, and the next segment either repeats its records
//! or starts a new epoch.

use std::fmt;

use super::index::Index;
use super::survey::{Findings, Surveyed};
use super::view::View;
use crate::inventory::AcceptedOffsets;

/// The records of a segment, `from..until`, whose offsets later segments use again.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Overlap {
    pub segment: String,
    pub from: u64,
    pub until: u64,
}

impl fmt::Display for Overlap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { segment, from, until } = self;
        write!(
            f,
            "later segments overlap {segment}, and hide its {} records from offset {from} (to recover both parts, move \
             it to another data directory, and export and import it; see docs/durability.md#a-disk-is-mounted-late)",
            until - from
        )
    }
}

/// The start of the segment that follows another.
#[derive(Clone, Copy)]
pub(super) struct Successor {
    pub base_offset: u64,
    /// Zero if the header is corrupt.
    epoch: u32,
    /// The time of the record at `base_offset`, if it is readable.
    first_time_ns: Option<u64>,
}

impl Successor {
    pub fn of(index: &Index) -> Self {
        let first_time_ns = (index.records > 0 && index.quarantined.is_empty()).then_some(index.first_time_ns);
        Self { base_offset: index.header.name.base_offset, epoch: index.header.epoch, first_time_ns }
    }

    /// Returns the records that this segment hides in an earlier one, which has been inspected to its own end.
    pub fn hides(self, Surveyed { index, has_index_file }: &Surveyed) -> Option<Overlap> {
        let is_other_history = (1..index.header.epoch).contains(&self.epoch)
            || self.epoch == index.header.epoch && self.first_time_ns > Some(index.last_time_ns);
        let from = self.base_offset.max(index.header.name.base_offset);
        (from < index.next_offset && (*has_index_file || index.is_compressed || is_other_history)).then(|| Overlap {
            segment: index.header.name.segment_file(),
            from,
            until: index.next_offset,
        })
    }
}

impl View {
    /// Returns the overlaps that the stream was opened with, unless they have been accepted or deleted since.
    pub fn overlaps(&self) -> Vec<Overlap> {
        let mut overlaps = self.initial_findings.overlaps.clone();
        overlaps.retain(|overlap| self.directory.join(&overlap.segment).exists());
        if overlaps.is_empty() {
            return overlaps;
        }
        AcceptedOffsets::of(&self.directory).filter(Findings { overlaps, ..Findings::default() }).overlaps
    }
}
