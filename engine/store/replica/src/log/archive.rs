//! A description of a log's files that any thread can use to check and repair them, whether or not the log is open.
//!
//! - **Invariant**: a repair writes only committed entries, and only over corrupt bytes. Committed entries are
//!   identical on all nodes, so a copy fits exactly in the original position. An entry is marked as lost only if no
//!   node has an intact copy.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::{fmt, io};

use super::segment::{Scan, Segment};
use super::survey::{Strictness, Survey};
use super::{Extent, Log, OpenError};
use crate::Directory;
use crate::format::{Entry, HEAD_BYTES, HEADER_BYTES, Head, Kind, Members, State, Tip, directory, encode_entry};

#[derive(Clone, Debug, Default)]
pub struct Archive {
    segments: Vec<Segment>,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    pub members: Members,
    /// The state before the first segment. Only a survey sets it.
    pub base: State,
    /// Offsets at the end of the log that were once durable but have been lost.
    pub lost_offsets: Option<Range<u64>>,
    /// Offsets before the first segment that have been lost, or that retention is just deleting.
    pub lost_start: Option<Range<u64>>,
}

/// A corrupt region of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    pub segment: u64,
    pub file: Arc<str>,
    /// The corrupt byte range. It is `0..0` if the file is missing, and ends at `u64::MAX` if the extent of the
    /// corruption is unknown.
    pub bytes: Range<u64>,
    /// Indexes of the corrupt entries. Empty if the corruption is in the segment header.
    pub entries: Range<u64>,
    pub offsets: Range<u64>,
    /// Whether the entry has been [marked as lost](Head::is_lost) and needs no further repair.
    pub is_lost: bool,
    /// The log's tip before the corrupt entries, if the check could determine it.
    before: Option<Tip>,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, entries, offsets, .. } = self;
        match (entries.is_empty(), offsets.is_empty()) {
            (true, _) => write!(f, "the header of {file}"),
            (_, true) => write!(f, "entry {} in {file}", entries.start),
            _ => write!(f, "{} events (entry {} in {file})", offsets.end - offsets.start, entries.start),
        }
    }
}

/// The reason why an entry could not be fetched from another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// A node that may have the entry is currently unavailable.
    #[error("the repair will be retried ({0})")]
    ForNow(String),
    /// No node has an intact copy.
    #[error("no other node has an intact copy")]
    Everywhere,
    /// Another node has a copy, but the segment's file must be recreated first.
    #[error("the file was deleted, and is being restored from another node")]
    FileMissing,
}

/// Callback that fetches a range of committed entries from another node. It may return only a prefix of the range, but
/// always at least the first entry.
pub type Fetch<'f> = &'f mut dyn FnMut(RangeInclusive<u64>) -> Result<Vec<Entry>, Unavailable>;

/// The corrupt parts of a segment, each with the result of its repair.
pub type Repairs = Vec<(Corruption, Result<(), Unavailable>)>;

impl Log {
    /// Returns a description of the segments that contain entries up to `applied`. These entries are durable.
    pub fn archive(&self, applied: u64, members: Members) -> Archive {
        let segments = self.segments.iter().take_while(|segment| segment.name.base_index <= applied);
        let segments = segments.map(|segment| Segment {
            index: None,
            file: segment.file.clone(),
            marks: segment.marks.clone(),
            ..*segment
        });
        Archive { segments: segments.collect(), committed: applied, members, ..Archive::default() }
    }
}

impl Archive {
    /// Scans a log that is not open and may be corrupt.
    pub fn survey(disk: &Directory) -> Result<Self, OpenError> {
        let survey = Survey::of(disk, Strictness::Tolerant)?;
        let end = survey.last().next_offset;
        let lost_offsets = survey.has_lost_tail.then(|| end..survey.recorded.next_offset.max(end));
        let committed = survey.commit.min(survey.last().index);
        let Survey { segments, state, base, lost_start, .. } = survey;
        Ok(Self {
            segments: segments.into(),
            committed,
            members: state.members,
            base: base.state,
            lost_offsets,
            lost_start,
        })
    }

    /// Returns the index of the first retained entry.
    pub fn first(&self) -> u64 {
        self.segments.first().map_or(self.committed + 1, |segment| segment.name.base_index)
    }

    /// Returns the tip after the last entry, or `None` if the log has no entries.
    pub fn tip(&self) -> Option<Tip> {
        self.segments.last().map(|segment| segment.last)
    }

    /// Returns the full extent of each segment, oldest first.
    pub fn extents(&self) -> Vec<Extent<'_>> {
        self.segments.iter().map(Segment::extent).collect()
    }

    /// Returns the state at the end of each leading segment that has an index file.
    pub fn states(&self) -> impl Iterator<Item = &State> {
        self.segments.iter().map_while(|segment| Some(&segment.index.as_ref()?.state))
    }

    pub fn has_segment(&self, number: u64) -> bool {
        self.segments.iter().any(|segment| segment.name.number == number)
    }

    /// Reads `entries` from disk and calls `each` for every intact entry until it returns `false`. Returns the
    /// corruption found.
    pub fn check(
        &self,
        disk: &Directory,
        entries: RangeInclusive<u64>,
        mut each: impl FnMut(&Head, &[u8]) -> bool,
    ) -> io::Result<Vec<Corruption>> {
        let mut found = Vec::new();
        for segment in &self.segments {
            let part = segment.name.base_index.max(*entries.start())..=segment.last.index.min(*entries.end());
            if !part.is_empty() && !check_segment(disk, segment, part, &mut each, &mut found)? {
                break;
            }
        }
        Ok(found)
    }

    /// Recreates missing segments as empty files, so that a repair can fill them. The log must be closed, because
    /// retention deletes files while it is open.
    pub fn create_missing(&self, disk: &mut Directory) -> io::Result<()> {
        let files = disk.list()?;
        for segment in self.segments.iter().filter(|segment| !files.iter().any(|file| **file == *segment.file)) {
            disk.create(&segment.file, 0)?;
            disk.sync_names()?;
        }
        Ok(())
    }

    /// Checks one segment and replaces its corrupt committed entries with copies from other nodes.
    pub fn repair(&self, disk: &mut Directory, number: u64, fetch: Fetch<'_>) -> io::Result<Repairs> {
        let Some(segment) = self.segments.iter().find(|segment| segment.name.number == number) else {
            return Ok(Vec::new());
        };
        let entries = segment.name.base_index..=segment.last.index.min(self.committed);
        let mut found = Vec::new();
        check_segment(disk, segment, entries, &mut |_, _| true, &mut found)?;
        let mut repairs = Vec::new();
        for corruption in found.into_iter().filter(|corruption| !corruption.is_lost) {
            if corruption.bytes.end == 0 {
                let why = fetch(corruption.entries.start..=corruption.entries.start).err();
                return Ok(vec![(corruption, Err(why.unwrap_or(Unavailable::FileMissing)))]);
            }
            let result = if corruption.entries.is_empty() {
                Ok(disk.write(&segment.file, 0, &segment.header().encode())?)
            } else {
                self.rewrite(disk, segment, &corruption, fetch)?
            };
            disk.sync(&segment.file)?;
            repairs.push((corruption, result));
        }
        Ok(repairs)
    }

    /// Like [`repair`](Self::repair), but marks an entry as lost if no node has an intact copy, so that the log can be
    /// opened and replicated. Such entries are returned as successful repairs with `is_lost` set.
    pub fn repair_or_mark_lost(&self, disk: &mut Directory, number: u64, fetch: Fetch<'_>) -> io::Result<Repairs> {
        let mut repairs = Vec::new();
        loop {
            let (mut failed, mut has_marked) = (Vec::new(), false);
            for (corruption, result) in self.repair(disk, number, fetch)? {
                if result.is_ok() {
                    repairs.push((corruption, result));
                } else if result == Err(Unavailable::Everywhere)
                    && corruption.bytes.end > 0
                    && let Some(lost) = self.mark_lost(disk, &corruption)?
                {
                    repairs.push((lost, Ok(())));
                    has_marked = true;
                } else {
                    failed.push((corruption, result));
                }
            }
            // Another node may have the entries that follow a lost one.
            if !has_marked {
                repairs.append(&mut failed);
                return Ok(repairs);
            }
        }
    }

    /// Marks the first entry of a corrupt region as lost, and returns a description of that entry. Returns `None` if
    /// the entry's header is also corrupt. Also returns `None` for a membership change and for a corrupt directory of
    /// runs, because nodes must never skip those.
    fn mark_lost(&self, disk: &mut Directory, corruption: &Corruption) -> io::Result<Option<Corruption>> {
        let Some(segment) = self.segments.iter().find(|segment| segment.name.number == corruption.segment) else {
            return Ok(None);
        };
        let (file, salt, position) = (&segment.file, segment.name.salt, corruption.bytes.start);
        let mut bytes = vec![0; HEAD_BYTES];
        disk.read(file, position, &mut bytes)?;
        let is_expected = |head: &Head| head.tip.index == corruption.entries.start && head.kind != Kind::Members;
        let Some(head) = Head::decode(&bytes, salt).filter(is_expected) else { return Ok(None) };
        let end = position + head.entry_bytes() as u64;
        // The failed repair may have restored this entry before it reached one that is unavailable.
        if end > disk.length(file)? || Scan::new(disk, file, salt, position).next()?.is_some() {
            return Ok(None);
        }
        if head.kind == Kind::Runs {
            let mut payload = vec![0; head.payload_bytes as usize];
            disk.read(file, position + HEAD_BYTES as u64, &mut payload)?;
            if directory(&payload).is_none() {
                return Ok(None);
            }
        }
        if head.kind == Kind::Position {
            // A position has no checksum of its own. Make it undecodable, so that the previous one stays in effect.
            disk.write(file, position + HEAD_BYTES as u64, &vec![u8::MAX; head.payload_bytes as usize])?;
            disk.sync(file)?;
        }
        bytes.clear();
        Head { is_lost: true, ..head }.encode(&mut bytes, salt);
        disk.write(file, position, &bytes)?;
        disk.sync(file)?;
        Ok(Some(Corruption {
            bytes: position..end,
            entries: head.tip.index..head.tip.index + 1,
            offsets: corruption.offsets.start..head.tip.next_offset,
            is_lost: true,
            ..corruption.clone()
        }))
    }

    fn rewrite(
        &self,
        disk: &mut Directory,
        segment: &Segment,
        corruption: &Corruption,
        fetch: Fetch<'_>,
    ) -> io::Result<Result<(), Unavailable>> {
        let Some(mut tip) = corruption.before else { return Ok(Err(Unavailable::Everywhere)) };
        let (salt, last) = (segment.name.salt, self.committed.min(corruption.entries.end - 1));
        let mut position = corruption.bytes.start;
        while tip.index < last {
            let entries = match fetch(tip.index + 1..=last) {
                Ok(entries) => entries,
                Err(unavailable) => return Ok(Err(unavailable)),
            };
            for entry in entries {
                let (mut bytes, mut old) = (Vec::new(), [0; HEAD_BYTES]);
                let after = encode_entry(&mut bytes, &entry, &tip, (entry.index, 0), salt);
                disk.read(&segment.file, position, &mut old)?;
                let is_other =
                    Head::decode(&old, salt).is_some_and(|old| old.tip.index == entry.index && old.tip != after);
                let end = position + bytes.len() as u64;
                if is_other || entry.index != tip.index + 1 || end > corruption.bytes.end {
                    let why = format!("entry {} differs from the copy on another node", tip.index + 1);
                    return Ok(Err(Unavailable::ForNow(why)));
                }
                disk.write(&segment.file, position, &bytes)?;
                (tip, position) = (after, end);
            }
        }
        Ok(Ok(()))
    }
}

/// Checks the given entries of one segment. Returns `false` if `each` stopped the check.
fn check_segment(
    disk: &Directory,
    segment: &Segment,
    entries: RangeInclusive<u64>,
    each: &mut dyn FnMut(&Head, &[u8]) -> bool,
    found: &mut Vec<Corruption>,
) -> io::Result<bool> {
    let corruption = |bytes, entries, offsets, before| Corruption {
        segment: segment.name.number,
        file: segment.file.clone(),
        bytes,
        entries,
        offsets,
        is_lost: false,
        before,
    };
    let (mark, base) = (segment.mark_before(*entries.start()), segment.name.base_index);
    let mut header = [0; HEADER_BYTES];
    match disk.read(&segment.file, 0, &mut header) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let offsets = segment.before.next_offset..segment.last.next_offset;
            found.push(corruption(0..0, base..segment.last.index + 1, offsets, None));
            return Ok(true);
        }
        read => read?,
    };
    if *entries.start() == base && header[..] != segment.header().encode() {
        found.push(corruption(0..HEADER_BYTES as u64, base..base, 0..0, None));
    }
    let mut scan = Scan::new(disk, &segment.file, segment.name.salt, mark.position);
    let (mut next, mut offset, mut before) = (mark.index, mark.offset, (mark.index == base).then_some(segment.before));
    while next <= *entries.end() {
        let position = scan.position;
        if let Some((head, payload)) = scan.next()?.filter(|(head, _)| head.tip.index == next) {
            if entries.contains(&next) && head.is_lost {
                let bytes = position..position + head.entry_bytes() as u64;
                let lost = corruption(bytes, next..next + 1, offset..head.tip.next_offset, before);
                found.push(Corruption { is_lost: true, ..lost });
            }
            if entries.contains(&next) && !each(&head, payload) {
                return Ok(false);
            }
            (next, offset, before) = (next + 1, head.tip.next_offset, Some(head.tip));
            continue;
        }
        scan.position = position;
        let (end, intact, intact_offset) = match scan.skip_corruption(next, segment.end)? {
            Some(head) => (scan.position, head.tip.index, head.tip.next_offset - u64::from(head.events)),
            None => (segment.end, segment.last.index + 1, segment.last.next_offset),
        };
        if intact > *entries.start() {
            found.push(corruption(position..end, next..intact, offset..intact_offset, before));
        }
        (next, offset, before) = (intact, intact_offset, None);
    }
    Ok(true)
}
