//! Finds the records that are missing at either end of a stream, where no neighboring segment shows the gap.
//!
//! The evidence is the [inventory](crate::inventory), the [start marker](super::start_marker), and index files that
//! have outlived their records. Older releases leave only the last of these.

use std::ops::Range;
use std::path::Path;

use super::index::Index;
use super::listing::Listing;
use super::survey::{Findings, Missing, Survey};
use crate::disk::Disk;
use crate::format::SegmentName;
use crate::inventory::{AcceptedOffsets, Bounds, is_outdated};

pub(super) fn read_index(disk: &dyn Disk, directory: &Path, name: SegmentName) -> Option<Index> {
    let file = disk.open_to_read(&directory.join(name.index_file())).ok()?;
    let mut bytes = vec![0; usize::try_from(file.length().ok()?).ok()?];
    let read = file.pread(&mut bytes, 0).ok()?;
    Index::decode(&bytes[..read]).filter(|index| index.header.name == name)
}

/// Returns an offset from which retention has deleted nothing, if one is known.
pub(crate) fn expected_start(disk: &dyn Disk, directory: &Path) -> Option<u64> {
    listed_start(disk, directory, &Listing::of(disk, directory).unwrap_or_default())
}

fn listed_start(disk: &dyn Disk, directory: &Path, listing: &Listing) -> Option<u64> {
    let marked = listing.start.filter(|_| !is_outdated(directory));
    marked.max(Bounds::read(directory).map(|bounds| bounds.start)).or_else(|| {
        // Retention deletes an index before its segment.
        let oldest = *listing.indexes.first()?;
        let is_orphan = listing.segments.first().is_none_or(|name| name.number > oldest.number);
        (is_orphan && read_index(disk, directory, oldest).is_some()).then_some(oldest.base_offset)
    })
}

/// Returns the evidence of a stream's end. Read `bounds` before the listing, because the end may advance.
pub(super) fn expected_end(disk: &dyn Disk, directory: &Path, mut bounds: Bounds, listing: &Listing) -> Bounds {
    let newest =
        listing.indexes.last().filter(|newest| listing.segments.last().is_none_or(|name| name.number <= newest.number));
    if let Some(index) = newest.and_then(|name| read_index(disk, directory, *name)) {
        bounds.end = bounds.end.max(index.next_offset);
        bounds.epoch = bounds.epoch.max(index.header.epoch);
        bounds.number = bounds.number.max(index.header.name.number);
    }
    bounds
}

impl Survey {
    /// Compares the segments with the `expected` end and with the start, which may have advanced during the survey.
    /// `first` is the offset at which the oldest segment starts.
    pub(super) fn check_ends(
        mut self,
        disk: &dyn Disk,
        directory: &Path,
        first: Option<u64>,
        expected: Bounds,
    ) -> Self {
        let is_retired = expected.is_former && first.is_none();
        let listed = listed_start(disk, directory, &self.listing);
        let start = if listed.is_some() && listed != first { expected_start(disk, directory) } else { listed };
        let start = start.filter(|_| !is_retired).or(first).unwrap_or(expected.end);
        let next_offset = self.segments.last().map_or(start, |last| last.index.next_offset);
        let missing = &mut self.findings.missing;
        if let Some(until) = first.filter(|first| start < *first) {
            missing.insert(0, Missing { from: start, until });
        }
        let from = missing.last().map_or(0, |last| last.until).max(next_offset);
        missing.extend((from < expected.end).then_some(Missing { from, until: expected.end }));
        // Segments before the start have been restored, or have survived their deletion.
        let start = start.min(first.unwrap_or(start));
        self.bounds = Bounds {
            start,
            end: from.max(expected.end),
            expired_ns: if start == expected.start { expected.expired_ns } else { 0 },
            number: self.listing.segments.last().map_or(0, |last| last.number).max(expected.number),
            epoch: self.segments.iter().map(|found| found.index.header.epoch).fold(expected.epoch, u32::max),
            is_former: expected.is_former,
        };
        self
    }
}

/// Returns the empty range of offsets at a segment file's header.
fn header_offsets(file: &str) -> Option<Range<u64>> {
    SegmentName::of_file(file, SegmentName::SEGMENT).map(|name| name.base_offset..name.base_offset)
}

impl Findings {
    /// Returns the offsets of each corrupt or missing part.
    pub(crate) fn lost_offsets(&self) -> Vec<Range<u64>> {
        let missing = self.missing.iter().map(|missing| missing.from..missing.until);
        let corrupt = self.quarantined.iter().map(|corrupt| corrupt.range.from..corrupt.range.until);
        // The offsets of an overlap are still readable, with the later records.
        let overlaps = self.overlaps.iter().map(|overlap| overlap.from..overlap.from);
        let headers = self.headers.iter().filter_map(|file| header_offsets(file));
        missing.chain(corrupt).chain(overlaps).chain(headers).collect()
    }
}

impl AcceptedOffsets {
    /// Returns the findings that have not been accepted.
    pub fn filter(&self, mut findings: Findings) -> Findings {
        findings.missing.retain(|missing| !self.covers(&(missing.from..missing.until)));
        findings.quarantined.retain(|corrupt| !self.covers(&(corrupt.range.from..corrupt.range.until)));
        findings.headers.retain(|file| !header_offsets(file).is_some_and(|offsets| self.covers(&offsets)));
        findings.overlaps.retain(|overlap| !self.covers(&(overlap.from..overlap.from)));
        findings
    }
}
