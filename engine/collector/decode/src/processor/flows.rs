//! Receives the flows of a datagram from the decoder, one by one or as [sets](super::sets).

use eventstream_record::value::{FieldId, Flag};

use super::{Output, Processor, Shed, Stages, admit, count_rendered, passes_filter};
use crate::counts::Counts;
use crate::flow::{Flow, Gathered, Sink};

impl Processor {
    /// Sets the time at which the flows of [`release_overdue`](Self::release_overdue) reach the summaries. Call it
    /// between payloads.
    pub fn set_time(&mut self, now_ns: i64) {
        self.now_ns = now_ns;
        self.stages.tables.partials.iter_mut().for_each(|table| table.set_time(now_ns));
    }
}

impl Output<'_> {
    /// Writes a flow. Returns whether there may be space for another.
    #[inline(never)]
    fn keep_flow(&mut self, flow: &Flow<'_>) -> bool {
        let Stages { plan, counts, sampler, origin, frames, .. } = self.stages;
        let rendered = if sampler.one_in > 1 { &flow.sampled(sampler.one_in) } else { flow };
        rendered.build(&mut frames.row, origin, &plan.element_keys);
        count_rendered(counts, frames.write_row(plan, flow, &mut self.target));
        !frames.has_pending()
    }
}

impl Sink for Output<'_> {
    #[inline(always)]
    fn flow(&mut self, flow: &Flow<'_>) -> bool {
        if let Some((mut steps, origin)) = self.stages.extended() {
            return steps.flow(flow, origin, &mut self.target);
        }
        let Stages { plan, counts, tables, sampler, shed, .. } = self.stages;
        !admit(plan, tables, (sampler, *shed), counts, flow) || self.keep_flow(flow)
    }

    #[inline(always)]
    fn begin_run(&mut self, is_last: bool) -> bool {
        let reads_many_fields = match self.stages.shed {
            Shed::Nothing => true,
            Shed::Events => self.stages.tables.batch.is_some(),
            Shed::Records => false,
        };
        let Some(sets) = &mut self.stages.sets else { return false };
        sets.gathered.is_in_run = false;
        reads_many_fields && !self.target.buffer.is_empty() && !(is_last && sets.gathered.is_empty())
    }

    #[inline(always)]
    fn gather(&mut self, flow: &Flow<'_>) -> bool {
        let Stages { plan, counts, sets, .. } = self.stages;
        !passes_filter(plan, counts, flow)
            || sets.as_mut().is_some_and(|sets| sets.gathered.push(flow))
            || self.process_set()
    }

    #[inline(always)]
    fn unfiltered(&mut self) -> Option<&mut Gathered> {
        self.stages.sets.as_mut().filter(|_| self.stages.plan.filter.is_none()).map(|sets| &mut sets.gathered)
    }

    #[inline(always)]
    fn end_set(&mut self) -> bool {
        self.stages.sets.as_ref().is_none_or(|sets| sets.gathered.is_empty()) || self.process_set()
    }

    #[inline(always)]
    fn counts(&mut self) -> &mut Counts {
        &mut self.stages.counts
    }

    fn warn(&self, field: FieldId, flag: Flag) {
        self.stages.plan.schema.warnings.set(field, flag);
    }
}
