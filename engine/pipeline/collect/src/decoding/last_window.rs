//! Keeps the top rows of each summary's last window, for the admin port.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_decode::Aggregation;
use eventstream_record::Report;

use super::history::History;
use super::{DecodingHub, DecodingState, InputDecoder, lock};

/// Maximum number of rows kept per summary, besides `other`.
const ROWS_MAX: usize = 1_000;
/// Maximum number of statsd series kept per input.
const SERIES_MAX: usize = 10_000;

/// The most recently closed window of a summary, or the last flush of a statsd input. This is event data.
pub struct LastWindow {
    pub input: String,
    /// Index among the input's summaries.
    pub index: usize,
    pub aggregation: Aggregation,
    pub report: Report,
    /// Number of rows that were removed from `report`.
    pub omitted_count: usize,
    /// This window and the previous ones.
    pub history: History,
    /// Whether the summary has no `top`, so that its readers expect a row for each key.
    wants_all_keys: bool,
    state: Arc<DecodingState>,
}

impl LastWindow {
    /// Returns whether the input still has this summary. A reload may have changed its filters.
    fn is_current(&self) -> bool {
        let is_same =
            |new: &Aggregation| new.topic == self.aggregation.topic && new.columns == self.aggregation.columns;
        let decoder = lock(&self.state.decoder).upgrade().filter(|decoder| !decoder.is_retired.load(Ordering::Relaxed));
        decoder.is_some_and(|decoder| decoder.plan.aggregations().get(self.index).is_some_and(is_same))
    }
}

impl DecodingHub {
    /// Returns the last windows of the configured summaries.
    pub fn last_windows(&self) -> Vec<Arc<LastWindow>> {
        let mut windows = lock(&self.last_windows);
        windows.retain(|window| window.is_current());
        windows.clone()
    }

    /// Returns the summaries without `top` whose last window had more keys than `max_keys`, as `INPUT: TOPIC`.
    pub fn overflowing_summaries(&self) -> Vec<String> {
        let has_overflowed = |window: &&Arc<LastWindow>| {
            window.wants_all_keys && window.report.rows.last().is_some_and(|row| row.is_other)
        };
        let name = |window: &Arc<LastWindow>| format!("{}: {}", window.input, window.aggregation.topic);
        self.last_windows().iter().filter(has_overflowed).map(name).collect()
    }

    pub(super) fn set_last_window(&self, decoder: &InputDecoder, index: usize, mut report: Report) {
        let aggregation = decoder.plan.aggregations()[index].clone();
        let limit = if aggregation.is_statsd() { SERIES_MAX } else { ROWS_MAX };
        let omitted_count = report.rows.extract_if(limit.min(report.rows.len()).., |row| !row.is_other).count();
        report.rows.shrink_to_fit();
        let input = decoder.plan.spec().name.clone();
        let (state, history) = (decoder.state.clone(), History::default());
        let wants_all_keys = decoder.plan.spec().summaries.get(index).is_some_and(|summary| summary.top.is_none());
        let mut window =
            LastWindow { input, index, aggregation, report, omitted_count, history, wants_all_keys, state };
        if !window.is_current() {
            return;
        }
        let mut windows = lock(&self.last_windows);
        windows.retain(|old| old.is_current());
        if let Some(old) =
            windows.extract_if(.., |old| Arc::ptr_eq(&old.state, &window.state) && old.index == index).next()
        {
            window.history = old.history.clone();
        }
        window.history.push(&window.aggregation, &window.report);
        windows.push(Arc::new(window));
    }
}
