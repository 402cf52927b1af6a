//! Keeps the top rows of each summary's last window, for the admin port.

use std::sync::Arc;

use eventstream_decode::{Aggregation, Report};

use super::history::History;
use super::{DecodingHub, InputDecoder, lock};

/// Maximum number of rows kept per summary, besides `other`.
const ROWS_MAX: usize = 1_000;
/// Maximum number of statsd series kept per input.
const SERIES_MAX: usize = 10_000;

/// The most recently closed window of a summary, or the last flush of a statsd input. This is event data.
pub(crate) struct LastWindow {
    pub input: String,
    /// Index among the input's summaries.
    pub index: usize,
    pub aggregation: Aggregation,
    pub report: Report,
    /// Number of rows that were removed from `report`.
    pub omitted_count: usize,
    /// This window and the previous ones.
    pub history: History,
    decoder: Arc<InputDecoder>,
}

impl DecodingHub {
    /// Returns the last windows of the current decoders.
    pub fn last_windows(&self) -> Vec<Arc<LastWindow>> {
        let mut windows = lock(&self.last_windows);
        windows.retain(|window| !window.decoder.is_retired(self));
        windows.clone()
    }

    pub(super) fn set_last_window(&self, decoder: &Arc<InputDecoder>, index: usize, mut report: Report) {
        let aggregation = decoder.plan.aggregations()[index].clone();
        let limit = if aggregation.is_statsd() { SERIES_MAX } else { ROWS_MAX };
        let omitted_count = report.rows.extract_if(limit.min(report.rows.len()).., |row| !row.is_other).count();
        report.rows.shrink_to_fit();
        let input = decoder.plan.spec().name.clone();
        let is_replaced = |old: &LastWindow| Arc::ptr_eq(&old.decoder, decoder) && old.index == index;
        let mut windows = lock(&self.last_windows);
        let mut history =
            windows.iter().find(|old| is_replaced(old)).map(|old| old.history.clone()).unwrap_or_default();
        history.push(&aggregation, &report);
        let window = LastWindow { input, index, aggregation, report, omitted_count, history, decoder: decoder.clone() };
        windows.retain(|old| !is_replaced(old) && !old.decoder.is_retired(self));
        windows.push(Arc::new(window));
    }
}
