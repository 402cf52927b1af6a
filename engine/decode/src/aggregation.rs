//! The common interface of summaries and statsd series: partial tables, merging, and the resulting rows.
//!
//! - **Threads**: an ingest agent fills a [`Partial`]. A thread off the data path owns the [`Merger`].
//! - **Invariant**: every record in a partial table is in exactly one row of a report.

use std::sync::Arc;
use std::time::Duration;

use crate::statsd::{Gauge, SeriesMerger, SeriesPlan, SeriesTable};
use crate::summary::{Summary, SummaryMerger, SummaryTable};
use crate::topic::Topic;
use crate::value::{Record, Value};
use crate::writer::{MinuteCache, SLACK_BYTES, Writer, key};

/// A summary, or the series of a statsd input.
#[derive(Clone, Debug)]
pub struct Aggregation {
    /// The topic as configured.
    pub topic: String,
    /// Length of a window.
    pub every: Duration,
    /// The columns of its rows.
    pub columns: Vec<Column>,
    pub(crate) source: Source,
}

#[derive(Clone, Debug)]
pub(crate) enum Source {
    Summary(Arc<Summary>),
    Series(Arc<SeriesPlan>),
}

impl Aggregation {
    /// Returns whether the rows are statsd series.
    pub fn is_statsd(&self) -> bool {
        matches!(self.source, Source::Series(_))
    }

    /// Allocates an empty table, to exchange for an agent's.
    pub fn partial(&self) -> Partial {
        Partial(match &self.source {
            Source::Summary(summary) => Table::Summary(Box::new(SummaryTable::new(summary.clone()))),
            Source::Series(plan) => Table::Series(Box::new(SeriesTable::new(plan.clone()))),
        })
    }

    /// Creates a merger for the tables of all agents.
    pub fn merger(&self) -> Merger {
        Merger(match &self.source {
            Source::Summary(summary) => Merged::Summary(SummaryMerger::new(summary.clone())),
            Source::Series(plan) => Merged::Series(SeriesMerger::new(plan.clone())),
        })
    }
}

/// One agent's share of a window.
pub struct Partial(pub(crate) Table);

pub(crate) enum Table {
    Summary(Box<SummaryTable>),
    Series(Box<SeriesTable>),
}

impl Partial {
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Table::Summary(a), Table::Summary(b)) => Arc::ptr_eq(&a.summary, &b.summary),
            (Table::Series(a), Table::Series(b)) => Arc::ptr_eq(&a.plan, &b.plan),
            _ => false,
        }
    }
}

/// Combines partial tables into one report per window.
pub struct Merger(Merged);

enum Merged {
    Summary(SummaryMerger),
    Series(SeriesMerger),
}

impl Merger {
    /// Moves the contents of `partial` into the current window, and leaves it empty for reuse. Returns `false` and
    /// does nothing if it belongs to another aggregation or plan.
    #[must_use]
    pub fn absorb(&mut self, partial: &mut Partial) -> bool {
        match (&mut self.0, &mut partial.0) {
            (Merged::Summary(merger), Table::Summary(table)) if Arc::ptr_eq(&merger.summary, &table.summary) => {
                merger.absorb(table)
            }
            (Merged::Series(merger), Table::Series(table)) if Arc::ptr_eq(&merger.plan, &table.plan) => {
                merger.absorb(table)
            }
            _ => return false,
        }
        true
    }

    /// Closes the current window, and starts an empty one.
    pub fn finish(&mut self, window: Window) -> Report {
        let rows = match &mut self.0 {
            Merged::Summary(merger) => merger.finish(window),
            Merged::Series(merger) => merger.finish(window),
        };
        Report { window, rows }
    }

    /// Returns the statsd gauges, for the merger of the next plan or run.
    pub fn into_gauges(self) -> Vec<Gauge> {
        if let Merged::Series(merger) = self.0 { merger.into_gauges() } else { Vec::new() }
    }

    /// Takes over the statsd gauges of an earlier merger, so that relative updates continue.
    pub fn inherit(&mut self, gauges: Vec<Gauge>) {
        if let Merged::Series(merger) = &mut self.0 {
            merger.inherit(gauges);
        }
    }
}

/// The time that a report covers, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The start, inclusive.
    pub start_ns: i64,
    /// The end, exclusive.
    pub end_ns: i64,
    /// Whether a start, reload or shutdown cut the window short.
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
#[derive(Clone, Debug, PartialEq)]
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
pub(crate) struct RowWriter<'a> {
    topic: &'a Topic,
    window: Window,
    keys: Vec<Vec<u8>>,
    buffer: Vec<u8>,
    cache: MinuteCache,
}

impl<'a> RowWriter<'a> {
    pub(crate) fn new(topic: &'a Topic, columns: &[Column], window: Window) -> Self {
        let mut writer = Self { topic, window, keys: Vec::new(), buffer: vec![0; 4096], cache: MinuteCache::default() };
        let key = |column: &Column| {
            writer.write(|out, cache| {
                out.member(b",", Value::Text(column.name.as_bytes()), cache);
                out.raw(b":");
            })
        };
        writer.keys = columns.iter().map(key).collect();
        writer
    }

    fn write(&mut self, write: impl Fn(&mut Writer<'_>, &mut MinuteCache)) -> Vec<u8> {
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
    pub(crate) fn row(&mut self, values: &[Value<'_>], record: &impl Record, is_other: bool) -> Row {
        let (keys, window) = (std::mem::take(&mut self.keys), self.window);
        let payload = self.write(|out, cache| {
            out.member(b"{\"start\":", Value::Time(window.start_ns), cache);
            out.member(key!("end"), Value::Time(window.end_ns), cache);
            keys.iter().zip(values).for_each(|(key, value)| out.member(key, *value, cache));
            for (key, is_set) in [(key!("other"), is_other), (key!("partial"), window.is_partial)] {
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
        Row { topic, payload, cells: values.iter().map(|value| self.cell(*value)).collect(), is_other }
    }

    fn cell(&mut self, value: Value<'_>) -> Cell {
        match value {
            Value::Absent => Cell::Absent,
            Value::Unsigned(number) => Cell::Unsigned(number),
            Value::Float(number) => Cell::Float(number),
            Value::Text(bytes) => {
                let mut text = String::with_capacity(bytes.len());
                for chunk in bytes.utf8_chunks() {
                    text.push_str(chunk.valid());
                    text.extend(chunk.invalid().iter().map(|&byte| char::from(byte)));
                }
                Cell::Text(text)
            }
            _ => Cell::Text(String::from_utf8(self.write(|out, cache| out.bare(value, cache))).unwrap_or_default()),
        }
    }
}
