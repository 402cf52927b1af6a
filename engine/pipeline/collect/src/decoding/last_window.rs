//! Keeps the top rows of each summary's last window, for the admin port.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_decode::Aggregation;
use eventstream_record::{Report, Window};

use super::history::History;
use super::kept_rows::KeptRows;
use super::{DecodingHub, DecodingState, InputDecoder, lock};

/// The most recently closed window of a summary, or the last flush of a statsd input. This is event data.
pub struct LastWindow {
    pub input: String,
    /// Index among the input's summaries.
    pub index: usize,
    pub aggregation: Aggregation,
    pub window: Window,
    pub rows: KeptRows,
    /// This window and the previous ones.
    pub history: History,
    /// The summary's `max_keys`.
    max_keys: usize,
    state: Arc<DecodingState>,
}

impl LastWindow {
    /// Returns whether it has had too many keys for the current settings. With `top`, no reader expects all keys.
    fn has_overflowed(&self) -> bool {
        let decoder = lock(&self.state.decoder).upgrade();
        let summary = decoder.as_ref().and_then(|decoder| decoder.plan.spec().summaries.get(self.index));
        self.rows.has_other() && summary.is_some_and(|it| it.top.is_none() && it.max_keys <= self.max_keys)
    }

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
        let name = |window: &Arc<LastWindow>| format!("{}: {}", window.input, window.aggregation.topic);
        self.last_windows().iter().filter(|window| window.has_overflowed()).map(name).collect()
    }

    pub(super) fn set_last_report(&self, decoder: &InputDecoder, index: usize, report: &Report) {
        let extend = |history: &mut History| history.push(&decoder.plan.aggregations()[index], report);
        self.set_last_window(decoder, index, report.window, KeptRows::of_summary(&report.rows), extend);
    }

    pub(super) fn set_last_window(
        &self,
        decoder: &InputDecoder,
        index: usize,
        window: Window,
        rows: KeptRows,
        extend: impl FnOnce(&mut History),
    ) {
        let aggregation = decoder.plan.aggregations()[index].clone();
        let input = decoder.plan.spec().name.clone();
        let (state, history) = (decoder.state.clone(), History::default());
        let max_keys = decoder.plan.spec().summaries.get(index).map_or(0, |summary| summary.max_keys);
        let mut window = LastWindow { input, index, aggregation, window, rows, history, max_keys, state };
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
        extend(&mut window.history);
        windows.push(Arc::new(window));
    }
}
