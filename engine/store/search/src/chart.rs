//! Turns an aggregate into a chart for the web page: the top keys of the whole range, with their amounts per interval.

use eventstream_client::{Search, SearchError};
use eventstream_record::{Chart, Column, Role, Timeline, Window};
use serde_json::{Map, Value, json};

use super::plan::{Output, Plan, invalid, signed};

const INTERVALS_MAX: u128 = 2000;
const TOP_MAX: u64 = 100;

impl Plan {
    pub(super) fn new_timeline(&self, search: &Search) -> Result<Timeline, SearchError> {
        let incomplete = || invalid("chart", "needs `since`, `until` and `every`, and at most one `sum`");
        let (Some(since_ns), Some(until_ns), Output::Rows { every: Some(every), .. }, ..=1) =
            (self.since_ns, self.until_ns, self.output, search.sum.len())
        else {
            return Err(incomplete());
        };
        if u128::from(until_ns - since_ns) > INTERVALS_MAX * every.as_nanos() || signed(until_ns) > i64::MAX / 2 {
            return Err(invalid("chart", format!("has at most {INTERVALS_MAX} intervals, before the year 2116")));
        }
        let top = search.top.unwrap_or(1);
        if top > TOP_MAX {
            return Err(invalid("top", format!("must be at most {TOP_MAX} in a chart")));
        }
        let range = signed(since_ns)..signed(until_ns);
        self.query.timeline(range, every, top as usize, self.limits.memory_bytes).ok_or_else(incomplete)
    }
}

/// `delay_ns` is the time that the rows of summaries took to be stored.
pub(super) fn to_json(chart: &Chart, columns: &[Column], delay_ns: i64) -> Value {
    let rows = chart.keys.rows(Window { start_ns: 0, end_ns: 0, is_partial: false });
    let series = rows.zip(&chart.series).map(|(row, amounts)| {
        let mut row: Map<String, Value> = serde_json::from_slice(&row.payload).unwrap_or_default();
        let keys = columns.iter().filter(|column| column.role == Role::Key);
        json!({"key": Vec::from_iter(keys.map(|column| row.remove(&column.name))), "amounts": amounts})
    });
    json!({"chart": {
        "first_ms": chart.first_ns / 1_000_000,
        "series": Vec::from_iter(series),
        "delay_ms": chart.delay_ns.max(delay_ns) / 1_000_000,
        "totals": chart.totals,
        "has_other": chart.has_other,
    }})
}
