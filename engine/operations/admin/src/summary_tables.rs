//! Turns the last window and the history of each summary into a table and a chart, for `top` and the web page.
//!
//! These are event data. The text in them comes from senders, so escape it wherever it is shown.

use std::collections::BTreeMap;
use std::sync::Arc;

use eventstream_collect::decoding::LastWindow;
use eventstream_collect::decoding::history::{History, Point, key_id, key_text, rank_column};
use eventstream_record::{Cell, Role, Row};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Maximum number of rows in a table, besides `other`.
const ROWS_MAX: usize = 100;
/// Maximum number of lines in a chart.
const LINES_MAX: usize = 6;

/// The last window of a summary, or the last flush of a statsd input.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SummaryTable {
    /// Name of the input.
    pub input: String,
    /// Index among the input's summaries.
    pub index: usize,
    /// The topic as configured.
    pub topic: String,
    /// Start of the window, in milliseconds since the Unix epoch.
    pub start_ms: i64,
    /// End of the window, in milliseconds since the Unix epoch.
    pub end_ms: i64,
    /// Names of the columns. The keys come first.
    pub columns: Vec<String>,
    /// Number of key columns.
    pub key_count: usize,
    /// Index of the column that ranks the rows, and that the chart shows. `None` for statsd series.
    pub rank_column: Option<usize>,
    pub rows: Vec<SummaryRow>,
    /// Number of the window's rows that did not fit in the table.
    pub omitted_count: usize,
    /// End of each window in the chart, in milliseconds since the Unix epoch.
    pub times_ms: Vec<i64>,
    /// The chart's lines, for the keys with the most traffic over all of `times_ms`.
    pub lines: Vec<SummaryLine>,
}

/// A row of a [`SummaryTable`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SummaryRow {
    /// Identifies the key while the engine runs.
    pub id: String,
    /// Strings for keys and times, and numbers for the other columns. Absent values are null.
    pub cells: Vec<Value>,
    /// Whether the row holds everything that has no row of its own.
    pub is_other: bool,
}

/// The history of one key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SummaryLine {
    /// The same as the `id` of the key's row.
    pub id: String,
    /// The start of the key, as text.
    pub label: String,
    /// The value per second in each window. `None` if it is unknown, because the key was not among the top rows.
    pub per_s: Vec<Option<f64>>,
}

/// Returns the tables, with only the rows for whose topics `may_read` returns true.
pub(super) fn tables(windows: &[Arc<LastWindow>], may_read: impl Fn(&str) -> bool) -> Vec<SummaryTable> {
    let mut tables: Vec<_> = windows.iter().filter_map(|window| table(window, &may_read)).collect();
    tables.sort_by_key(|table| (table.rank_column.is_none(), table.input.clone(), table.index));
    tables
}

fn table(window: &LastWindow, may_read: &impl Fn(&str) -> bool) -> Option<SummaryTable> {
    let LastWindow { aggregation, rows, history, .. } = window;
    let mut readable_count = 0;
    let is_shown = |row: &Row| {
        readable_count += 1;
        readable_count <= ROWS_MAX || row.is_other
    };
    let shown = Vec::from_iter(rows.iter().filter(|row| may_read(&row.topic)).filter(is_shown));
    let lines = lines(history, may_read);
    if shown.is_empty() && lines.is_empty() && !may_read(&aggregation.topic) {
        return None;
    }
    // Each type of statsd series uses only some of the columns.
    let is_used = |column: &usize| {
        !aggregation.is_statsd() || shown.is_empty() || shown.iter().any(|row| row.cells[*column] != Cell::Absent)
    };
    let columns: Vec<usize> = (0..aggregation.columns.len()).filter(is_used).collect();
    let is_key = |column: usize| aggregation.columns[column].role == Role::Key;
    let row = |row: &Row| {
        let cell = |&column: &usize| match &row.cells[column] {
            Cell::Unsigned(number) if !is_key(column) => json!(number),
            Cell::Float(number) if !is_key(column) => json!(number),
            key => json!(key_text(key)),
        };
        let id = if row.is_other { String::new() } else { key_id(aggregation, row).to_string() };
        SummaryRow { id, cells: columns.iter().map(cell).collect(), is_other: row.is_other }
    };
    // The topics of omitted rows are unknown, so report their number only if the user may read all other rows.
    let unkept_count = if readable_count == rows.count() { rows.omitted_count } else { 0 };
    Some(SummaryTable {
        input: window.input.clone(),
        index: window.index,
        topic: aggregation.topic.clone(),
        start_ms: window.window.start_ns / 1_000_000,
        end_ms: window.window.end_ns / 1_000_000,
        columns: columns.iter().map(|column| aggregation.columns[*column].name.clone()).collect(),
        key_count: columns.iter().filter(|column| is_key(**column)).count(),
        rank_column: rank_column(aggregation),
        rows: shown.iter().map(row).collect(),
        omitted_count: readable_count - shown.len() + unkept_count,
        times_ms: history.0.iter().map(|point| point.end_ns / 1_000_000).collect(),
        lines,
    })
}

fn lines(History(points): &History, may_read: &impl Fn(&str) -> bool) -> Vec<SummaryLine> {
    let mut totals: BTreeMap<u64, (&str, f64)> = BTreeMap::new();
    for row in points.iter().flat_map(|point| &point.rows).filter(|row| may_read(&row.topic)) {
        totals.entry(row.id).or_insert((&row.label, 0.0)).1 += row.per_s;
    }
    let mut totals = Vec::from_iter(totals);
    totals.sort_by(|(_, (_, one)), (_, (_, other))| other.total_cmp(one));
    let line = |(id, (label, _)): (u64, (&str, f64))| {
        let value = |point: &Arc<Point>| {
            let found = point.rows.iter().find(|row| row.id == id);
            found.map(|row| row.per_s).or(point.is_complete.then_some(0.0))
        };
        SummaryLine { id: id.to_string(), label: label.to_owned(), per_s: points.iter().map(value).collect() }
    };
    totals.into_iter().take(LINES_MAX).map(line).collect()
}
