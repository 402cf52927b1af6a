//! Finds the events that match a query, and prepares them for its summary.
//!
//! **Invariant**: a row gives the same result from its columns as from its text.

mod blocks;

use std::ops::Range;
use std::sync::Arc;

use super::largest::Largest;
use super::record::{SpecialFields, StoredRecord, TextFields};
use super::routers::Routers;
use super::rows::Intervals;
use super::screen::Requirement;
use super::totals::Totals;
use super::windowed::Windowed;
use super::{Matched, Terms, TextFilter, WordFilter, incomplete};
use crate::columns::{Cells, ColumnReader, TimeParser};
use crate::filter::Filter;
use crate::json::Scanner;
use crate::schema::{Schema, Warnings};
use crate::stored;
use crate::summary::{Place, Scope, Summary, opposite_name};
use crate::value::{FieldId, Fields, Record};

/// The part of a query that its matchers share.
#[derive(Default)]
pub(super) struct Compiled {
    pub(super) filter: Option<Filter>,
    pub(super) requirement: Requirement,
    /// The fields that the user's own conditions test.
    pub(super) tested: Vec<FieldId>,
    pub(super) warnings: Arc<Warnings>,
    pub(super) summary: Option<Arc<Summary>>,
    pub(super) special: SpecialFields,
    /// The fields whose absence from all payloads suggests a mistake.
    pub(super) expected: Vec<FieldId>,
}

impl Compiled {
    /// Returns whether [`Totals`] can add up the summary.
    fn adds_columns(&self) -> bool {
        self.summary.as_ref().is_some_and(|it| it.has_only_totals() && self.special.has_stored_key(&it.by))
    }

    /// Returns whether the filter needs the fields of a payload.
    pub(super) fn tests_payload(&self) -> bool {
        self.tested.iter().any(|field| self.special.needs_json(*field))
    }

    #[inline(always)]
    pub(super) fn record<'a, F>(&'a self, topic: &'a [u8], fields: F, is_reverse: bool) -> StoredRecord<'a, F> {
        StoredRecord { topic, fields, special: &self.special, warnings: &self.warnings, is_reverse, side: 0.into() }
    }

    /// Returns the expected fields that are not among the bits of `seen`.
    pub(super) fn unseen(&self, seen: u64) -> impl Iterator<Item = FieldId> {
        let is_unseen = move |field: &FieldId| self.special.alternatives(*field).all(|field| seen >> field & 1 == 0);
        self.expected.iter().copied().filter(is_unseen)
    }
}

/// The rows of a block, with what the log stores about them besides their payloads.
pub struct Block<'a> {
    pub reader: &'a ColumnReader,
    pub topics: &'a [&'a [u8]],
    /// The index of each row's topic. It is empty if there is only one, and may be if the matcher
    /// [needs none](Matcher::needs_topics).
    pub topic_keys: &'a [u32],
    /// The time at which each row was stored, and whether these times never decrease.
    pub times_ns: &'a [u64],
    pub is_in_order: bool,
    /// The location in `whole` of each row's payload, if that was not split.
    pub payloads: &'a [Range<u32>],
    pub whole: &'a [u8],
}

impl Block<'_> {
    fn payload(&self, row: u32) -> &[u8] {
        let range = &self.payloads[row as usize];
        &self.whole[range.start as usize..range.end as usize]
    }

    #[inline(always)]
    pub(super) fn topic(&self, row: u32) -> &[u8] {
        self.topics[self.topic_keys.get(row as usize).map_or(0, |key| *key as usize)]
    }

    #[inline(always)]
    pub(super) fn time_ns(&self, row: u32) -> i64 {
        self.times_ns[row as usize].min(i64::MAX as u64 - 1) as i64
    }

    /// Returns the time in which some rows were stored. They must be in ascending order.
    pub(super) fn span(&self, rows: &[u32]) -> Range<i64> {
        let step = if self.is_in_order { rows.len().max(2) - 1 } else { 1 };
        let times = rows.iter().step_by(step).map(|row| self.time_ns(*row));
        times.clone().min().unwrap_or(0)..times.max().unwrap_or(0) + 1
    }
}

/// Returns the period of an event that has no duration.
pub(super) fn instant(time_ns: i64) -> Range<i64> {
    time_ns.min(i64::MAX - 1)..time_ns.saturating_add(1)
}

/// Applies a query to payloads. The default matches everything.
#[derive(Clone)]
pub struct Matcher {
    pub(super) compiled: Arc<Compiled>,
    pub(super) text: Option<TextFilter>,
    pub(super) words: Vec<WordFilter>,
    pub(super) terms: Terms,
    pub(super) scope: Scope,
    /// One bit for each field that this matcher has found in a block.
    seen_fields: u64,
    totals: Totals,
    windowed: Windowed,
    pub(super) largest: Option<Largest>,
    /// `None` if the rows of summaries count when they were stored, like other events.
    pub(super) intervals: Option<Intervals>,
    pub(super) routers: Option<Arc<Routers>>,
    /// The field `incomplete`, until an event with it has been added to a sum of traffic.
    pub(super) incomplete: Option<FieldId>,
    wants_only_rows: bool,
    pub(super) skips_rows: bool,
    /// The forward direction, and the reverse one if it counts.
    directions: Vec<Direction>,
    times: TimeParser,
    /// For each shape of the current block, whether its rows must be scanned as text.
    needs_scan: Vec<bool>,
    /// Whether the current block has reverse directions that count.
    has_reverse: bool,
}

/// Reads one direction of a flow. The reverse one has the same field ids, with the opposite names.
#[derive(Clone)]
struct Direction {
    is_reverse: bool,
    /// `None` if the query uses no fields.
    scanner: Option<Scanner>,
    names: Vec<String>,
    /// The fields of the current block.
    cells: Vec<Cells>,
    /// If the current block has reverse directions, whether each row passes the filter.
    passes: Vec<bool>,
}

impl Default for Matcher {
    fn default() -> Self {
        Self::new(Compiled::default(), &Schema::json(), false)
    }
}

impl Matcher {
    pub(super) fn new(compiled: Compiled, schema: &Schema, uses_fields: bool) -> Self {
        let direction = |is_reverse| {
            let mut schema = schema.clone();
            for (field, (name, _)) in schema.fields.iter_mut().enumerate().filter(|_| is_reverse) {
                // No flow has a field with this prefix, so the reverse traffic does not count for the wrong end.
                let opposite = opposite_name(name);
                let is_lacking = opposite == *name && compiled.special.one_sided.contains(&field);
                *name = if is_lacking { format!("reverse_{name}") } else { opposite };
            }
            Direction {
                is_reverse,
                scanner: uses_fields.then(|| Scanner::new(&schema, 0)),
                names: schema.names().map(str::to_owned).collect(),
                cells: vec![Cells::default(); schema.fields.len()],
                passes: Vec::new(),
            }
        };
        let reverse = compiled.special.reverse_counters.first().map(|_| direction(true));
        let directions = [direction(false)].into_iter().chain(reverse).collect();
        Self {
            compiled: Arc::new(compiled),
            text: None,
            words: Vec::new(),
            terms: Terms::default(),
            scope: Scope::default(),
            seen_fields: 0,
            totals: Totals::default(),
            windowed: Windowed::default(),
            largest: None,
            intervals: None,
            routers: None,
            incomplete: None,
            wants_only_rows: false,
            skips_rows: false,
            directions,
            times: TimeParser::default(),
            needs_scan: Vec::new(),
            has_reverse: false,
        }
    }

    /// Ignores all events other than the rows of summaries.
    pub fn only_rows(self) -> Self {
        Self { wants_only_rows: true, ..self }
    }

    /// Adds up another part of the events.
    pub fn within(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// Returns whether the matches are added up, so that the events themselves are not needed.
    pub fn has_summary(&self) -> bool {
        self.compiled.summary.is_some()
    }

    /// Returns whether the matches with one key take the space of one. With a distinct count, they do not.
    pub fn merges_matches(&self) -> bool {
        self.compiled.summary.as_ref().is_some_and(|summary| !summary.has_distinct())
    }

    /// Returns whether the query has a text, which makes a search for a part of that text unnecessary.
    pub fn filters_by_text(&self) -> bool {
        self.text.is_some()
    }

    /// Returns whether a payload has the query's text and words. Pass only such payloads to [`accept`](Self::accept).
    #[inline]
    pub fn has_text(&mut self, payload: &[u8]) -> bool {
        self.text.as_mut().is_none_or(|text| text.matches(payload))
            && self.words.iter_mut().all(|word| word.matches(payload))
    }

    /// Returns whether an event matches, and adds the result to `out`.
    pub fn accept(&mut self, topic: &[u8], payload: &[u8], time_ns: i64, out: &mut Matched) -> bool {
        let terms = self.terms.find(payload);
        let by_terms = self.compiled.filter.as_ref().and_then(|filter| terms.decide(filter));
        if by_terms == Some(false) || self.skips_rows && stored::is_row(payload) {
            return false;
        }
        let place = |it: &Intervals| {
            Some(it.place(stored::row_window(payload)?, stored::is_other(payload), time_ns, &mut out.observed.rows))
        };
        let window = match self.intervals.as_ref().and_then(place) {
            Some(Some(window)) => Some(window),
            None if !self.wants_only_rows => None,
            _ => return false,
        };
        let (compiled, mut is_match, mut rank) = (&*self.compiled, false, None);
        for Direction { scanner, is_reverse, .. } in &mut self.directions {
            let scanned = scanner.as_mut().map(|scanner| scanner.scan(payload, None));
            out.observed.invalid_count += u64::from(matches!(scanned, Some(Err(_))));
            let json = scanned.and_then(Result::ok);
            match &json {
                None if compiled.tests_payload() && by_terms.is_none() => return false,
                Some(json) if !*is_reverse => {
                    out.observed.has_json = true;
                    out.observed.seen_fields |= json.present_fields();
                }
                _ => {}
            }
            let record = compiled.record(topic, TextFields(json, &self.times), *is_reverse);
            let mut passes = compiled.filter.as_ref().is_none_or(|filter| record.passes(filter, terms));
            if let Some(summary) = compiled.summary.as_ref().filter(|_| passes) {
                if summary.sums_across(compiled.special.topic, &record) {
                    match stored::is_row(payload) {
                        true => out.summed_rows.push((topic.to_vec(), payload.to_vec())),
                        false => out.sums_records = true,
                    }
                }
                passes = summarize((summary, &self.scope), &record, time_ns, window.clone(), out);
                let mark = self.incomplete.filter(|_| passes).map(|field| record.get(field));
                if let Some(explanation) = mark.and_then(|mark| incomplete::explain(mark, window.is_some())) {
                    out.observed.incomplete = Some(explanation);
                    self.incomplete = None;
                }
                if let Some(routers) = self.routers.as_ref().filter(|it| passes && !it.has_several()) {
                    routers.add_record(&record);
                }
            }
            is_match |= passes;
            rank = rank.max(self.largest.as_ref().filter(|_| passes).and_then(|largest| largest.rank(&record)));
            if !record.has_reverse() {
                break;
            }
            out.observed.has_reverse = true;
        }
        is_match &= self.largest.as_mut().is_none_or(|largest| largest.admit(rank));
        out.count += u64::from(is_match);
        is_match
    }
}

/// Adds a record that was stored at `time_ns`, and that counts in `window` if it is the row of a summary. Returns `false`
/// if it is outside of the scope's range.
#[inline(always)]
fn summarize(
    (summary, scope): (&Summary, &Scope),
    record: &StoredRecord<'_, impl Fields>,
    time_ns: i64,
    window: Option<Range<i64>>,
    out: &mut Matched,
) -> bool {
    let own = window.clone().unwrap_or_else(|| instant(time_ns));
    let period = match &window {
        Some(window) if summary.has_spread() => window.clone(),
        Some(window) => instant(window.start),
        None => record.period(summary, time_ns),
    };
    out.spread_delay_ns = out.spread_delay_ns.max(time_ns.saturating_sub(period.start));
    let Some(place) = scope.place(period) else { return false };
    if window.is_some() {
        out.cover_row(own)
    } else {
        out.cover(own)
    }
    push((summary, scope), record, &place, out);
    true
}

/// Adds a record under each of its keys.
#[inline(always)]
fn push(context: (&Summary, &Scope), record: &StoredRecord<'_, impl Fields>, place: &Place, out: &mut Matched) {
    for side in record.sides(&context.0.by) {
        record.side.set(side);
        out.summands.push(context, record, place, None);
    }
}
