//! The steps after decoding for an input that [adds fields](crate::added). They are out of line, so that other inputs
//! only pay for a branch.

use eventstream_record::columns::{RowBuilder, RowPrefix};
use eventstream_record::schema::Phase;
use eventstream_record::value::Record;

use super::adder::Adder;
use super::json::{write_as_text, write_unchanged};
use super::{Sampler, Shed, Stages, Tables, is_kept, meets_filter, passes_filter, write_or_shorten};

use crate::counts::{Counter, Counts, Dropped};
use crate::flow::{Flow, OriginCache};
use crate::frames::{FrameWriter, Target};
use crate::plan::Plan;

/// If an event is too large, extracted text of at least these lengths is omitted, before the message itself is cut.
const TEXT_BYTES_ENDS: [usize; 3] = [usize::MAX, 256, 0];

pub(super) struct Steps<'a> {
    pub(super) plan: &'a Plan,
    pub(super) counts: &'a mut Counts,
    tables: &'a mut Tables,
    pub(super) sampler: &'a mut Sampler,
    shed: Shed,
    /// Whether the record is kept even if it does not meet the input's filter, which cannot see its fields.
    pub(super) may_match: bool,
    frames: &'a mut FrameWriter,
    adder: &'a mut Adder,
}

impl Stages {
    /// Returns `None` if the input adds no fields.
    #[inline(always)]
    pub(super) fn extended(&mut self) -> Option<(Steps<'_>, &mut OriginCache)> {
        let Self { plan, counts, tables, sampler, shed, frames, adder, origin, .. } = self;
        Some((
            Steps {
                adder: adder.as_deref_mut()?,
                plan,
                counts,
                tables,
                sampler,
                shed: *shed,
                may_match: false,
                frames,
            },
            origin,
        ))
    }
}

/// Applies the filter, and adds a matching record to the summaries. `object` is the payload of a JSON record.
#[inline(never)]
pub(super) fn filter_and_summarize(
    plan: &Plan,
    tables: &mut Tables,
    counts: &mut Counts,
    adder: &mut Adder,
    (base, object): (&impl Record, &[u8]),
    may_match: bool,
) -> bool {
    adder.fields.clear();
    prepare(plan, Phase::Filter, counts, adder, (base, object));
    let is_summarized = !may_match || meets_filter(plan, &adder.fields.on(base));
    if !may_match && !passes_filter(plan, counts, &adder.fields.on(base)) {
        return false;
    }
    prepare(plan, Phase::Summaries, counts, adder, (base, object));
    if is_summarized {
        tables.add(&adder.fields.on(base));
    }
    true
}

#[inline]
fn prepare(plan: &Plan, phase: Phase, counts: &mut Counts, adder: &mut Adder, (base, object): (&impl Record, &[u8])) {
    if !object.is_empty() && phase == plan.extraction.phase && !adder.fields.adopt(object) {
        counts.count(Counter::Limited);
    }
    adder.run(plan, phase, base, counts);
}

impl Steps<'_> {
    /// Processes a record whose text `build` can cut.
    #[inline(never)]
    pub(super) fn text(
        &mut self,
        (base, text_bytes): (&impl Record, usize),
        target: &mut Target<'_>,
        build: impl Fn(&mut RowBuilder, Option<usize>),
    ) {
        if self.admit(base, &[]) {
            self.write(base, text_bytes, target, false, build);
        }
    }

    #[inline(never)]
    pub(super) fn json(&mut self, base: &impl Record, payload: &[u8], target: &mut Target<'_>) {
        let object = Some(payload.trim_ascii()).filter(|json| json.starts_with(b"{"));
        if !self.admit(base, object.unwrap_or_default()) {
            return;
        }
        if object.is_some() {
            self.write(base, 0, target, true, |row, _| row.start(RowPrefix::default()));
        } else {
            let record = self.adder.fields.on(base);
            write_unchanged(self.plan, self.counts, self.frames, (&record, payload), target);
        }
    }

    /// Returns whether there may be space for another flow.
    #[inline(never)]
    pub(super) fn flow(&mut self, flow: &Flow<'_>, origin: &mut OriginCache, target: &mut Target<'_>) -> bool {
        if self.admit(flow, &[]) {
            let rendered = if self.sampler.one_in > 1 { &flow.sampled(self.sampler.one_in) } else { flow };
            let keys = &self.plan.element_keys;
            self.write(flow, 0, target, false, |row, _| rendered.build(row, origin, keys));
        }
        !self.frames.has_pending()
    }

    /// Returns whether a record is to be rendered. Otherwise it counts the outcome.
    #[inline]
    fn admit(&mut self, base: &impl Record, object: &[u8]) -> bool {
        if self.shed == Shed::Records {
            self.counts.count_dropped(Dropped::Overload);
            return false;
        }
        let is_admitted =
            filter_and_summarize(self.plan, self.tables, self.counts, self.adder, (base, object), self.may_match)
                && is_kept(self.plan, (self.sampler, self.shed), self.counts);
        if is_admitted {
            prepare(self.plan, Phase::Render, self.counts, self.adder, (base, object));
        }
        is_admitted
    }

    fn write(
        &mut self,
        base: &impl Record,
        text_bytes: usize,
        target: &mut Target<'_>,
        has_object: bool,
        mut build: impl FnMut(&mut RowBuilder, Option<usize>),
    ) {
        let Self { plan, counts, frames, adder, .. } = self;
        let mut write = |bytes_max: Option<usize>, text_bytes_end: usize| {
            build(&mut frames.row, bytes_max);
            adder.fields.append(&mut frames.row, text_bytes_end);
            match has_object {
                true => frames.write_extended(plan, &adder.fields.on(base), adder.fields.object(), target),
                false => frames.write_row(plan, &adder.fields.on(base), target),
            }
        };
        // The first of these attempts only omits `raw`.
        let ends = &TEXT_BYTES_ENDS[usize::from(!plan.spec.raw)..];
        if write(None, usize::MAX) {
            counts.count(Counter::Kept);
        } else if ends.iter().any(|end| write(Some(text_bytes), *end)) {
            counts.count(Counter::Kept);
            counts.count(Counter::Shortened);
        } else if has_object {
            write_as_text(plan, counts, frames, (&adder.fields.on(base), adder.fields.object()), target);
        } else {
            write_or_shorten(plan, counts, text_bytes, |bytes_max| bytes_max.is_some() && write(bytes_max, 0));
        }
    }
}
