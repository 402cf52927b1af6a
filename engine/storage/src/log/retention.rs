//! Deleting the oldest segments: when there is too much, and when they are too old by a clock that one step does not mislead.
//!
//! The wall clock may be wrong at start, and be set at any time by any amount. What is deleted stays deleted, so the age of
//! segments is told by a time of its own: it goes with the monotonic clock, never back, and comes closer to a wall clock that is
//! ahead of it at a bounded rate. At start it is no later than the last record: how long the engine was down is known only by the
//! wall clock. A wrong year thus deletes nothing for days, and after an outage deletion is late by a part of that outage.
//!
//! Records have the time that the wall clock had. One from the future must not keep all behind it for as long: see [`dates`].

mod dates;

use std::sync::Arc;
use std::time::Duration;

use eventstream_core::clock::{Nanos, unix_now};

use super::super::error::StorageError;
use super::event_log::EventLog;
use super::view::Segment;
pub(super) use dates::SegmentDates;

/// So much faster than time passes may it come closer to the wall clock: a day's outage is made up for in three hours.
const CATCH_UP: u64 = 8;

/// Nanoseconds since the UNIX epoch.
#[derive(Clone, Copy, Debug)]
pub struct AgeClock {
    time_ns: u64,
    last: Nanos,
}

impl AgeClock {
    /// `last_record_ns`: the latest time in the log; `None` when it is empty.
    pub fn new(wall_ns: u64, last_record_ns: Option<u64>, now: Nanos) -> Self {
        Self { time_ns: last_record_ns.map_or(wall_ns, |last| last.min(wall_ns)), last: now }
    }

    /// Moves on, and tells the time.
    pub fn advance(&mut self, wall_ns: u64, now: Nanos) -> u64 {
        let elapsed = now.saturating_sub(self.last);
        self.last = self.last.max(now);
        let furthest = self.time_ns.saturating_add(elapsed.saturating_mul(CATCH_UP));
        self.time_ns = wall_ns.clamp(self.time_ns, furthest);
        self.time_ns
    }
}

/// The limit that a segment is deleted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Age,
    /// The stream is too large, and the segment is not too old.
    Size,
    FreeSpace,
}

impl EventLog {
    /// Deletes the oldest segments while all together are larger than `retention_bytes`, and those whose last record is older
    /// than `retention_age` at `time_ns`, which is to come from an [`AgeClock`]. Calls `removed` with each before it goes.
    pub fn retain(&mut self, time_ns: u64, now: Nanos, mut removed: impl FnMut(&Segment)) -> Result<(), StorageError> {
        self.apply_retention(time_ns, now, |segment, _| removed(segment))
    }

    /// Does the same as [`retain`](Self::retain), and also passes the limit that each segment exceeds.
    pub(crate) fn apply_retention(
        &mut self,
        time_ns: u64,
        now: Nanos,
        mut removed: impl FnMut(&Segment, Limit),
    ) -> Result<(), StorageError> {
        // Deletes first: replacing the last segment needs free space.
        if self.remove_expired(time_ns, &mut removed)? {
            self.empty_last(now)?;
            self.remove_expired(time_ns, &mut removed)?;
        }
        self.files.reserve()
    }

    /// Deletes the segments that exceed a limit, except the last one, and writes nothing. Returns whether the last one is too old as well.
    pub(crate) fn remove_expired(
        &mut self,
        time_ns: u64,
        mut removed: impl FnMut(&Segment, Limit),
    ) -> Result<bool, StorageError> {
        let old_count = self.options.retention_age.map_or(0, |age| {
            let age = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
            self.date_segments(time_ns, unix_now()).partition_point(|last_ns| last_ns.saturating_add(age) < time_ns)
        });
        let segments = self.view.segments();
        let last_old = segments[..old_count].last().map(|segment| segment.header.name.number);
        let is_old = |segment: &Segment| last_old.is_some_and(|last| segment.header.name.number <= last);
        let retention_bytes = self.options.retention_bytes;
        let mut bytes: u64 = segments.iter().map(|segment| segment.end()).sum();
        let goes = |segment: &Segment| {
            let goes = is_old(segment) || bytes > retention_bytes;
            bytes -= segment.end();
            goes
        };
        self.remove_oldest(goes, |segment| removed(segment, if is_old(segment) { Limit::Age } else { Limit::Size }))?;
        Ok(old_count > 0 && old_count == segments.len())
    }

    pub(crate) fn set_retention(&mut self, bytes: u64, age: Option<Duration>) {
        (self.options.retention_bytes, self.options.retention_age) = (bytes, age);
    }

    pub(crate) fn has_age_limit(&self) -> bool {
        self.options.retention_age.is_some()
    }

    /// Returns the free space of the log's file system, if that is known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.files.disk.free_bytes(&self.files.directory)
    }

    /// Returns the time of the last record in the oldest segment, if that segment can be deleted.
    pub(crate) fn oldest_removable_ns(&self) -> Option<u64> {
        let segments = self.view.segments();
        Some(segments.split_last()?.1.first()?.index()?.last_time_ns)
    }

    /// Deletes a stream's only segment if it was written with a larger `segment_bytes`, and either exceeds `retention_bytes` or
    /// `is_space_short`. A disk that is smaller than one segment could never be freed otherwise. Only for a log without readers.
    pub(crate) fn remove_oversized(
        &mut self,
        is_space_short: bool,
        mut removed: impl FnMut(&Segment, Limit),
    ) -> Result<(), StorageError> {
        let segments = self.view.segments();
        let [only] = &segments[..] else { return Ok(()) };
        let limit = match only.end() {
            bytes if bytes <= self.options.segment_bytes => return Ok(()),
            bytes if bytes > self.options.retention_bytes => Limit::Size,
            _ if is_space_short => Limit::FreeSpace,
            _ => return Ok(()),
        };
        match self.empty_last(0) {
            // Its own blocks are the only space for its successor's header. A crash in between looks like a torn tail.
            Err(error) if error.is_disk_full() => {
                self.files.cut_to_header(&only.header.name)?;
                self.empty_last(0)?;
            }
            emptied => emptied?,
        }
        self.remove_oldest(|_| true, |segment| removed(segment, limit))
    }

    /// Lets the last segment go, where nothing comes in any more: an empty one takes its place, which knows the next offset and the
    /// epoch.
    fn empty_last(&mut self, now: Nanos) -> Result<(), StorageError> {
        if self.active.as_ref().is_some_and(|active| active.index.records > 0) {
            self.write(now)?;
            self.roll_or_give_up(now)?;
        }
        let segments = self.view.segments();
        let has_records = |segment: &Arc<Segment>| segment.index().is_some_and(|index| index.records > 0);
        if self.active.is_none() && segments.last().is_some_and(has_records) {
            self.begin_segment()?;
            self.roll_or_give_up(now)?;
        }
        Ok(())
    }

    /// Deletes the oldest segments as long as `goes` says so; not the last, and none that is written. Calls `removed` with each
    /// before it goes.
    pub fn remove_oldest(
        &mut self,
        mut goes: impl FnMut(&Segment) -> bool,
        mut removed: impl FnMut(&Segment),
    ) -> Result<(), StorageError> {
        let mut kept = self.view.segments().to_vec();
        let closed = kept.iter().take(kept.len().saturating_sub(1)).take_while(|segment| segment.index().is_some());
        let count = closed.take_while(|segment| goes(segment)).count();
        if count > 0 {
            let going: Vec<Arc<Segment>> = kept.drain(..count).collect();
            self.view.replace_segments(kept);
            going.iter().for_each(|segment| removed(segment));
            self.counts.segments_removed += count as u64;
            self.doomed.extend(going.iter().map(|segment| segment.header.name));
        }
        self.remove_doomed()
    }

    /// In order: one that comes back after a power cut must not come back without those behind it. What cannot be removed is
    /// tried again the next time, or comes back with the next start.
    fn remove_doomed(&mut self) -> Result<(), StorageError> {
        while let Some(name) = self.doomed.front() {
            self.files.remove(name)?;
            self.files.sync_directory()?;
            self.doomed.pop_front();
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
    fn it_goes_with_a_clock_that_is_right() {
        let mut clock = AgeClock::new(100 * HOUR, Some(100 * HOUR), 0);
        assert_eq!((1..5).map(|hour| clock.advance((100 + hour) * HOUR, hour * HOUR)).last(), Some(104 * HOUR));
    }

    #[test]
    fn one_step_of_the_clock_moves_it_little() {
        let mut clock = AgeClock::new(50 * YEAR, Some(50 * YEAR), 0);
        assert!(clock.advance(60 * YEAR, HOUR) <= 50 * YEAR + CATCH_UP * HOUR);
        // Set right again: it waits, and never goes back.
        let reached = clock.advance(50 * YEAR + 2 * HOUR, 2 * HOUR);
        assert!((50 * YEAR + 2 * HOUR..50 * YEAR + 9 * HOUR).contains(&reached));
        assert_eq!(clock.advance(0, 3 * HOUR), reached);
        assert_eq!(clock.advance(51 * YEAR, 3 * HOUR), reached);
    }

    #[test]
    fn a_wrong_clock_at_start_is_believed_slowly_and_an_outage_is_made_up_for() {
        let mut clock = AgeClock::new(60 * YEAR, Some(50 * YEAR), 7 * HOUR);
        assert_eq!(clock.advance(60 * YEAR, 8 * HOUR), 50 * YEAR + CATCH_UP * HOUR);
        let mut clock = AgeClock::new(24 * HOUR, Some(0), 0);
        assert_eq!((1..6).map(|hour| clock.advance((24 + hour) * HOUR, hour * HOUR)).last(), Some(29 * HOUR));
        // A clock that is behind the log says nothing about age.
        assert_eq!(AgeClock::new(0, Some(HOUR), 0).advance(0, HOUR), 0);
    }
}
