//! Places the stored rows of summaries in their own windows, and notices the questions that they cannot answer.

use std::ops::Range;
use std::time::Duration;

use crate::rows::Window;

/// The times that an aggregate tells apart.
#[derive(Clone)]
pub(super) struct Intervals {
    pub(super) range: Range<i64>,
    pub(super) every: Option<Duration>,
    /// The longest window that `spread` divides among the intervals.
    pub(super) spread_ns: i64,
}

/// Facts about the rows of summaries that an aggregate has examined.
#[derive(Clone, Copy, Debug, Default)]
pub struct SeenRows {
    /// The longest time from the start of a window until its row was stored. `None` if there was no row.
    pub delay_ns: Option<i64>,
    /// The end of the newest window.
    pub end_ns: i64,
    has_cut_window: bool,
    has_partial: bool,
    has_other: bool,
}

impl Intervals {
    pub(super) fn excludes(&self, window: Window) -> bool {
        window.end_ns <= self.range.start || self.range.end <= window.start_ns
    }

    /// Returns whether a window lies within the range and within one interval.
    pub(super) fn encloses(&self, window: Window) -> bool {
        self.range.start <= window.start_ns && window.end_ns <= self.limit_ns(window.start_ns)
    }

    /// Returns the end of the interval that contains a time, or of the range if that is earlier.
    fn limit_ns(&self, time_ns: i64) -> i64 {
        self.every.map_or(i64::MAX, |every| Window::at(time_ns, every).end_ns).min(self.range.end)
    }

    /// Returns the time in which a row counts, or `None` if that is outside of the range.
    pub(super) fn place(
        &self,
        window: Window,
        is_other: bool,
        time_ns: i64,
        seen: &mut SeenRows,
    ) -> Option<Range<i64>> {
        let (start_ns, end_ns) = (window.start_ns, window.end_ns.max(window.start_ns.saturating_add(1)));
        seen.add(&SeenRows { delay_ns: Some(time_ns.saturating_sub(start_ns)), end_ns, ..SeenRows::default() });
        if end_ns <= self.range.start || self.range.end <= start_ns {
            return None;
        }
        seen.has_partial |= window.is_partial;
        seen.has_other |= is_other;
        if end_ns - start_ns <= self.spread_ns {
            return Some(start_ns..end_ns);
        }
        let limit_ns = self.limit_ns(start_ns);
        seen.has_cut_window |= start_ns < self.range.start || limit_ns < end_ns;
        (self.range.start <= start_ns).then(|| start_ns..end_ns.min(limit_ns))
    }
}

impl SeenRows {
    pub(super) fn add(&mut self, other: &Self) {
        (self.delay_ns, self.end_ns) = (self.delay_ns.max(other.delay_ns), self.end_ns.max(other.end_ns));
        self.has_cut_window |= other.has_cut_window;
        self.has_partial |= other.has_partial;
        self.has_other |= other.has_other;
    }

    /// Returns the new warnings. `needs_keys` is whether the query selects or groups by the fields of rows.
    pub(super) fn take_warnings(&mut self, needs_keys: bool) -> impl Iterator<Item = String> + use<> {
        let cut = "the time range or the intervals cut through the windows of a summary, whose rows count where they \
                   start; use multiples of its `every`, or --every and --spread";
        let partial = "some rows of a summary are `partial`, so the result may lack traffic";
        let other = "a summary has added up some keys in its row `other`, so the result lacks their part; search the \
                     records, or raise the summary's `top` and `max_keys`";
        self.has_other &= needs_keys;
        let all = [(&mut self.has_cut_window, cut), (&mut self.has_partial, partial), (&mut self.has_other, other)];
        all.map(|(applies, text)| std::mem::take(applies).then(|| text.to_owned())).into_iter().flatten()
    }
}
