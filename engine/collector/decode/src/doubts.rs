//! Adds the fields that show why a sum of flows may be wrong. Flows without such a fault get none of them.
//!
//! - **Threads**: each ingest agent has its own [`Sample`].

use eventstream_record::error::SpecError;
use eventstream_record::schema::{Declaration, Kind, Phase, Schema};
use eventstream_record::set::RecordSet;
use eventstream_record::time::SECOND_NS;
use eventstream_record::value::{Extensible, FieldId, Value};

use crate::spec::Spec;

pub(crate) const DECLARED: [Declaration; 6] = [
    ("lost_flows", Kind::Number, "Adds up to about the exporter's lost flows. Late ones are negative."),
    ("long_duration", Kind::Number, "The seconds of a flow that exceeds a `spread`. Only a sample has it."),
    ("late_seconds", Kind::Number, "The delay of a flow that arrived too late for a `spread`. Only a sample has it."),
    ("in_doubt_bytes", Kind::Number, "Adds up to the bytes that a sum with `not in_copy` may count twice, or miss."),
    ("out_doubt_bytes", Kind::Number, "The same for `not out_copy`."),
    (
        "doubled_bytes",
        Kind::Number,
        "The total of an interface's unmarked copies in the last two minutes. Do not sum it.",
    ),
];

/// Number of flows in each second whose duration is examined, and the prime distance between the later ones.
const FIRST_FLOWS: u32 = 1000;
const STRIDE: u32 = 251;

/// The default `spread` of a search.
const SEARCH_SPREAD_NS: i64 = 3600 * SECOND_NS;

/// Selects the flows whose duration is examined.
#[derive(Default)]
pub(crate) struct Sample {
    skip_count: u32,
    second: i64,
    examined_count: u32,
}

#[derive(Debug)]
pub(crate) struct Doubts {
    pub(crate) phase: Phase,
    lost_flows: FieldId,
    long_duration: FieldId,
    late_seconds: FieldId,
    /// `delta_start`, `start` and `end`.
    times: [FieldId; 3],
    /// The shortest `spread`, plus 5 % for routers whose active timeout equals it.
    duration_max_ns: i64,
    /// With `correct_clocks`, summaries count late flows at their own times, and only a search moves them.
    delay_max_ns: i64,
}

impl Doubts {
    /// Declares the fields. Returns `None` without `mark_doubts`.
    pub(crate) fn compile(spec: &Spec, schema: &mut Schema) -> Result<Option<Self>, SpecError> {
        if !spec.mark_doubts {
            return Ok(None);
        }
        let failed = |message| SpecError::new("mark_doubts", message);
        let [lost_flows, long_duration, late_seconds, set_by_marks @ ..] =
            DECLARED.map(|(name, kind, _)| schema.declare(name, kind).map_err(failed));
        set_by_marks.into_iter().try_for_each(|field| field.map(drop))?;
        let [delta_start, start, end] =
            ["delta_start", "start", "end"].map(|name| schema.resolve(name).map_err(failed));
        let spread = spec.summaries.iter().filter_map(|summary| summary.spread).min();
        let duration_max_ns = spread.map_or(i64::MAX, |spread| (spread.as_nanos() * 21 / 20) as i64);
        Ok(Some(Self {
            phase: Phase::Summaries,
            lost_flows: lost_flows?,
            long_duration: long_duration?,
            late_seconds: late_seconds?,
            times: [delta_start?.0, start?.0, end?.0],
            duration_max_ns,
            delay_max_ns: if spec.correct_clocks { SEARCH_SPREAD_NS } else { duration_max_ns },
        }))
    }

    /// Chooses the phase. If possible, it follows the input's filter, so that dropped flows do not use up the sample.
    pub(crate) fn schedule(&mut self, schema: &Schema) {
        let outputs = [self.lost_flows, self.long_duration, self.late_seconds];
        self.phase = outputs.iter().map(|&field| schema.first_use(field)).fold(self.phase, Phase::min);
    }

    #[inline]
    pub(crate) fn run(&self, flow: &mut impl Extensible, sample: &mut Sample, now_ns: i64) {
        if flow.lost_share() != 0.0 {
            flow.set(self.lost_flows, Value::number((f64::from(flow.lost_share()) * 1000.0).round() / 1000.0));
        }
        match sample.skip_count.checked_sub(1) {
            Some(count) => sample.skip_count = count,
            None => self.examine(flow, sample, now_ns),
        }
    }

    /// Like [`run`](Self::run), for each flow of a set.
    pub(crate) fn run_on_set(&self, set: &mut RecordSet, sample: &mut Sample, now_ns: i64) {
        match sample.skip_count.checked_sub(set.row_count() as u32).filter(|_| set.lost_share == 0.0) {
            Some(count) => sample.skip_count = count,
            None => (0..set.row_count()).for_each(|row| self.run(&mut set.row_mut(row), sample, now_ns)),
        }
    }

    #[cold]
    fn examine(&self, flow: &mut impl Extensible, sample: &mut Sample, now_ns: i64) {
        let second = now_ns / SECOND_NS;
        let examined_count = if second == sample.second { sample.examined_count.saturating_add(1) } else { 1 };
        *sample =
            Sample { skip_count: if examined_count < FIRST_FLOWS { 0 } else { STRIDE - 1 }, second, examined_count };
        let [delta_start, start, end] = self.times.map(|field| flow.get(field).as_time());
        let duration_ns =
            end.zip(delta_start.or(start)).map_or(0, |(end_ns, start_ns)| end_ns.saturating_sub(start_ns));
        if duration_ns > self.duration_max_ns {
            flow.set(self.long_duration, Value::Unsigned((duration_ns as u64).div_ceil(SECOND_NS as u64)));
        }
        let delay_ns = end.map_or(0, |end_ns| now_ns.saturating_sub(end_ns));
        if delay_ns > self.delay_max_ns {
            flow.set(self.late_seconds, Value::Unsigned((delay_ns / SECOND_NS) as u64));
        }
    }
}
