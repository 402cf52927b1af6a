//! The file `retention`, which carries the state of retention from one run to the next.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::directory::DataDirectory;
use super::log::EventLog;
use super::state_file::StateFile;
use eventstream_core::log_options::LogOptions;

pub(crate) const FILE: StateFile<RetentionFile> = StateFile::RETENTION;

/// All maps are keyed by stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetentionFile {
    /// The size and age limits that were last configured.
    pub limits: BTreeMap<String, (u64, Option<Duration>)>,
    /// The time of the age clock, for streams that have records.
    pub clocks_ns: BTreeMap<String, u64>,
    /// One entry for each affected file system, under the name of its first stream.
    pub unreleased: BTreeMap<String, Unreleased>,
}

/// Segments that were deleted to gain free space, but whose space the file system has not released.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unreleased {
    pub segments: u64,
    pub bytes: u64,
    /// The lowest sum of the free space and the log's size since the last deletion.
    pub lowest_capacity_bytes: u64,
    /// The rise of that sum which shows that space is being released.
    pub expected_bytes: u64,
}

/// Returns the size and age limits with which an engine last ran a stream.
pub fn last_limits(directory: &DataDirectory, stream: &str) -> Option<(u64, Option<Duration>)> {
    FILE.read(directory.path()).ok()??.limits.remove(stream)
}

impl RetentionFile {
    /// Returns the time at which a stream's age clock resumes. Returns `None` if retention would already have deleted
    /// the oldest segment at that time, because the events must then have been restored or imported since.
    pub fn clock_ns(&self, log: &EventLog) -> Option<u64> {
        let time_ns = *self.clocks_ns.get(log.stream())?;
        let segments = log.view().segments();
        let oldest = segments.iter().filter_map(|segment| segment.index()).find(|index| index.records > 0)?;
        let age = Duration::from_nanos(time_ns.saturating_sub(oldest.last_time_ns));
        self.limits.get(log.stream())?.1.is_none_or(|limit| age <= limit).then_some(time_ns)
    }

    /// Returns the options for a stream that is no longer configured, if its limits are known.
    pub fn former_options(&self, stream: &str) -> Option<LogOptions> {
        let (retention_bytes, retention_age) = *self.limits.get(stream)?;
        // Only empty segments are added to such a stream.
        Some(LogOptions { retention_bytes, retention_age, segment_bytes: 4096, ..LogOptions::new(stream) })
    }
}
