//! Applies retention to all streams: each stream's size and age limits, and the minimum free space on their file
//! system.
//!
//! - **Thread**: the log writer's. Retention runs once a second, or more often when the log grows quickly.
//! - **In**: new limits from a configuration reload.
//! - **Out**: deleted segments, and rate-limited log messages.
//! - **Invariant**: a stream's segments are deleted oldest first, and its last segment is always kept.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use eventstream_core::clock::{Nanos, unix_now};

use super::directory::DataDirectory;
use super::disk::Disk;
use super::disk_status::{Change, DiskTroubles};
use super::error::StorageError;
use super::log::{AgeClock, EventLog, Limit, Segment};
use super::streams::StreamSpecs;

const LOG_TARGET: &str = "eventstream::storage::log_writer";

const INTERVAL_NS: Nanos = 1_000_000_000;
/// Minimum interval between repeated warnings. A log at its size limit deletes segments constantly.
const WARNING_INTERVAL_NS: Nanos = 3_600_000_000_000;
/// Minimum number of bytes written between two free space checks.
const CHECK_BYTES_MIN: u64 = 256 << 10;

/// The retention settings, all of which can change while the engine runs.
#[derive(Clone, Debug)]
pub struct RetentionLimits {
    /// Free space below which the oldest segments of all streams are deleted. 0 turns this off.
    pub min_free_bytes: u64,
    pub streams: Vec<StreamRetention>,
}

/// The size and age limits of one stream.
#[derive(Clone, Debug)]
pub struct StreamRetention {
    pub stream: String,
    pub bytes: u64,
    pub age: Option<Duration>,
}

/// Passes new limits to the log writer, which applies them within a second.
#[derive(Clone, Debug, Default)]
pub struct RetentionUpdates(Arc<Mutex<Option<RetentionLimits>>>);

impl RetentionUpdates {
    pub fn send(&self, limits: RetentionLimits) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(limits);
    }

    fn take(&self) -> Option<RetentionLimits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Applies retention to streams that are not open. This needs no free space, so it can free a full disk before the engine starts.
pub fn retain_offline(
    disk: &Arc<dyn Disk>,
    directory: &DataDirectory,
    specs: impl Into<StreamSpecs>,
    min_free_bytes: u64,
) -> Result<(), StorageError> {
    let StreamSpecs { named, default } = specs.into();
    let mut logs = Vec::new();
    for options in named.into_iter().map(|spec| spec.options).chain([default]) {
        let path = directory.stream(&options.stream);
        if path.is_dir() {
            logs.push(EventLog::open_for_retention(disk.clone(), &path, options)?);
        }
    }
    let mut retainer = Retainer { min_free_bytes, ..Retainer::new(logs.len()) };
    let retained = retainer.run_offline(&mut logs);
    retainer.report(&logs, 0);
    retained
}

pub(crate) struct Retainer {
    pub updates: RetentionUpdates,
    min_free_bytes: u64,
    /// Initialized on the first run.
    age_clock: Option<AgeClock>,
    ticked_at: Nanos,
    /// Total segments created and bytes written by all streams, as of the last run.
    progress: (u64, u64),
    /// Deletions that have not been logged yet, indexed by stream.
    deleted: Vec<Deleted>,
    /// Rate limiters for the size limit warning, indexed by stream.
    size_warnings: Vec<Throttle>,
    /// The amount by which free space remained below `min_free_bytes` after all eligible segments were deleted.
    shortfall_bytes: u64,
    free_space_warning: Throttle,
    shortfall_warning: Throttle,
}

impl Retainer {
    pub fn new(stream_count: usize) -> Self {
        Self {
            updates: RetentionUpdates::default(),
            min_free_bytes: 0,
            age_clock: None,
            ticked_at: 0,
            progress: (0, 0),
            deleted: vec![Deleted::default(); stream_count],
            size_warnings: vec![Throttle::default(); stream_count],
            shortfall_bytes: 0,
            free_space_warning: Throttle::default(),
            shortfall_warning: Throttle::default(),
        }
    }

    /// Applies retention and logs the deletions, at most once a second.
    pub fn tick(&mut self, logs: &mut [EventLog], disk_errors: &DiskTroubles, now: Nanos) {
        if now.saturating_sub(self.ticked_at) >= INTERVAL_NS {
            self.ticked_at = now;
            self.run(logs, disk_errors, now);
            self.report(logs, now);
        }
    }

    /// Applies retention early if a new segment was created or a quarter of `min_free_bytes` has been written since the
    /// last check. With only the periodic check, a fast writer could exceed the limits by a full second's worth of
    /// events.
    pub fn follow_writes(&mut self, logs: &mut [EventLog], disk_errors: &DiskTroubles, now: Nanos) {
        let (segments, bytes) = progress(logs);
        let step_bytes = (self.min_free_bytes / 4).max(CHECK_BYTES_MIN);
        if segments != self.progress.0 || (self.min_free_bytes > 0 && bytes - self.progress.1 >= step_bytes) {
            self.run(logs, disk_errors, now);
        }
    }

    fn run(&mut self, logs: &mut [EventLog], disk_errors: &DiskTroubles, now: Nanos) {
        if let Some(limits) = self.updates.take() {
            self.min_free_bytes = limits.min_free_bytes;
            for StreamRetention { stream, bytes, age } in limits.streams {
                logs.iter_mut().filter(|log| log.stream() == stream).for_each(|log| log.set_retention(bytes, age));
            }
        }
        let time_ns = self.time_ns(logs, now);
        for (log, deleted) in logs.iter_mut().zip(&mut self.deleted) {
            let retained = log.apply_retention(time_ns, now, |segment, limit| deleted.add(segment, limit));
            note(disk_errors, &format!("retention of event log {}", log.stream()), &retained);
        }
        note(disk_errors, "retention by free space", &self.free_space(logs));
        self.progress = progress(logs);
    }

    fn run_offline(&mut self, logs: &mut [EventLog]) -> Result<(), StorageError> {
        let time_ns = self.time_ns(logs, 0);
        for (log, deleted) in logs.iter_mut().zip(&mut self.deleted) {
            log.remove_expired(time_ns, |segment, limit| deleted.add(segment, limit))?;
        }
        self.free_space(logs)?;
        let is_space_short = std::mem::take(&mut self.shortfall_bytes) > 0;
        for (log, deleted) in logs.iter_mut().zip(&mut self.deleted) {
            log.remove_oversized(is_space_short, |segment, limit| deleted.add(segment, limit))?;
        }
        Ok(())
    }

    fn time_ns(&mut self, logs: &[EventLog], now: Nanos) -> u64 {
        let last_record_ns = || logs.iter().filter_map(EventLog::last_record_ns).max();
        let age_clock = self.age_clock.get_or_insert_with(|| AgeClock::new(unix_now(), last_record_ns(), now));
        age_clock.advance(unix_now(), now)
    }

    /// Deletes the oldest segments of all streams until `min_free_bytes` are free.
    fn free_space(&mut self, logs: &mut [EventLog]) -> Result<(), StorageError> {
        // The free space does not yet include segments that are about to be deleted.
        if logs.iter().any(|log| log.is_removal_deferred) {
            return Ok(());
        }
        let free_bytes = logs.first().filter(|_| self.min_free_bytes > 0).and_then(EventLog::free_bytes);
        // Count deleted bytes instead of measuring again, because a file's space is freed only when its last reader
        // closes it.
        let mut missing_bytes = free_bytes.map_or(0, |free| self.min_free_bytes.saturating_sub(free));
        while missing_bytes > 0 {
            let streams = logs.iter_mut().zip(&mut self.deleted);
            let candidates = streams.filter_map(|(log, deleted)| Some((log.oldest_removable_ns()?, log, deleted)));
            let Some((_, log, deleted)) = candidates.min_by_key(|(time_ns, ..)| *time_ns) else { break };
            let mut is_first = true;
            let removed = |segment: &Segment| {
                missing_bytes = missing_bytes.saturating_sub(segment.end());
                deleted.add(segment, Limit::FreeSpace);
            };
            log.remove_oldest(|_| std::mem::take(&mut is_first), removed)?;
        }
        self.shortfall_bytes = missing_bytes;
        Ok(())
    }

    /// Logs the deletions since the last call.
    pub fn report(&mut self, logs: &[EventLog], now: Nanos) {
        let min_free_bytes = self.min_free_bytes;
        for ((log, deleted), size_warning) in logs.iter().zip(&mut self.deleted).zip(&mut self.size_warnings) {
            let Deleted { segments, bytes, from, until, by_size_ns, is_for_free_space } = std::mem::take(deleted);
            let stream = log.stream();
            if segments > 0 {
                tracing::info!(
                    target: LOG_TARGET, %stream, segments, bytes, from, until,
                    "retention deleted the oldest events"
                );
            }
            if let Some(time_ns) = by_size_ns.filter(|_| log.has_age_limit() && size_warning.admits(now)) {
                let age_seconds = unix_now().saturating_sub(time_ns) / 1_000_000_000;
                tracing::warn!(
                    target: LOG_TARGET, %stream, age_seconds,
                    "events were deleted to stay within the size limit (retention_bytes) before they reached the \
                     age limit (retention_age_ms); raise retention_bytes to keep them longer"
                );
            }
            if is_for_free_space && self.free_space_warning.admits(now) {
                tracing::warn!(
                    target: LOG_TARGET, %stream, min_free_bytes,
                    "events were deleted early to maintain the minimum free disk space (storage.min_free_bytes); \
                     free up disk space to keep them longer"
                );
            }
        }
        if self.shortfall_bytes > 0 && self.shortfall_warning.admits(now) {
            tracing::warn!(
                target: LOG_TARGET, min_free_bytes, missing_bytes = self.shortfall_bytes,
                "free disk space is below storage.min_free_bytes, and the event log has no old segments left to \
                 delete"
            );
        }
    }
}

fn progress(logs: &[EventLog]) -> (u64, u64) {
    let counts = logs.iter().map(EventLog::counts);
    counts.fold((0, 0), |(segments, bytes), counts| (segments + counts.segments_begun, bytes + counts.bytes_written))
}

fn note(disk_errors: &DiskTroubles, what: &str, outcome: &Result<(), StorageError>) {
    if let (Err(error), Change::Fails) = (outcome, disk_errors.note(what, outcome)) {
        tracing::warn!(target: LOG_TARGET, %error, "retention cleanup failed; retrying every second");
    }
}

/// Limits a warning to once per [`WARNING_INTERVAL_NS`].
#[derive(Clone, Copy, Default)]
struct Throttle {
    next_at: Nanos,
}

impl Throttle {
    fn admits(&mut self, now: Nanos) -> bool {
        let is_due = now >= self.next_at;
        if is_due {
            self.next_at = now + WARNING_INTERVAL_NS;
        }
        is_due
    }
}

/// The segments deleted from one stream. They contained the offsets `from..until`.
#[derive(Clone, Copy, Default)]
struct Deleted {
    segments: usize,
    bytes: u64,
    from: u64,
    until: u64,
    /// Timestamp of the newest record that was deleted because of the size limit.
    by_size_ns: Option<u64>,
    is_for_free_space: bool,
}

impl Deleted {
    fn add(&mut self, segment: &Segment, limit: Limit) {
        let Some(index) = segment.index().filter(|index| index.records > 0) else { return };
        if self.segments == 0 {
            self.from = segment.base_offset();
        }
        self.segments += 1;
        self.bytes += segment.end();
        self.until = segment.next_offset();
        match limit {
            Limit::Age => {}
            Limit::Size => self.by_size_ns = Some(index.last_time_ns),
            Limit::FreeSpace => self.is_for_free_space = true,
        }
    }
}
