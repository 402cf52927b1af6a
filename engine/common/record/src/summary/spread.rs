//! Divides a flow among the windows that it spans. Summaries and searches share this.
//!
//! **Invariant**: the shares of a whole number add up to exactly that number.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::hold::Hold;
use crate::error::SpecError;
use crate::rows::Window;
use crate::schema::{Schema, Warnings};
use crate::set::{ROWS_MAX, RecordSet, RowMask, Type, rows_in, rows_where};
use crate::time::{DAY_SECONDS, SECOND_NS};
use crate::value::{FieldId, Flag, Record};

/// Maximum ratio of `spread` to `every`, which bounds the work per flow.
const WINDOWS_MAX: u32 = 3600;
/// Age beyond which a flow's times are more likely wrong than late.
const LATE_MAX_NS: i64 = DAY_SECONDS * SECOND_NS;

/// Returns the longest `spread` for windows of the length `every`.
pub fn spread_max(every: Duration) -> Duration {
    every.saturating_mul(WINDOWS_MAX).min(Duration::from_secs(86_400))
}

#[derive(Debug)]
pub(crate) struct Spread {
    pub(super) every: Duration,
    pub(super) length_ns: i64,
    /// The fields with the times of a flow.
    start: FieldId,
    end: FieldId,
    /// The start of the increment, in a record with running totals.
    delta_start: Option<FieldId>,
    /// Whether [late flows](super::late) keep their times.
    pub(super) trusts_clocks: bool,
    pub(super) hold: Hold,
    warnings: Arc<Warnings>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct SentTimes {
    start_ns: Option<i64>,
    end_ns: Option<i64>,
}

impl SentTimes {
    /// Returns the time that a record reports on. Without an end, it lasts until `now_ns`.
    #[inline(always)]
    pub(super) fn range(self, now_ns: i64) -> Range<i64> {
        let end_ns = self.end_ns.unwrap_or(now_ns);
        self.start_ns.unwrap_or(end_ns).min(end_ns)..end_ns
    }

    #[inline(always)]
    pub(super) fn has_duration(self, now_ns: i64) -> bool {
        !self.range(now_ns).is_empty()
    }

    /// Returns whether there is no time other than the millisecond of the arrival, which sFlow samples are given.
    pub(super) fn are_missing(self, now_ns: i64) -> bool {
        [self.start_ns, self.end_ns].into_iter().flatten().all(|time_ns| time_ns == now_ns - now_ns % 1_000_000)
    }
}

/// The times in which the flows of a set count.
#[derive(Default)]
pub(super) struct Periods {
    pub(super) each: [Range<i64>; ROWS_MAX],
    /// The flows that have their period, with their earliest start and latest end.
    known: RowMask,
    start_ns: i64,
    end_ns: i64,
}

impl Periods {
    #[inline(always)]
    pub(super) fn clear(&mut self) {
        self.known = 0;
        self.start_ns = i64::MAX;
        self.end_ns = i64::MIN;
    }

    /// Sets the periods of those of `rows` that have none.
    #[inline(always)]
    pub(super) fn extend(&mut self, rows: RowMask, mut period_of: impl FnMut(usize) -> Range<i64>) {
        let mut bounds = (self.start_ns, self.end_ns);
        for row in rows_in(rows & !self.known) {
            let period = period_of(row);
            bounds = (bounds.0.min(period.start), bounds.1.max(period.end));
            self.each[row] = period;
        }
        (self.start_ns, self.end_ns) = bounds;
        self.known |= rows;
    }

    /// Returns those of `rows` that count only in `window`.
    #[inline(always)]
    pub(super) fn within(&self, window: &Window, rows: RowMask) -> RowMask {
        let contains = |period: &Range<i64>| (window.start_ns <= period.start) & (period.end <= window.end_ns);
        if contains(&(self.start_ns..self.end_ns)) { rows } else { rows_where(rows, |row| contains(&self.each[row])) }
    }
}

/// A part of a flow's duration, in nanoseconds since its start.
#[derive(Clone, Copy)]
pub(super) struct Share {
    from: u64,
    until: u64,
    total: u64,
}

impl Share {
    /// Returns the share of `period` that `part` covers.
    pub(super) fn new(period: &Range<i64>, part: Range<i64>) -> Self {
        let [from, until, total] = [part.start, part.end, period.end].map(|time_ns| time_ns.abs_diff(period.start));
        Self { from, until, total }
    }

    /// Returns this share of a sum.
    pub(super) fn of(self, [whole, rest]: [u64; 2]) -> [u64; 2] {
        let before = |time: u64| match time {
            0 => 0,
            _ if time == self.total => whole,
            _ => fraction_of(whole, time, self.total),
        };
        let fraction = (self.until - self.from) as f64 / self.total as f64;
        [before(self.until) - before(self.from), (f64::from_bits(rest) * fraction).to_bits()]
    }

    pub(super) fn is_last(self) -> bool {
        self.until == self.total
    }
}

/// Returns `whole * part / total`, rounded down. `part` must not exceed `total`.
#[inline(always)]
fn fraction_of(whole: u64, part: u64, total: u64) -> u64 {
    let product = u128::from(whole) * u128::from(part);
    if whole >> 50 != 0 {
        return (product / u128::from(total)) as u64;
    }
    // Four roundings leave this within one of the result. Correcting it takes a fraction of an integer division's time.
    let estimate = (whole as f64 * (part as f64 / total as f64)) as u64;
    match product.checked_sub(u128::from(estimate) * u128::from(total)) {
        Some(remainder) => estimate + u64::from(remainder >= total.into()),
        None => estimate - 1,
    }
}

impl Spread {
    pub(super) fn new(length: Duration, every: Duration, schema: &mut Schema) -> Result<Self, SpecError> {
        let length_max = spread_max(every);
        if length > length_max {
            let rule = format!("must be at most 24h and {WINDOWS_MAX} times `every`: {length_max:?}");
            return Err(SpecError::new("spread", rule));
        }
        let [start, end] = schema.resolve_all(["start", "end"]).map_err(|why| SpecError::new("spread", why))?;
        Ok(Self {
            every,
            length_ns: length.as_nanos() as i64,
            start,
            end,
            delta_start: schema.resolve("delta_start").ok().map(|(field, _)| field),
            trusts_clocks: false,
            hold: Hold::new(),
            warnings: schema.warnings.clone(),
        })
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = FieldId> {
        [self.start, self.end].into_iter().chain(self.delta_start)
    }

    #[inline(always)]
    fn read_times(&self, record: &impl Record) -> SentTimes {
        let time = |field| record.get(field).as_time();
        SentTimes { start_ns: self.delta_start.and_then(time).or_else(|| time(self.start)), end_ns: time(self.end) }
    }

    /// Returns a function that [reads](Self::read_times) a row of `set`.
    #[inline(always)]
    pub(super) fn times_in(&self, set: &RecordSet) -> impl Fn(usize) -> SentTimes {
        let columns = set.words_of(self.start, Type::Time).zip(set.words_of(self.end, Type::Time));
        let continued = self.delta_start.map_or(0, |field| set.rows_with(field));
        #[inline(always)]
        move |row| match columns.filter(|_| continued >> row & 1 == 0) {
            Some((starts, ends)) => SentTimes { start_ns: Some(starts[row] as i64), end_ns: Some(ends[row] as i64) },
            None => {
                std::hint::cold_path();
                self.read_times(&set.row(row))
            }
        }
    }

    /// Returns the end of the last window to which no punctual flow can add at `now_ns`.
    pub(super) fn closed_ns(&self, now_ns: i64) -> i64 {
        Window::at(now_ns.saturating_sub(self.length_ns), self.every).start_ns
    }

    /// Returns the end of the last window whose rows are due. While no flow has a duration, they are due at once.
    pub(super) fn due_ns(&self, now_ns: i64) -> i64 {
        if self.hold.is_needed(now_ns) { self.closed_ns(now_ns) } else { Window::at(now_ns, self.every).start_ns }
    }

    /// Returns the number of windows that are open at a time.
    pub(super) fn window_count(&self) -> usize {
        (self.length_ns as u128).div_ceil(self.every.as_nanos()) as usize + 1
    }

    /// Returns the time in which a record counts. It is not empty, and is neither before `closed_ns` nor after the
    /// arrival at `now_ns`. A flow outside of these limits is moved, because shortening it would raise its rate.
    /// Only a late flow with a trusted clock stays before them.
    pub(crate) fn period(&self, record: &impl Record, now_ns: i64, closed_ns: i64) -> Range<i64> {
        self.place(self.read_times(record), now_ns, closed_ns)
    }

    #[inline(always)]
    pub(super) fn place(&self, times: SentTimes, now_ns: i64, closed_ns: i64) -> Range<i64> {
        // The agent's clock can be slightly behind that of the thread that closes windows.
        let now_ns = now_ns.max(closed_ns).min(i64::MAX - 1);
        let Range { start: start_ns, end: end_ns } = times.range(now_ns);
        let oldest_ns = now_ns.saturating_sub(self.length_ns).max(closed_ns);
        if oldest_ns <= start_ns && end_ns <= now_ns {
            return start_ns..end_ns.max(start_ns + 1);
        }
        if start_ns.abs_diff(now_ns) > self.length_ns as u64 {
            if self.trusts_clocks
                && let Some(period) = self.place_late(start_ns..end_ns, now_ns)
            {
                return period;
            }
            self.warnings.set(self.start, Flag::BeyondSpread);
        }
        let duration_ns = end_ns.saturating_sub(start_ns).min(now_ns - oldest_ns);
        let latest_ns = now_ns - duration_ns;
        let start_ns = if end_ns < oldest_ns { latest_ns } else { start_ns.clamp(oldest_ns, latest_ns) };
        start_ns..start_ns + duration_ns.max(1)
    }

    /// Returns the time of a flow that began before the open windows, unless it should be moved into them.
    #[cold]
    fn place_late(&self, sent: Range<i64>, now_ns: i64) -> Option<Range<i64>> {
        let duration_ns = sent.end.saturating_sub(sent.start);
        if duration_ns > self.length_ns {
            self.warnings.set(self.start, Flag::BeyondSpread);
        }
        let start_ns = sent.end - duration_ns.min(self.length_ns);
        // A move by 5 % of the spread does less harm than a second row for each window.
        let is_late = (self.length_ns + self.length_ns / 20..LATE_MAX_NS).contains(&now_ns.saturating_sub(start_ns));
        is_late.then(|| start_ns..sent.end.max(start_ns + 1))
    }

    /// Returns the window for a late flow that cannot count in its own, and notes the warning.
    #[cold]
    pub(super) fn arrival_window(&self, now_ns: i64) -> Window {
        self.warnings.set(self.start, Flag::BeyondSpread);
        Window::at(now_ns, self.every)
    }

    /// Returns each window's share of `period`.
    pub(super) fn shares(&self, period: Range<i64>) -> impl Iterator<Item = (Window, Share)> {
        let mut next_ns = period.start;
        std::iter::from_fn(move || {
            let window = (next_ns < period.end).then(|| Window::at(next_ns, self.every))?;
            let from_ns = std::mem::replace(&mut next_ns, window.end_ns.min(period.end));
            Some((window, Share::new(&period, from_ns..next_ns)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fraction_equals_the_integer_division() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..200_000 {
            let total = (random.u64(..) >> random.u32(..64)).max(1);
            let part = random.u64(..=total);
            let any = random.u64(..) >> random.u32(..64);
            // An estimate is most likely to be off where the division is exact, or nearly so.
            let multiple = any - any % total;
            for whole in [any, multiple, multiple.saturating_sub(1), multiple.saturating_add(1)] {
                let exact = u128::from(whole) * u128::from(part) / u128::from(total);
                assert_eq!(u128::from(fraction_of(whole, part, total)), exact, "{whole} * {part} / {total}");
            }
        }
    }
}
