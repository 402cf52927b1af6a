//! Distinguishes an exporter's wrong clock from late datagrams.
//!
//! A wrong clock has a steady offset from the arrival times, while the offset of a backlog shrinks. No delay can make
//! the very next datagram of a sequence older than the last, so that is a step of the clock.
//!
//! - **Threads**: the datagrams of one source port reach one agent, so only that one writes.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32};

use eventstream_record::time::SECOND_NS;

use super::FlowDecoder;

/// The largest difference between a header's time and its arrival that starts no correction.
const ERROR_MAX_NS: u64 = 60 * SECOND_NS as u64;
/// The largest difference that continues none, and the largest step that is ignored.
const STEP_MAX_NS: u64 = 10 * SECOND_NS as u64;
/// The furthest that a datagram's error can be from the accepted offset and still confirm it.
const FIT_NS: u64 = 5 * SECOND_NS as u64;
/// An offset is steady if it varies by at most the first time during the second.
const JITTER_NS: u64 = 3 * SECOND_NS as u64;
const STEADY_NS: u64 = 115 * SECOND_NS as u64;
/// Number of further seconds in which the same header time arrives before its clock counts as frozen.
const FROZEN_SECONDS: i64 = 10;
const UNKNOWN: i64 = i64::MIN;

/// The time that must be added to an exporter's clock.
#[derive(Debug)]
pub(super) struct ClockOffset {
    accepted_ns: AtomicI64,
    /// The offset of the latest datagrams, and the arrival of the first of them.
    candidate_ns: AtomicI64,
    since_ns: AtomicI64,
    /// The last arrival that put the accepted offset in doubt. For [`STEADY_NS`] after it, no error confirms the offset.
    doubted_ns: AtomicI64,
    /// The latest sequence number.
    number: AtomicU32,
    /// The latest header time, the second in which it last arrived, and the number of earlier such seconds.
    export_ns: AtomicI64,
    arrival_second: AtomicI64,
    repeat_count: AtomicI64,
}

impl Default for ClockOffset {
    fn default() -> Self {
        Self {
            accepted_ns: UNKNOWN.into(),
            candidate_ns: UNKNOWN.into(),
            since_ns: 0.into(),
            doubted_ns: UNKNOWN.into(),
            number: 0.into(),
            export_ns: UNKNOWN.into(),
            arrival_second: 0.into(),
            repeat_count: 0.into(),
        }
    }
}

impl ClockOffset {
    pub(super) fn get(&self) -> Option<i64> {
        Some(self.accepted_ns.load(Relaxed)).filter(|offset_ns| *offset_ns != UNKNOWN)
    }

    pub(super) fn set(&self, offset_ns: Option<i64>) {
        self.accepted_ns.store(offset_ns.unwrap_or(UNKNOWN), Relaxed);
    }

    /// Continues from another port of the exporter, because a relay that restarts sends its backlog from a new one.
    pub(super) fn inherit(&self, other: &Self) {
        self.set(other.get());
        self.candidate_ns.store(other.candidate_ns.load(Relaxed), Relaxed);
        self.since_ns.store(other.since_ns.load(Relaxed), Relaxed);
        self.doubted_ns.store(other.doubted_ns.load(Relaxed), Relaxed);
    }

    #[inline]
    fn is_confirmed_by(&self, error_ns: i64, now_ns: i64) -> bool {
        self.get().is_some_and(|accepted_ns| error_ns.abs_diff(accepted_ns) <= FIT_NS)
            && now_ns >= self.doubted_ns.load(Relaxed).saturating_add_unsigned(STEADY_NS)
    }

    /// Returns whether an error needs a correction. One that has begun continues below a minute.
    #[inline]
    fn is_wrong(&self, error_ns: i64, now_ns: i64) -> bool {
        let size_ns = error_ns.unsigned_abs();
        size_ns > STEP_MAX_NS && (size_ns > ERROR_MAX_NS || self.is_confirmed_by(error_ns, now_ns))
    }

    /// Accounts for a header that is older than the previous one. `is_next` if it continues that one's sequence exactly.
    #[cold]
    fn step_back(&self, export_ns: i64, is_next: bool, error_ns: i64, now_ns: i64) {
        let previous_ns = self.export_ns.load(Relaxed);
        // Otherwise, `error_ns` includes a backlog.
        let was_on_time = self.is_confirmed_by(self.arrival_second.load(Relaxed) * SECOND_NS - previous_ns, now_ns);
        if self.get().is_none_or(|accepted_ns| accepted_ns.unsigned_abs() >= ERROR_MAX_NS) {
            // A wrong clock has started again, as in a reboot or a looped capture.
            self.set(None);
        } else if is_next && was_on_time && previous_ns.abs_diff(export_ns) > STEP_MAX_NS {
            self.set(Some(if error_ns.unsigned_abs() > STEP_MAX_NS { whole_seconds(error_ns) } else { 0 }));
        } else if is_next {
            // The exporter stamps its headers carelessly.
            self.doubted_ns.store(now_ns, Relaxed);
        }
    }

    /// Accounts for the time of one header, which in a backlog advances. Returns whether the clock is frozen.
    #[inline]
    fn observe_progress(&self, export_ns: i64, now_ns: i64) -> bool {
        let previous_ns = self.export_ns.load(Relaxed);
        let second = now_ns / SECOND_NS;
        let is_later = self.arrival_second.load(Relaxed) != second;
        let count = if export_ns == previous_ns { self.repeat_count.load(Relaxed) + i64::from(is_later) } else { 0 };
        self.export_ns.store(export_ns, Relaxed);
        self.arrival_second.store(second, Relaxed);
        self.repeat_count.store(count, Relaxed);
        count >= FROZEN_SECONDS
    }

    /// Accounts for the offset of one datagram.
    #[inline]
    fn observe(&self, offset_ns: i64, now_ns: i64) {
        if offset_ns.abs_diff(self.candidate_ns.load(Relaxed)) > JITTER_NS {
            self.candidate_ns.store(offset_ns, Relaxed);
            self.since_ns.store(now_ns, Relaxed);
        }
        let is_steady = now_ns.abs_diff(self.since_ns.load(Relaxed)) >= STEADY_NS;
        match self.get() {
            Some(accepted_ns) if offset_ns.abs_diff(accepted_ns) <= JITTER_NS || !is_steady => return,
            Some(_) => {}
            // This datagram sets the offset, but may just be late.
            None => self.doubted_ns.store(now_ns, Relaxed),
        }
        self.set(Some(offset_ns));
    }
}

fn whole_seconds(time_ns: i64) -> i64 {
    time_ns.saturating_sub(time_ns.rem_euclid(SECOND_NS))
}

impl FlowDecoder {
    /// Sets the correction of the header that has just been read, before its sequence number is recorded. The correction
    /// has whole seconds, as most headers do.
    #[inline]
    pub(super) fn check_clock(&mut self) {
        self.cursor.header.shift_ns = 0;
        let Some(exporter) = self.cursor.exporter.filter(|_| self.corrects_clocks) else { return };
        let session = &self.cache.exporters[exporter].session;
        let offset = &session.clock_offset;
        let now_ns = self.cursor.now_ns;
        let number = self.cursor.header.sequence;
        let export_ns = self.cursor.header.export_ms * 1_000_000;
        let earliest_ns = if self.stall.contains(&now_ns) { self.stall.start } else { now_ns };
        let error_ns = export_ns.clamp(earliest_ns, now_ns).saturating_sub(export_ns);
        let accepted_ns = offset.get();
        if export_ns < offset.export_ns.load(Relaxed).saturating_sub_unsigned(JITTER_NS) {
            offset.step_back(export_ns, session.is_next(offset.number.load(Relaxed), number), error_ns, now_ns);
        }
        offset.number.store(number, Relaxed);
        let is_frozen = offset.observe_progress(export_ns, now_ns);
        let own_ns = if offset.is_wrong(error_ns, now_ns) { whole_seconds(error_ns) } else { 0 };
        offset.observe(own_ns, now_ns);
        if offset.get() != accepted_ns {
            self.cache.shared.with_store(|store| store.version += 1);
        }
        if offset.is_wrong(now_ns.saturating_sub(export_ns), now_ns) {
            self.cursor.header.shift_ns = if is_frozen { own_ns } else { offset.get().unwrap_or(0) };
        }
    }
}
