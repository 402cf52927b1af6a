//! Merges the summary rows of one window that have the same Graphite path, because the last one would replace the rest.
//!
//! These are the rows before and after a reload or restart, and those whose keys give the same path, such as the row
//! `other` and a row without a key.

use std::collections::BTreeMap;

use foldhash::HashMap;

use super::record::{Record, SECOND_NS};
use crate::positions::LogPosition;

/// Time for which a window that closed early waits for its remaining rows, which `spread` delays.
const CUT_LIFETIME_NS: i64 = 3600 * SECOND_NS;

/// The windows by their ends.
#[derive(Default)]
pub struct Windows(BTreeMap<i64, Window>);

#[derive(Default)]
pub struct Window {
    is_cut: bool,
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
        if due_ns.is_none() && !self.0.contains_key(&end_ns) {
            self.0.retain(|known_ns, window| window.is_cut && end_ns.saturating_sub(*known_ns) <= CUT_LIFETIME_NS);
        }
        let window = self.0.entry(end_ns).or_default();
        window.is_cut |= due_ns.is_some();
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
