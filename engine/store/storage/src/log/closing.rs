//! Closes a segment before it is full, so that it can be compressed and can expire even if the stream grows slowly.

use eventstream_core::clock::Nanos;

use super::super::error::StorageError;
use super::event_log::EventLog;

/// Minimum size of a segment that is closed early. Smaller ones would add many files and save little space.
const EARLY_CLOSE_BYTES: u64 = 1 << 20;
/// Time without writes after which a large segment is closed, whatever its age.
const IDLE_NS: Nanos = 10_000_000_000;
/// A segment counts as large from this fraction of the maximum size.
const LARGE_DIVISOR: u64 = 8;
/// A segment stays open for at most this fraction of the age limit, because it expires only with its last record.
const AGE_DIVISOR: u64 = 8;
/// Minimum time for which the age limit lets a segment stay open. Retention runs only this often.
const OPEN_MIN_NS: Nanos = 1_000_000_000;
/// The same for a prewritten segment, unless that is more than half of the age limit.
const PREWRITTEN_OPEN_MIN_NS: Nanos = 60_000_000_000;

impl EventLog {
    /// Returns the time after which the age limit closes a segment.
    fn open_max_ns(&self) -> Option<Nanos> {
        let age_ns = self.age_ns()?;
        let prewritten_ns = if self.options.prewrites { PREWRITTEN_OPEN_MIN_NS.min(age_ns / 2) } else { 0 };
        Some((age_ns / AGE_DIVISOR).max(prewritten_ns).max(OPEN_MIN_NS))
    }

    /// Closes the active segment if it is old, or large and idle. The next write starts a new one.
    pub(crate) fn close_segment_if_due(&mut self, now: Nanos) -> Result<(), StorageError> {
        let Some((active, (first_write, last_write))) = self.active.as_ref().and_then(|it| Some((it, it.write_times?)))
        else {
            self.view.recent_blocks.clear();
            return Ok(());
        };
        if self.open_max_ns().is_some_and(|max_ns| now.saturating_sub(first_write) >= max_ns) {
            return self.roll_or_abandon(now);
        }
        let Some(close_after_ns) = self.options.close_after_ns else { return Ok(()) };
        let is_old = now.saturating_sub(first_write) >= close_after_ns;
        let is_idle = now.saturating_sub(last_write) >= IDLE_NS;
        let is_large = active.plain_bytes >= self.options.segment_bytes / LARGE_DIVISOR;
        // Each prewritten segment costs a write of the maximum size.
        let is_due = is_large && is_idle || is_old && (is_large || !self.options.prewrites);
        if is_due && active.plain_bytes >= EARLY_CLOSE_BYTES { self.roll_or_abandon(now) } else { Ok(()) }
    }
}
