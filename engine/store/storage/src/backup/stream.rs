//! Updates the backup's copy of a stream or of a dead letter queue.
//!
//! - **Invariant**: a segment with records is deleted only if retention has deleted it in the source, or if the source
//!   has rewritten those records after a write error.

use std::collections::BTreeMap;

use super::super::disk::make_directory;
use super::super::error::StorageError;
use super::super::format::{HEADER_BYTES, SegmentName};
use super::super::inventory::AcceptedOffsets;
use super::super::log::{Segment, View, expected_start};
use super::segment::SegmentCopy;
use super::target::{SourceFile, Target};
use super::{LOST, OVERTAKEN};

pub(super) fn open_segment(view: &View, segment: &Segment) -> Result<Option<SourceFile>, StorageError> {
    SourceFile::open(&*view.disk, view.directory.join(segment.file()))
}

pub(super) struct StreamCopy {
    /// The path within the backup.
    pub directory: String,
    /// The segments by file name, and thus oldest first.
    segments: BTreeMap<String, SegmentCopy>,
}

impl StreamCopy {
    /// Loads the stream's segments from the backup, and verifies each.
    pub fn load_verified(directory: String, target: &mut Target) -> Result<Self, StorageError> {
        let mut segments = BTreeMap::new();
        for file in target.files_in(&directory)? {
            if let Some(name) = SegmentName::of_file(&file, SegmentName::SEGMENT) {
                segments.insert(file, SegmentCopy::load_verified(&directory, name, target)?);
            }
        }
        Ok(Self { directory, segments })
    }

    /// Fails if the source has been emptied or rolled back, because its new segments would supersede the backup's.
    pub fn check_same_history(&self, view: &View) -> Result<(), StorageError> {
        // Segments with the same salt are from the same run, which never gives an offset to two records.
        let conflicts = |copy: &SegmentCopy| match successor(view, copy.name) {
            Some(next) => next.base_offset < copy.next_offset() && next.salt != copy.name.salt,
            None => !has(view, copy.name) && view.end_offset() < copy.next_offset(),
        };
        if !self.segments.values().any(conflicts) {
            return Ok(());
        }
        let why =
            "the backup has events that this stream has lost or replaced; keep that backup, and use a new directory";
        Err(StorageError::invalid(&view.directory, "back up", why))
    }

    /// Replaces the plain segments that the source has compressed, which frees space.
    pub fn adopt_compressed(&mut self, view: &View, target: &mut Target) -> Result<(), StorageError> {
        for segment in view.segments().iter().filter(|segment| segment.is_compressed()) {
            if let Some(copy) = self.segments.get_mut(&segment.file()).filter(|copy| !copy.extent.is_compressed)
                && let Some(source) = open_segment(view, segment)?
            {
                copy.update((segment, &source), limit(view, segment), target)?;
            }
        }
        Ok(())
    }

    /// Copies what is new, repairs what is corrupt, and deletes what has expired.
    pub fn update(
        &mut self,
        view: &View,
        files: impl Iterator<Item = Result<Option<SourceFile>, StorageError>>,
        target: &mut Target,
    ) -> Result<(), StorageError> {
        self.check_same_history(view)?;
        make_directory(target.disk, &target.path(&self.directory))?;
        let (mut first, accepted) = (None, AcceptedOffsets::of(&view.directory));
        for (segment, file) in view.segments().iter().zip(files) {
            let Some(source) = file? else {
                // The engine deletes an empty segment after a write error. Otherwise, retention has overtaken the copy.
                first.take_if(|_| segment.next_offset() > segment.base_offset());
                continue;
            };
            first.get_or_insert(segment.number());
            let missing = || SegmentCopy::missing(&self.directory, segment.header.name);
            let copy = self.segments.entry(segment.file()).or_insert_with(missing);
            let (next_offset, limit) = (segment.next_offset(), limit(view, segment));
            copy.update((segment, &source), limit, target)?;
            if accepted.explains(&(segment.base_offset()..limit.min(view.end_offset())), &copy.readable) {
                target.findings.retain(|(name, _)| *name != copy.file());
                target.faulty.remove(&copy.file());
                target.manifest.segments.insert(copy.file(), copy.extent);
            } else if limit > next_offset && limit < u64::MAX && !target.has_reported(&self.directory) {
                let finding = format!("the source lacks {} records from offset {next_offset}", limit - next_offset);
                target.report(&self.directory, finding);
            }
        }
        if first.is_none() && view.earliest().offset < view.end_offset() {
            return Err(StorageError::invalid(&view.directory, "back up", OVERTAKEN));
        }
        self.remove_expired(view, first.unwrap_or(0), target)?;
        self.remove(target, |copy, target| {
            let listed = target.manifest.segments.get(&copy.file());
            let is_empty = copy.readable.is_empty() && listed.is_none_or(|listed| listed.bytes <= HEADER_BYTES as u64);
            let is_superseded =
                successor(view, copy.name).is_some_and(|next| next.base_offset <= copy.name.base_offset);
            !has(view, copy.name) && (is_empty || is_superseded)
        })?;
        for copy in self.segments.values_mut().filter(|copy| !has(view, copy.name)) {
            if !copy.readable.iter().all(|offsets| accepted.covers(offsets)) {
                target.report(&copy.file(), LOST);
            }
            copy.complete(target)?;
        }
        Ok(())
    }

    /// Deletes the segments that retention has deleted in the source, whose oldest segment has the number `first`.
    pub fn remove_expired(&mut self, view: &View, first: u64, target: &mut Target) -> Result<(), StorageError> {
        let start = expected_start(&*view.disk, &view.directory).unwrap_or(u64::MAX);
        self.remove(target, |copy, _| copy.name.number < first && copy.name.base_offset < start)
    }

    fn remove(
        &mut self,
        target: &mut Target,
        goes: impl Fn(&SegmentCopy, &Target) -> bool,
    ) -> Result<(), StorageError> {
        let going = self.segments.values().filter(|copy| goes(copy, target));
        let files: Vec<_> = going.flat_map(|copy| [copy.name.index_file(), copy.name.segment_file()]).collect();
        files.iter().for_each(|file| drop(self.segments.remove(file)));
        target.discard(&self.directory, &files)
    }
}

fn has(view: &View, name: SegmentName) -> bool {
    let segments = view.segments();
    segments.binary_search_by_key(&name.number, |one| one.number()).is_ok_and(|at| segments[at].header.name == name)
}

/// Returns the first segment of the source that was created after `name`.
fn successor(view: &View, name: SegmentName) -> Option<SegmentName> {
    let segments = view.segments();
    let index = segments.partition_point(|one| one.number() < name.number || one.header.name == name);
    segments.get(index).map(|next| next.header.name)
}

/// Returns the offset from which a segment's records are superseded.
fn limit(view: &View, segment: &Segment) -> u64 {
    successor(view, segment.header.name).map_or(u64::MAX, |next| next.base_offset)
}
