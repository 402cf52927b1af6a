//! Adds sets of flows to all summaries with `spread`, which share equal filters and the placing of each flow in time.
//! Single flows and reverse directions are collected in a set first.
//!
//! - **Threads**: each ingest agent has one per input. It never allocates.
//! - **Invariant**: it is empty whenever tables are exchanged or the arrival time changes.

use std::ops::Range;
use std::sync::Arc;

use super::projection::{FilledSums, Keys, Projection};
use super::spread::{Periods, Spread};
use super::{HeldTables, Summary};
use crate::filter::Filter;
use crate::schema::Schema;
use crate::set::{ROWS_MAX, RecordSet, RowMask, first_rows, rows_in};
use crate::value::{Extensible, FieldId, Record};

/// 2^64 divided by the golden ratio. Its multiples cover a range evenly, however many there are.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

pub struct FlowBatch {
    /// A summary with `both_directions`.
    reversing: Option<Arc<Summary>>,
    collected: Collected,
    adder: SetAdder,
}

/// Copies of the fields that the summaries use.
struct Collected {
    set: RecordSet,
    fields: Vec<FieldId>,
    measured: Vec<FieldId>,
    /// The rows that are the reverse direction of a flow.
    reversed: RowMask,
}

struct SetAdder {
    /// Each summary, and the index of the first one with the same filter.
    summaries: Vec<(Arc<Summary>, usize)>,
    /// The flows that pass each summary's filter.
    selections: Vec<RowMask>,
    periods: Periods,
    keys: Keys,
    filled_sums: FilledSums,
    stall: Stall,
}

/// The last stall, including the time to catch up.
#[derive(Default)]
struct Stall {
    period: Range<i64>,
    /// The position of the last flow without times, as a fraction of 2^64.
    position: u64,
}

impl FlowBatch {
    /// Prepares for the tables of these summaries, in this order.
    pub fn new(summaries: &[Arc<Summary>], schema: &Schema) -> Self {
        let mut fields = Vec::new();
        let mut measured = Vec::new();
        for summary in summaries {
            fields.extend(summary.by.iter().chain(&summary.distinct).chain(&summary.incomplete));
            fields.extend(summary.filter.iter().flat_map(Filter::fields));
            measured.extend(summary.filter.iter().flat_map(Filter::counters));
            fields.extend(summary.spread.iter().flat_map(Spread::fields));
            measured.extend(summary.sums.iter().chain(summary.extremes.iter().map(|(field, _)| field)));
        }
        for list in [&mut fields, &mut measured] {
            list.sort_unstable();
            list.dedup();
        }
        let set = RecordSet::new(schema.fields.len(), &measured, schema.warnings.clone());
        let first_alike = |own: &Summary| summaries.iter().take_while(|it| it.selection != own.selection).count();
        Self {
            reversing: summaries.iter().rfind(|summary| summary.reversal.is_some()).cloned(),
            collected: Collected { set, fields, measured, reversed: 0 },
            adder: SetAdder {
                summaries: summaries.iter().map(|summary| (summary.clone(), first_alike(summary))).collect(),
                selections: vec![0; summaries.len()],
                periods: Periods::default(),
                keys: Keys::new(summaries.iter().map(|summary| summary.key_words).max().unwrap_or(0)),
                filled_sums: FilledSums::default(),
                stall: Stall::default(),
            },
        }
    }

    /// Declares that the flows that are added during `period` may have arrived at any time in it.
    pub fn set_stall(&mut self, period: Range<i64>) {
        self.adder.stall.period = period;
    }

    /// Collects a flow. Returns whether the batch is full, and must be [drained](Self::drain).
    #[inline]
    #[must_use]
    pub fn push(&mut self, flow: &impl Record) -> bool {
        self.collected.push(flow);
        if let Some(reversed) = self.reversing.as_ref().and_then(|summary| summary.reversal.as_ref()?.of(flow)) {
            self.collected.reversed |= self.collected.push(&reversed);
        }
        self.collected.set.row_count() + 2 > ROWS_MAX
    }

    /// Adds the flows of `set` to the tables, and collects their reverse directions. [Drain](Self::drain) the batch
    /// before and after.
    pub fn add_set<'a>(&mut self, set: &RecordSet, all: impl Iterator<Item = &'a mut HeldTables>) {
        self.adder.add(set, 0, all);
        let Some(reversal) = self.reversing.as_ref().and_then(|summary| summary.reversal.as_ref()) else { return };
        for row in rows_in(reversal.candidates_in(set)) {
            if let Some(reversed) = reversal.of(&set.row(row)) {
                self.collected.reversed |= self.collected.push(&reversed);
            }
        }
    }

    /// Moves the collected flows to the tables.
    #[inline]
    pub fn drain<'a>(&mut self, all: impl Iterator<Item = &'a mut HeldTables>) {
        let Collected { set, reversed, .. } = &mut self.collected;
        if set.row_count() > 0 {
            self.adder.add(set, std::mem::take(reversed), all);
            set.reset(0);
        }
    }
}

impl Collected {
    /// Appends one direction of a flow, and returns its row.
    #[inline(never)]
    fn push(&mut self, flow: &impl Record) -> RowMask {
        let row = self.set.push_row();
        for &field in &self.fields {
            if let Some(text) = flow.interned(field) {
                self.set.row_mut(row).set_interned(field, text);
                continue;
            }
            let value = flow.get(field);
            if !value.is_absent() {
                self.set.set(field, row, value);
            }
        }
        for &field in &self.measured {
            let value = flow.measure(field);
            if !value.is_absent() {
                self.set.set(self.set.measure_column(field), row, value);
            }
        }
        1 << row
    }
}

impl SetAdder {
    #[inline(never)]
    fn add<'a>(&mut self, set: &RecordSet, reversed: RowMask, all: impl Iterator<Item = &'a mut HeldTables>) {
        let Self { summaries, selections, periods, keys, filled_sums, stall } = self;
        let every_row = first_rows(set.row_count());
        let mut placed_within = None;
        for (index, ((summary, first_alike), tables)) in summaries.iter().zip(all).enumerate() {
            selections[index] = match *first_alike == index {
                true => summary.filter.as_ref().map_or(every_row, |filter| filter.select_rows(set, every_row)),
                false => selections[*first_alike],
            };
            let rows = selections[index] & if summary.reversal.is_some() { every_row } else { !reversed };
            let Some(spread) = summary.spread.as_ref().filter(|_| rows != 0) else { continue };
            let HeldTables { now_ns, closed_ns, handed_ns, .. } = *tables;
            let limits = (spread.length_ns, now_ns, closed_ns, handed_ns);
            if placed_within.replace(limits) != Some(limits) {
                periods.clear();
            }
            let times_of = spread.times_in(set);
            let is_stalled = stall.period.contains(&now_ns);
            // Flows that count in no summary are not placed, because they must not cause a warning.
            periods.extend(rows, |row| match times_of(row) {
                times if is_stalled && times.are_missing(now_ns) => stall.place(now_ns, handed_ns),
                times => spread.place(times, now_ns, if times.has_duration(now_ns) { closed_ns } else { handed_ns }),
            });
            spread.hold.note(now_ns, || rows_in(rows).any(|row| times_of(row).has_duration(now_ns)));
            keys.encode(summary, set, rows);
            let projection = Projection::new(summary, set, rows, filled_sums);
            let marked = rows & summary.incomplete.map_or(0, |field| set.rows_with(field));
            if marked != 0 {
                tables.add_incomplete(marked, keys, &projection, periods);
            }
            tables.add(rows & !marked, keys, &projection, periods);
        }
    }
}

impl Stall {
    /// Returns the time for a flow that has none. It is in one window, because dividing the flow would slow down an agent
    /// that is already behind.
    #[cold]
    fn place(&mut self, now_ns: i64, closed_ns: i64) -> Range<i64> {
        let start_ns = self.period.start.max(closed_ns).min(now_ns);
        self.position = self.position.wrapping_add(GOLDEN_STEP);
        let offset_ns = (u128::from(self.period.end.abs_diff(start_ns)) * u128::from(self.position)) >> 64;
        let time_ns = start_ns.saturating_add_unsigned(offset_ns as u64).max(closed_ns).min(i64::MAX - 1);
        time_ns..time_ns + 1
    }
}
