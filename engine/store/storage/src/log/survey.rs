//! Scans a stream's directory without modifying it.
//!
//! Segments are processed from newest to oldest, because each ends at the offset where the next one starts, unless they
//! [overlap](super::overlap). A segment with an index file is trusted, and the others are scanned. Invalid data at the
//! end of the last segment is a torn tail left by a crash. Invalid data before a valid record is corruption. A
//! compressed segment is trusted if its header and trailer are intact.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use super::super::disk::Disk;
use super::super::error::StorageError;
use super::super::format::SegmentName;
use super::super::inventory::Bounds;
use super::catalog::{self, UNLISTED_COUNT};
use super::expected::expected_end;
use super::index::{Index, Quarantined};
use super::inspect::{Inspected, SegmentInspector};
use super::listing::Listing;
use super::overlap::{Overlap, Successor};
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
    /// Records that later segments hide, although they do not supersede them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overlaps: Vec<Overlap>,
}

impl Findings {
    /// Adds the findings of one segment.
    fn add(&mut self, other: Self) {
        self.cut.extend(other.cut);
        self.quarantined.extend(other.quarantined);
        self.missing.extend(other.missing);
        self.headers.extend(other.headers);
        self.overlaps.extend(other.overlaps);
    }

    /// Returns whether any previously written data is corrupt or missing.
    pub fn is_damage(&self) -> bool {
        !(self.quarantined.is_empty() && self.missing.is_empty() && self.headers.is_empty() && self.overlaps.is_empty())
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
        self.overlaps.iter().map(ToString::to_string).chain(ranges).chain(missing).chain(headers)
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
    /// The extent of the stream, including the records that are missing at its ends.
    pub(crate) bounds: Bounds,
    pub(super) listing: Listing,
    /// The segments that the catalog has supplied, which `segments` lacks, newest first.
    listed: Vec<Arc<Segment>>,
}

impl Survey {
    pub fn of(disk: &dyn Disk, directory: &Path, stream: &str, trust: Trust) -> Result<Self, StorageError> {
        Surveyor { disk, directory, stream, trust, is_live: false, progress: &drop }.run(Vec::new())
    }

    /// Like [`of`](Self::of), but tolerates an engine that writes, compresses and deletes segments meanwhile.
    pub fn of_live(disk: &dyn Disk, directory: &Path, stream: &str, trust: Trust) -> Result<Self, StorageError> {
        Self::with_progress(disk, directory, stream, trust, &drop)
    }

    /// Like [`of_live`](Self::of_live), and passes the size of each segment that it has examined to `progress`.
    pub fn with_progress(
        disk: &dyn Disk,
        directory: &Path,
        stream: &str,
        trust: Trust,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Self, StorageError> {
        Surveyor { disk, directory, stream, trust, is_live: true, progress }.run(Vec::new())
    }

    /// Opens only the segments that the stream's catalog lacks. The others are only in the [view](Self::into_view).
    pub fn with_catalog(disk: &dyn Disk, directory: &Path, stream: &str, is_live: bool) -> Result<Self, StorageError> {
        Surveyor { disk, directory, stream, trust: Trust::Indexes, is_live, progress: &drop }
            .run(catalog::load(disk, directory, stream))
    }

    pub(super) fn into_segments(self) -> (Vec<Arc<Segment>>, Findings) {
        let (mut listed, mut segments) = (self.listed, Vec::new());
        for Surveyed { index, .. } in self.segments {
            segments.extend(std::iter::from_fn(|| listed.pop_if(|oldest| oldest.number() < index.header.name.number)));
            segments.push(Arc::new(Segment::closed(index)));
        }
        (segments, self.findings)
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
        let (bounds, (segments, findings)) = (self.bounds, self.into_segments());
        let mut view =
            View::new((disk, directory, stream.to_owned()), epoch, segments, end).surveyed(&bounds, &findings);
        view.is_detached = true;
        (view, findings)
    }
}

struct Surveyor<'a> {
    disk: &'a dyn Disk,
    directory: &'a Path,
    stream: &'a str,
    trust: Trust,
    is_live: bool,
    progress: &'a (dyn Fn(u64) + Sync),
}

impl Surveyor<'_> {
    /// `known` are the segments of the catalog, oldest first.
    fn run(&self, mut known: Vec<Arc<Segment>>) -> Result<Survey, StorageError> {
        let (disk, directory, bounds) = (self.disk, self.directory, Bounds::read(self.directory).unwrap_or_default());
        let listing = if self.is_live { Listing::of_live(disk, directory) } else { Listing::of(disk, directory) }?;
        let (expected, names) = (expected_end(disk, directory, bounds, &listing), &listing.segments);
        let mut this = Survey::default();
        let mut verified = if self.trust == Trust::Nothing { self.inspect_in_parallel(names) } else { Vec::new() };
        let mut successor: Option<Successor> = None;
        for (at, &name) in names.iter().enumerate().rev() {
            let next_base = successor.map(|next| next.base_offset);
            let verified = verified.pop().filter(|_| next_base == names.get(at + 1).map(|next| next.base_offset));
            if next_base.is_some_and(|next| next <= name.base_offset) {
                match self.inspect_hidden(name, successor) {
                    Some((_, findings)) => this.findings.overlaps.extend(findings.overlaps),
                    None => this.findings.superseded.push(name.segment_file()),
                }
                continue;
            }
            let listed = std::iter::from_fn(|| known.pop_if(|newest| newest.number() >= name.number)).last();
            let listed = listed.filter(|listed| {
                let is_unchanged = listed.header.name == name && listed.is_compressed() != listing.has_index(&name);
                is_unchanged && Some(listed.next_offset()) == next_base && this.segments.len() >= UNLISTED_COUNT
            });
            if let Some(listed) = listed {
                successor = listed.index().map(|index| Successor::of(index));
                this.listed.push(listed);
                continue;
            }
            let is_deleted = |failed: &StorageError| self.is_live && failed.error.kind() == ErrorKind::NotFound;
            let (surveyed, findings) =
                match verified.and_then(OnceLock::into_inner).unwrap_or_else(|| self.inspect(name, next_base)) {
                    // Retention deletes the oldest segments first. The last one can be deleted after a write error.
                    Err(failed) if is_deleted(&failed) && next_base.is_some() => break,
                    Err(failed) if is_deleted(&failed) => continue,
                    inspected => inspected?,
                };
            let has_more = |Surveyed { index, .. }: &Surveyed| {
                let is_longer =
                    || directory.join(name.segment_file()).metadata().is_ok_and(|file| file.len() > index.end);
                next_base.is_some_and(|next| next < index.next_offset || is_longer())
            };
            // An overlapped segment keeps its own end, so that neither recovery nor compression discards its records.
            let hidden = surveyed.as_ref().filter(|it| has_more(it)).and_then(|_| self.inspect_hidden(name, successor));
            let (surveyed, findings) = hidden.map_or((surveyed, findings), |(whole, findings)| (Some(whole), findings));
            this.findings.add(findings);
            if let Some(surveyed) = surveyed {
                successor = Some(Successor::of(&surveyed.index));
                this.segments.push(surveyed);
            } else {
                this.findings.discarded.push(name.segment_file());
            }
        }
        this.segments.reverse();
        let Findings { cut, quarantined, missing, headers, discarded, superseded, overlaps } = &mut this.findings;
        overlaps.reverse();
        cut.reverse();
        quarantined.sort_by_key(|corrupt| corrupt.range.from);
        missing.reverse();
        [headers, discarded, superseded].into_iter().for_each(|files| files.reverse());
        Ok(Survey { listing, ..this }.check_ends(disk, directory, successor.map(|first| first.base_offset), expected))
    }

    /// Inspects a segment to its own end. Returns the result only if `successor` hides some of its records.
    fn inspect_hidden(&self, name: SegmentName, successor: Option<Successor>) -> Option<(Surveyed, Findings)> {
        let (whole, findings) = Surveyor { progress: &drop, ..*self }.inspect(name, None).ok()?;
        let overlaps = vec![successor?.hides(whole.as_ref()?)?];
        Some((whole?, Findings { overlaps, cut: Vec::new(), ..findings }))
    }

    fn inspect(&self, name: SegmentName, next_base: Option<u64>) -> Inspected {
        let Self { disk, directory, stream, trust, is_live, progress } = *self;
        let path = directory.join(name.segment_file());
        let file = disk.open_to_read(&path).map_err(StorageError::at(&path, "open"))?;
        let inspector =
            SegmentInspector { disk, directory, stream, name, trust, is_live, decodes: true, reads_index: true };
        let (surveyed, findings) = inspector.inspect(&*file, next_base)?;
        surveyed.iter().for_each(|surveyed| progress(surveyed.index.end));
        Ok((surveyed, findings))
    }

    /// Inspects the segments on all CPUs, assuming that each ends where the next file starts.
    fn inspect_in_parallel(&self, names: &[SegmentName]) -> Vec<OnceLock<Inspected>> {
        let (results, taken) = (Vec::from_iter(names.iter().map(|_| OnceLock::new())), AtomicUsize::new(0));
        let work = || {
            // Relaxed: the end of the scope publishes the results.
            while let Some(at) = names.len().checked_sub(1 + taken.fetch_add(1, Ordering::Relaxed)) {
                results[at].get_or_init(|| self.inspect(names[at], names.get(at + 1).map(|next| next.base_offset)));
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..std::thread::available_parallelism().map_or(1, usize::from).min(names.len()) {
                // With fewer threads, the work only takes longer.
                let _ = std::thread::Builder::new().spawn_scoped(scope, work);
            }
            work();
        });
        results
    }
}
