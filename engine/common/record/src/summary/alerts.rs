//! Evaluates the conditions of a summary's alerts on the rows of a window, before `top` removes any. The engine tracks
//! for how long each key has matched.

use std::time::Duration;

use super::Summary;
use crate::error::SpecError;
use crate::filter::Filter;
use crate::rows::{AlertRows, Column, Role, Row, RowWriter, Window};
use crate::schema::{Declaration, Kind, Schema, field_names, shown};
use crate::spec::{AlertSpec, InputContext, SummarySpec};
use crate::topic::Topic;
use crate::value::{FieldId, Flag, Record, Value};

/// The fields that the engine adds to a row in an alert's events.
pub const ALERT_DECLARED: [Declaration; 6] = [
    ("alert", Kind::Text, "The alert's name."),
    ("alert_id", Kind::Text, "An id that is the same in the events for the start and the end."),
    ("alert_state", Kind::Text, "`started` or `ended`."),
    ("alert_start", Kind::Time, "When the alert started."),
    ("alert_end", Kind::Time, "When the alert ended."),
    (
        "alert_reason",
        Kind::Text,
        "Why it ended: `cleared`, `removed` from the configuration, or the engine `stopped` without a data directory.",
    ),
];
const EVENT_FIELDS: [&str; 6] = field_names(&ALERT_DECLARED);

#[derive(Debug)]
struct Alert {
    when: Filter,
    continues: Option<Filter>,
    topic: Topic,
    schema: Schema,
}

impl Alert {
    /// Returns whether a row meets `when`, if it meets either condition.
    fn judge(&self, values: &[Value<'_>]) -> Option<bool> {
        let record = AlertRecord(values, &self.schema);
        let meets_when = self.when.matches(&record);
        (meets_when || self.continues.as_ref().is_some_and(|filter| filter.matches(&record))).then_some(meets_when)
    }
}

/// The alerts of one summary.
#[derive(Debug, Default)]
pub struct Alerts {
    alerts: Vec<Alert>,
    every: Duration,
    /// The summary's columns, followed by the rates.
    pub columns: Vec<Column>,
    /// The column of each rate's total, and the factor for its unit.
    rates: Vec<(usize, f64)>,
}

impl Alerts {
    pub(super) fn compile(spec: &SummarySpec, input: InputContext<'_>, row: &[Column]) -> Result<Self, SpecError> {
        if spec.alerts.is_empty() {
            return Ok(Self::default());
        }
        let (mut columns, mut rates) = (row.to_vec(), Vec::new());
        for (index, Column { name, .. }) in row.iter().enumerate().filter(|(_, column)| column.role == Role::Total) {
            for (name, factor) in [(name.as_str(), 1.0)].into_iter().chain((name == "bytes").then_some(("bits", 8.0))) {
                columns.push(Column { name: format!("{name}_per_s"), role: Role::Statistic });
                rates.push((index, factor));
            }
        }
        for (index, Column { name, .. }) in columns.iter().enumerate() {
            if EVENT_FIELDS.contains(&name.as_str()) || columns[..index].iter().any(|other| other.name == *name) {
                let message = format!("the summary has a field `{}`, which alerts add themselves", shown(name));
                return Err(SpecError::new("alerts", message));
            }
        }
        let kind =
            |index: usize| if index >= row.len() || row[index].role == Role::Total { Kind::Number } else { Kind::Any };
        let fields = Vec::from_iter(columns.iter().enumerate().map(|(index, column)| (&*column.name, kind(index))));
        let compile = |alert: &AlertSpec| {
            let failed = |error: SpecError| SpecError::new("alerts", format!("alert {}: {error}", alert.name));
            let mut schema = Schema::new(&fields, None);
            let mut filter =
                |key, text: &str| Filter::compile(text, &mut schema).map_err(|why| failed(SpecError::new(key, why)));
            let when = filter("when", &alert.when)?;
            let continues = alert.continues.as_deref().map(|text| filter("while", text)).transpose()?;
            let topic = Topic::compile(&alert.topic, input, |name| {
                let index = spec.by.iter().position(|known| known == name);
                index.map(|index| (index, Kind::Any)).ok_or_else(|| format!("`{}` is not in `by`", shown(name)))
            });
            Ok(Alert { when, continues, topic: topic.map_err(failed)?, schema })
        };
        let alerts = spec.alerts.iter().map(compile).collect::<Result<_, _>>()?;
        Ok(Self { alerts, every: spec.every, columns, rates })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.alerts.is_empty()
    }

    /// Returns a row's values as they would be in a window of the configured length, followed by its rates. A window
    /// that includes a stall is longer. A shorter one is not extrapolated, because a burst would seem to last.
    fn with_rates<'a>(&self, row: &[Value<'a>], window: Window) -> Vec<Value<'a>> {
        let every = self.every.as_secs_f64();
        let seconds = ((window.end_ns - window.start_ns) as f64 / 1e9).max(every);
        let mut values = row.to_vec();
        for &(column, factor) in &self.rates {
            let per_s = row[column].as_f64().unwrap_or(0.0) / seconds;
            if window.is_partial && seconds > every {
                values[column] = Value::number(per_s * every);
            }
            values.push(Value::number(per_s * factor));
        }
        values
    }

    /// Returns the values for the key of `row` in a window without records.
    fn silent<'a>(&self, row: &[Value<'a>]) -> Vec<Value<'a>> {
        let value = |(index, column): (usize, &Column)| match column.role {
            Role::Key => row[index],
            _ if self.can_grow(index) => Value::Unsigned(0),
            _ => Value::Absent,
        };
        self.columns.iter().enumerate().map(value).collect()
    }

    /// Like [`Alert::judge`] for [silent](Self::silent) values, if the lack of traffic is the reason. A condition such as
    /// `status >= 500` asks for records.
    fn judge_silence(&self, alert: &Alert, silent: &[Value<'_>]) -> Option<bool> {
        alert.judge(silent).filter(|_| alert.judge(&self.flooded(silent)).is_none())
    }

    /// Returns whether a column's value follows the amount of traffic.
    fn can_grow(&self, index: usize) -> bool {
        let Column { name, role } = &self.columns[index];
        let is_rate = index >= self.columns.len() - self.rates.len();
        is_rate || *role == Role::Total || *role == Role::Statistic && name.starts_with("distinct_")
    }

    /// Returns the values with more traffic than any limit.
    fn flooded<'a>(&self, values: &[Value<'a>]) -> Vec<Value<'a>> {
        let value =
            |(index, value): (usize, &Value<'a>)| if self.can_grow(index) { Value::Float(f64::MAX) } else { *value };
        values.iter().enumerate().map(value).collect()
    }
}

/// A row with its rank, and whether it can start an alert.
type RankedRow = (f64, Row, bool);

/// Collects the rows of one window that meet the conditions.
pub(super) struct AlertMatcher<'a> {
    alerts: &'a Alerts,
    window: Window,
    /// Whether rows may lack records.
    is_incomplete: bool,
    /// The values of the largest key that a full table may have left out.
    left_out: Option<Vec<Value<'static>>>,
    /// One entry for each alert.
    found: Vec<AlertMatches<'a>>,
}

struct AlertMatches<'a> {
    writer: RowWriter<'a>,
    rows: Vec<RankedRow>,
    /// Renders the next window.
    silent_writer: RowWriter<'a>,
    silent_rows: Vec<(Row, bool)>,
}

impl<'a> AlertMatcher<'a> {
    /// `left_out` is the row of the largest key that the table may have left out, if it was full.
    pub(super) fn new(summary: &'a Summary, window: Window, left_out: Option<Vec<Value<'static>>>) -> Self {
        let alerts = &summary.alerts;
        let left_out = left_out.map(|row| alerts.with_rates(&row, window));
        let found = alerts.alerts.iter().map(|alert| {
            let mut writer = RowWriter::new(&alert.topic, &alerts.columns, window);
            writer.may_count_twice = summary.has_several_routers();
            let silent_writer = RowWriter::new(&alert.topic, &alerts.columns, Window::at(window.end_ns, alerts.every));
            AlertMatches { writer, rows: Vec::new(), silent_writer, silent_rows: Vec::new() }
        });
        Self {
            alerts,
            window,
            is_incomplete: window.is_partial || left_out.is_some(),
            left_out,
            found: found.collect(),
        }
    }

    pub(super) fn add(&mut self, row: &[Value<'_>], rank: f64) {
        let values = self.alerts.with_rates(row, self.window);
        let silent = self.alerts.silent(row);
        for (alert, found) in self.alerts.alerts.iter().zip(&mut self.found) {
            if let Some(meets_when) = alert.judge(&values) {
                // Missing records must not start an alert on too little traffic.
                let is_certain = || !self.is_incomplete || alert.judge(&self.alerts.flooded(&values)) == Some(true);
                let row = found.writer.row(&values, &AlertRecord(&values, &alert.schema), false);
                found.rows.push((rank, row, meets_when && is_certain()));
            }
            if let Some(meets_when) = self.alerts.judge_silence(alert, &silent) {
                let row = found.silent_writer.row(&silent, &AlertRecord(&silent, &alert.schema), false);
                found.silent_rows.push((row, meets_when));
            }
        }
    }

    /// Adds the row of a summary that has no `by`, and no records.
    pub(super) fn add_silence(&mut self) {
        let silent = self.alerts.silent(&[]);
        for (alert, found) in self.alerts.alerts.iter().zip(&mut self.found) {
            if let Some(meets_when) = self.alerts.judge_silence(alert, &silent) {
                let row = found.writer.row(&silent, &AlertRecord(&silent, &alert.schema), false);
                found.rows.push((0.0, row, meets_when && !self.is_incomplete));
            }
        }
    }

    pub(super) fn finish(self, error_bound: f64) -> Vec<AlertRows> {
        let error_bound = self.left_out.is_some().then_some(error_bound);
        let rows = |(alert, AlertMatches { mut rows, silent_rows, .. }): (&Alert, AlertMatches<'_>)| {
            rows.sort_by(|one, other| other.0.total_cmp(&one.0));
            let rows = rows.into_iter().map(|(_, row, starts)| (row, starts)).collect();
            let may_lack_keys = self.left_out.as_ref().is_some_and(|values| alert.judge(values).is_some());
            AlertRows {
                rows,
                silent_rows,
                late_interval_ns: None,
                may_lack_keys,
                error_bound,
                warnings: alert.schema.take_warnings(),
            }
        };
        self.alerts.alerts.iter().zip(self.found).map(rows).collect()
    }
}

struct AlertRecord<'a>(&'a [Value<'a>], &'a Schema);

impl Record for AlertRecord<'_> {
    fn get(&self, field: FieldId) -> Value<'_> {
        self.0[field]
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        // Only a JSON input's own filter can mistake an address for the sender's.
        self.1.warnings.set(field, if matches!(flag, Flag::ComparedSender) { Flag::ComparedField } else { flag });
    }
}
