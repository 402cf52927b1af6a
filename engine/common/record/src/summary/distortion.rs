//! Notices the flows that distort a sum without `spread`, `both_directions` or a filter on copies, for a warning.
//!
//! - **Threads**: a search examines every flow. An ingest agent examines a [`Sample`], and does not allocate.

use std::sync::Arc;

use super::spread::FlowTimes;
use super::{REVERSE_COUNTERS, Summary, has_traffic};
use crate::amount::COUNTERS;
use crate::columns::{Cells, ColumnReader, Kind};
use crate::schema::{Schema, Warnings};
use crate::set::RecordSet;
use crate::spec::SummarySpec;
use crate::value::{FieldId, Flag, Record, Value};
use crate::vocabulary::{ADDRESS_MARKS, is_flow_mark};

/// Number of flows at the start of each window that are all examined.
const FIRST_FLOWS: u32 = 256;
/// Distance between the later ones. It is prime, so that it does not follow a pattern in the datagrams.
const STRIDE: u32 = 251;

#[derive(Clone, Debug)]
pub(crate) struct Distortion {
    /// Length of the time for which one sum stands.
    pub(crate) interval_ns: u64,
    /// `None` with `spread`.
    times: Option<FlowTimes>,
    /// The reverse counters that the sums leave out.
    omitted: Vec<FieldId>,
    /// The field `uncounted`, unless the sum selects or groups by a mark or by `direction`.
    uncounted: Option<FieldId>,
    /// In its place on an input without marks: `direction`, `in_if` and `out_if`.
    unmarked: Option<[FieldId; 3]>,
    /// The field `exporter`, unless the sum selects or groups by it.
    exporter: Option<FieldId>,
    /// The counter that the warnings name.
    summed: FieldId,
    warnings: Arc<Warnings>,
}

impl Distortion {
    /// Returns `None` if the summary adds up no flow counter. It names the fields in `used`.
    pub(crate) fn new(spec: &SummarySpec, used: &[FieldId], schema: &mut Schema) -> Option<Self> {
        let is_summed = |name: &str| spec.sum.iter().any(|summed| summed == name);
        let summed = schema.resolve(COUNTERS.into_iter().find(|name| is_summed(name))?).ok()?.0;
        let has_reverse = spec.both_directions || REVERSE_COUNTERS.into_iter().any(is_summed);
        let omitted = COUNTERS.into_iter().zip(REVERSE_COUNTERS).filter(|(name, _)| !has_reverse && is_summed(name));
        let mut names = used.iter().map(|&field| &schema.fields[field].0);
        let is_mark = |name: &str| is_flow_mark(name) || ADDRESS_MARKS.iter().any(|mark| mark.0 == name);
        let has_copies = !names.any(|name| is_mark(name) || name == "direction");
        let uncounted = has_copies.then(|| schema.resolve("uncounted").ok()).flatten().map(|found| found.0);
        let find = |name| schema.names().position(|known| known == name);
        let unmarked = || Some([find("direction")?, find("in_if")?, find("out_if")?]);
        Some(Self {
            uncounted,
            unmarked: unmarked().filter(|_| has_copies && uncounted.is_none()),
            exporter: find("exporter").filter(|field| !used.contains(field)),
            interval_ns: spec.every.as_nanos() as u64,
            omitted: omitted.filter_map(|(_, name)| Some(schema.resolve(name).ok()?.0)).collect(),
            times: FlowTimes::new(schema).ok().filter(|_| spec.spread.is_none()),
            summed,
            warnings: schema.warnings.clone(),
        })
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = FieldId> {
        self.times.iter().flat_map(FlowTimes::fields).chain(self.omitted.iter().copied()).chain(self.uncounted)
    }

    /// Returns whether the sum adds up several routers, which may report the same packets.
    pub(super) fn has_several_routers(&self) -> bool {
        self.exporter.is_some_and(|field| self.warnings.has(field, Flag::SeveralRouters))
    }

    pub(crate) fn examine(&self, flow: &impl Record) {
        let period = self.times.as_ref().map_or(0..0, |times| times.read(flow).range(i64::MIN));
        if period.end.abs_diff(period.start) > self.interval_ns && has_traffic(flow, [self.summed]) {
            self.warnings.set(self.summed, Flag::LongFlow);
        }
        if has_traffic(flow, self.omitted.iter().copied()) {
            self.warnings.set(self.summed, Flag::ReverseOmitted);
        }
        if self.uncounted.is_some_and(|field| !flow.get(field).is_absent()) {
            self.warnings.set(self.summed, Flag::CopiesSummed);
        }
        if let Some([Value::Unsigned(1), input @ Value::Unsigned(1..), output]) =
            self.unmarked.map(|fields| fields.map(|field| flow.get(field)))
            && input != output
        {
            self.warnings.set(self.summed, Flag::CopiesUnmarked);
        }
    }

    /// Returns whether a block can cause a new warning, without decompressing its columns.
    pub(crate) fn is_possible_in(&self, reader: &ColumnReader, cells: &[Cells]) -> bool {
        let columns = self.times.iter().flat_map(FlowTimes::fields).flat_map(|field| cells[field].statistics(reader));
        let bounds = columns.map(|(kind, range)| if kind == Kind::Time { range.into_inner() } else { (0, u64::MAX) });
        let (first_ns, last_ns) = bounds.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or_default();
        let is_present = |field: &FieldId| cells[*field].statistics(reader).next().is_some();
        last_ns.abs_diff(first_ns) > self.interval_ns && !self.warnings.has(self.summed, Flag::LongFlow)
            || self.uncounted.iter().any(is_present) && !self.warnings.has(self.summed, Flag::CopiesSummed)
            || self.omitted.iter().any(is_present) && !self.warnings.has(self.summed, Flag::ReverseOmitted)
    }
}

/// Selects the flows of one window that an agent examines.
#[derive(Default)]
pub(super) struct Sample {
    skip_count: u32,
    examined_count: u32,
}

impl Sample {
    #[inline(always)]
    pub(super) fn offer(&mut self, summary: &Summary, record: &impl Record) {
        match self.skip_count.checked_sub(1) {
            Some(count) => self.skip_count = count,
            None => self.examine(summary, record),
        }
    }

    #[inline(always)]
    pub(super) fn offer_set(&mut self, summary: &Summary, set: &RecordSet) {
        match self.skip_count.checked_sub(set.row_count() as u32) {
            Some(count) => self.skip_count = count,
            None => (0..set.row_count()).for_each(|row| self.offer(summary, &set.row(row))),
        }
    }

    #[cold]
    #[inline(never)]
    fn examine(&mut self, summary: &Summary, record: &impl Record) {
        self.examined_count = self.examined_count.saturating_add(1);
        self.skip_count = if self.examined_count < FIRST_FLOWS { 0 } else { STRIDE - 1 };
        if let Some(distortion) = &summary.distortion
            && summary.filter.as_ref().is_none_or(|filter| filter.matches(record))
        {
            distortion.examine(record);
        }
    }
}
