//! The common interface of summaries and statsd series: partial tables, and merging them.
//!
//! - **Threads**: an ingest agent fills a [`Partial`]. A thread off the data path owns the [`Merger`].
//! - **Invariant**: every record in a partial table is in exactly one row of a report.

use std::sync::Arc;
use std::time::Duration;

use eventstream_record::error::SpecError;
use eventstream_record::rows::{AlertRows, Column, Report, Row, Window};
use eventstream_record::schema::Schema;
use eventstream_record::spec::{InputContext, SummarySpec};
use eventstream_record::summary::{HeldMerger, HeldTables, Summary, SummaryMerger, SummaryTable};
use eventstream_record::topic::Topic;
use eventstream_record::value::Address;

use crate::spec::Spec;
use crate::statsd::{Gauge, SeriesMerger, SeriesPlan, SeriesTable, SeriesUpdate};

/// A summary, or the series of a statsd input.
#[derive(Clone, Debug)]
pub struct Aggregation {
    /// The topic as configured.
    pub topic: String,
    /// Length of a window.
    pub every: Duration,
    /// The columns of its rows.
    pub columns: Vec<Column>,
    source: Source,
}

#[derive(Clone, Debug)]
enum Source {
    Summary(Arc<Summary>),
    Series(Arc<SeriesPlan>),
}

impl Aggregation {
    pub(crate) fn summary(
        spec: &SummarySpec,
        input: InputContext<'_>,
        corrects_clocks: bool,
        schema: &mut Schema,
    ) -> Result<Self, SpecError> {
        let mut summary = Summary::compile(spec, input, schema)?;
        if corrects_clocks {
            summary.trust_clocks();
        }
        let (topic, columns) = (spec.topic.clone(), summary.columns.clone());
        Ok(Self { topic, every: spec.every, columns, source: Source::Summary(Arc::new(summary)) })
    }

    pub(crate) fn series(spec: &Spec, schema: &Schema, topic: Topic) -> Result<Self, SpecError> {
        let plan = Arc::new(SeriesPlan::compile(spec, schema, topic)?);
        let (topic, columns) = (spec.topic.clone(), plan.columns.clone());
        Ok(Self { topic, every: spec.flush, columns, source: Source::Series(plan) })
    }

    /// Returns whether the rows are statsd series.
    pub fn is_statsd(&self) -> bool {
        matches!(self.source, Source::Series(_))
    }

    /// Returns whether windows stay open after their end.
    pub fn has_spread(&self) -> bool {
        matches!(&self.source, Source::Summary(summary) if summary.has_spread())
    }

    /// Returns the columns of the rows that alerts see: those of the summary, followed by the rates.
    pub fn alert_columns(&self) -> &[Column] {
        if let Source::Summary(summary) = &self.source { &summary.alerts.columns } else { &[] }
    }

    /// Returns each alert's rows for a time without records.
    pub fn silence(&self, window: Window) -> Vec<AlertRows> {
        let Source::Summary(summary) = &self.source else { return Vec::new() };
        SummaryMerger::new(summary.clone()).finish(window).alerts
    }

    /// Returns the condition with which a summary leaves out copies. It is empty if the summary chooses none.
    pub fn counted(&self) -> &str {
        if let Source::Summary(summary) = &self.source { summary.counted() } else { "" }
    }

    /// Returns the number of keys for which a summary's table has space. It is 0 for statsd series.
    pub fn max_keys(&self) -> usize {
        if let Source::Summary(summary) = &self.source { summary.max_keys() } else { 0 }
    }

    /// Returns the most memory that one agent's tables of a summary use. It is 0 for statsd series.
    pub fn summary_bytes(&self) -> usize {
        if let Source::Summary(summary) = &self.source { summary.memory_bytes() } else { 0 }
    }

    /// Allocates an agent's tables.
    pub(crate) fn agent_partial(&self) -> Partial {
        let mut partial = self.partial();
        if let Table::Held(tables) = &mut partial.0 {
            tables.allocate();
        }
        partial
    }

    /// Allocates an empty table, to exchange for an agent's.
    pub fn partial(&self) -> Partial {
        Partial(match &self.source {
            Source::Summary(summary) if summary.has_spread() => Table::Held(Box::new(HeldTables::new(summary.clone()))),
            Source::Summary(summary) => Table::Summary(Box::new(SummaryTable::new(summary.clone()))),
            Source::Series(plan) => Table::Series(Box::new(SeriesTable::new(plan.clone()))),
        })
    }

    /// Creates a merger for the tables of all agents.
    pub fn merger(&self) -> Merger {
        Merger(match &self.source {
            Source::Summary(summary) if summary.has_spread() => Merged::Held(HeldMerger::new(summary.clone())),
            Source::Summary(summary) => Merged::Summary(SummaryMerger::new(summary.clone())),
            Source::Series(plan) => Merged::Series(SeriesMerger::new(plan.clone())),
        })
    }
}

/// One agent's share of a window.
pub struct Partial(pub(crate) Table);

pub(crate) enum Table {
    Summary(Box<SummaryTable>),
    Held(Box<HeldTables>),
    Series(Box<SeriesTable>),
}

impl Partial {
    /// Sets the current time. With `spread`, it selects the windows that a swap for this table closes.
    #[inline]
    pub fn set_time(&mut self, now_ns: i64) {
        if let Table::Held(tables) = &mut self.0 {
            tables.now_ns = now_ns;
        }
    }

    pub(crate) fn exchange(&mut self, spare: &mut Self) {
        match (&mut self.0, &mut spare.0) {
            (Table::Held(own), Table::Held(spare)) => own.exchange(spare),
            (own, spare) => std::mem::swap(own, spare),
        }
    }

    pub(crate) fn is_like(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Table::Summary(a), Table::Summary(b)) => Arc::ptr_eq(&a.summary, &b.summary),
            (Table::Held(a), Table::Held(b)) => Arc::ptr_eq(&a.summary, &b.summary),
            (Table::Series(a), Table::Series(b)) => Arc::ptr_eq(&a.plan, &b.plan),
            _ => false,
        }
    }
}

/// Combines partial tables into one report per window.
pub struct Merger(Merged);

enum Merged {
    Summary(SummaryMerger),
    Held(HeldMerger),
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
            (Merged::Held(merger), Table::Held(tables)) if Arc::ptr_eq(&merger.summary, &tables.summary) => {
                merger.absorb(tables)
            }
            (Merged::Series(merger), Table::Series(table)) if Arc::ptr_eq(&merger.plan, &table.plan) => {
                merger.absorb(table)
            }
            _ => return false,
        }
        true
    }

    /// Ends the current window of arrival time, and returns its report. With `spread`, returns the reports of the
    /// earlier windows that close now, or of all open ones if this window `is_last`.
    pub fn finish(&mut self, window: Window, is_last: bool) -> Box<dyn Iterator<Item = Report> + '_> {
        self.finish_with(window, is_last, &mut |_| {})
    }

    /// Like [`finish`](Self::finish), and passes each statsd series that has received values to `observe`.
    pub fn finish_with(
        &mut self,
        window: Window,
        is_last: bool,
        observe: &mut dyn FnMut(SeriesUpdate<'_>),
    ) -> Box<dyn Iterator<Item = Report> + '_> {
        let mut rows = Vec::new();
        match &mut self.0 {
            Merged::Summary(merger) => return Box::new(std::iter::once(merger.finish(window))),
            Merged::Held(merger) => return Box::new(merger.close(window, is_last)),
            Merged::Series(merger) => merger.finish(window, is_last, observe, &mut |row| rows.push(row)),
        }
        Box::new(std::iter::once(Report { window, rows, alerts: Vec::new(), is_late: false }))
    }

    /// Like [`finish_with`](Self::finish_with) for statsd series, but passes each row to `publish` as soon as it exists.
    pub fn flush(
        &mut self,
        window: Window,
        is_last: bool,
        observe: &mut dyn FnMut(SeriesUpdate<'_>),
        publish: &mut dyn FnMut(Row),
    ) {
        if let Merged::Series(merger) = &mut self.0 {
            merger.finish(window, is_last, observe, publish);
        }
    }

    /// Returns the number of statsd gauges that were evicted since the last call, if any, and the largest sender.
    pub fn take_forgotten(&mut self) -> Option<(u64, Option<Address>)> {
        let Merged::Series(merger) = &mut self.0 else { return None };
        let count = std::mem::take(&mut merger.forgotten_count);
        (count > 0).then(|| (count, merger.quota.largest_sender()))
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
