//! Distinguishes an exporter's wrong clock from late datagrams.
//!
//! A wrong clock has a steady offset from the arrival times, while the offset of a backlog shrinks.
//!
//! - **Threads**: the datagrams of one source port reach one agent, so only that one writes.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::time::SECOND_NS;

use super::FlowDecoder;

/// The largest difference between a header's time and its arrival that is not corrected.
const ERROR_MAX_NS: u64 = 60 * SECOND_NS as u64;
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
    }

    /// Accounts for the time of one header, which in a backlog advances. Returns whether the clock is frozen.
    #[inline]
    fn observe_progress(&self, export_ns: i64, now_ns: i64) -> bool {
        let previous_ns = self.export_ns.load(Relaxed);
        // A wrong clock that steps back has started again, as in a reboot or a looped capture.
        if export_ns < previous_ns.saturating_sub_unsigned(JITTER_NS) && self.get() != Some(0) {
            self.set(None);
        }
        let second = now_ns / SECOND_NS;
        let is_later = self.arrival_second.load(Relaxed) != second;
        let count = if export_ns == previous_ns { self.repeat_count.load(Relaxed) + i64::from(is_later) } else { 0 };
        self.export_ns.store(export_ns, Relaxed);
        self.arrival_second.store(second, Relaxed);
        self.repeat_count.store(count, Relaxed);
        count >= FROZEN_SECONDS
    }

    /// Accounts for the offset of one datagram. Returns whether the accepted one has changed.
    #[inline]
    fn observe(&self, offset_ns: i64, now_ns: i64) -> bool {
        if offset_ns.abs_diff(self.candidate_ns.load(Relaxed)) > JITTER_NS {
            self.candidate_ns.store(offset_ns, Relaxed);
            self.since_ns.store(now_ns, Relaxed);
        }
        let is_new = self.get().is_none_or(|accepted_ns| {
            offset_ns.abs_diff(accepted_ns) > JITTER_NS && now_ns.abs_diff(self.since_ns.load(Relaxed)) >= STEADY_NS
        });
        if is_new {
            self.set(Some(offset_ns));
        }
        is_new
    }
}

impl FlowDecoder {
    /// Sets the correction of the header that has just been read. It has whole seconds, as most headers do.
    #[inline]
    pub(super) fn check_clock(&mut self) {
        self.cursor.header.shift_ns = 0;
        let Some(exporter) = self.cursor.exporter.filter(|_| self.corrects_clocks) else { return };
        let offset = &self.cache.exporters[exporter].session.clock_offset;
        let now_ns = self.cursor.now_ns;
        let export_ns = self.cursor.header.export_ms * 1_000_000;
        let earliest_ns = if self.stall.contains(&now_ns) { self.stall.start } else { now_ns };
        let error_ns = export_ns.clamp(earliest_ns, now_ns).saturating_sub(export_ns);
        let is_wrong = error_ns.unsigned_abs() > ERROR_MAX_NS;
        let own_ns = if is_wrong { error_ns.saturating_sub(error_ns.rem_euclid(SECOND_NS)) } else { 0 };
        let is_frozen = offset.observe_progress(export_ns, now_ns);
        if offset.observe(own_ns, now_ns) {
            self.cache.shared.with_store(|store| store.version += 1);
        }
        if now_ns.abs_diff(export_ns) > ERROR_MAX_NS {
            self.cursor.header.shift_ns = if is_frozen { own_ns } else { offset.get().unwrap_or(0) };
        }
    }
}
