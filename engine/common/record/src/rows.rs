//! The rows that summaries and statsd series produce, as events and as cells.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::canonical::with_utf8;
use crate::scalars::HourCache;
use crate::topic::Topic;
use crate::value::{Record, Value};
use crate::writer::{SLACK_BYTES, Writer, key};

/// The time that a report covers, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The start, inclusive.
    pub start_ns: i64,
    /// The end, exclusive.
    pub end_ns: i64,
    /// Whether the window lacks some traffic, because of a start, reload, shutdown or overload, or includes a stall.
    pub is_partial: bool,
}

impl Window {
    /// Returns the clock-aligned window of length `every` that contains `now_ns`.
    pub fn at(now_ns: i64, every: Duration) -> Self {
        let every_ns = i64::try_from(every.as_nanos()).unwrap_or(i64::MAX).max(1);
        let start_ns = now_ns - now_ns.rem_euclid(every_ns);
        Self { start_ns, end_ns: start_ns.saturating_add(every_ns), is_partial: false }
    }
}

/// The result of one window.
#[derive(Clone, Debug)]
pub struct Report {
    /// The time that it covers.
    pub window: Window,
    /// A summary's rows by descending rank with `other` last, or the statsd series by name.
    pub rows: Vec<Row>,
    /// For each of a summary's alerts, the rows that meet its conditions.
    pub alerts: Vec<AlertRows>,
    /// Whether the window has closed earlier, so that the rows have only the flows that have arrived since.
    pub is_late: bool,
}

impl Report {
    /// Returns whether the rows are marked as `incomplete`, because one of their flows is.
    pub fn is_incomplete(&self) -> bool {
        self.rows.first().is_some_and(|row| memchr::memmem::find(&row.payload, b",\"incomplete\":true").is_some())
    }
}

/// The rows of one window that meet a condition of one alert.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AlertRows {
    /// The rows by descending rank, with the alert's topic and columns. Each has whether
    /// it meets `when`.
    pub rows: Vec<(Row, bool)>,
    /// For each key whose silence would meet a condition, its row in a next window without records.
    pub silent_rows: Vec<(Row, bool)>,
    /// Whether the summary's table was so full that a key without a row may have met a condition.
    pub may_lack_keys: bool,
    /// The most that any key lacks of the value that ranks it, if the table was full.
    pub error_bound: Option<f64>,
    /// For a window that has closed earlier, the longest time that is expected between two late reports of a flow.
    pub late_interval_ns: Option<i64>,
    /// New warnings about values that the conditions cannot use.
    pub warnings: Vec<String>,
}

/// One row, as an event and as cells.
#[derive(Clone, Debug)]
pub struct Row {
    /// The event's topic.
    pub topic: String,
    /// The event's JSON payload.
    pub payload: Vec<u8>,
    /// One cell for each of the aggregation's columns.
    pub cells: Vec<Cell>,
    /// Whether this row holds everything that has no row of its own.
    pub is_other: bool,
}

/// A column of a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The key in the JSON payload.
    pub name: String,
    /// The meaning of its values.
    pub role: Role,
}

/// The meaning of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Identifies the row, like a Prometheus label.
    Key,
    /// A count or sum, which can be added across rows and windows.
    Total,
    /// Any other measurement.
    Statistic,
}

/// A value in a row. Text comes from senders, so escape it wherever it is shown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Cell {
    /// No value.
    Absent,
    /// A whole number that is not negative.
    Unsigned(u64),
    /// Any other number.
    Float(f64),
    /// Text, an address, a time or a boolean.
    Text(String),
}

/// Renders the rows of one window.
pub struct RowWriter<'a> {
    topic: &'a Topic,
    window: Window,
    keys: Vec<Vec<u8>>,
    /// Number of leading columns that identify a row, and so must not be rounded.
    key_count: usize,
    buffer: Vec<u8>,
    cache: HourCache,
    /// The most that a row's first sum or count may lack, because a table was full.
    pub(crate) error_bound: Value<'static>,
    pub(crate) may_count_twice: bool,
    /// Whether the window has a flow that is marked as `incomplete`.
    pub(crate) is_incomplete: bool,
}

impl<'a> RowWriter<'a> {
    pub fn new(topic: &'a Topic, columns: &[Column], window: Window) -> Self {
        let mut writer = Self {
            topic,
            window,
            keys: Vec::new(),
            key_count: columns.iter().take_while(|column| column.role == Role::Key).count(),
            buffer: vec![0; 4096],
            cache: HourCache::default(),
            error_bound: Value::Absent,
            may_count_twice: false,
            is_incomplete: false,
        };
        let key = |column: &Column| {
            writer.write(|out, cache| {
                out.member(b",", Value::Text(column.name.as_bytes()), cache);
                out.raw(b":");
            })
        };
        writer.keys = columns.iter().map(key).collect();
        writer
    }

    fn write(&mut self, write: impl Fn(&mut Writer<'_>, &mut HourCache)) -> Vec<u8> {
        loop {
            let mut out = Writer::new(&mut self.buffer);
            write(&mut out, &mut self.cache);
            match out.finish() {
                Some(length) => return self.buffer[..length].to_vec(),
                None => self.buffer.resize(2 * self.buffer.len() + SLACK_BYTES, 0),
            }
        }
    }

    /// Renders a row from one value per column. `record` supplies the fields of the topic.
    pub fn row(&mut self, values: &[Value<'_>], record: &impl Record, is_other: bool) -> Row {
        let (keys, window, error_bound) = (std::mem::take(&mut self.keys), self.window, self.error_bound);
        let flags = [
            (key!("other"), is_other),
            (key!("partial"), window.is_partial || self.is_incomplete),
            (key!("incomplete"), self.is_incomplete),
            (key!("may_count_twice"), self.may_count_twice),
        ];
        let payload = self.write(|out, cache| {
            out.member(b"{\"start\":", Value::Time(window.start_ns), cache);
            out.member(key!("end"), Value::Time(window.end_ns), cache);
            keys.iter().zip(values).for_each(|(key, value)| out.member(key, *value, cache));
            out.member(key!("error_bound"), error_bound, cache);
            for (key, is_set) in flags {
                out.member(key, if is_set { Value::Bool(true) } else { Value::Absent }, cache);
            }
            out.raw(b"}");
        });
        self.keys = keys;
        let topic = loop {
            match self.topic.render(record, &mut self.buffer, &mut self.cache) {
                Some(length) => break String::from_utf8_lossy(&self.buffer[..length]).into_owned(),
                None => self.buffer.resize(2 * self.buffer.len(), 0),
            }
        };
        let cells = values.iter().enumerate().map(|(index, value)| self.cell(*value, index < self.key_count)).collect();
        Row { topic, payload, cells, is_other }
    }

    /// Adds the object `whole` to a row, from one value per column.
    pub fn add_whole(&mut self, row: &mut Row, values: &[Value<'_>]) {
        let keys = std::mem::take(&mut self.keys);
        let members =
            self.write(|out, cache| keys.iter().zip(values).for_each(|(key, value)| out.member(key, *value, cache)));
        self.keys = keys;
        row.payload.pop();
        row.payload.extend([br#","whole":{"#, members.get(1..).unwrap_or_default(), b"}}"].concat());
    }

    fn cell(&mut self, value: Value<'_>, is_key: bool) -> Cell {
        match value {
            Value::Absent => Cell::Absent,
            Value::Unsigned(number) => Cell::Unsigned(number),
            Value::Negative(number) if !is_key => Cell::Float(number as f64),
            Value::Float(number) => Cell::Float(number),
            Value::Text(text) => Cell::Text(with_utf8(text, |text| String::from_utf8_lossy(text).into_owned())),
            _ => Cell::Text(String::from_utf8(self.write(|out, cache| out.bare(value, cache))).unwrap_or_default()),
        }
    }
}
