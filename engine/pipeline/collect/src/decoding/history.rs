//! Keeps the top rows of a summary's recent windows, for the chart on the web page.
//!
//! The `summaries` thread appends to the history. Its size is bounded by the constants below, whatever senders send.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use eventstream_decode::Aggregation;
use eventstream_record::{Cell, Report, Role, Row};

const POINTS_MAX: usize = 300;
/// Points older than [`AGE_MAX_NS`] are kept up to this number, so that long windows have a chart too.
const POINTS_MIN: usize = 30;
const AGE_MAX_NS: i64 = 900 * SECOND_NS;
/// Number of rows per point.
const ROWS_MAX: usize = 12;
const LABEL_CHARS_MAX: usize = 60;
const SECOND_NS: i64 = 1_000_000_000;

/// Recent windows, oldest first. Of windows shorter than a second, it has one per second.
#[derive(Clone, Default)]
pub struct History(pub VecDeque<Arc<Point>>);

/// The top rows of one window.
pub struct Point {
    pub end_ns: i64,
    pub rows: Vec<PointRow>,
    /// Whether the window had no further rows, so that a missing key had no records.
    pub is_complete: bool,
}

pub struct PointRow {
    /// See [`key_id`].
    pub id: u64,
    pub topic: String,
    /// The start of the key, as text.
    pub label: String,
    /// The value in the [`rank_column`], per second.
    pub per_s: f64,
}

impl History {
    pub(super) fn push(&mut self, aggregation: &Aggregation, report: &Report) {
        let (end_ns, length_ns) = (report.window.end_ns, report.window.end_ns - report.window.start_ns);
        let Some(rank) = rank_column(aggregation).filter(|_| length_ns > 0) else { return };
        // The wall clock can step back.
        self.0.retain(|point| point.end_ns < end_ns);
        if self.0.back().is_some_and(|last| last.end_ns / SECOND_NS == end_ns / SECOND_NS) {
            return;
        }
        let point_row = |row: &Row| {
            let texts: Vec<String> = keys(aggregation, row).map(|cell| key_text(cell).unwrap_or("-".into())).collect();
            PointRow {
                id: key_id(aggregation, row),
                topic: row.topic.clone(),
                label: texts.join(", ").chars().take(LABEL_CHARS_MAX).collect(),
                per_s: number(&row.cells[rank]).unwrap_or(0.0) * SECOND_NS as f64 / length_ns as f64,
            }
        };
        let rows: Vec<_> = report.rows.iter().filter(|row| !row.is_other).take(ROWS_MAX).map(point_row).collect();
        self.0.push_back(Arc::new(Point { end_ns, is_complete: rows.len() == report.rows.len(), rows }));
        while self.0.len() > POINTS_MAX || (self.0.len() > POINTS_MIN && end_ns - self.0[0].end_ns > AGE_MAX_NS) {
            self.0.pop_front();
        }
    }
}

/// Returns the column that ranks a summary's rows: its first sum, or else `count`. statsd series have none.
pub fn rank_column(aggregation: &Aggregation) -> Option<usize> {
    let totals = aggregation.columns.iter().enumerate().filter(|(_, column)| column.role == Role::Total);
    totals.take(2).last().map(|(index, _)| index).filter(|_| !aggregation.is_statsd())
}

/// Returns a number that identifies the row's key in every window.
pub fn key_id(aggregation: &Aggregation, row: &Row) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(format!("{:?}", Vec::from_iter(keys(aggregation, row))))
}

pub fn key_text(cell: &Cell) -> Option<String> {
    match cell {
        Cell::Absent => None,
        Cell::Unsigned(number) => Some(number.to_string()),
        Cell::Float(number) => Some(number.to_string()),
        Cell::Text(text) => Some(text.clone()),
    }
}

fn keys<'a>(aggregation: &'a Aggregation, row: &'a Row) -> impl Iterator<Item = &'a Cell> {
    aggregation.columns.iter().zip(&row.cells).filter(|(column, _)| column.role == Role::Key).map(|(_, cell)| cell)
}

fn number(cell: &Cell) -> Option<f64> {
    match cell {
        Cell::Unsigned(number) => Some(*number as f64),
        Cell::Float(number) => Some(*number),
        Cell::Absent | Cell::Text(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use eventstream_config::Config;
    use eventstream_decode::Plan;
    use eventstream_record::Window;

    use super::*;

    /// Returns the history after `count` windows of 100 rows, each with a long key and 50 bytes.
    fn history(every: Duration, count: i64) -> History {
        let yaml =
            "inputs: [{udp_port: 1, decode: json, topic: t, summaries: [{topic: s, every: 1s, by: [a], sum: [b]}]}]";
        let config = Config::parse(yaml, "test").unwrap();
        let plan = Plan::new(config.inputs[0].decoder_spec(&config.limits).unwrap()).unwrap();
        let row = |key| {
            let cells = vec![Cell::Text(format!("{key:0>255}")), Cell::Unsigned(1), Cell::Unsigned(50)];
            Row { topic: "s".into(), payload: Vec::new(), cells, is_other: false }
        };
        let (mut history, rows) = (History::default(), Vec::from_iter((0..100).map(row)));
        for number in 0..count {
            let window = Window::at(number * every.as_nanos() as i64, every);
            history.push(
                &plan.aggregations()[0],
                &Report { window, rows: rows.clone(), alerts: Vec::new(), is_late: false },
            );
        }
        history
    }

    #[test]
    fn the_history_is_bounded_and_covers_minutes_for_any_window_length() {
        for (every_ms, count, points, seconds) in
            [(250, 1_400, 300, 299), (10_000, 200, 91, 900), (600_000, 40, 30, 17_400)]
        {
            let History(history) = history(Duration::from_millis(every_ms), count);
            let (first, last) = (&history[0], &history[history.len() - 1]);
            assert_eq!((history.len(), (last.end_ns - first.end_ns) / SECOND_NS), (points, seconds));
            assert_eq!((last.rows.len(), last.rows[0].label.len(), last.is_complete), (ROWS_MAX, 60, false));
            assert_eq!(last.rows[0].per_s, 50_000.0 / every_ms as f64);
            assert!(last.rows[0].id == first.rows[0].id && last.rows[0].id != last.rows[1].id);
        }
    }
}
