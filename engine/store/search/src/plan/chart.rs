//! Turns an aggregate into a chart for the web page: the top keys of the whole range, with their amounts per interval.
//!
//! A first pass over the events ranks the keys, as if there were no intervals. A second one adds up only those keys.

use std::collections::BTreeMap;
use std::ops::Range;

use eventstream_client::{Search, SearchError};
use eventstream_record::{PayloadQuery, Ranking, Role, Window};
use serde_json::{Map, Value, json};

use super::{Output, Plan, invalid, signed};

/// A year in intervals of 5 minutes.
const INTERVALS_MAX: u64 = 110_000;
/// Maximum number of intervals times `top`.
const AMOUNTS_MAX: u64 = 1_100_000;
const TOP_MAX: u64 = 100;

pub(crate) struct Chart {
    first: Window,
    /// The result of the first pass, which is not needed without `by`.
    pub keys: Option<Ranking>,
    pub has_keys: bool,
    /// The offsets that the first pass has added up.
    pub sources: BTreeMap<usize, Range<u64>>,
    /// The amounts of each key, and of all together, in each interval.
    series: Vec<Vec<f64>>,
    totals: Vec<f64>,
    /// With `spread`, the longest time from the start of a flow until it was stored.
    pub delay_ns: i64,
}

impl Plan {
    pub(crate) fn new_chart(&self, search: &Search) -> Result<Chart, SearchError> {
        let incomplete = || invalid("chart", "needs `since`, `until` and `every`, and at most one `sum`");
        let (Some(since_ns), Some(until_ns), Output::Rows { every: Some(every), .. }, ..=1) =
            (self.since_ns, self.until_ns, self.output, search.sum.len())
        else {
            return Err(incomplete());
        };
        let top = search.top.unwrap_or(1);
        if top > TOP_MAX {
            return Err(invalid("top", format!("must be at most {TOP_MAX} in a chart")));
        }
        let intervals_max = INTERVALS_MAX.min(AMOUNTS_MAX / top);
        if u128::from(until_ns - since_ns) > u128::from(intervals_max) * every.as_nanos()
            || signed(until_ns) > i64::MAX / 2
        {
            return Err(invalid("chart", format!("has at most {intervals_max} intervals, before the year 2116")));
        }
        let first = Window::at(signed(since_ns), every);
        let totals = vec![0.0; signed(until_ns).abs_diff(first.start_ns).div_ceil(every.as_nanos() as u64) as usize];
        Ok(Chart {
            first,
            keys: None,
            sources: BTreeMap::new(),
            has_keys: !search.by.is_empty(),
            series: Vec::new(),
            totals,
            delay_ns: 0,
        })
    }
}

impl Chart {
    /// Adds the rows of an interval, or of the whole range in the first pass.
    pub(crate) fn add(&mut self, window: Window, ranking: Ranking) {
        if window.start_ns >= self.first.start_ns {
            let index = ((window.start_ns - self.first.start_ns) / (self.first.end_ns - self.first.start_ns)) as usize;
            let amounts = ranking.amounts_of(self.keys.as_ref().unwrap_or(&ranking));
            self.series.resize_with(amounts.len(), || vec![0.0; self.totals.len()]);
            self.series.iter_mut().zip(amounts).for_each(|(series, amount)| series[index] += amount);
            self.totals[index] += ranking.total();
        }
        self.keys.get_or_insert(ranking);
    }
}

/// `delay_ns` is the time that the rows of summaries took to be stored.
pub(crate) fn to_json(chart: &Chart, query: &PayloadQuery, delay_ns: i64) -> Value {
    let rows = chart.keys.iter().flat_map(|keys| keys.rows(chart.first));
    let has_other = chart.keys.as_ref().is_some_and(|keys| keys.row_count() > chart.series.len());
    let series = rows.zip(&chart.series).map(|(row, amounts)| {
        let mut row: Map<String, Value> = serde_json::from_slice(&row.payload).unwrap_or_default();
        let keys = query.columns().iter().filter(|column| column.role == Role::Key);
        json!({"key": Vec::from_iter(keys.map(|column| row.remove(&column.name))), "amounts": amounts})
    });
    json!({"chart": {
        "first_ms": chart.first.start_ns / 1_000_000,
        "series": Vec::from_iter(series),
        "delay_ms": chart.delay_ns.max(delay_ns) / 1_000_000,
        "totals": chart.totals,
        "has_other": has_other,
        "counted": query.counted(),
    }})
}
