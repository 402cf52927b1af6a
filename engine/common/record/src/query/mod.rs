//! Filters and summarizes stored payloads, for searches. Unlike the decoders, it allocates as it runs.
//!
//! - **Threads**: each thread of a search has a [`Matcher`], which filters and adds up a run of blocks. One thread
//!   then passes the results to the [`PayloadQuery`] in the order of the events, so the rows do not depend on the number
//!   of threads.

mod incomplete;
mod largest;
mod matched;
mod matcher;
mod record;
mod renumber;
mod routers;
mod rows;
mod screen;
mod terms;
mod text;
mod totals;
mod windowed;
mod word;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use self::largest::Largest;
pub use self::matched::Matched;
use self::matched::Observations;
use self::matcher::Compiled;
pub use self::matcher::{Block, Matcher};
use self::record::SpecialFields;
pub use self::record::calculated_field;
use self::routers::Routers;
use self::rows::Intervals;
pub use self::rows::SeenRows;
use self::screen::Requirement;
pub use self::screen::Screened;
use self::terms::Terms;
pub use self::text::TextFilter;
pub use self::word::WordFilter;
use crate::amount::{REVERSE_COUNTERS, StoredCounters};
use crate::counting::{self, Counted, FlowInputs, Question};
use crate::error::SpecError;
use crate::filter::{Filter, compile_filter};
use crate::rates::Rates;
use crate::rows::Column;
use crate::schema::Schema;
use crate::spec::SummarySpec;
use crate::stored::Overlap;
use crate::summary::{Aggregator, Ranking, Tally};
use crate::value::{Flag, SOURCE};
use crate::vocabulary::{INCOMPLETE, TAG_PREFIX, is_flow_mark};

/// The settings of a query besides its filter and its summary.
#[derive(Default)]
pub struct QueryOptions<'a> {
    /// Whether the reverse direction of a flow is filtered and added up as a record of its own. The event then matches if
    /// either direction does.
    pub both_directions: bool,
    /// Whether the summary's `spread` applies only to flows, because the user has not asked for it.
    pub spreads_only_flows: bool,
    /// The inputs whose flows are searched.
    pub inputs: FlowInputs,
    /// The text of each list that the filter can name.
    pub lists: BTreeMap<String, String>,
    /// The column that ranks the rows of the summary. Without a summary, the field that ranks the events.
    pub sort: Option<&'a str>,
    /// The number of events that `sort` selects.
    pub top: usize,
}

/// A filter and an optional summary, which share one pass over each JSON payload.
pub struct PayloadQuery {
    schema: Schema,
    matcher: Matcher,
    matched: Matched,
    summary: Option<Aggregator>,
    observed: Observations,
    overlap: Overlap,
    counted: Counted,
    sums_traffic: bool,
}

impl PayloadQuery {
    /// Compiles a query. The summary uses about `memory_bytes` at most.
    pub fn new(filter: Option<&str>, summary: Option<&SummarySpec>, memory_bytes: usize) -> Result<Self, SpecError> {
        let both_directions = summary.is_some_and(|spec| spec.both_directions);
        Self::with_options(filter, summary, QueryOptions { both_directions, ..QueryOptions::default() }, memory_bytes)
    }

    /// Like [`new`](Self::new), with further settings.
    pub fn with_options(
        filter: Option<&str>,
        spec: Option<&SummarySpec>,
        QueryOptions { both_directions, spreads_only_flows, inputs, lists, sort, top }: QueryOptions<'_>,
        memory_bytes: usize,
    ) -> Result<Self, SpecError> {
        let has_spread = spec.is_some_and(|spec| spec.spread.is_some());
        let mut schema = Schema::json();
        schema.lists = Arc::new(lists);
        schema.terms = Some(Vec::new());
        let mut filter = compile_filter(filter, &mut schema)?;
        let terms = Terms::new(schema.terms.take().unwrap_or_default());
        let tested = Vec::from_iter(filter.iter().flat_map(Filter::fields));
        let sums_traffic = spec.is_some_and(SummarySpec::sums_traffic);
        let question =
            spec.filter(|_| sums_traffic).map(|it| Question { by: &it.by, inputs: &inputs, is_stored: false });
        let counted = question.map(|it| it.restrict(&mut filter, &mut schema)).transpose()?.unwrap_or_default();
        let summary = spec.map(|spec| Aggregator::new(spec, sort, &mut schema, memory_bytes)).transpose()?;
        let sorted = sort.filter(|_| spec.is_none()).map(|name| schema.resolve(name)).transpose();
        let largest = sorted.map_err(|why| SpecError::new("sort", why))?.map(|(field, _)| Largest::new(field, top));
        let shared = summary.as_ref().map(|it| it.summary.clone());
        let mut special = SpecialFields::new(shared.as_ref().map_or(&[], |it| &it.by), filter.as_ref(), &mut schema)?;
        special.terms = terms.fields;
        let is_expected = |field: &usize| {
            let name = &schema.fields[*field].0;
            let is_time = name == "delta_start" || spreads_only_flows && matches!(name.as_str(), "start" | "end");
            let is_optional = special.is_derived(*field) || is_flow_mark(name) || has_spread && is_time;
            !is_optional && (*field != SOURCE || schema.uses_source)
        };
        let expected = (SOURCE + 1..schema.fields.len()).chain([SOURCE]).filter(is_expected).collect();
        special.rates = Rates::new(&mut schema).map_err(|why| SpecError::new("where", why))?;
        special.spreads_only_flows = spreads_only_flows;
        special.one_sided =
            (0..schema.fields.len()).filter(|it| inputs.one_sided.contains(&schema.fields[*it].0)).collect();
        if let Some(conditions) = &counted.per_side {
            let [source, destination] = conditions.each_ref().map(|text| counting::compile(text, &mut schema));
            special.side_conditions = Some([source?, destination?]);
        }
        if both_directions {
            let counters =
                schema.resolve_all(REVERSE_COUNTERS).map_err(|why| SpecError::new("both_directions", why))?;
            special.reverse_counters = counters.into();
        }
        if summary.is_some() || largest.is_some() || both_directions {
            special.counters = StoredCounters::new(&mut schema).map_err(|why| SpecError::new("sum", why))?;
        }
        let keys = shared.iter().flat_map(|summary| summary.keys());
        let names_router = keys
            .chain(tested.iter().copied())
            .any(|field| matches!(schema.fields[field].0.as_str(), "exporter" | "exporter_name" | "source" | "topic"));
        let exporter = if sums_traffic && !names_router { schema.resolve("exporter").ok() } else { None };
        let incomplete = sums_traffic.then(|| schema.resolve(INCOMPLETE).ok()).flatten();
        let uses_fields = filter.is_some()
            || largest.is_some()
            || has_spread
            || both_directions && summary.is_some()
            || summary.as_ref().is_some_and(|it| it.summary.columns.len() > 1);
        let warnings = schema.warnings.clone();
        let is_stored = |field: usize| !special.is_derived(field) && !schema.fields[field].0.starts_with(TAG_PREFIX);
        let requirement = filter.as_ref().map(|filter| Requirement::of(filter, &is_stored)).unwrap_or_default();
        let compiled = Compiled { filter, requirement, tested, warnings, summary: shared, special, expected };
        let mut matcher = Matcher::new(compiled, &schema, uses_fields);
        matcher.terms = terms;
        matcher.largest = largest;
        matcher.incomplete = incomplete.map(|(field, _)| field);
        matcher.routers = exporter.map(|(field, _)| Arc::new(Routers::new(field)));
        matcher.scope.every = spec.filter(|_| has_spread).map(|spec| spec.every);
        let (matched, observed, overlap) = Default::default();
        Ok(Self { schema, matcher, matched, summary, observed, overlap, counted, sums_traffic })
    }

    /// Selects only the payloads that `text` matches.
    pub fn set_text(&mut self, text: TextFilter) {
        self.matcher.text = Some(text);
    }

    /// Selects only the payloads that have all of these words, of which there must be at most 64.
    pub fn set_words(&mut self, words: Vec<WordFilter>) {
        self.matcher.words = words;
    }

    /// Returns a matcher for another thread.
    pub fn matcher(&self) -> Matcher {
        self.matcher.clone()
    }

    /// Returns whether the event matches, and if so, adds it to the summary. A payload that is not JSON has no
    /// fields, and matches no filter on them. `time_ns` is the time at which the event was stored.
    pub fn process(&mut self, topic: &[u8], payload: &[u8], time_ns: i64) -> bool {
        let mut matched = std::mem::take(&mut self.matched);
        matched.clear();
        let is_match = self.matcher.has_text(payload) && self.matcher.accept(topic, payload, time_ns, &mut matched);
        self.observe(&matched);
        self.add(&matched, 0, 0..0);
        self.matched = matched;
        is_match
    }

    /// With `sort` and no summary, returns an integer that orders an event, if it is among the largest so far.
    pub fn rank(&mut self, topic: &[u8], payload: &[u8]) -> Option<i64> {
        self.process(topic, payload, 0).then_some(self.matcher.largest.as_ref()?.latest)
    }

    /// Takes note of what a matcher has seen besides its matches. Call this once for each result.
    pub fn observe(&mut self, matched: &Matched) {
        self.observed.add(&matched.observed);
        self.observed.has_cut_keys |= matched.summands.has_cut_keys;
        self.overlap.has_records |= matched.sums_records;
        matched.summed_rows.iter().for_each(|(topic, payload)| self.overlap.add_row(topic, payload));
    }

    /// Adds the sums of a matcher to the summary, if there is one. A window records the `offsets` of each `source`, in case
    /// it needs them again.
    pub fn add(&mut self, matched: &Matched, source: usize, offsets: Range<u64>) {
        if let Some(summary) = &mut self.summary {
            summary.add(&matched.summands, &self.matcher.scope, source, offsets);
        }
    }

    /// Lets windows take [further passes](Tally::next_pass) also if that only saves time. Call this after each
    /// [`add`](Self::add) of a search, which has then read `done_count` of its `total_count` records.
    pub fn skip_rare_keys(&mut self, done_count: u64, total_count: u64) {
        self.summary.iter_mut().for_each(|summary| summary.skip_rare_keys(done_count, total_count));
    }

    /// Changes the length of the windows, before a pass over the events. Only the keys of `listed` then get rows.
    pub fn regroup(&mut self, every: Option<Duration>, listed: Option<&Ranking>) {
        self.matcher.scope.every = every;
        listed.into_iter().for_each(|ranking| self.matcher.scope.list(ranking));
    }

    /// Returns the columns of the summary. Without a summary, there are none.
    pub fn columns(&self) -> &[Column] {
        self.summary.as_ref().map_or(&[], |it| &it.summary.columns)
    }

    /// Returns the rows of the summary's oldest window, if an event has matched. They must have fit into the memory.
    pub fn finish(&mut self) -> Option<Ranking> {
        Some(self.take_closed(i64::MAX, 0)?.finish().0)
    }

    /// Sets the times of an aggregate. The rows of summaries then count in their own windows. Only those in `range`
    /// count, and with `spread`, only the parts of flows that are in it.
    pub fn set_times(&mut self, range: Range<i64>, every: Option<Duration>, spread: Option<Duration>) {
        (self.matcher.scope.range, self.matcher.scope.every) = (range.clone(), every);
        self.matcher.intervals =
            Some(Intervals { range, every, spread_ns: spread.unwrap_or_default().as_nanos() as i64 });
    }

    /// Counts the rows of summaries when they were stored, like other events.
    pub fn ignore_windows(&mut self) {
        self.matcher.intervals = None;
    }

    /// Returns the facts about the rows of summaries, if they count in their own windows.
    pub fn seen_rows(&self) -> Option<&SeenRows> {
        self.matcher.intervals.as_ref().map(|_| &self.observed.rows)
    }

    /// Returns the oldest window, unless an event that is stored at `time_ns` could add to it. The rows of summaries
    /// are expected up to `delay_ns` after it.
    pub fn take_closed(&mut self, time_ns: i64, delay_ns: i64) -> Option<Tally> {
        self.summary.as_mut()?.take_closed(time_ns, delay_ns)
    }

    /// Leaves out the rows of summaries, if the query adds up traffic and cannot tell them from flows. Returns whether
    /// it does.
    pub fn skip_rows(&mut self) -> bool {
        self.matcher.skips_rows =
            self.sums_traffic() && !self.schema.names().any(|name| matches!(name, "topic" | "count"));
        self.matcher.skips_rows
    }

    /// Returns the reasons why the sums are incomplete, each with a message. Call this before
    /// [`take_warnings`](Self::take_warnings).
    pub fn omissions(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        let marked = self.observed.incomplete.map(|message| ("incomplete_flows", message));
        marked.into_iter().chain(self.overlap.omission().map(|message| ("mixed", message)))
    }

    /// Returns the new warnings about values of the wrong type, and about sums that may be too high or too low.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let compiled = &*self.matcher.compiled;
        for &field in compiled.special.one_sided.iter().filter(|_| self.observed.has_reverse) {
            self.schema.warnings.set(field, Flag::OneSided);
        }
        let mut keys = compiled.summary.iter().flat_map(|summary| summary.keys());
        let needs_keys = compiled.tests_payload() || keys.any(|key| Some(key) != compiled.special.topic);
        let (rows, overlap) =
            (self.observed.rows.take_warnings(needs_keys), std::mem::take(&mut self.overlap).warning());
        let lists = std::mem::take(&mut self.schema.list_warnings).into_values();
        lists.chain(self.schema.take_warnings()).chain(overlap).chain(rows).collect()
    }

    /// Returns whether the query adds up bytes or packets.
    pub fn sums_traffic(&self) -> bool {
        self.sums_traffic
    }

    /// Returns the condition with which a sum of flows leaves out the copies. It is empty if the query chooses them.
    pub fn counted(&self) -> &str {
        &self.counted.condition
    }

    /// Saves the work for [`sums_routers`](Self::sums_routers), which then returns `false`.
    pub fn ignore_routers(&mut self) {
        self.matcher.routers = None;
    }

    /// Returns whether the query has added up the traffic of several routers, without selecting or grouping by router.
    pub fn sums_routers(&self) -> bool {
        self.matcher.routers.as_ref().is_some_and(|routers| routers.has_several())
    }

    /// Returns whether a summary has cut a long value, so that different values may share a row.
    pub fn has_cut_keys(&self) -> bool {
        self.observed.has_cut_keys
    }

    /// Returns the number of payloads whose fields were needed, but that were not JSON.
    pub fn invalid_count(&self) -> u64 {
        let compiled = &*self.matcher.compiled;
        let mut fields = compiled.summary.iter().flat_map(|summary| summary.fields());
        let needs_only_topic = !compiled.tests_payload() && fields.all(|field| Some(field) == compiled.special.topic);
        if needs_only_topic && self.matcher.largest.is_none() { 0 } else { self.observed.invalid_count }
    }

    /// Returns the query's fields that were in none of the JSON payloads, and so may be misspelled.
    pub fn unseen_fields(&self) -> impl Iterator<Item = &str> {
        let unseen = self.matcher.compiled.unseen(self.observed.seen_fields).filter(|_| self.observed.has_json);
        unseen.map(|field| self.schema.fields[field].0.as_str())
    }
}
