//! The result that a thread of a search passes on for consecutive events.

use std::ops::Range;

use super::rows::SeenRows;
use crate::summary::{Summands, Tally};

/// Facts about the examined payloads, from which a search derives its warnings.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observations {
    pub(super) has_json: bool,
    pub(super) invalid_count: u64,
    /// One bit for each field that a payload had.
    pub(super) seen_fields: u64,
    pub(super) has_cut_keys: bool,
    pub(super) has_reverse: bool,
    pub(super) rows: SeenRows,
    /// The explanation for the first event that has made the sum incomplete.
    pub(super) incomplete: Option<&'static str>,
}

impl Observations {
    pub(super) fn add(&mut self, other: &Self) {
        self.has_json |= other.has_json;
        self.invalid_count += other.invalid_count;
        self.seen_fields |= other.seen_fields;
        self.has_cut_keys |= other.has_cut_keys;
        self.has_reverse |= other.has_reverse;
        self.rows.add(&other.rows);
        self.incomplete = self.incomplete.or(other.incomplete);
    }
}

/// A [`Matcher`](super::Matcher)'s result for consecutive events.
#[derive(Debug, Default)]
pub struct Matched {
    /// Number of events that were added up.
    pub count: u64,
    /// The time that they cover.
    pub span: Option<Range<i64>>,
    /// The earliest start among those that are rows of summaries.
    pub earliest_row_ns: Option<i64>,
    /// With `spread`, the longest time from the start of a flow until it was stored.
    pub spread_delay_ns: i64,
    pub(super) observed: Observations,
    pub(super) summands: Summands,
    /// Whether a sum includes an event that is not the row of a summary.
    pub(super) sums_records: bool,
    /// The topic and the payload of each such row that a sum includes.
    pub(super) summed_rows: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Matched {
    /// Adds the sums to a window, if they come from a matcher with the scope of its [next pass](Tally::next_pass).
    pub fn add_to(&self, tally: &mut Tally) {
        tally.add_again(&self.summands);
    }

    #[inline]
    pub(super) fn cover(&mut self, times: Range<i64>) {
        let span = self.span.get_or_insert(times.clone());
        *span = span.start.min(times.start)..span.end.max(times.end);
    }

    /// Like [`cover`](Self::cover), for the row of a summary.
    pub(super) fn cover_row(&mut self, window: Range<i64>) {
        self.earliest_row_ns = Some(self.earliest_row_ns.unwrap_or(i64::MAX).min(window.start));
        self.cover(window);
    }

    /// Removes all matches, and keeps the buffers.
    pub fn clear(&mut self) {
        (self.count, self.span, self.earliest_row_ns, self.spread_delay_ns, self.observed, self.sums_records) =
            Default::default();
        self.summands.clear();
        self.summed_rows.clear();
    }

    /// Returns the approximate size of the matches.
    pub fn bytes(&self) -> usize {
        self.summands.bytes() + self.summed_rows.iter().map(|(topic, row)| topic.len() + row.len()).sum::<usize>()
    }
}
