//! Filters and summarizes stored payloads, for searches. Unlike the decoders, it allocates as it runs.
//!
//! - **Threads**: each thread of a search has a [`Matcher`], which does the work for a block that is independent of
//!   other blocks. One thread then passes the results to the [`PayloadQuery`] in the order of the events, so the rows
//!   do not depend on the number of threads.

mod matcher;
mod record;
mod text;

use std::ops::Range;
use std::time::Duration;

use self::matcher::{Compiled, Observations};
pub use self::matcher::{Matched, Matcher};
use self::record::SpecialFields;
pub use self::text::TextFilter;
use crate::error::SpecError;
use crate::filter::compile_filter;
use crate::rows::{Column, Window};
use crate::schema::Schema;
use crate::spec::SummarySpec;
use crate::stored::Overlap;
use crate::summary::{GrowingSummary, Ranking, Timeline};
use crate::value::SOURCE;

/// A filter and an optional summary, which share one pass over each JSON payload.
pub struct PayloadQuery {
    schema: Schema,
    matcher: Matcher,
    matched: Matched,
    summary: Option<GrowingSummary>,
    observed: Observations,
    overlap: Overlap,
}

impl PayloadQuery {
    /// Compiles a query. The summary uses about `memory_bytes` at most.
    pub fn new(filter: Option<&str>, summary: Option<&SummarySpec>, memory_bytes: usize) -> Result<Self, SpecError> {
        let has_spread = summary.is_some_and(|spec| spec.spread.is_some());
        let mut schema = Schema::json();
        let filter = compile_filter(filter, &mut schema)?;
        let summary = summary.map(|spec| GrowingSummary::new(spec, &mut schema, memory_bytes)).transpose()?;
        let shared = summary.as_ref().map(GrowingSummary::shared);
        let mut special =
            shared.as_ref().map_or(Ok(SpecialFields::default()), |it| SpecialFields::new(it, &mut schema))?;
        let is_expected = |field: &usize| {
            let is_optional = special.is_derived(*field) || has_spread && schema.fields[*field].0 == "delta_start";
            !is_optional && (*field != SOURCE || schema.uses_source)
        };
        let expected = (SOURCE + 1..schema.fields.len()).chain([SOURCE]).filter(is_expected).collect();
        if summary.is_some() {
            special.add_counters(&mut schema)?;
        }
        let uses_fields = filter.is_some() || has_spread || summary.as_ref().is_some_and(|it| it.columns().len() > 1);
        let matcher = Matcher::new(Compiled { filter, summary: shared, special, expected }, &schema, uses_fields);
        let (matched, observed, overlap) = Default::default();
        Ok(Self { schema, matcher, matched, summary, observed, overlap })
    }

    /// Selects only the payloads that `text` matches.
    pub fn set_text(&mut self, text: TextFilter) {
        self.matcher.text = Some(text);
    }

    /// Returns a matcher for another thread.
    pub fn matcher(&self) -> Matcher {
        self.matcher.clone()
    }

    /// Returns whether the event matches, and if so, adds it to the summary. A payload that is not JSON matches no
    /// filter, and has no fields in a summary. `time_ns` is the time at which the event was stored.
    pub fn process(&mut self, topic: &[u8], payload: &[u8], time_ns: i64) -> bool {
        let mut matched = std::mem::take(&mut self.matched);
        matched.clear();
        let is_match = self.matcher.has_text(payload) && self.matcher.accept(topic, payload, time_ns, &mut matched);
        self.observe(&matched);
        let is_added = is_match && self.add(&matched, 0);
        self.matched = matched;
        is_added
    }

    /// Takes note of what a matcher has seen besides its matches. Call this once for each result.
    pub fn observe(&mut self, matched: &Matched) {
        self.observed.add(&matched.observed);
        self.overlap.has_records |= matched.sums_records;
        matched.summed_rows.iter().for_each(|(topic, payload)| self.overlap.add_row(topic, payload));
    }

    /// Adds the match with the given index to the summary, if there is one. Returns `false` if it is a flow that
    /// `spread` places outside of the range.
    #[inline]
    pub fn add(&mut self, matched: &Matched, index: usize) -> bool {
        self.summary.as_mut().is_none_or(|summary| summary.add(&matched.summands, index))
    }

    /// Returns a timeline of the summary's `top` keys, to which the matches can be added instead. It has one value for
    /// each interval of `range`, and otherwise uses about `memory_bytes` at most.
    pub fn timeline(&self, range: Range<i64>, every: Duration, top: usize, memory_bytes: usize) -> Option<Timeline> {
        Some(Timeline::new(self.summary.as_ref()?.shared(), range, every, top, memory_bytes))
    }

    /// Returns the columns of the summary. Without a summary, there are none.
    pub fn columns(&self) -> &[Column] {
        self.summary.as_ref().map_or(&[], GrowingSummary::columns)
    }

    /// Returns the summary's rows for the events since the last call, if there is a summary.
    pub fn finish(&mut self) -> Option<Ranking> {
        self.summary.as_mut().map(GrowingSummary::finish)
    }

    /// With `spread`, counts only the parts of flows that are in `range`.
    pub fn set_range(&mut self, range: Range<i64>) {
        if let Some(summary) = &mut self.summary {
            summary.range = range;
        }
    }

    /// With `spread`, returns the oldest window, unless an event that is stored at `time_ns` could add to it.
    pub fn take_closed(&mut self, time_ns: i64) -> Option<(Window, Ranking)> {
        self.summary.as_mut()?.take_closed(time_ns)
    }

    /// Returns the new warnings about values of the wrong type, and about sums that may count traffic twice.
    pub fn take_warnings(&mut self) -> Vec<String> {
        self.schema.take_warnings().into_iter().chain(std::mem::take(&mut self.overlap).warning()).collect()
    }

    /// Returns whether a summary had too many keys for its memory. Its totals are exact, but its rows can be too low.
    pub fn has_overflowed(&self) -> bool {
        self.summary.as_ref().is_some_and(GrowingSummary::has_overflowed)
    }

    /// Returns whether a summary has cut a long value, so that different values may share a row.
    pub fn has_cut_keys(&self) -> bool {
        self.observed.has_cut_keys
    }

    /// Returns the number of payloads whose fields were needed, but that were not JSON.
    pub fn invalid_count(&self) -> u64 {
        let Compiled { filter, special, .. } = &*self.matcher.compiled;
        let needs_only_topic = filter.is_none() && special.topic.is_some() && self.columns().len() == 2;
        if needs_only_topic { 0 } else { self.observed.invalid_count }
    }

    /// Returns the query's fields that were in none of the JSON payloads, and so may be misspelled.
    pub fn unseen_fields(&self) -> impl Iterator<Item = &str> {
        let unseen = self.matcher.compiled.unseen(self.observed.seen_fields).filter(|_| self.observed.has_json);
        unseen.map(|field| self.schema.fields[field].0.as_str())
    }
}
