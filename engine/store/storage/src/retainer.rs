//! Applies retention to all streams: each stream's size and age limits, and the minimum free space on their file
//! system.
//!
//! - **Thread**: the log writer's. Retention runs once a second, or more often when the log grows quickly.
//! - **In**: new limits from a configuration reload.
//! - **Out**: deleted segments, the file `retention`, a list of problems, and rate-limited log messages.
//! - **Invariant**: a stream's segments are deleted oldest first, and its last segment is always kept.

mod free_space;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use eventstream_core::clock::{Nanos, unix_now};
use eventstream_core::retention::{RetentionLimits, StreamRetention};
use eventstream_core::runtime::lock;

use self::free_space::{FreeSpaceRule, Members};
use super::directory::DataDirectory;
use super::disk::Disk;
use super::disk_status::DiskTroubles;
use super::error::StorageError;
use super::log::{AgeClock, EventLog, Limit, Segment};
use super::retention_file::{FILE, RetentionFile};
use super::streams::Streams;
use eventstream_core::log_options::StreamSpecs;

const LOG_TARGET: &str = "eventstream::storage::log_writer";

const INTERVAL_NS: Nanos = 1_000_000_000;
/// Minimum number of bytes written between two free space checks.
const CHECK_BYTES_MIN: u64 = 256 << 10;
/// Maximum interval between two saves of the age clocks. The interval starts short, so that events also expire if the
/// engine restarts often.
const SAVE_INTERVAL_MAX_NS: Nanos = 600_000_000_000;

/// Passes new limits to the log writer, which applies them within a second.
#[derive(Clone, Debug, Default)]
pub struct RetentionUpdates(Arc<Mutex<Option<RetentionLimits>>>);

impl RetentionUpdates {
    pub fn send(&self, limits: RetentionLimits) {
        *lock(&self.0) = Some(limits);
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
    let mut retainer = Retainer { min_free_bytes, configured_count: logs.len(), ..Retainer::resume(directory) };
    for stream in directory.streams()? {
        let options = retainer.saved.former_options(&stream).filter(|_| logs.iter().all(|log| log.stream() != stream));
        // The running engine reports a former stream that cannot be opened.
        let open = |options| EventLog::open_for_retention(disk.clone(), &directory.stream(&stream), options).ok();
        logs.extend(options.and_then(open));
    }
    let retained = retainer.run_offline(&mut logs);
    retainer.close(&mut logs, directory, 0);
    retained
}

#[derive(Default)]
pub(crate) struct Retainer {
    pub updates: RetentionUpdates,
    /// The reasons why retention does not work as configured, as of the last tick.
    pub problems: Vec<String>,
    /// Whether free space is about to return, so that no segment is deleted for it.
    pub awaits_space: bool,
    min_free_bytes: u64,
    /// Indexed by stream, and initialized on the first run.
    streams: Vec<StreamState>,
    /// Number of configured streams. The former streams follow them.
    configured_count: usize,
    /// The directories of the former streams to which retention cannot be applied, each with the reason.
    unmanaged: Vec<(PathBuf, String)>,
    /// One rule for each file system, by the name of its first stream.
    rules: BTreeMap<String, FreeSpaceRule>,
    /// The reasons why `min_free_bytes` was not maintained in the last run.
    shortfalls: Vec<String>,
    saved: RetentionFile,
    save_at: Nanos,
    save_interval_ns: Nanos,
    ticked_at: Nanos,
    /// Total segments created and bytes written by all streams, as of the last run.
    progress: (u64, u64),
    free_space_warning: Throttle,
    /// Rate limiters for shortfalls, unmanaged streams and disk errors.
    problem_warnings: [Throttle; 3],
}

#[derive(Default)]
struct StreamState {
    /// `None` while the stream has no records.
    clock: Option<AgeClock>,
    /// Deletions that have not been logged yet.
    deleted: Deleted,
    size_warning: Throttle,
    /// The error of the last run, for a former stream.
    failure: Option<StorageError>,
}

impl StreamState {
    fn advance(&mut self, log: &mut EventLog, now: Nanos) -> u64 {
        self.clock = log.advance_clock(self.clock, now);
        self.clock.map_or_else(unix_now, |clock| clock.time_ns())
    }
}

impl Retainer {
    pub fn new(streams: &Streams, directory: &DataDirectory) -> Self {
        Self { configured_count: streams.logs().len(), unmanaged: streams.unmanaged.clone(), ..Self::resume(directory) }
    }

    fn resume(directory: &DataDirectory) -> Self {
        let saved = FILE.load(directory.path()).unwrap_or_default();
        let rules = saved.unreleased.iter().map(|(stream, space)| (stream.clone(), FreeSpaceRule::resume(*space)));
        Self { rules: rules.collect(), saved, ..Self::default() }
    }

    /// Applies retention, saves its state and logs the deletions, at most once a second. Returns whether it did.
    pub fn tick(
        &mut self,
        logs: &mut [EventLog],
        directory: &DataDirectory,
        disk_errors: &DiskTroubles,
        now: Nanos,
    ) -> bool {
        if now.saturating_sub(self.ticked_at) < INTERVAL_NS {
            return false;
        }
        self.ticked_at = now;
        self.run(logs, disk_errors, now);
        self.report(logs, now);
        let is_due = now >= self.save_at;
        let saved = self.save(logs, directory, is_due, !self.shortfalls.is_empty());
        if is_due && saved.is_ok() {
            self.save_interval_ns = (self.save_interval_ns * 4).clamp(INTERVAL_NS, SAVE_INTERVAL_MAX_NS);
            self.save_at = now + self.save_interval_ns;
        }
        self.update_problems(saved.err(), now);
        true
    }

    /// Logs the last deletions, and saves what the next run must know.
    pub fn close(&mut self, logs: &mut [EventLog], directory: &DataDirectory, now: Nanos) {
        self.prepare(logs, now);
        self.report(logs, now);
        if let Err(error) = self.save(logs, directory, false, true) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot save the state of retention; events may expire late");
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

    /// Resumes the saved clocks on the first call, and adopts new limits.
    fn prepare(&mut self, logs: &mut [EventLog], now: Nanos) {
        for log in &logs[self.streams.len()..] {
            let clock = self.saved.clock_ns(log).map(|time| AgeClock::new(unix_now(), Some(time), now));
            self.streams.push(StreamState { clock, ..StreamState::default() });
        }
        let update = lock(&self.updates.0).take();
        if let Some(limits) = update {
            self.min_free_bytes = limits.min_free_bytes;
            for StreamRetention { stream, bytes, age } in limits.streams {
                logs.iter_mut().filter(|log| log.stream() == stream).for_each(|log| log.set_retention(bytes, age));
            }
        }
    }

    fn run(&mut self, logs: &mut [EventLog], disk_errors: &DiskTroubles, now: Nanos) {
        self.prepare(logs, now);
        for (index, (log, state)) in logs.iter_mut().zip(&mut self.streams).enumerate() {
            let time_ns = state.advance(log, now);
            let retained = log.apply_retention(time_ns, now, |segment, limit| state.deleted.add(segment, limit));
            if index < self.configured_count || log.copy_state().is_some() {
                note(disk_errors, &format!("retention of event log {}", log.stream()), retained);
            } else {
                // New events do not depend on a former stream, and the operator may delete it at any time.
                state.failure = retained.err().filter(|_| log.directory().exists());
            }
        }
        note(disk_errors, "retention by free space", self.free_space(logs, now));
        self.progress = progress(logs);
    }

    fn run_offline(&mut self, logs: &mut [EventLog]) -> Result<(), StorageError> {
        self.prepare(logs, 0);
        for (log, state) in logs.iter_mut().zip(&mut self.streams) {
            let time_ns = state.advance(log, 0);
            log.remove_expired(time_ns, |segment, limit| state.deleted.add(segment, limit))?;
        }
        self.free_space(logs, 0)?;
        let is_waiting = self.rules.values().any(|rule| rule.unreleased.segments > 0);
        let min_free_bytes = if is_waiting { 0 } else { self.min_free_bytes };
        for (log, state) in logs.iter_mut().zip(&mut self.streams).take(self.configured_count) {
            log.remove_oversized(min_free_bytes, |segment, limit| state.deleted.add(segment, limit))?;
        }
        Ok(())
    }

    /// Maintains `min_free_bytes` on each file system that has a stream.
    fn free_space(&mut self, logs: &mut [EventLog], now: Nanos) -> Result<(), StorageError> {
        let mut file_systems = BTreeMap::<u64, Members<'_>>::new();
        for (log, state) in
            logs.iter_mut().zip(&mut self.streams).filter(|_| self.min_free_bytes > 0 && !self.awaits_space)
        {
            if let Some(device) = log.device().filter(|_| state.failure.is_none() && log.yields_space()) {
                file_systems.entry(device).or_default().push((log, &mut state.deleted));
            }
        }
        self.shortfalls.clear();
        let (mut rules, mut result) = (std::mem::take(&mut self.rules), Ok(()));
        for mut members in file_systems.into_values() {
            let mut rule = members.iter().find_map(|(log, _)| rules.remove(log.stream())).unwrap_or_default();
            let applied = rule.apply(&mut members, self.min_free_bytes, now);
            result = result.and(applied.map(|shortfall| self.shortfalls.extend(shortfall)));
            self.rules.insert(members[0].0.stream().to_owned(), rule);
        }
        result
    }

    /// Writes the state if the limits have changed. A change of the clocks or of the unreleased space is written only
    /// on request, because each write makes the log writer wait for two syncs.
    fn save(
        &mut self,
        logs: &[EventLog],
        directory: &DataDirectory,
        for_clocks: bool,
        for_space: bool,
    ) -> Result<(), StorageError> {
        let mut new = RetentionFile { limits: self.saved.limits.clone(), ..RetentionFile::default() };
        // A former stream that could not be opened needs its limits at the next start.
        new.limits.retain(|name, _| logs.iter().all(|log| log.stream() != name) && directory.stream(name).exists());
        for (log, state) in logs.iter().zip(&self.streams) {
            new.limits.insert(log.stream().to_owned(), log.retention());
            new.clocks_ns.extend(state.clock.map(|clock| (log.stream().to_owned(), clock.time_ns())));
        }
        let waiting = self.rules.iter().filter(|(_, rule)| rule.unreleased.segments > 0);
        new.unreleased.extend(waiting.map(|(stream, rule)| (stream.clone(), rule.unreleased)));
        let unreleased_bytes = |file: &RetentionFile| file.unreleased.values().map(|space| space.bytes).sum::<u64>();
        let is_needed = new.limits != self.saved.limits
            || for_clocks && new != self.saved
            || for_space && unreleased_bytes(&new) != unreleased_bytes(&self.saved);
        if !is_needed {
            return Ok(());
        }
        let is_raised = |log: &EventLog| {
            let ((bytes, age), unlimited) = (log.retention(), Duration::MAX);
            let old = self.saved.limits.get(log.stream());
            old.is_some_and(|old| bytes > old.0 || age.unwrap_or(unlimited) > old.1.unwrap_or(unlimited))
        };
        FILE.save(directory, &new).inspect_err(|_| {
            // Unknown limits delete nothing, whereas outdated ones would delete too much.
            if logs.iter().any(is_raised) {
                let _ = std::fs::remove_file(directory.path().join(FILE.name));
            }
        })?;
        self.saved = new;
        Ok(())
    }

    fn update_problems(&mut self, save_error: Option<StorageError>, now: Nanos) {
        self.unmanaged.retain(|(path, _)| path.exists());
        let unmanaged = self.unmanaged.iter().map(|(path, why)| {
            format!(
                "the stream in {} is no longer configured and {why}, so its events never expire; add it to \
                 storage.streams again, or delete the directory",
                crate::pinned::shown(path).display()
            )
        });
        let errors = save_error.iter().chain(self.streams.iter().flat_map(|state| &state.failure));
        let failures = errors.map(|error| format!("{error}, so events may expire late; check the disk"));
        let kinds = [self.shortfalls.clone(), unmanaged.collect(), failures.collect()];
        for (problems, warning) in kinds.iter().zip(&self.problem_warnings) {
            if !problems.is_empty() && warning.allows_at(now) {
                problems.iter().for_each(|problem| tracing::warn!(target: LOG_TARGET, "{problem}"));
            }
        }
        self.problems = kinds.concat();
    }

    /// Logs the deletions since the last call.
    fn report(&mut self, logs: &[EventLog], now: Nanos) {
        let min_free_bytes = self.min_free_bytes;
        for (log, StreamState { deleted, size_warning, .. }) in logs.iter().zip(&mut self.streams) {
            let Deleted { segments, bytes, from, until, by_size_ns, is_for_free_space } = std::mem::take(deleted);
            let stream = log.stream();
            if segments > 0 {
                tracing::info!(
                    target: LOG_TARGET, %stream, segments, bytes, from, until,
                    "retention deleted the oldest events"
                );
            }
            if let Some(time_ns) = by_size_ns.filter(|_| log.age_ns().is_some() && size_warning.allows_at(now)) {
                let age_seconds = unix_now().saturating_sub(time_ns) / 1_000_000_000;
                tracing::warn!(
                    target: LOG_TARGET, %stream, age_seconds,
                    "events were deleted to stay within the size limit (retention_bytes) before they reached the \
                     age limit (retention_age_ms); raise retention_bytes to keep them longer"
                );
            }
            if is_for_free_space && self.free_space_warning.allows_at(now) {
                tracing::warn!(
                    target: LOG_TARGET, %stream, min_free_bytes,
                    "events were deleted early to maintain the minimum free disk space (storage.min_free_bytes); \
                     free up disk space to keep them longer"
                );
            }
        }
    }
}

fn progress(logs: &[EventLog]) -> (u64, u64) {
    let counts = logs.iter().map(EventLog::counts);
    counts.fold((0, 0), |(segments, bytes), counts| (segments + counts.segments_begun, bytes + counts.bytes_written))
}

fn note(disk_errors: &DiskTroubles, what: &str, outcome: Result<(), StorageError>) {
    if let Some(error) = disk_errors.note(what, outcome) {
        tracing::warn!(target: LOG_TARGET, %error, "retention cleanup failed; retrying every second");
    }
}

/// Limits a warning to once an hour. A log at its size limit deletes segments constantly.
type Throttle = eventstream_text::throttle::Throttle<3600>;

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
