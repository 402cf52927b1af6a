//! One agent's tables for the summaries and series of an input.

use eventstream_record::set::RecordSet;
use eventstream_record::summary::{FlowBatch, HeldTables};
use eventstream_record::value::Record;

use crate::aggregation::{Aggregation, Partial, Table};
use crate::plan::Plan;

pub(super) struct Tables {
    /// In the order of [`Plan::aggregations`].
    pub(super) partials: Vec<Partial>,
    /// The flows that the summaries with `spread` have yet to add. `None` if there is no such summary.
    pub(super) batch: Option<Box<FlowBatch>>,
}

fn held(partials: &mut [Partial]) -> impl Iterator<Item = &mut HeldTables> {
    partials
        .iter_mut()
        .filter_map(|partial| if let Table::Held(tables) = &mut partial.0 { Some(&mut **tables) } else { None })
}

impl Tables {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut partials = Vec::from_iter(plan.aggregations().iter().map(Aggregation::agent_partial));
        let summaries = Vec::from_iter(held(&mut partials).map(|tables| tables.summary.clone()));
        Self { partials, batch: (!summaries.is_empty()).then(|| Box::new(FlowBatch::new(&summaries, &plan.schema))) }
    }

    /// Adds a record to the summaries. After the last flow, call [`flush`](Self::flush).
    #[inline(always)]
    pub(super) fn add(&mut self, record: &impl Record) {
        for partial in &mut self.partials {
            if let Table::Summary(table) = &mut partial.0 {
                table.add(record);
            }
        }
        if self.batch.as_mut().is_some_and(|batch| batch.push(record)) {
            self.flush();
        }
    }

    /// Adds each flow of a set.
    pub(super) fn add_set(&mut self, set: &RecordSet) {
        for partial in &mut self.partials {
            if let Table::Summary(table) = &mut partial.0 {
                (0..set.row_count()).for_each(|row| table.add(&set.row(row)));
            }
        }
        if let Some(batch) = &mut self.batch {
            batch.drain(held(&mut self.partials));
            batch.add_set(set, held(&mut self.partials));
            batch.drain(held(&mut self.partials));
        }
    }

    #[inline]
    pub(super) fn flush(&mut self) {
        if let Some(batch) = &mut self.batch {
            batch.drain(held(&mut self.partials));
        }
    }
}
