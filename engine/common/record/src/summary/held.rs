//! The windows that a summary with `spread` holds open.
//!
//! - **Threads**: an agent has a table for each open window, and hands it over once, when the window closes. It gets
//!   the empty table back in the next exchange, and never allocates.
//! - **Overload**: if no table is free, because the merging thread has stalled, a neighboring window grows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::late::{LateTable, PastWindows};
use super::projection::{Keys, ProjectedFlow, Projection};
use super::spread::Periods;
use super::{Summary, SummaryMerger, SummaryTable};
use crate::rows::{Report, Window};
use crate::set::{RowMask, rows_in};

/// Maximum number of empty windows that one call reports.
const EMPTY_WINDOWS_MAX: usize = 10_000;

pub struct HeldTables {
    pub summary: Arc<Summary>,
    /// Arrival time of the current datagram.
    pub now_ns: i64,
    /// The end of the last closed window.
    pub(super) closed_ns: i64,
    /// The end of the last window that has been handed over. A flow with a duration can open a later one again.
    pub(super) handed_ns: i64,
    /// Sorted by time.
    open: Vec<(Window, SummaryTable)>,
    /// A stack, so that the reserve stays untouched.
    free: Vec<SummaryTable>,
    late: Option<Box<LateTable>>,
}

fn widen(window: &mut Window, other: Window) {
    window.is_partial |= *window != other;
    (window.start_ns, window.end_ns) = (window.start_ns.min(other.start_ns), window.end_ns.max(other.end_ns));
}

impl HeldTables {
    /// Creates a container for exchanges, which has no tables for open windows.
    pub fn new(summary: Arc<Summary>) -> Self {
        let (open, free) = (Vec::with_capacity(summary.table_count()), Vec::with_capacity(summary.table_count()));
        Self {
            now_ns: 0,
            closed_ns: i64::MIN,
            handed_ns: i64::MIN,
            open,
            free,
            late: LateTable::new(&summary),
            summary,
        }
    }

    /// Allocates an agent's tables.
    pub fn allocate(&mut self) {
        self.free.resize_with(self.summary.table_count(), || SummaryTable::new(self.summary.clone()));
    }

    /// Adds one or more flows. Most are within one of the two newest windows, and need no division.
    pub(super) fn add(&mut self, mut rows: RowMask, keys: &Keys, projection: &Projection<'_>, periods: &Periods) {
        let oldest_ns = self.summary.spread.as_ref().map_or(0, |spread| self.now_ns.saturating_sub(spread.length_ns));
        for (window, table) in self.open.iter_mut().rev().take(2).filter(|(window, _)| window.end_ns > oldest_ns) {
            table.prefetch(rows, keys);
            let whole = periods.within(window, rows);
            table.add_flows(whole, keys, projection);
            rows &= !whole;
            if rows == 0 {
                return;
            }
        }
        rows_in(rows)
            .for_each(|row| self.divide(keys.get(row), projection.flow(row), periods.each[row].clone(), false));
    }

    /// Adds flows that are marked as `incomplete`, and marks their windows.
    #[cold]
    pub(super) fn add_incomplete(
        &mut self,
        rows: RowMask,
        keys: &Keys,
        projection: &Projection<'_>,
        periods: &Periods,
    ) {
        rows_in(rows).for_each(|row| self.divide(keys.get(row), projection.flow(row), periods.each[row].clone(), true));
    }

    #[inline(never)]
    fn divide(&mut self, key: (u64, &[u64]), flow: ProjectedFlow<'_>, period: Range<i64>, is_incomplete: bool) {
        let Self { summary, open, free, late, now_ns, closed_ns, .. } = self;
        let Some(spread) = &summary.spread else { return };
        for (mut window, share) in spread.shares(period) {
            if window.end_ns <= now_ns.saturating_sub(spread.length_ns).max(*closed_ns)
                && let Some(late) = late
            {
                if !late.is_exhausted() {
                    late.add(window, key.1, flow, share, is_incomplete);
                    continue;
                }
                window = spread.arrival_window((*now_ns).max(*closed_ns));
            }
            let mut index = open.partition_point(|(known, _)| known.end_ns <= window.start_ns);
            if open.get(index).is_none_or(|(known, _)| known.start_ns > window.start_ns) {
                if let Some(table) = free.pop() {
                    open.insert(index, (window, table));
                } else {
                    index = index.saturating_sub(1);
                    widen(&mut open[index].0, window);
                }
            }
            open[index].1.is_incomplete |= is_incomplete;
            open[index].1.add_flow(key, flow, Some(share));
        }
    }

    /// Takes back the empty tables of `spare`, and gives it those that are closed at its time.
    pub fn exchange(&mut self, spare: &mut Self) {
        let Some(spread) = &self.summary.spread else { return };
        std::mem::swap(&mut self.late, &mut spare.late);
        self.free.append(&mut spare.free);
        self.now_ns = self.now_ns.max(spare.now_ns);
        self.closed_ns = spread.closed_ns(spare.now_ns);
        self.handed_ns = spread.due_ns(spare.now_ns);
        // After the clock has been set back, windows in the future must not use up the tables.
        let future_ns = spare.now_ns.saturating_add(spread.length_ns);
        let is_closed = |(window, _): &mut (Window, _)| window.end_ns <= self.handed_ns || window.start_ns > future_ns;
        // The agent always keeps a table.
        let count = self.open.len() - usize::from(self.free.is_empty());
        spare.open.extend(self.open.extract_if(..count, is_closed));
    }
}

pub struct HeldMerger {
    pub summary: Arc<Summary>,
    /// The windows by their start.
    windows: BTreeMap<i64, (Window, SummaryMerger)>,
    /// The time since which every record has arrived. `None` before the first window has ended.
    complete_ns: Option<i64>,
    /// The end of the last window that was reported on time.
    reported_ns: i64,
    /// The end of the last window of arrival time.
    ended_ns: i64,
    past: PastWindows,
}

impl HeldMerger {
    pub fn new(summary: Arc<Summary>) -> Self {
        Self {
            summary,
            windows: BTreeMap::new(),
            complete_ns: None,
            reported_ns: i64::MIN,
            ended_ns: i64::MIN,
            past: PastWindows::default(),
        }
    }

    fn merger(&mut self, window: Window) -> &mut SummaryMerger {
        let new = || (window, SummaryMerger::new(self.summary.clone()));
        let (known, merger) = self.windows.entry(window.start_ns).or_insert_with(new);
        widen(known, window);
        merger
    }

    pub fn absorb(&mut self, tables: &mut HeldTables) {
        for (window, mut table) in tables.open.drain(..) {
            self.merger(window).absorb(&mut table);
            tables.free.push(table);
        }
        if let Some((late, spread)) = tables.late.as_mut().zip(tables.summary.spread.as_ref()) {
            for (start_ns, rows) in late.take() {
                self.merger(Window::at(start_ns, spread.every)).add(&rows);
            }
        }
    }

    /// Returns the windows that close at the end of the arrival time `ended`, or all of them if it `is_last`.
    pub fn close(&mut self, ended: Window, is_last: bool) -> impl Iterator<Item = Report> {
        let complete_ns = if ended.is_partial { ended.end_ns } else { self.complete_ns.unwrap_or(ended.start_ns) };
        self.complete_ns = Some(complete_ns);
        // After the clock has been set back, the windows that close are not late.
        if ended.end_ns < std::mem::replace(&mut self.ended_ns, ended.end_ns) {
            self.reported_ns = i64::MIN;
        }
        let reported_ns = self.reported_ns;
        let summary = self.summary.clone();
        let mut open = BTreeMap::new();
        if let Some(spread) = summary.spread.as_ref().filter(|_| !is_last) {
            let due_ns = spread.due_ns(ended.end_ns);
            // A window without records is reported too, because alerts count it, and it replaces the previous one on the
            // admin port.
            let before = |window: &Window| Some(Window::at(window.start_ns - 1, spread.every));
            let due = std::iter::successors(Some(Window::at(due_ns - 1, spread.every)), before);
            let count = if summary.alerts.is_empty() || reported_ns == i64::MIN { 1 } else { EMPTY_WINDOWS_MAX };
            for window in due.take(count).take_while(|window| reported_ns < window.end_ns) {
                self.merger(window);
            }
            open = self.windows.split_off(&due_ns);
            self.reported_ns = due_ns.max(reported_ns);
        }
        let spread_ns = summary.spread.as_ref().map(|spread| spread.length_ns);
        std::mem::replace(&mut self.windows, open).into_values().map(move |(mut window, mut merger)| {
            let late_interval_ns = spread_ns.filter(|_| window.end_ns <= reported_ns);
            let is_late = late_interval_ns.is_some();
            window.is_partial |= is_last || is_late || window.start_ns < complete_ns;
            let mut report =
                if summary.alerts.is_empty() { merger.finish(window) } else { self.past.report(window, merger) };
            report.alerts.iter_mut().for_each(|rows| rows.late_interval_ns = late_interval_ns);
            Report { is_late, ..report }
        })
    }
}
