//! Measures the disk space that a stream occupies, and how much of it retention can free.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use super::super::event_log::EventLog;
use super::super::files::REPLACEMENT;
use super::super::prewrite::{PREWRITING, PREWRITTEN};
use super::super::view::Segment;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The segment of a stream that retention would delete next.
pub(crate) struct OldestSegment {
    pub last_time_ns: u64,
    pub allocated_bytes: u64,
    /// Whether another hard link would keep the file's space in use.
    pub is_linked: bool,
    /// Whether one of the engine's own readers would keep the file's space in use.
    pub has_readers: bool,
}

impl EventLog {
    pub(crate) fn directory(&self) -> &Path {
        &self.files.directory
    }

    /// Returns the id of the stream's file system.
    pub(crate) fn device(&self) -> Option<u64> {
        Some(self.directory().metadata().ok()?.dev())
    }

    /// Returns the free space of the stream's file system, if that is known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.files.disk.free_bytes(self.directory())
    }

    /// Returns the free space that the stream needs to start a segment, and to compress or prewrite another.
    pub(crate) fn working_bytes(&self) -> u64 {
        self.options.segment_bytes.saturating_mul(2)
    }

    /// Returns the size of all segments except the last one.
    pub(crate) fn removable_bytes(&self) -> u64 {
        let outline = self.view.outline();
        outline
            .bytes(Segment::current_bytes)
            .saturating_sub(outline.segments.last().map_or(0, |last| last.current_bytes()))
    }

    /// Returns the size of all segments, including preallocated space and temporary files.
    pub(crate) fn occupied_bytes(&self) -> u64 {
        let last = self.view.segments().last().map(|segment| segment.file());
        let growing = last.as_deref().into_iter().chain([REPLACEMENT, PREWRITING, PREWRITTEN]);
        let blocks: u64 = growing.filter_map(|file| Some(self.directory().join(file).metadata().ok()?.blocks())).sum();
        self.removable_bytes() + blocks * BLOCK_BYTES
    }

    /// Returns the oldest segment, if it is closed.
    pub(crate) fn oldest_segment(&self) -> Option<OldestSegment> {
        let segments = self.view.segments();
        let oldest = segments.first()?;
        let metadata = self.directory().join(oldest.file()).metadata().ok();
        Some(OldestSegment {
            last_time_ns: oldest.index()?.last_time_ns,
            allocated_bytes: metadata.as_ref().map_or(0, |file| file.blocks() * BLOCK_BYTES),
            is_linked: metadata.is_some_and(|file| file.nlink() > 1),
            has_readers: Arc::strong_count(&oldest.readers) > 1,
        })
    }

    /// Returns whether the files of removed segments have yet to be deleted.
    pub(crate) fn has_pending_removals(&self) -> bool {
        !self.pending_removals.is_empty()
    }
}
