//! Collects the flows of a datagram for all summaries with `spread`, so that they share the work on each flow: equal
//! filters, reading its fields, and placing it in time. Each summary then adds the whole batch.
//!
//! - **Threads**: each ingest agent has one per input. It never allocates.
//! - **Invariant**: it is empty whenever tables are exchanged or the arrival time changes.

use std::ops::Range;
use std::sync::Arc;

use super::cells::{Cells, FLOWS_MAX, Projection};
use super::spread::{SentTimes, Spread};
use super::{HeldTables, Summary, key};
use crate::filter::{Filter, Test};
use crate::value::Record;

/// 2^64 divided by the golden ratio. Its multiples cover a range evenly, however many there are.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// A set of summaries, with one bit for each.
type Selection = u32;

pub struct FlowBatch {
    /// One summary for each different filter, and all that share it.
    filters: Vec<(Arc<Summary>, Selection)>,
    /// The same for `both_directions`.
    reversing: Option<(Arc<Summary>, Selection)>,
    /// The columns of each summary, and all summaries with the same `spread`.
    projections: Vec<(Projection, Selection)>,
    cells: Cells,
    /// A reverse direction is a flow of its own.
    flows: Vec<BatchedFlow>,
    /// The keys for the summary that is being added.
    keys: Vec<u64>,
    /// The last stall, including the time to catch up.
    pub stall: Range<i64>,
    /// The position in `stall` of the last flow without times, as a fraction of 2^64.
    stall_position: u64,
}

#[derive(Default)]
struct BatchedFlow {
    /// The summaries in which it counts.
    selection: Selection,
    times: SentTimes,
    /// The time in which it counts.
    period: Range<i64>,
    /// Its position in the batch's keys, and the hash of that key.
    key: Range<usize>,
    hash: u64,
}

impl FlowBatch {
    /// Prepares for the tables of these summaries, in this order.
    pub fn new(summaries: &[Arc<Summary>]) -> Self {
        let select = |test: &dyn Fn(&Summary) -> bool| -> Selection {
            summaries.iter().enumerate().map(|(index, other)| Selection::from(test(other)) << index).sum()
        };
        let length_ns = |summary: &Summary| summary.spread.as_ref().map(|spread| spread.length_ns);
        let (mut cells, mut filters, mut projections) = (Cells::default(), Vec::new(), Vec::new());
        for (summary, index) in summaries.iter().zip(0..) {
            let sharing = select(&|other| other.filter_text == summary.filter_text);
            filters.extend((sharing.trailing_zeros() == index).then(|| (summary.clone(), sharing)));
            projections.push((cells.project(summary), select(&|other| length_ns(other) == length_ns(summary))));
        }
        let reversing = summaries.iter().rfind(|summary| summary.reversal.is_some());
        Self {
            filters,
            reversing: reversing.map(|summary| (summary.clone(), select(&|other| other.reversal.is_some()))),
            projections,
            cells,
            flows: Vec::with_capacity(FLOWS_MAX),
            keys: vec![0; FLOWS_MAX * summaries.iter().map(|summary| summary.key_words).max().unwrap_or(0)],
            stall: 0..0,
            stall_position: 0,
        }
    }

    /// Adds a flow. Returns whether the batch is full, and must be [drained](Self::drain).
    #[inline]
    #[must_use]
    pub fn push(&mut self, flow: &impl Record) -> bool {
        let Self { filters, reversing, cells, flows, .. } = self;
        read(filters, Selection::MAX, flow, cells, flows);
        if let Some((summary, candidates)) = reversing
            && let Some(reversed) = summary.reversal.as_ref().and_then(|reversal| reversal.of(flow))
        {
            read(filters, *candidates, &reversed, cells, flows);
        }
        flows.len() + 2 > FLOWS_MAX
    }

    /// Moves the flows to the tables.
    pub fn drain<'a>(&mut self, all: impl Iterator<Item = &'a mut HeldTables>) {
        let mut placed = None;
        for (index, tables) in all.enumerate() {
            let Some(spread) = &tables.summary.spread else { continue };
            let limits = (spread.length_ns, tables.now_ns, tables.closed_ns);
            if placed.replace(limits) != Some(limits) {
                self.place(self.projections[index].1, spread, tables.now_ns, tables.closed_ns);
            }
            self.add_to(tables, index);
        }
        self.flows.clear();
    }

    /// Sets the periods of the flows that count in the `wanted` summaries. Others must not cause a warning.
    fn place(&mut self, wanted: Selection, spread: &Spread, now_ns: i64, closed_ns: i64) {
        for flow in self.flows.iter_mut().filter(|flow| flow.selection & wanted != 0) {
            if !(self.stall.contains(&now_ns) && flow.times.are_missing(now_ns)) {
                flow.period = spread.place(flow.times, now_ns, closed_ns);
                continue;
            }
            // Each flow goes to one window, because dividing it would slow down an agent that is already behind.
            let start_ns = self.stall.start.max(closed_ns).min(now_ns);
            self.stall_position = self.stall_position.wrapping_add(GOLDEN_STEP);
            let offset_ns = (u128::from(self.stall.end.abs_diff(start_ns)) * u128::from(self.stall_position)) >> 64;
            let time_ns = start_ns.saturating_add_unsigned(offset_ns as u64).max(closed_ns).min(i64::MAX - 1);
            flow.period = time_ns..time_ns + 1;
        }
    }

    fn add_to(&mut self, tables: &mut HeldTables, summary: usize) {
        let (projection, seed, mut used) = (&self.projections[summary].0, tables.summary.seed, 0);
        let counts = |flow: &BatchedFlow| flow.selection >> summary & 1 == 1;
        for (index, flow) in self.flows.iter_mut().enumerate().filter(|(_, flow)| counts(flow)) {
            let key = &mut self.keys[used..];
            let length = self.cells.flow(projection, index).write_key(key);
            (flow.key, flow.hash) = (used..used + length, key::hash(&key[..length], seed));
            used += length;
        }
        tables.prefetch(self.flows.iter().filter(|flow| counts(flow)).map(|flow| flow.hash));
        for (index, flow) in self.flows.iter().enumerate().filter(|(_, flow)| counts(flow)) {
            tables.add((flow.hash, &self.keys[flow.key.clone()]), self.cells.flow(projection, index), &flow.period);
        }
    }
}

/// Appends one direction of a flow, unless the filters of all `candidates` reject it.
#[inline(never)]
fn read(
    filters: &[(Arc<Summary>, Selection)],
    candidates: Selection,
    flow: &impl Record,
    cells: &mut Cells,
    flows: &mut Vec<BatchedFlow>,
) {
    let mut selection = 0;
    for (summary, sharing) in filters {
        if sharing & candidates != 0 && matches(&summary.filter, flow) {
            selection |= sharing & candidates;
        }
    }
    if let Some(spread) = filters[0].0.spread.as_ref().filter(|_| selection != 0) {
        cells.read(flows.len(), flow);
        flows.push(BatchedFlow { selection, times: spread.times.read(flow), ..BatchedFlow::default() });
    }
}

/// Evaluates a filter. Nearly every sum of flows has terms such as `not uncounted`, so those avoid the recursion.
#[inline(always)]
fn matches(filter: &Option<Filter>, flow: &impl Record) -> bool {
    let terms = if let Some(Filter::All(terms)) = filter { terms } else { filter.as_slice() };
    for term in terms {
        let holds = if let Filter::Not(negated) = term
            && let Filter::Test(field, Test::Present) = **negated
        {
            flow.get(field).is_absent()
        } else {
            term.matches(flow)
        };
        if !holds {
            return false;
        }
    }
    true
}
