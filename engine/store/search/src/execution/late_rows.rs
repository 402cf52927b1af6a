//! Finds the rows of summaries whose windows are in the time range, but that were stored after it.
//!
//! Reading the whole rest of the log would make every aggregate slow. A search therefore continues for the longest
//! delay of any summary on its topics: the configured ones, those in the range, and those right after it.

use std::ops::ControlFlow::{self, Continue};

use eventstream_core::runtime::clock::unix_now;
use eventstream_record::row_window;
use eventstream_record::time::{DAY_SECONDS, SECOND_NS};
use eventstream_storage::log::Query;

use super::Execution;
use crate::plan::signed;

/// Time that a row may take from being published to being stored.
const SLACK_NS: i64 = 60 * SECOND_NS;
/// The longest `every` plus the longest `spread`.
const DELAY_MAX_NS: i64 = 2 * DAY_SECONDS * SECOND_NS + SLACK_NS;

impl<E> Execution<'_, E> {
    pub(super) fn seen_delay_ns(&self) -> Option<i64> {
        self.plan.query.seen_rows()?.delay_ns
    }

    /// Returns the time by which the newest rows lag. The rows of a past backlog do not show that.
    pub(super) fn usual_delay_ns(&self) -> i64 {
        self.seen_delay_ns().unwrap_or(0).min(self.usual_delay_max_ns.saturating_add(SLACK_NS))
    }

    /// Returns the time after an interval in which rows may still add to it.
    pub(super) fn row_wait_ns(&self) -> i64 {
        self.row_delay_ns.map_or(0, |delay_ns| delay_ns.max(0).saturating_add(SLACK_NS))
    }

    /// Adds the rows that were stored after the times of `query`.
    pub(super) fn scan_late_rows(&mut self, query: &Query) -> Result<ControlFlow<()>, E> {
        let Some((until_ns, _)) = self.plan.until_ns.zip(self.plan.query.seen_rows()) else { return Ok(Continue(())) };
        let later =
            |wait_ns| Query { times: query.times.end..until_ns.saturating_add_signed(wait_ns), ..query.clone() };
        let has_records = self.learn_delay(&Query { text: Vec::new(), ..later(DELAY_MAX_NS) })?;
        // A directory has no configuration, so any of its summaries may have late rows.
        let backlog_ns = match (self.catalog.sources.is_empty() && self.row_delay_ns.is_some(), has_records) {
            (true, true) => 3600 * SECOND_NS,
            (true, false) => DAY_SECONDS * SECOND_NS,
            (false, _) => self.backlog_ns,
        };
        let query = later(self.row_wait_ns().saturating_add(backlog_ns));
        if query.times.is_empty() {
            return Ok(Continue(()));
        }
        let scan = self.start_scan(query, self.plan.query.matcher().only_rows());
        self.scan(scan)
    }

    /// Examines each stream's first block with matches, because a summary need not be in the configuration.
    /// Returns whether these blocks have events other than rows.
    fn learn_delay(&mut self, query: &Query) -> Result<bool, E> {
        let mut has_records = false;
        for stream in &self.catalog.streams {
            let mut search = stream.view.search(query.clone());
            while search.record_count() == 0 && matches!(search.advance(), Ok(Some(_))) {
                self.report_progress()?;
            }
            for record in search.records() {
                let delay_ns = row_window(record.event().payload()).map(|it| signed(record.time_ns) - it.start_ns);
                self.row_delay_ns = self.row_delay_ns.max(delay_ns);
                has_records |= delay_ns.is_none();
            }
        }
        Ok(has_records)
    }

    pub(super) fn warn_about_late_rows(&mut self) {
        let Some((seen, delay_ns)) = self.plan.query.seen_rows().zip(self.row_delay_ns) else { return };
        let now_ns = signed(unix_now());
        let until_ns = self.plan.until_ns.map_or(now_ns, signed).min(now_ns);
        let needs_rows = seen.delay_ns.is_some() || self.end.matched == 0;
        let is_open = seen.end_ns < until_ns && now_ns - until_ns < delay_ns;
        // The web page reports the delay instead.
        if needs_rows && is_open && self.plan.has_range() && self.plan.chart.is_none() && self.plan.links.is_none() {
            self.end.warnings.push("a summary has not yet published its rows for the end of the time range".into());
        }
        if self.has_late_row {
            let message = "some rows of a summary were stored long after other events of their interval, so intervals \
                           may appear twice or out of order; add them up, or search the summary's topic alone";
            self.end.warnings.push(message.into());
        }
    }
}
