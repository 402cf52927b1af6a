//! Adds up the sums of a scan, and emits the rows of each window once it is complete.

use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;

use eventstream_client::SearchItem;
use eventstream_core::runtime::clock::unix_now;
use eventstream_record::{Ranking, Role, Tally, Window};
use eventstream_storage::log::{Gap, Query, Search};
use serde_json::{Map, Value};

use super::Execution;
use crate::plan::chart::Chart;
use crate::plan::{Output, ROWS_MAX, signed};
use crate::scan::{Scan, Step};

impl<E> Execution<'_, E> {
    pub(super) fn add_sums(&mut self, stream: usize, search: &Search) {
        let (matched, places) = (search.matched(), search.places());
        let (Some(first), Some(last), Some(own)) = (places.first(), places.last(), &matched.span) else { return };
        self.plan.query.add(matched, (self.scans.len() - 1) * self.catalog.streams.len() + stream, first.0..last.0 + 1);
        let span = self.span.get_or_insert(own.clone());
        *span = span.start.min(own.start)..span.end.max(own.end);
        self.has_late_row |= matched.earliest_row_ns.is_some_and(|start_ns| start_ns < self.emitted_ns);
        let delay_max_ns = self.seen_delay_ns().map_or(i64::MAX, |_| self.usual_delay_max_ns);
        let delay_ns = matched.spread_delay_ns.min(delay_max_ns).max(self.usual_delay_ns());
        self.plan.chart.iter_mut().for_each(|chart| chart.delay_ns = chart.delay_ns.max(delay_ns));
        self.plan.links.iter_mut().for_each(|links| links.delay_ns = links.delay_ns.max(delay_ns));
        if !self.is_second_pass {
            self.end.matched += matched.count;
            let committed_count =
                places.partition_point(|(offset, _)| *offset < self.catalog.streams[stream].committed_offset);
            self.unconfirmed_count += (places.len() - committed_count) as u64;
        }
    }

    /// Emits the windows to which an event at `time_ns` cannot add.
    pub(super) fn emit_closed(&mut self, time_ns: i64) -> Result<ControlFlow<()>, E> {
        let row_wait_ns = self.row_wait_ns().saturating_add(self.backlog_ns);
        let wait_ns = row_wait_ns.max(signed(self.plan.spread_ns())).saturating_add(signed(self.order.step_back_ns));
        while let Some(tally) = self.plan.query.take_closed(time_ns, wait_ns) {
            if self.plan.chart.as_ref().is_none_or(|chart| self.is_second_pass || !chart.has_keys) {
                self.order.note_interval(tally.window.start_ns);
            }
            if let Some(chart) = self.plan.chart.as_mut().filter(|chart| chart.keys.is_none()) {
                chart.sources.clone_from(&tally.sources);
            }
            let (window, ranking) = (tally.window, self.rank(tally)?);
            if let Some(chart) = &mut self.plan.chart {
                chart.add(window, ranking);
                continue;
            }
            self.emitted_ns = self.emitted_ns.max(window.end_ns);
            if let Some(links) = &mut self.plan.links {
                if !links.add(window, &ranking) {
                    self.omit("memory", "not all links fit into search.memory_bytes; add a filter".to_owned());
                }
            } else if self.emit_rows(window, &ranking)?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    /// Returns the rows of a window, after reading its events again as often as it needs.
    fn rank(&mut self, mut tally: Tally) -> Result<Ranking, E> {
        let catalog = self.catalog;
        while let Some(scope) = tally.next_pass() {
            for (source, offsets) in tally.sources.clone() {
                let (query, matcher) = &self.scans[source / catalog.streams.len()];
                let matcher = matcher.clone().within(scope.clone());
                let stream = source % catalog.streams.len();
                let streams = &catalog.streams[stream..=stream];
                let mut scan =
                    Scan::new(streams, query, &matcher, std::slice::from_ref(&offsets), self.plan.limits.memory_bytes);
                self.note_expiry(stream, offsets);
                while let Some(Step::Read(_, search, searched)) = scan.step() {
                    search.matched().add_to(&mut tally);
                    self.note_problem(stream, searched);
                    self.report_progress()?;
                }
                self.end.scanned += scan.progress().scanned_records;
            }
        }
        let (ranking, is_exact) = tally.finish();
        if !is_exact {
            let message = "the groups do not fit into search.memory_bytes, so the row `other` contains groups that may belong \
                           in the list; narrow the search, or ask for fewer with `top`";
            self.omit("memory", message.to_owned());
        }
        Ok(ranking)
    }

    /// Reports the offsets that an earlier pass has read, and that retention has deleted since.
    fn note_expiry(&mut self, stream: usize, offsets: Range<u64>) {
        let until = self.catalog.streams[stream].view.earliest().offset.min(offsets.end);
        if offsets.start < until {
            self.add_gap("retention", stream, Gap { from: offsets.start, until });
        }
    }

    /// Adds up the amounts of a chart's keys in each interval.
    pub(super) fn fill_chart(&mut self, query: &Query) -> Result<(), E> {
        let (Some(Chart { keys: Some(keys), sources, .. }), Output::Rows { every, .. }) =
            (&self.plan.chart, self.plan.output)
        else {
            return Ok(());
        };
        self.plan.query.regroup(every, Some(keys));
        self.is_second_pass = true;
        let sources = sources.clone();
        let scan = self.start_scan(query.clone(), self.plan.query.matcher());
        for (source, offsets) in sources {
            self.note_expiry(source % self.catalog.streams.len(), offsets);
        }
        let _ = (self.scan(scan)?, self.scan_late_rows(query)?);
        self.emit_last_rows()
    }

    fn emit_rows(&mut self, mut window: Window, ranking: &Ranking) -> Result<ControlFlow<()>, E> {
        let (since_ns, until_ns) = (self.plan.since_ns.map(signed), self.plan.until_ns.map(signed));
        let Output::Rows { every, has_top } = self.plan.output else { return Ok(Continue(())) };
        if every.is_some() {
            window.is_partial = since_ns.is_some_and(|since_ns| since_ns > window.start_ns)
                || until_ns.unwrap_or(i64::MAX).min(signed(unix_now())) < window.end_ns;
        } else if let Some(span) = &self.span {
            (window.start_ns, window.end_ns) = (since_ns.unwrap_or(span.start), until_ns.unwrap_or(span.end));
        }
        if !has_top && ranking.row_count() as u64 > ROWS_MAX {
            self.omit("rows", format!("the groups beyond the first {ROWS_MAX} are added up in the row `other`"));
        }
        for row in ranking.rows(window) {
            let row = serde_json::from_slice(&row.payload).unwrap_or_default();
            if self.emit_result(SearchItem::Row(row))?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    pub(super) fn emit_last_rows(&mut self) -> Result<(), E> {
        if self.span.is_some() {
            return self.emit_closed(i64::MAX).map(drop);
        }
        // A total over no events is 0 rather than missing.
        let columns = self.plan.query.columns();
        if let Output::Rows { every: None, .. } = self.plan.output
            && columns.iter().all(|column| column.role != Role::Key)
        {
            let totals = columns.iter().filter(|column| column.role == Role::Total);
            let row: Map<_, _> = totals.map(|column| (column.name.clone(), Value::from(0))).collect();
            (self.emit)(SearchItem::Row(row))?;
        }
        Ok(())
    }
}
