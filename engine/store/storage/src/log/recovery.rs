//! Opens a log and recovers it after a crash.
//!
//! - **Thread**: the engine's startup thread. If the disk is full, the log writer completes the recovery later.
//! - **Invariant**: a new epoch starts after every crash, because records that readers have seen may be missing even if
//!   the log appears intact. The new epoch is made durable before any record is written, and before the log is marked
//!   as cleanly closed.

use std::path::Path;
use std::sync::Arc;

use super::super::disk::{Disk, make_directory};
use super::super::error::StorageError;
use super::super::format::SegmentName;
use super::LogOptions;
use super::event_log::{EventLog, Recovery};
use super::index::Index;
use super::survey::{Findings, Survey};

/// Cleanup that is deferred until a new epoch is on disk.
#[derive(Default)]
pub(super) struct PendingEpoch {
    /// Indexes of the segments that have no index file.
    unindexed: Vec<Index>,
    /// Segment files that hold neither a header nor a record.
    discarded: Vec<String>,
}

impl PendingEpoch {
    pub fn of(survey: &Survey) -> Self {
        let unindexed = survey.segments.iter().filter(|found| !found.has_index_file);
        let unindexed = unindexed.map(|found| found.index.clone()).collect();
        Self { unindexed, discarded: survey.findings.discarded.clone() }
    }
}

impl EventLog {
    /// Opens a stream's directory, creating it if necessary, and recovers it after a crash.
    ///
    /// This succeeds even if the disk is full. The log can then be read and retention works, but it is not
    /// [writable](Self::writable) until a [`write`](Self::write) has completed the recovery.
    pub fn open(disk: Arc<dyn Disk>, directory: &Path, options: LogOptions) -> Result<(Self, Recovery), StorageError> {
        make_directory(&*disk, directory)?;
        let (mut log, recovery) = Self::load(disk, directory, options)?;
        log.bounds.update(|bounds| bounds.is_former = false);
        log.files.prepare_first();
        if log.options.is_copy {
            // Any segment may get blocks and users, because no earlier release reads it.
            log.pool();
            log.has_users = true;
        }
        match log.begin_epoch() {
            Err(error) if error.is_disk_full() => {
                // Release the last segment's preallocated space. This also syncs the records that readers are about to
                // see, so that the epoch ends at the same offset after another crash.
                log.cut_torn_tails()?;
                log.failures = 1;
            }
            begun => begun?,
        }
        log.remove_superseded(&recovery.findings)?;
        // The index file of a hidden segment shows that it was not superseded.
        if recovery.findings.overlaps.is_empty() {
            log.files.remove_leftovers(&log.view.segments());
        }
        log.files.mark_start(log.bounds.current.start);
        // Retention retries this if it fails.
        let _ = log.files.reserve();
        Ok((log, recovery))
    }

    /// Opens an existing stream only to delete segments, which needs no free space.
    pub(crate) fn open_for_retention(
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: LogOptions,
    ) -> Result<Self, StorageError> {
        let (log, recovery) = Self::load(disk, directory, options)?;
        // Superseded segments would become valid again if the segments that replaced them were deleted.
        log.remove_superseded(&recovery.findings)?;
        Ok(log)
    }

    fn remove_superseded(&self, findings: &Findings) -> Result<(), StorageError> {
        let mut names = findings.superseded.iter().filter_map(|file| SegmentName::of_file(file, SegmentName::SEGMENT));
        names.try_for_each(|name| self.files.remove(&name))
    }

    /// Makes the pending epoch durable, then finishes the cleanup that recovery deferred. May be called again after an
    /// error.
    pub(super) fn begin_epoch(&mut self) -> Result<(), StorageError> {
        if self.pending_epoch.is_none() {
            return Ok(());
        }
        if self.active.is_none() {
            self.begin_segment(None)?;
        }
        self.cut_torn_tails()?;
        for index in self.unindexed() {
            match self.files.write_index(index) {
                // Without an index file, the next startup scans the whole segment instead.
                Err(error) if error.is_disk_full() => {}
                written => written?,
            }
        }
        while let Some(file) = self.pending_epoch.as_mut().and_then(|epoch| epoch.discarded.pop()) {
            let path = self.files.directory.join(file);
            self.files.disk.remove(&path).map_err(StorageError::at(&path, "remove"))?;
        }
        self.files.sync_directory()?;
        self.bounds.sync();
        self.pending_epoch = None;
        self.view.set_recovering(false);
        if !self.pending.has_unwritten() {
            self.failures = 0;
        }
        Ok(())
    }

    /// Returns the indexes that must be written for a pending epoch. Skips segments that retention has since deleted.
    fn unindexed(&self) -> impl Iterator<Item = &Index> {
        let oldest = self.view.segments().first().map_or(0, |segment| segment.header.name.number);
        let indexes = self.pending_epoch.iter().flat_map(|epoch| &epoch.unindexed);
        indexes.filter(move |index| index.header.name.number >= oldest)
    }

    fn cut_torn_tails(&self) -> Result<(), StorageError> {
        for index in self.unindexed() {
            let path = self.files.path(&index.header.name);
            let file = self.files.disk.open(&path).map_err(StorageError::at(&path, "open"))?;
            file.truncate(index.end).map_err(StorageError::at(&path, "truncate"))?;
            file.fdatasync().map_err(StorageError::at(&path, "sync"))?;
        }
        Ok(())
    }
}
