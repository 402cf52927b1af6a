//! Scans a node's directory without modifying it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;

use super::open::{OpenError, corrupt};
use super::segment::{Scan, Segment};
use crate::Directory;
use crate::format::{
    Checkpoint, HEADER_BYTES, Head, Index, SYNCED_FILE, SegmentHeader, SegmentName, Stamp, State, Synced, Tip, epoch_of,
};

/// Length of a run of zeros that is taken for unused preallocated space, if the `synced` file agrees.
const UNUSED_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Strictness {
    /// Corruption of committed entries is an error.
    #[default]
    Strict,
    /// Corruption is skipped, so that the result describes the log as if it were intact. Used for repairs and
    /// inspection.
    Tolerant,
}

/// Placeholder epoch for a segment whose header is unreadable. Real epochs start at 1.
const UNKNOWN_EPOCH: u32 = 0;

/// The result of scanning a node's directory.
#[derive(Default)]
pub(super) struct Survey {
    strictness: Strictness,
    pub base: Index,
    pub base_number: u64,
    /// The valid segments, oldest first.
    pub segments: VecDeque<Segment>,
    pub terms: VecDeque<(u64, u64)>,
    pub last_number: u64,
    /// The highest commit index recorded in any entry.
    pub commit: u64,
    /// The highest durable index recorded in any entry.
    pub synced: u64,
    /// Files of segments that were created but never completed their first write.
    pub unfinished: Vec<String>,
    /// Files that have been superseded.
    pub obsolete: Vec<String>,
    pub checkpoint_files: BTreeSet<String>,
    /// Index files before the base. Retention leaves none unless it is interrupted, so they indicate lost segments.
    pub orphans: Vec<String>,
    /// The offsets of those segments.
    pub lost_start: Option<Range<u64>>,
    /// Whether durable entries are missing after the last intact entry.
    pub has_lost_tail: bool,
    pub recorded: Synced,
    /// The state after applying all intact entries, whether or not they are committed. Computed only in tolerant mode.
    pub state: State,
}

impl Survey {
    pub fn of(disk: &Directory, strictness: Strictness) -> Result<Self, OpenError> {
        let mut this = Self { strictness, ..Self::default() };
        let (mut indexes, mut names) = (BTreeMap::new(), Vec::new());
        for file in disk.list()? {
            if let Some(number) = Index::number_of_file(&file) {
                this.last_number = this.last_number.max(number);
                // A corrupt index file can be discarded, unless it is the base.
                match Index::decode(&disk.read_all(&file)?) {
                    Some(index) => drop(indexes.insert(number, index)),
                    None => this.obsolete.push(file),
                }
            } else if let Some(name) = SegmentName::of_file(&file) {
                names.push(name);
            } else if Checkpoint::is_file(&file) {
                this.checkpoint_files.insert(file);
            } else if file == SYNCED_FILE {
                this.recorded = Synced::decode(&disk.read_all(&file)?).unwrap_or_default();
            }
        }
        names.sort_unstable_by_key(|name| name.number);
        this.last_number = this.last_number.max(names.last().map_or(0, |name| name.number));
        // Never reuse the number of a deleted segment, because readers may still know it.
        this.last_number = this.last_number.max(this.recorded.segment);
        if let Some(floor) = indexes.iter().rev().find(|(_, index)| index.resets).map(|(number, _)| *number) {
            let replaced = indexes.range(..floor).map(|(number, _)| Index::file(*number));
            this.obsolete
                .extend(replaced.chain(names.extract_if(.., |name| name.number < floor).map(|name| name.to_string())));
            indexes = indexes.split_off(&floor);
        }
        if this.is_tolerant() {
            add_missing(&mut names, &indexes);
        }
        let headers = this.headers(disk, names)?;
        let first = headers.first().map_or(u64::MAX, |header| header.name.number);
        let Some((number, base)) = indexes.range(..first).next_back() else {
            return corrupt("the state before the first segment");
        };
        (this.base_number, this.base) = (*number, base.clone());
        this.orphans.extend(indexes.range(..number).map(|(number, _)| Index::file(*number)));
        let offsets = indexes.values().next().map(|oldest| oldest.state.tip.next_offset..base.state.tip.next_offset);
        this.lost_start = offsets.filter(|offsets| !offsets.is_empty());
        (this.commit, this.synced) = (this.base.state.tip.index, this.base.state.tip.index);
        this.state = this.base.state.clone();
        for (at, header) in headers.iter().enumerate() {
            this.add_segment(disk, *header, headers.get(at + 1), indexes.get(&header.name.number))?;
        }
        // A header is written only after the segment's first entries are durable, so an empty segment has lost entries.
        if let Some(empty) = this.segments.pop_back_if(|last| last.is_empty()) {
            this.unfinished.push(empty.file.to_string());
            this.has_lost_tail = true;
        }
        let top = this.segments.back().map_or(this.base_number, |last| last.name.number);
        this.has_lost_tail |= (top, this.last().index) < (this.recorded.segment, this.recorded.index);
        // The index file of a lost segment must never be mistaken for the base.
        this.unfinished.extend(indexes.range(top + 1..).map(|(number, _)| Index::file(*number)));
        Ok(this)
    }

    /// Returns the tip after the last entry.
    pub fn last(&self) -> Tip {
        self.segments.back().map_or(self.base.state.tip, |last| last.last)
    }

    fn is_tolerant(&self) -> bool {
        self.strictness == Strictness::Tolerant
    }

    /// Returns the headers of the valid segments, oldest first. Each segment supersedes the entries of earlier segments
    /// starting at its first index.
    fn headers(&mut self, disk: &Directory, names: Vec<SegmentName>) -> Result<Vec<SegmentHeader>, OpenError> {
        let mut headers: Vec<SegmentHeader> = Vec::new();
        for name in names.into_iter().rev() {
            let file = name.to_string();
            if headers.last().is_some_and(|next| next.name.base_index <= name.base_index) {
                self.obsolete.push(file);
                continue;
            }
            let mut bytes = [0; HEADER_BYTES];
            let is_missing = match disk.read(&file, 0, &mut bytes) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && self.is_tolerant() => true,
                read => read.map(|_| false)?,
            };
            if let Some(version) = SegmentHeader::other_version(&bytes) {
                return Err(OpenError::LaterVersion(version));
            }
            if let Some(header) = SegmentHeader::decode(&bytes).filter(|header| header.name == name) {
                headers.push(header);
                continue;
            }
            // A segment's header is durable before its second job runs or its successor is created.
            let mut scan = Scan::new(disk, &file, name.salt, HEADER_BYTES as u64);
            if headers.is_empty() && !is_missing && !scan.proves_corruption(name.base_index, u64::MAX)? {
                self.unfinished.push(file);
            } else if self.is_tolerant() {
                headers.push(SegmentHeader { name, epoch: UNKNOWN_EPOCH, before: Tip::default() });
            } else {
                return corrupt(format!("header of {file}"));
            }
        }
        headers.reverse();
        Ok(headers)
    }

    /// Adds a segment's entries, up to the first entry of the next segment.
    fn add_segment(
        &mut self,
        disk: &Directory,
        mut header: SegmentHeader,
        next: Option<&SegmentHeader>,
        index: Option<&Index>,
    ) -> Result<(), OpenError> {
        let (before, until) = (self.last(), next.map(|next| next.name.base_index - 1));
        if header.epoch == UNKNOWN_EPOCH {
            header.before = before;
        }
        let mut segment = Segment::new(&header);
        if before != header.before && !self.is_tolerant() || header.before.index + 1 != header.name.base_index {
            return corrupt(format!("{} does not continue from entry {}", segment.file, before.index));
        }
        if let Some(index) = index {
            self.add_indexed(&mut segment, index);
            segment.index = Some(index.clone());
        } else {
            self.add_checkpoints(disk, &mut segment, until)?;
            self.scan_entries(disk, &mut segment, until)?;
        }
        if let Some(next) = next.filter(|next| next.before.index > segment.last.index && self.is_tolerant()) {
            // The segment's last entries are corrupt, so their size is unknown.
            (segment.last, segment.end) = (next.before, u64::MAX);
        }
        if header.epoch == UNKNOWN_EPOCH {
            segment.epoch = epoch_of(segment.last.term);
        }
        // The next segment was created only after all earlier entries were durable.
        self.synced = self.synced.max(until.unwrap_or(0));
        self.segments.push_back(segment);
        Ok(())
    }

    /// Adds the entries that an index describes, without reading them.
    fn add_indexed(&mut self, segment: &mut Segment, index: &Index) {
        for (first, term) in index.terms.iter().filter(|(first, _)| *first > segment.last.index) {
            self.add_term(*first, *term);
        }
        (segment.last, segment.end) = (index.state.tip, index.end);
        segment.marks.extend_from_slice(&index.marks);
        self.commit = self.commit.max(index.state.tip.index);
        self.synced = self.synced.max(index.state.tip.index);
        self.state = index.state.clone();
    }

    /// Adds the entries that have checkpoints. If the last of them is unreadable, the file may have been truncated, and
    /// only a scan can find its end.
    fn add_checkpoints(&mut self, disk: &Directory, segment: &mut Segment, until: Option<u64>) -> io::Result<()> {
        let checkpoints = segment.checkpoints(disk, until.unwrap_or(u64::MAX));
        let Some((last, _)) = checkpoints.last() else { return Ok(()) };
        let mut scan = Scan::new(disk, &segment.file, segment.name.salt, last.last_position);
        if scan.next()?.is_some_and(|(head, _)| head.tip == last.tip()) {
            checkpoints.iter().for_each(|(checkpoint, _)| self.add_indexed(segment, &checkpoint.index));
        }
        Ok(())
    }

    fn scan_entries(&mut self, disk: &Directory, segment: &mut Segment, until: Option<u64>) -> Result<(), OpenError> {
        let file = segment.file.clone();
        let mut scan = Scan::new(disk, &file, segment.name.salt, segment.end);
        while until.is_none_or(|until| segment.last.index < until) {
            if let Some((head, payload)) = scan.next()?.filter(|(head, _)| follows(&segment.last, head)) {
                if self.is_tolerant() {
                    self.state.apply(head.kind, payload);
                }
                self.add_entry(segment, &head);
                continue;
            }
            let next = segment.last.index + 1;
            scan.position = segment.end;
            let is_end_expected = self.recorded.segment == segment.name.number && self.recorded.index < next;
            let zeros_max = if is_end_expected { UNUSED_BYTES } else { u64::MAX };
            if until.is_none() && !scan.proves_corruption(next, zeros_max)? {
                break;
            }
            // A committed entry can be repaired from any node. Uncommitted entries may differ between nodes, so the log
            // is truncated before them.
            scan.position = segment.end;
            if until.is_none() && scan.find(u64::MAX, |head| head.tip.index > next && head.commit >= next)?.is_none() {
                self.has_lost_tail = true;
                break;
            }
            if !self.is_tolerant() {
                return corrupt(format!("entry {next} in {file}"));
            }
            self.commit = self.commit.max(if until.is_none() { next } else { 0 });
            scan.position = segment.end;
            let found = scan.skip_corruption(next, u64::MAX)?;
            let Some(head) = found.filter(|head| until.is_none_or(|until| head.tip.index <= until)) else {
                // Only the entry's index and position are needed to repair it.
                (segment.last.index, segment.end) = (next, u64::MAX);
                break;
            };
            (segment.end, segment.last.next_offset) = (scan.position, head.tip.next_offset - u64::from(head.events));
            self.add_entry(segment, &head);
            scan.position = segment.end;
        }
        Ok(())
    }

    fn add_entry(&mut self, segment: &mut Segment, head: &Head) {
        segment.add(head.tip, head.entry_bytes());
        self.add_term(head.tip.index, head.tip.term);
        self.commit = self.commit.max(head.commit);
        self.synced = self.synced.max(head.synced);
    }

    fn add_term(&mut self, first: u64, term: u64) {
        if self.terms.back().is_none_or(|(_, last)| *last != term) {
            self.terms.push_back((first, term));
        }
    }
}

fn follows(before: &Tip, head: &Head) -> bool {
    let stamp = Stamp { kind: head.kind, events: head.events, time_ns: head.tip.time_ns };
    before.after(before.index + 1, head.tip.term, &stamp, head.payload_checksum) == head.tip
}

/// Adds the names of segments that are missing from the middle of the log but still have an index file.
fn add_missing(names: &mut Vec<SegmentName>, indexes: &BTreeMap<u64, Index>) {
    let (Some(first), Some(last)) = (names.first().copied(), names.last().copied()) else { return };
    for (number, index) in indexes.range(first.number..last.number) {
        if let Some((base_index, _)) = index.terms.first().filter(|_| names.iter().all(|name| name.number != *number)) {
            names.push(SegmentName { number: *number, base_index: *base_index, salt: first.salt });
        }
    }
    names.sort_unstable_by_key(|name| name.number);
}
