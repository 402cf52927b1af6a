//! Merges the rows into which the engine has split a summary's window, because Graphite would keep only the last one.
//!
//! These are the rows before and after a reload or restart, and a row without a key and the row `other`, which have the
//! same path.
//!
//! **Invariant**: only a row that the engine has marked with `whole_start` or `other` is added to an earlier one.

use std::collections::BTreeMap;

use eventstream_text::throttle::Throttle;
use foldhash::HashMap;

use super::record::Record;
use crate::config::Shape;
use crate::item::Item;
use crate::positions::LogPosition;

const LOG_TARGET: &str = "eventstream_gateway::target::metrics::windows";

/// Time for which a window that closed early waits for its remaining rows, which `spread` delays.
const CUT_LIFETIME_S: i64 = 3600;

pub struct Windows {
    /// The windows by the time of their points, and their topic.
    known: BTreeMap<i64, HashMap<String, Window>>,
    /// The original name of each field that the bridge's shape renames, or `None` for one that it adds.
    origins: HashMap<String, Option<String>>,
    /// The rows from before this time may have gone to an earlier process.
    created_ns: i64,
    /// Number of rows that continue a window whose first part is unknown, until the reader takes it.
    pub incomplete_count: u64,
    incomplete_log: Throttle<60>,
}

#[derive(Default)]
struct Window {
    is_cut: bool,
    lacks_first_part: bool,
    /// The value of each series, and the last row that it includes.
    points: HashMap<String, (f64, LogPosition)>,
}

/// A row that may share its points with others.
pub struct Part<'a> {
    window: &'a mut Window,
    origins: &'a HashMap<String, Option<String>>,
    position: LogPosition,
    follows: bool,
    precedes: bool,
}

impl Windows {
    pub fn new(shape: &Shape) -> Self {
        let renamed = shape.rename.iter().map(|(from, to)| (to.clone(), Some(from.clone())));
        Self {
            known: BTreeMap::new(),
            origins: renamed.chain(shape.add.iter().map(|(name, _)| (name.clone(), None))).collect(),
            created_ns: jiff::Timestamp::now().as_nanosecond() as i64,
            incomplete_count: 0,
            incomplete_log: Throttle::default(),
        }
    }

    /// Returns `None` if a record, whose points have the Unix time `time_s`, stands alone.
    pub fn part(&mut self, item: &Item, record: &Record<'_>, time_s: i64, lacks_key: bool) -> Option<Part<'_>> {
        let [is_cut, is_continued] = ["whole_end", "whole_start"].map(|name| record.time_ns(name).is_some());
        let is_other = record.text("other") == Some("true");
        let (follows, precedes) = (is_continued || is_other, is_cut || (lacks_key && !is_other));
        if !follows && !precedes {
            return None;
        }
        if !is_cut && !self.known.contains_key(&time_s) {
            self.known.retain(|known_s, topics| {
                time_s.saturating_sub(*known_s) <= CUT_LIFETIME_S && topics.values().any(|window| window.is_cut)
            });
        }
        let window = self.known.entry(time_s).or_default().entry(item.event.topic.clone()).or_default();
        window.lacks_first_part |= is_continued && !window.is_cut && record.time_ns("start") < Some(self.created_ns);
        window.is_cut |= is_cut;
        self.incomplete_count += u64::from(window.lacks_first_part);
        if window.lacks_first_part && self.incomplete_log.allows() {
            tracing::warn!(
                target: LOG_TARGET,
                topic = item.event.topic,
                start = record.text("whole_start"),
                "a reload or restart of the engine has cut a summary's window, and this gateway has not seen the \
                 first part; Graphite's points for that window may be too low"
            );
        }
        Some(Part { window, origins: &self.origins, position: item.position(), follows, precedes })
    }
}

impl Part<'_> {
    /// Returns the value of a series together with the earlier rows, if that differs from the row's own `value`.
    pub fn merge(&mut self, series: &str, field: &str, value: f64) -> Option<f64> {
        let field = self.origins.get(field).map_or(Some(field), Option::as_deref)?;
        let merged = match self.window.points.get(series).filter(|_| self.follows) {
            None => value,
            // The row has been delivered again.
            Some(&(merged, last)) if last >= self.position => return Some(merged),
            Some(&(earlier, _)) => match field.split_once('_') {
                Some(("min", _)) => earlier.min(value),
                Some(("max" | "distinct", _)) => earlier.max(value),
                _ if field == "error_bound" => earlier.max(value),
                _ => (earlier + value).clamp(f64::MIN, f64::MAX),
            },
        };
        if self.precedes {
            self.window.points.insert(series.to_owned(), (merged, self.position));
        }
        (merged != value).then_some(merged)
    }
}
