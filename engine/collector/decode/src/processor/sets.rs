//! The steps after decoding, for flows that travel as the columns of a set.
//!
//! - **Overload**: rows that do not fit into the caller's buffer wait in their columns, and decoding pauses.
//! - **Invariant**: a set is written before the next flow is decoded, so sets and single flows stay in order.

use eventstream_record::columns::SetBuilder;
use eventstream_record::prefetch::prefetch_start;
use eventstream_record::schema::Phase;

use super::{DATAGRAM_BYTES, Output, Stages, count_rendered, is_kept};
use crate::aggregation::Aggregation;
use crate::counts::Counter;
use crate::flow::{Gathered, ORIGIN_FIELDS, OriginCache};
use crate::plan::Plan;
use crate::spec::{Decoder, Keep};

/// The smallest limit on events under which most sets fit into one frame.
const EVENT_BYTES_MIN: usize = 4096;

pub(super) struct FlowSets {
    pub(super) gathered: Gathered,
    builder: SetBuilder,
    /// Number of rows at the end of the set that are still to be written.
    unwritten_count: usize,
}

impl FlowSets {
    /// Returns `None` if the input's settings need single records, or cost less with them.
    pub(super) fn new(plan: &Plan) -> Option<Box<Self>> {
        let Plan { spec, schema, .. } = plan;
        let suits_columns = match spec.keep {
            Keep::All => plan.topic.fields().all(|it| it < ORIGIN_FIELDS) && spec.event_bytes_max >= EVENT_BYTES_MIN,
            Keep::None => plan.aggregations().iter().any(Aggregation::has_spread),
            Keep::OneIn(_) => false,
        };
        // The filter runs before flows are gathered, so that those that it drops cost little.
        let filters_added = schema.declared.iter().any(|&field| schema.first_use(field) == Phase::Filter);
        if spec.decoder != Decoder::Flow || !suits_columns || filters_added || !schema.extractable.is_empty() {
            return None;
        }
        // A field that another has replaced has lost its name.
        let named = schema.names().enumerate().filter(|(_, name)| !name.is_empty());
        let needs_amounts = plan.marks.is_some() || !spec.summaries.is_empty();
        Some(Box::new(Self {
            gathered: Gathered::new(schema, &spec.elements, needs_amounts),
            builder: SetBuilder::new(named),
            unwritten_count: 0,
        }))
    }
}

impl Output<'_> {
    /// Marks, summarizes and writes one or more gathered flows. Returns whether there may be space for more.
    #[inline(never)]
    pub(super) fn process_set(&mut self) -> bool {
        let Stages { plan, counts, tables, sampler, shed, adder, sets, .. } = self.stages;
        let Some(sets) = sets.as_deref_mut() else { return true };
        prefetch_start(&self.target.buffer[self.target.used..], DATAGRAM_BYTES);
        sets.gathered.finish();
        let columns = &mut sets.gathered.set;
        for phase in [Phase::Filter, Phase::Summaries] {
            adder.iter_mut().for_each(|adder| adder.run_on_set(plan, phase, columns, counts));
        }
        tables.add_set(columns);
        // All flows have the same outcome, and each call counts one that is not kept.
        if (0..columns.row_count()).any(|_| is_kept(plan, (sampler, *shed), counts)) {
            adder.iter_mut().for_each(|adder| adder.run_on_set(plan, Phase::Render, columns, counts));
            sets.unwritten_count = columns.row_count();
        }
        self.write_set()
    }

    /// Writes the waiting rows. Returns `false` if some must wait for the next buffer.
    #[inline]
    pub(super) fn write_set(&mut self) -> bool {
        let Stages { plan, counts, frames, origin, sets: Some(sets), .. } = self.stages else { return true };
        let FlowSets { gathered: Gathered { set: columns, .. }, builder, unwritten_count } = &mut **sets;
        while *unwritten_count > 0 && !frames.has_pending() {
            let start = columns.row_count() - *unwritten_count;
            let same_topic = plan.topic.fields().map(|field| columns.run_length(field, start));
            let mut count = same_topic.fold(*unwritten_count, usize::min);
            while count > 0 && !frames.write_set(plan, builder, (columns, start..start + count), &mut self.target) {
                if self.target.used > 0 {
                    return false;
                }
                count = if count > 1 { count.div_ceil(2) } else { 0 };
            }
            counts.add(Counter::Kept, count);
            counts.add(Counter::KeptInSets, count);
            if count == 0 {
                // Only a row can go to a larger buffer, or be measured against the limit exactly.
                *origin = OriginCache::default();
                builder.build_row(&columns.row(start), &mut frames.row);
                count_rendered(counts, frames.write_row(plan, &columns.row(start), &mut self.target));
            }
            *unwritten_count -= count.max(1);
        }
        !frames.has_pending()
    }
}
