//! Scans a stream's directory without modifying it.
//!
//! Segments are processed from newest to oldest, because each ends at the offset where the next one starts, regardless
//! of any further data. A segment with an index file is trusted, and the others are scanned. Invalid data at the end of
//! the last segment is a torn tail left by a crash. Invalid data before a valid record is corruption. A compressed
//! segment is trusted if its header and trailer are intact.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::disk::Disk;
use super::super::error::StorageError;
use super::super::format::SegmentName;
use super::super::inventory::Bounds;
use super::expected::expected_end;
use super::index::{Index, Quarantined};
use super::inspect::SegmentInspector;
use super::view::{Segment, View};

/// A torn tail: data at the end of a segment that a crash left partially written.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Cut {
    pub segment: String,
    pub position: u64,
    pub bytes: u64,
    /// The first offset that the torn tail may have contained.
    pub offset: u64,
}

/// A corrupt range and the segment that contains it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Damaged {
    pub segment: String,
    #[serde(flatten)]
    pub range: Quarantined,
}

/// A range of offsets, `from..until`, that no segment contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Missing {
    pub from: u64,
    pub until: u64,
}

/// The problems found in a stream's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Findings {
    pub cut: Vec<Cut>,
    pub quarantined: Vec<Damaged>,
    pub missing: Vec<Missing>,
    /// Segments with a corrupt header. The header's key fields are recovered from the file name.
    pub headers: Vec<String>,
    /// Segment files that have neither an intact header nor any record.
    pub discarded: Vec<String>,
    /// Segment files that have been superseded by later segments.
    pub superseded: Vec<String>,
}

impl Findings {
    /// Returns whether any previously written data is corrupt or missing.
    pub fn is_damage(&self) -> bool {
        !(self.quarantined.is_empty() && self.missing.is_empty() && self.headers.is_empty())
    }

    /// Describes the corrupt or missing data for an operator, in one line of bounded length.
    pub(crate) fn describe_corruption(&self) -> String {
        describe(self.corruption())
    }

    fn corruption(&self) -> impl Iterator<Item = String> {
        let ranges = self.quarantined.iter().map(|Damaged { segment, range }| {
            let Quarantined { position, bytes, from, until } = range;
            format!(
                "{bytes} bytes at {position} of {segment} are corrupt ({} records from offset {from})",
                until - from
            )
        });
        let missing = self
            .missing
            .iter()
            .map(|gap| format!("{} records from offset {} are missing", gap.until - gap.from, gap.from));
        let headers = self.headers.iter().map(|segment| format!("the header of {segment} is corrupt"));
        ranges.chain(missing).chain(headers)
    }
}

/// Maximum number of findings listed in a log line. `eventstream log info` lists them all.
const NAMED: usize = 5;

fn describe(mut findings: impl Iterator<Item = String>) -> String {
    let named = findings.by_ref().take(NAMED).collect::<Vec<_>>().join("; ");
    match findings.count() {
        0 if named.is_empty() => "nothing".to_owned(),
        0 => named,
        more => format!("{named}; and {more} more"),
    }
}

/// Formats the findings as a single line of bounded length, with the corruption first.
impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cut = self.cut.iter().map(|Cut { segment, position, bytes, offset }| {
            format!("{bytes} bytes at {position} of {segment} are an incomplete write (from offset {offset})")
        });
        let unused = self.discarded.iter().chain(&self.superseded).map(|file| format!("{file} is unused"));
        f.write_str(&describe(self.corruption().chain(cut).chain(unused)))
    }
}

/// How much of the existing metadata a scan relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Segments with an index file are not scanned.
    Indexes,
    /// Every record of every segment is verified.
    Nothing,
}

#[derive(Debug)]
pub struct Surveyed {
    pub index: Index,
    /// Whether the segment has a valid index file, or is compressed and needs none.
    pub has_index_file: bool,
}

#[derive(Debug, Default)]
pub struct Survey {
    /// The segments, oldest first.
    pub segments: Vec<Surveyed>,
    pub findings: Findings,
    /// The highest segment number of any file, including unusable ones.
    pub last_number: Option<u64>,
    /// The extent of the stream, including the records that are missing at its ends.
    pub(crate) bounds: Bounds,
}

impl Survey {
    pub fn of(disk: &dyn Disk, directory: &Path, stream: &str, trust: Trust) -> Result<Self, StorageError> {
        let (expected, names) = (expected_end(disk, directory), segment_names(disk, directory)?);
        Ok(Self::of_names(disk, directory, stream, trust, names, false)?.check_ends(disk, directory, expected))
    }

    /// Like [`of`](Self::of), but tolerates an engine that writes, compresses and deletes segments meanwhile.
    pub fn of_live(disk: &dyn Disk, directory: &Path, stream: &str, trust: Trust) -> Result<Self, StorageError> {
        let expected = expected_end(disk, directory);
        // A listing can miss a file that is created or renamed while it is taken.
        let mut names = segment_names(disk, directory)?;
        for _ in 0..LISTINGS_MAX {
            if std::mem::replace(&mut names, segment_names(disk, directory)?) == names {
                break;
            }
        }
        Ok(Self::of_names(disk, directory, stream, trust, names, true)?.check_ends(disk, directory, expected))
    }

    fn of_names(
        disk: &dyn Disk,
        directory: &Path,
        stream: &str,
        trust: Trust,
        names: Vec<SegmentName>,
        is_live: bool,
    ) -> Result<Self, StorageError> {
        let mut this = Self { last_number: names.last().map(|name| name.number), ..Self::default() };
        let mut next_base = None;
        for name in names.into_iter().rev() {
            if next_base.is_some_and(|next| next <= name.base_offset) {
                this.findings.superseded.push(name.segment_file());
                continue;
            }
            let path = directory.join(name.segment_file());
            let file = match disk.open_to_read(&path) {
                // Retention deletes the oldest segments first. The last one can be deleted after a write error.
                Err(error) if is_live && error.kind() == ErrorKind::NotFound && next_base.is_some() => break,
                Err(error) if is_live && error.kind() == ErrorKind::NotFound => continue,
                opened => opened.map_err(StorageError::at(&path, "open"))?,
            };
            let inspector =
                SegmentInspector { disk, directory, stream, name, trust, is_live, decodes: true, reads_index: true };
            if let Some(surveyed) = inspector.segment(&*file, next_base, &mut this.findings)? {
                this.segments.push(surveyed);
                next_base = Some(name.base_offset);
            } else {
                this.findings.discarded.push(name.segment_file());
            }
        }
        this.segments.reverse();
        let Findings { cut, quarantined, missing, headers, discarded, superseded } = &mut this.findings;
        cut.reverse();
        quarantined.sort_by_key(|corrupt| corrupt.range.from);
        missing.reverse();
        [headers, discarded, superseded].into_iter().for_each(|files| files.reverse());
        Ok(this)
    }

    /// Returns whether the last segment was closed cleanly and no later segment was started.
    pub fn ended_cleanly(&self) -> bool {
        let last = self.segments.last().map_or(self.bounds.end == 0, |Surveyed { index, has_index_file }| {
            *has_index_file && (index.header.epoch, index.next_offset) == (self.bounds.epoch, self.bounds.end)
        });
        last && self.findings.discarded.is_empty()
    }

    pub fn next_offset(&self) -> u64 {
        self.bounds.end
    }

    pub fn epoch(&self) -> Option<u32> {
        (self.bounds.epoch > 0 || !self.segments.is_empty()).then_some(self.bounds.epoch)
    }

    /// Converts the result into a read-only view that has no writer.
    pub fn into_view(self, disk: Arc<dyn Disk>, directory: PathBuf, stream: &str) -> (View, Findings) {
        let (epoch, end) = (self.epoch().unwrap_or_default(), self.next_offset());
        let segments = self.segments.into_iter().map(|surveyed| Arc::new(Segment::closed(surveyed.index))).collect();
        let mut view = View::new((disk, directory, stream.to_owned()), epoch, segments, end)
            .surveyed(&self.bounds, &self.findings);
        view.is_detached = true;
        (view, self.findings)
    }
}

/// Maximum number of times that a changing directory is listed again.
const LISTINGS_MAX: usize = 20;

/// Returns the names of the segments in a directory, oldest first.
fn segment_names(disk: &dyn Disk, directory: &Path) -> Result<Vec<SegmentName>, StorageError> {
    let files = match disk.list(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound && Bounds::read(directory).is_some() => Vec::new(),
        listed => listed.map_err(StorageError::at(directory, "list"))?,
    };
    let mut names: Vec<_> = files.iter().filter_map(|file| SegmentName::of_file(file, SegmentName::SEGMENT)).collect();
    names.sort_by_key(|name| name.number);
    names.dedup();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_display_has_bounded_length() {
        assert_eq!(Findings::default().to_string(), "nothing");
        let discarded = (1..=5).map(|number| format!("{number}.segment")).collect();
        let cut = vec![Cut { segment: "c".to_owned(), position: 128, bytes: 9, offset: 7 }];
        let findings = Findings { cut, discarded, headers: vec!["h".to_owned()], ..Findings::default() };
        assert_eq!(
            findings.to_string(),
            "the header of h is corrupt; 9 bytes at 128 of c are an incomplete write (from offset 7); 1.segment is \
             unused; 2.segment is unused; 3.segment is unused; and 2 more"
        );
    }
}
