//! Merges the summary rows of one window that have the same Graphite path, because the last one would replace the rest.
//!
//! These are the rows before and after a reload or restart, and those whose keys give the same path, such as the row
//! `other` and a row without a key.

use std::collections::BTreeMap;

use eventstream_throttle::Throttle;
use foldhash::HashMap;

use super::record::{Record, SECOND_NS};
use crate::positions::LogPosition;

/// Time for which a window that closed early waits for its remaining rows, which `spread` delays.
const CUT_LIFETIME_NS: i64 = 3600 * SECOND_NS;

pub struct Windows {
    by_end: BTreeMap<i64, Window>,
    /// The rows from before this time may have gone to an earlier process.
    created_ns: i64,
    /// Number of rows that continue a window whose first part is unknown, until the reader takes it.
    pub incomplete_count: u64,
    incomplete_log: Throttle<60>,
}

impl Default for Windows {
    fn default() -> Self {
        let (created_ns, (by_end, incomplete_log)) =
            (jiff::Timestamp::now().as_nanosecond() as i64, Default::default());
        Self { by_end, created_ns, incomplete_count: 0, incomplete_log }
    }
}

#[derive(Default)]
pub struct Window {
    is_cut: bool,
    lacks_first_part: bool,
    /// The value of each series, and the last row that it includes.
    points: HashMap<String, (f64, LogPosition)>,
}

impl Windows {
    /// Returns the window of a summary's row, or `None` for any other record.
    pub fn of(&mut self, record: &Record<'_>) -> Option<&mut Window> {
        let (due_ns, end_ns) = (record.time_ns("window_end"), record.time_ns("end")?);
        record.time_ns("start").and(record.number("count"))?;
        if record.statsd().is_some() || record.text("alert_id").is_some() {
            return None;
        }
        let end_ns = due_ns.unwrap_or(end_ns);
        if due_ns.is_none() && !self.by_end.contains_key(&end_ns) {
            self.by_end.retain(|known_ns, window| window.is_cut && end_ns.saturating_sub(*known_ns) <= CUT_LIFETIME_NS);
        }
        let window = self.by_end.entry(end_ns).or_default();
        let is_continued = !window.is_cut && record.time_ns("window_start").is_some();
        window.lacks_first_part |= is_continued && record.time_ns("start") < Some(self.created_ns);
        window.is_cut |= due_ns.is_some();
        self.incomplete_count += u64::from(window.lacks_first_part);
        if window.lacks_first_part && self.incomplete_log.allows() {
            tracing::warn!(
                end = record.text("end"),
                "a reload or restart of the engine has cut a summary's window, and this gateway has not seen the \
                 first part; Graphite's points for that window may be too low"
            );
        }
        Some(window)
    }
}

impl Window {
    /// Adds a row's value to a series, unless the row is repeated. Returns the result if it differs from that value.
    pub fn merge(&mut self, series: &str, field: &str, value: f64, position: LogPosition) -> Option<f64> {
        let (merged, last) = self.points.entry(series.to_owned()).or_insert((value, position));
        if *last < position {
            *last = position;
            *merged = match field.split_once('_') {
                Some(("min", _)) => merged.min(value),
                Some(("max" | "distinct", _)) => merged.max(value),
                _ if field == "error_bound" => merged.max(value),
                _ => (*merged + value).clamp(f64::MIN, f64::MAX),
            };
        }
        (*merged != value).then_some(*merged)
    }
}
