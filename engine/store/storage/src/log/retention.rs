//! Retention: deletes the oldest segments when a stream exceeds its size or age limit.
//!
//! The wall clock may be wrong at startup and can jump by any amount, but deletion is irreversible. Segment age is
//! therefore measured with a separate clock for each stream. It is never ahead of the wall clock, and catches up with
//! it at a bounded rate. After a restart, it resumes at its saved time, because the length of the downtime cannot be
//! measured reliably.
//!
//! If the wall clock is set far into the future, segments age at most eight times faster than normal instead of being
//! deleted at once. The clock skips the time before the oldest segment, so that it does not lag for long after an
//! outage or a start in 1970.
//!
//! Records carry wall clock timestamps. A record with a future timestamp must not block the deletion of later segments;
//! see [`dates`].

mod dates;
mod space;

use std::sync::atomic::Ordering;
use std::sync::{Arc, TryLockError};
use std::time::Duration;

use eventstream_core::clock::{Nanos, unix_now};

use super::super::error::StorageError;
use super::event_log::EventLog;
use super::view::Segment;
pub(super) use dates::SegmentDates;
pub(crate) use space::OldestSegment;

/// Maximum speed of the retention clock, as a multiple of real time. At this rate, it catches up after a one-day outage
/// in about three hours.
const CATCH_UP: u64 = 8;

/// The clock used for age-based retention, in nanoseconds since the UNIX epoch. It resists jumps of the wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgeClock {
    time_ns: u64,
    last: Nanos,
}

impl AgeClock {
    /// Creates the clock. `last_record_ns` is the latest timestamp in the log, or `None` if the log is empty.
    pub fn new(wall_ns: u64, last_record_ns: Option<u64>, now: Nanos) -> Self {
        Self { time_ns: last_record_ns.map_or(wall_ns, |last| last.min(wall_ns)), last: now }
    }

    pub(crate) fn time_ns(&self) -> u64 {
        self.time_ns
    }

    /// Advances the clock and returns its time.
    pub fn advance(&mut self, wall_ns: u64, now: Nanos) -> u64 {
        let elapsed = now.saturating_sub(self.last);
        self.last = self.last.max(now);
        let furthest = self.time_ns.saturating_add(elapsed.saturating_mul(CATCH_UP));
        self.time_ns = wall_ns.clamp(self.time_ns, furthest);
        self.time_ns
    }
}

/// The retention limit that caused a segment to be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Age,
    /// The stream exceeds its size limit, and the segment is within the age limit.
    Size,
    FreeSpace,
}

impl EventLog {
    /// Returns the stream's age clock at `now`, or `None` if it has no records. `clock` is its previous state, if known.
    pub(crate) fn advance_clock(&mut self, clock: Option<AgeClock>, now: Nanos) -> Option<AgeClock> {
        let wall_ns = unix_now();
        let advanced_ns = clock.map(|mut clock| clock.advance(wall_ns, now).min(wall_ns));
        let age_ns = self.age_ns();
        let dates = self.date_segments(advanced_ns.unwrap_or(wall_ns), wall_ns);
        let dates = &dates[dates.partition_point(|date| *date == 0)..];
        let (oldest_ns, newest_ns) = (*dates.first()?, *dates.last()?);
        let time_ns = advanced_ns.unwrap_or_else(|| {
            // A segment that is still here, but expired when the newest was written, shows that the wall clock jumped.
            let has_expired = |date: &u64| age_ns.is_some_and(|age| date.saturating_add(age) < newest_ns);
            dates.iter().copied().rfind(has_expired).unwrap_or(newest_ns)
        });
        Some(AgeClock::new(wall_ns, Some(time_ns.max(oldest_ns)), now))
    }

    pub(crate) const fn yields_space(&self) -> bool {
        self.options.yields_space
    }

    /// Returns the age limit.
    pub(crate) fn age_ns(&self) -> Option<u64> {
        self.options.retention_age.map(|age| u64::try_from(age.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Deletes the oldest segments while the stream exceeds `retention_bytes`, and all segments whose last record is
    /// older than `retention_age` at `time_ns`. `time_ns` should come from an [`AgeClock`]. Calls `removed` with each
    /// segment before deleting it.
    pub fn retain(&mut self, time_ns: u64, now: Nanos, mut removed: impl FnMut(&Segment)) -> Result<(), StorageError> {
        self.apply_retention(time_ns, now, |segment, _| removed(segment))
    }

    /// Like [`retain`](Self::retain), but also passes the limit that each segment exceeds.
    pub(crate) fn apply_retention(
        &mut self,
        time_ns: u64,
        now: Nanos,
        mut removed: impl FnMut(&Segment, Limit),
    ) -> Result<(), StorageError> {
        self.bounds.repair();
        self.restore_directory()?;
        self.adopt_replacements();
        // Delete first, because replacing the last segment needs free space.
        if self.remove_expired(time_ns, &mut removed)? {
            self.empty_last(now)?;
            self.remove_expired(time_ns, &mut removed)?;
        }
        self.files.reserve()
    }

    /// Puts the segments that have been compressed into the list, so that retention counts their new size.
    fn adopt_replacements(&self) {
        let segments = self.view.segments();
        // Acquire: pairs with the Release in `replace_later`.
        if self.view.has_replacements.swap(false, Ordering::Acquire) {
            let current = segments.iter().map(|segment| segment.replacement.get().unwrap_or(segment).clone());
            self.view.replace_segments(current.collect());
        }
    }

    /// Deletes the segments that exceed a limit, except the last one, without writing anything. Returns whether the
    /// last segment has also expired.
    pub(crate) fn remove_expired(
        &mut self,
        time_ns: u64,
        mut removed: impl FnMut(&Segment, Limit),
    ) -> Result<bool, StorageError> {
        let old_count = self.age_ns().map_or(0, |age| {
            self.date_segments(time_ns, unix_now()).partition_point(|last_ns| last_ns.saturating_add(age) < time_ns)
        });
        let segments = self.view.segments();
        let last_old = segments[..old_count].last().map(|segment| segment.header.name.number);
        let is_old = |segment: &Segment| last_old.is_some_and(|last| segment.header.name.number <= last);
        let retention_bytes = self.options.retention_bytes;
        let (view, mut bytes) = (self.view.clone(), self.view.outline().bytes(Segment::end));
        let goes = |segment: &Segment| {
            let goes = is_old(segment) || bytes > retention_bytes;
            bytes -= segment.end();
            goes && !view.is_listed_wrongly(segment)
        };
        self.remove_oldest(goes, |segment| removed(segment, if is_old(segment) { Limit::Age } else { Limit::Size }))?;
        Ok(old_count > 0 && old_count == segments.len())
    }

    pub(crate) fn set_retention(&mut self, bytes: u64, age: Option<Duration>) {
        (self.options.retention_bytes, self.options.retention_age) = (bytes, age);
    }

    /// Returns the size and age limits.
    pub(crate) fn retention(&self) -> (u64, Option<Duration>) {
        (self.options.retention_bytes, self.options.retention_age)
    }

    /// Deletes a stream's only segment if it is oversized, meaning that it was created with a larger `segment_bytes`
    /// setting. The segment is deleted only if it exceeds `retention_bytes` or if that restores `min_free_bytes`.
    /// Without this, space could never be freed on a disk that is smaller than one segment. The log must have no
    /// readers.
    pub(crate) fn remove_oversized(
        &mut self,
        min_free_bytes: u64,
        mut removed: impl FnMut(&Segment, Limit),
    ) -> Result<(), StorageError> {
        let segments = self.view.segments();
        let [only] = &segments[..] else { return Ok(()) };
        let missing_bytes = self.free_bytes().map_or(0, |free| min_free_bytes.saturating_sub(free));
        let would_help = |only: OldestSegment| !only.is_linked && (1..=only.allocated_bytes).contains(&missing_bytes);
        let limit = match only.end() {
            bytes if bytes <= self.options.segment_bytes => return Ok(()),
            bytes if bytes > self.options.retention_bytes => Limit::Size,
            _ if self.oldest_segment().is_some_and(would_help) => Limit::FreeSpace,
            _ => return Ok(()),
        };
        match self.empty_last(0) {
            // Truncating the segment is the only way to free space for its successor's header. A crash in between looks
            // like a torn tail.
            Err(error) if error.is_disk_full() => {
                self.files.cut_to_header(&only.header.name)?;
                self.empty_last(0)?;
            }
            emptied => emptied?,
        }
        self.remove_oldest(|_| true, |segment| removed(segment, limit))
    }

    /// Starts an empty segment so that the last segment of an idle stream can be deleted. The empty segment preserves
    /// the next offset and the epoch.
    fn empty_last(&mut self, now: Nanos) -> Result<(), StorageError> {
        if self.active.as_ref().is_some_and(|active| active.index.records > 0) {
            self.write(now)?;
            self.roll_or_abandon(now)?;
        }
        let segments = self.view.segments();
        let has_records = |segment: &Arc<Segment>| segment.index().is_some_and(|index| index.records > 0);
        if self.active.is_none() && segments.last().is_some_and(has_records) {
            self.begin_segment(None)?;
            self.roll_or_abandon(now)?;
        }
        Ok(())
    }

    /// Deletes the oldest segments while `goes` returns `true`, but never the last or the active segment. Calls
    /// `removed` with each segment before deleting it.
    pub(crate) fn remove_oldest(
        &mut self,
        mut goes: impl FnMut(&Segment) -> bool,
        mut removed: impl FnMut(&Segment),
    ) -> Result<(), StorageError> {
        let segments = self.view.segments();
        let closed =
            segments.iter().take(segments.len().saturating_sub(1)).take_while(|segment| segment.index().is_some());
        let count = closed.take_while(|segment| goes(segment)).count();
        if count > 0 {
            let (going, kept) = segments.split_at(count);
            self.advance_start(going, &kept[0]);
            self.view.replace_segments(kept.to_vec());
            going.iter().for_each(|segment| removed(segment));
            self.counts.segments_removed += count as u64;
            self.pending_removals.extend(going.iter().map(|segment| segment.header.name));
        }
        self.remove_pending_files()
    }

    /// Records that the segments `going`, which precede `next`, have expired.
    fn advance_start(&mut self, going: &[Arc<Segment>], next: &Segment) {
        let start = next.base_offset();
        // Empty segments expire at once, which must not hide a loss before them.
        if going.iter().all(|segment| segment.base_offset() == start) {
            return;
        }
        let indexes = || going.iter().filter_map(|segment| segment.index()).filter(|index| index.records > 0);
        // The times of lost records are unknown, but precede the next segment.
        let lost_ns = indexes().all(|index| index.next_offset < start).then_some(next.header.created_ns);
        let times = indexes().map(|index| index.last_time_ns).chain(lost_ns);
        self.bounds
            .update(|bounds| (bounds.start, bounds.expired_ns) = (start, times.fold(bounds.expired_ns, u64::max)));
        self.files.mark_start(start);
        self.view.publish_start(&self.bounds.current);
    }

    /// Deletes the files in order, syncing after each, so that a power failure cannot leave a hole in the log. A file
    /// that cannot be deleted is retried on the next call, or reappears at the next startup.
    fn remove_pending_files(&mut self) -> Result<(), StorageError> {
        // The lock's holder runs at a low priority, so do not wait for it.
        let names = self.view.names.try_lock();
        if matches!(names, Err(TryLockError::WouldBlock)) {
            return Ok(());
        }
        while let Some(name) = self.pending_removals.front() {
            self.files.remove(name)?;
            self.files.sync_directory()?;
            self.pending_removals.pop_front();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000_000_000;
    const YEAR: u64 = 365 * 24 * HOUR;

    #[test]
    fn age_clock_follows_a_correct_wall_clock() {
        let mut clock = AgeClock::new(100 * HOUR, Some(100 * HOUR), 0);
        assert_eq!((1..5).map(|hour| clock.advance((100 + hour) * HOUR, hour * HOUR)).last(), Some(104 * HOUR));
    }

    #[test]
    fn age_clock_resists_a_wall_clock_jump() {
        let mut clock = AgeClock::new(50 * YEAR, Some(50 * YEAR), 0);
        assert!(clock.advance(60 * YEAR, HOUR) <= 50 * YEAR + CATCH_UP * HOUR);
        // After the wall clock is corrected, the age clock waits for it and never goes backward.
        let reached = clock.advance(50 * YEAR + 2 * HOUR, 2 * HOUR);
        assert!((50 * YEAR + 2 * HOUR..50 * YEAR + 9 * HOUR).contains(&reached));
        assert_eq!(clock.advance(0, 3 * HOUR), reached);
        assert_eq!(clock.advance(51 * YEAR, 3 * HOUR), reached);
    }

    #[test]
    fn age_clock_catches_up_at_a_bounded_rate() {
        let mut clock = AgeClock::new(60 * YEAR, Some(50 * YEAR), 7 * HOUR);
        assert_eq!(clock.advance(60 * YEAR, 8 * HOUR), 50 * YEAR + CATCH_UP * HOUR);
        let mut clock = AgeClock::new(24 * HOUR, Some(0), 0);
        assert_eq!((1..6).map(|hour| clock.advance((24 + hour) * HOUR, hour * HOUR)).last(), Some(29 * HOUR));
        // A wall clock that is earlier than the log's records must not age them.
        assert_eq!(AgeClock::new(0, Some(HOUR), 0).advance(0, HOUR), 0);
    }
}
