//! Runs the stages that [add fields](crate::added): extraction, lookups, then the marks of flows.

use eventstream_record::schema::Phase;
use eventstream_record::set::RecordSet;
use eventstream_record::value::Record;

use crate::added::AddedFields;
use crate::counts::Counts;
use crate::doubts::Sample;
use crate::extract::Extractor;
use crate::flow::Exporters;
use crate::lookup::Searcher;
use crate::marks::Evidence;
use crate::plan::Plan;

/// One agent's state for the stages that add fields.
pub(super) struct Adder {
    pub(super) fields: AddedFields,
    extractor: Option<Extractor>,
    searcher: Searcher,
    evidence: Option<Evidence>,
    sample: Sample,
    /// The arrival time of the current payload.
    pub(super) now_ns: i64,
}

impl Adder {
    /// Returns `None` if the input adds no fields.
    pub(super) fn new(plan: &Plan, exporters: &Exporters) -> Option<Box<Self>> {
        plan.schema.has_added_fields().then(|| {
            Box::new(Self {
                fields: AddedFields::new(&plan.schema),
                extractor: Extractor::new(&plan.extraction),
                searcher: Searcher::new(&plan.spec.lookups, exporters),
                evidence: plan.marks.as_ref().map(|marks| Evidence::new(marks, exporters)),
                sample: Sample::default(),
                now_ns: 0,
            })
        })
    }

    /// Runs the stages that are due before `phase`.
    #[inline]
    pub(super) fn run(&mut self, plan: &Plan, phase: Phase, base: &impl Record, counts: &mut Counts) {
        if let Some(extractor) = self.extractor.as_mut().filter(|_| phase == plan.extraction.phase) {
            extractor.run(&plan.extraction, base, (&plan.syslog.zones, self.now_ns), &mut self.fields, counts);
        }
        let record = &mut self.fields.extend(base);
        self.searcher.run(&plan.lookups, phase, record, counts);
        if let Some(doubts) = plan.doubts.as_ref().filter(|doubts| doubts.phase == phase) {
            doubts.run(record, &mut self.sample, self.now_ns);
        }
        if let Some((marks, evidence)) = plan.marks.as_ref().filter(|it| it.phase == phase).zip(self.evidence.as_mut())
        {
            marks.run(record, evidence, self.now_ns, counts);
        }
    }

    /// Like [`run`](Self::run), for each flow of a set.
    pub(super) fn run_on_set(&mut self, plan: &Plan, phase: Phase, set: &mut RecordSet, counts: &mut Counts) {
        self.searcher.run_on_set(&plan.lookups, phase, set, counts);
        if let Some(doubts) = plan.doubts.as_ref().filter(|doubts| doubts.phase == phase) {
            doubts.run_on_set(set, &mut self.sample, self.now_ns);
        }
        if let Some((marks, evidence)) = plan.marks.as_ref().filter(|it| it.phase == phase).zip(self.evidence.as_mut())
        {
            marks.run_on_set(set, evidence, self.now_ns, counts);
        }
    }
}
