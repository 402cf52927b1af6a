//! Marks the flows that report the same packets as others, so that sums can count each packet once. It drops nothing.
//!
//! The marks for the two interfaces trade places in the reverse direction, as all `in_` and `out_` fields do.
//!
//! - **Threads**: each ingest agent runs the plan's [`Marks`] after the lookups. They share a few atomics, which publish
//!   no other data and change at most once a second.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use eventstream_record::error::SpecError;
use eventstream_record::filter::{Filter, compile_filter};
use eventstream_record::schema::{Phase, Schema, Warnings};
use eventstream_record::summary::Reversal;
use eventstream_record::time::SECOND_NS;
use eventstream_record::value::{Address, FieldId, Flag, Record, SOURCE, Value};
use eventstream_record::vocabulary::FLOW_MARKS;

use crate::added::AddedFields;
use crate::counts::Counts;
use crate::flow::{MonitorCache, Overlap};
use crate::spec::Spec;

/// Time with only internal flows after which `external` no longer counts as matching.
const UNMATCHED_SECONDS: i64 = 600;

/// The place where traffic enters and leaves the network.
#[derive(Debug)]
enum Edge {
    /// Totals add up all routers. Holds a hash of the first one.
    Unknown(AtomicU64),
    /// At the routers of another input.
    Elsewhere,
    /// At the interfaces that match. Holds the Unix seconds of the last flow without a match, and with one.
    Known(Filter, Reversal, [AtomicI64; 2]),
}

#[derive(Debug)]
pub(crate) struct Marks {
    /// The first phase that needs the marks.
    pub(crate) phase: Phase,
    /// In the order of [`FLOW_MARKS`].
    outputs: [FieldId; FLOW_MARKS.len()],
    /// Only with `mark_doubts`.
    doubled_bytes: Option<FieldId>,
    bytes: FieldId,
    exporter: FieldId,
    direction: FieldId,
    interfaces: [FieldId; 2],
    edge: Edge,
    warnings: Arc<Warnings>,
}

impl Edge {
    fn compile(text: Option<&str>, schema: &mut Schema) -> Result<Self, SpecError> {
        if text == Some("none") {
            return Ok(Self::Elsewhere);
        }
        let Some(filter) = compile_filter(text, schema)? else { return Ok(Self::Unknown(AtomicU64::new(0))) };
        filter.check_types(true, schema);
        let used = filter.fields();
        if let Some(name) = used.iter().find_map(|&field| schema.fields[field].0.strip_prefix("out_")) {
            let message = format!("write only `in_{name}`; the same filter is then applied to `out_{name}`");
            return Err(SpecError::new("external", message));
        }
        Ok(Self::Known(filter, Reversal::new(schema, &used)?, Default::default()))
    }
}

impl Marks {
    /// Declares the fields. Returns `None` if the input marks nothing.
    pub(crate) fn compile(spec: &Spec, schema: &mut Schema) -> Result<Option<Self>, SpecError> {
        if !spec.mark_copies && spec.external.is_none() {
            return Ok(None);
        }
        let edge =
            Edge::compile(spec.external.as_deref(), schema).map_err(|error| SpecError { key: "external", ..error })?;
        let failed = |message| SpecError::new(if spec.mark_copies { "mark_copies" } else { "external" }, message);
        let mut outputs = [0; FLOW_MARKS.len()];
        for (output, (name, kind, _)) in outputs.iter_mut().zip(FLOW_MARKS) {
            *output = schema.declare(name, kind).map_err(failed)?;
        }
        let mut field = |name| schema.resolve(name).map(|found| found.0).map_err(failed);
        Ok(Some(Self {
            phase: Phase::Summaries,
            outputs,
            doubled_bytes: spec.mark_doubts.then(|| field("doubled_bytes")).transpose()?,
            bytes: field("bytes")?,
            exporter: field("exporter")?,
            direction: field("direction")?,
            interfaces: [field("in_if")?, field("out_if")?],
            edge,
            warnings: schema.warnings.clone(),
        }))
    }

    /// Chooses the phase, and makes the lookups precede it. Call this when all fields have been resolved.
    ///
    /// If possible, it follows the input's filter, because a flow is no copy if that drops its original.
    pub(crate) fn schedule(&mut self, schema: &mut Schema) {
        let outputs = self.outputs.iter().chain(&self.doubled_bytes);
        self.phase = outputs.map(|&field| schema.first_use(field)).fold(self.phase, Phase::min);
        (0..schema.fields.len()).for_each(|field| schema.use_in(field, self.phase));
    }

    /// Returns whether flows arrive, but `external` matches none of them.
    pub(crate) fn is_external_unmatched(&self) -> bool {
        let Edge::Known(_, _, [missed, matched]) = &self.edge else { return false };
        missed.load(Relaxed) - matched.load(Relaxed) > UNMATCHED_SECONDS
    }

    #[inline]
    pub(crate) fn run(
        &self,
        (base, fields): (&impl Record, &mut AddedFields),
        monitors: &mut MonitorCache,
        now_ns: i64,
        counts: &mut Counts,
    ) {
        let flow = fields.on(base);
        let exporter = address(flow.get(self.exporter));
        let (mut is_copy, mut doubled_bytes) = ([false; 2], 0);
        // Juniper's direction 255 is neither ingress nor egress.
        if let Value::Unsigned(direction @ 0..=1) = flow.get(self.direction) {
            let indices = self.interfaces.map(|field| number(flow.get(field)) as u32);
            let source = address(base.get(SOURCE));
            // A probe such as softflowd reports its only interface on both sides.
            for side in (0..2).filter(|&side| indices[side] != 0 && indices[0] != indices[1]) {
                let (key, is_own) = ((exporter, indices[side], side == 1), side as u64 == direction);
                match monitors.observe((source, key), is_own, || number(base.measure(self.bytes)), now_ns, counts) {
                    Overlap::None => {}
                    Overlap::Copy => is_copy[side] = true,
                    Overlap::Early(bytes) => doubled_bytes = bytes,
                }
            }
        }
        let is_external = self.external_sides(&flow, exporter, now_ns);
        let is_uncounted = match (is_external, &self.edge) {
            ([true, _], _) | (_, Edge::Unknown(_)) => is_copy[0],
            ([_, true], _) => is_copy[1],
            _ => true,
        };
        let marks = [is_copy[0], is_copy[1], is_external[0], is_external[1], is_uncounted];
        for (&field, _) in self.outputs.iter().zip(marks).filter(|(_, is_set)| *is_set) {
            fields.set(field, Value::Bool(true));
        }
        if let Some(field) = self.doubled_bytes.filter(|_| doubled_bytes > 0) {
            fields.set(field, Value::Unsigned(doubled_bytes));
        }
    }

    /// Returns whether the input and the output interface are external, and notices if the edge is in doubt.
    #[inline]
    fn external_sides(&self, flow: &impl Record, exporter: Address, now_ns: i64) -> [bool; 2] {
        match &self.edge {
            Edge::Known(filter, reversal, last_seconds) => {
                // `in_if != 2` must not select an unknown interface. A probe that knows neither matches by its address.
                let [has_in, has_out] = self.interfaces.map(|field| matches!(flow.get(field), Value::Unsigned(1..)));
                let sides = [
                    (has_in || !has_out) && filter.matches(flow),
                    (has_out || !has_in) && filter.matches(&reversal.apply(flow)),
                ];
                let last_second = &last_seconds[usize::from(sides.contains(&true))];
                if last_second.load(Relaxed) != now_ns / SECOND_NS {
                    last_second.store(now_ns / SECOND_NS, Relaxed);
                }
                return sides;
            }
            Edge::Unknown(first) => {
                let hash = ((exporter.0 >> 64) as u64).rotate_left(32) ^ exporter.0 as u64;
                match first.load(Relaxed) {
                    0 => first.store(hash, Relaxed),
                    known if known != hash => self.warnings.set(self.exporter, Flag::SeveralRouters),
                    _ => {}
                }
            }
            Edge::Elsewhere => {}
        }
        [false; 2]
    }
}

#[inline(always)]
fn address(value: Value<'_>) -> Address {
    if let Value::Address(address) = value { address } else { Address::default() }
}

#[inline(always)]
fn number(value: Value<'_>) -> u64 {
    match value {
        Value::Unsigned(number) => number,
        Value::Float(number) => number as u64,
        _ => 0,
    }
}
