//! Verifies and updates the backup's copy of one segment.
//!
//! - **Invariant**: a copy is replaced only by a file in which all its readable records are readable too.

use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::io::Errno;

use super::super::disk::DiskFile;
use super::super::error::StorageError;
use super::super::format::{Form, HEADER_BYTES, SegmentName};
use super::super::log::{Index, Segment, inspect_segment, summarize_segment, write_index};
use super::manifest::Extent;
use super::target::{SourceFile, Target};

/// The verified state of a segment in the backup.
pub(super) struct SegmentCopy {
    pub name: SegmentName,
    directory: String,
    /// The part of the file up to its last readable record. It is empty if the file is missing or has nothing usable.
    pub extent: Extent,
    /// The offsets of the readable records.
    pub readable: Vec<Range<u64>>,
    corruption: Option<String>,
    /// The index, if the index file has yet to be written.
    unwritten_index: Option<Box<Index>>,
}

impl SegmentCopy {
    pub fn missing(directory: &str, name: SegmentName) -> Self {
        let (directory, corruption) = (directory.to_owned(), Some("it has no readable data".to_owned()));
        Self { name, directory, extent: Extent::default(), readable: Vec::new(), corruption, unwritten_index: None }
    }

    /// Loads and verifies a segment that an earlier run has copied.
    pub fn load_verified(directory: &str, name: SegmentName, target: &mut Target) -> Result<Self, StorageError> {
        let missing = Self::missing(directory, name);
        let is_trusted = target.suspects.as_ref().is_some_and(|suspects| !suspects.contains(&missing.file()));
        let listed = target.manifest.segments.get(&missing.file()).filter(|_| is_trusted);
        if let Some(&extent) = listed
            && let Some(index) = summarize_segment(target.disk, &target.path(directory), name)
            && extent == (Extent { bytes: index.end, is_compressed: index.is_compressed })
        {
            let readable = Vec::from_iter((index.records > 0).then_some(name.base_offset..index.next_offset));
            return Ok(Self { extent, readable, corruption: None, ..missing });
        }
        let this = missing.inspect(&target.path(&missing.file()), target)?;
        target.faulty.extend(this.corruption.is_some().then(|| this.file()));
        Ok(this)
    }

    /// Returns the file's name within the backup.
    pub fn file(&self) -> String {
        format!("{}/{}", self.directory, self.name.segment_file())
    }

    fn index_file(&self) -> String {
        format!("{}/{}", self.directory, self.name.index_file())
    }

    pub fn next_offset(&self) -> u64 {
        self.readable.last().map_or(self.name.base_offset, |range| range.end)
    }

    /// Reads a version of this segment.
    fn inspect(&self, path: &Path, target: &Target) -> Result<Self, StorageError> {
        let mut this = Self::missing(&self.directory, self.name);
        let (index, findings) = match inspect_segment(target.disk, path, self.name) {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(this),
            Err(failed) if failed.error.kind() == ErrorKind::NotFound => return Ok(this),
            Err(failed) if Errno::from_io_error(&failed.error) == Some(Errno::IO) => return Ok(this),
            Err(error) => return Err(error),
        };
        let starts = [self.name.base_offset].into_iter().chain(index.quarantined.iter().map(|range| range.until));
        let ends = index.quarantined.iter().map(|range| range.from).chain([index.next_offset]);
        for range in starts.zip(ends).map(|(start, end)| start..end).filter(|range| !range.is_empty()) {
            let start = this.readable.pop_if(|last| last.end == range.start).map_or(range.start, |last| last.start);
            this.readable.push(start..range.end);
        }
        this.extent = Extent { bytes: index.end, is_compressed: index.is_compressed };
        this.corruption = (findings.is_damage() || !findings.cut.is_empty()).then(|| findings.to_string());
        let is_written = || std::fs::read(target.path(&self.index_file())).is_ok_and(|old| old == index.encode());
        this.unwritten_index = (!index.is_compressed && !is_written()).then(|| Box::new(index));
        Ok(this)
    }

    /// Returns whether this version has all of `other`'s readable records before the offset `limit`.
    fn covers(&self, other: &Self, limit: u64) -> bool {
        let has = |range: &Range<u64>| {
            self.readable.iter().any(|own| own.start <= range.start && range.end.min(limit) <= own.end)
        };
        other.readable.iter().filter(|range| range.start < limit).all(has)
    }

    /// Brings the copy up to date. The next segment starts at the offset `limit`.
    pub fn update(
        &mut self,
        (segment, source): (&Segment, &SourceFile),
        limit: u64,
        target: &mut Target,
    ) -> Result<(), StorageError> {
        let is_compressed =
            segment.form_in(&*source.file).map_err(StorageError::at(&source.path, "read"))? == Form::Compressed;
        let bytes = if is_compressed { source.length()? } else { segment.end() };
        let (name, wanted) = (self.file(), Extent { bytes, is_compressed });
        // Until it is replaced by another form, a segment only ever grows.
        if !is_compressed && (1..bytes).contains(&self.extent.bytes) && self.has_header_of(source, target) {
            target.remove(&self.index_file())?;
            target.append(&name, source, self.extent.bytes..bytes)?;
            *self = self.inspect(&target.path(&name), target)?;
        }
        if self.corruption.is_some() || self.extent != wanted {
            if target.replaces_in_place {
                self.free_space_for(source, bytes, limit, target)?;
            }
            let new = self.inspect(&target.stage(&name, source, bytes)?, target)?;
            let is_better = new.corruption.is_none() || self.extent.bytes == 0 || !self.covers(&new, limit);
            if is_better && new.covers(self, limit) {
                if is_compressed || new.unwritten_index.is_some() {
                    target.remove(&self.index_file())?;
                }
                target.commit(&name)?;
                *self = new;
            } else {
                let why = new.corruption.as_deref().unwrap_or("it has become shorter");
                target.report(&name, format!("in the source, {why}; the backup keeps its earlier copy"));
            }
        }
        if self.next_offset() < segment.next_offset().min(limit) {
            target.report(&name, format!("the records from offset {} could not be copied", self.next_offset()));
        }
        // If both copies have lost their end, the manifest is the only evidence.
        let listed = target.manifest.segments.entry(name).or_insert(wanted);
        if self.corruption.is_none()
            && (self.next_offset() >= limit
                || self.extent.bytes > listed.bytes
                || self.extent.is_compressed
                || listed.is_compressed)
        {
            *listed = self.extent;
        }
        self.complete(target)
    }

    fn has_header_of(&self, source: &SourceFile, target: &Target) -> bool {
        let header = |file: &dyn DiskFile| {
            let mut bytes = [0; HEADER_BYTES];
            file.pread(&mut bytes, 0).ok().map(|_| bytes)
        };
        let own = target.disk.open_to_read(&target.path(&self.file())).ok().and_then(|file| header(&*file));
        own.is_some() && own == header(&*source.file)
    }

    /// Deletes the copy if its replacement of `bytes` bytes fits only then, and the source has all its records. The
    /// manifest still lists it, so after an interruption it is reported and copied again.
    fn free_space_for(
        &mut self,
        source: &SourceFile,
        bytes: u64,
        limit: u64,
        target: &Target,
    ) -> Result<(), StorageError> {
        let (path, directory) = (target.path(&self.file()), target.path(&self.directory));
        let Some((free_bytes, old)) = target.disk.free_bytes(&directory).zip(path.metadata().ok()) else {
            return Ok(());
        };
        if old.nlink() > 1 || !(1..=old.len()).contains(&bytes.saturating_sub(free_bytes)) {
            return Ok(());
        }
        let new = self.inspect(&source.path, target)?;
        if new.corruption.is_none() && new.covers(self, limit) {
            target.remove(&self.index_file())?;
            target.remove(&self.file())?;
            *self = Self::missing(&self.directory, self.name);
            // Some file systems release the space only once the deletion is durable.
            target.disk.sync_directory(&directory).map_err(StorageError::at(&directory, "sync"))?;
        }
        Ok(())
    }

    /// Writes the index file if necessary, and reports the corruption that remains.
    pub fn complete(&mut self, target: &mut Target) -> Result<(), StorageError> {
        target.manifest.segments.entry(self.file()).or_insert(self.extent);
        target.corrupt_copies.extend(self.corruption.is_some().then(|| self.file()));
        match (&self.corruption, &self.unwritten_index) {
            (Some(corruption), _) if !target.has_reported(&self.file()) || target.faulty.contains(&self.file()) => {
                target.report(&self.file(), format!("in the backup, {corruption}, and the source has no intact copy"));
            }
            (None, Some(index)) => write_index(target.disk, &target.path(&self.directory), index)?,
            _ => {}
        }
        self.unwritten_index = None;
        Ok(())
    }
}
