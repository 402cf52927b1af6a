//! Finds the events that match a query, and prepares them for its summary.
//!
//! **Invariant**: a row gives the same result from its columns as from its text.

use std::ops::Range;
use std::sync::Arc;

use super::record::{ColumnFields, SpecialFields, StoredRecord, TextFields};
use super::rows::Intervals;
use super::screen::{Requirement, Screened};
use super::totals::{Class, Totals};
use super::{Matched, TextFilter, WordFilter};
use crate::columns::{BlockFilter, Cells, ColumnReader, Kind, TimeParser};
use crate::filter::{Filter, Table, Test};
use crate::json::Scanner;
use crate::schema::{Schema, Warnings};
use crate::stored::{self, ROW_START};
use crate::summary::{Distortion, Scope, Summary, opposite_name};
use crate::value::{FieldId, Fields, Record};
use crate::vocabulary::TAG_PREFIX;

/// The part of a query that its matchers share.
#[derive(Default)]
pub(super) struct Compiled {
    pub(super) filter: Option<Filter>,
    pub(super) requirement: Requirement,
    /// The fields that the filter tests.
    pub(super) tested: Vec<FieldId>,
    pub(super) warnings: Arc<Warnings>,
    pub(super) summary: Option<Arc<Summary>>,
    pub(super) special: SpecialFields,
    /// The fields whose absence from all payloads suggests a mistake.
    pub(super) expected: Vec<FieldId>,
}

impl Compiled {
    /// Returns whether the filter needs more of an event than its topic.
    pub(super) fn tests_payload(&self) -> bool {
        self.tested.iter().any(|field| Some(*field) != self.special.topic)
    }

    #[inline(always)]
    pub(super) fn record<'a, F>(&'a self, topic: &'a [u8], fields: F, is_reverse: bool) -> StoredRecord<'a, F> {
        StoredRecord { topic, fields, special: &self.special, warnings: &self.warnings, is_reverse }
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
    /// The index of each row's topic. It is empty if there is only one.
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
    pub(super) scope: Scope,
    /// One bit for each field that this matcher has found in a block.
    seen_fields: u64,
    totals: Totals,
    /// `None` if the rows of summaries count when they were stored, like other events.
    pub(super) intervals: Option<Intervals>,
    pub(super) distortion: Option<Distortion>,
    wants_only_rows: bool,
    /// The forward direction, and the reverse one if it counts.
    directions: Vec<Direction>,
    times: TimeParser,
    /// For each shape of the current block, whether its rows must be scanned as text.
    needs_scan: Vec<bool>,
    /// Whether the current block has reverse directions that count.
    has_reverse: bool,
    /// Whether the current block must be examined for a distortion.
    may_distort: bool,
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
            schema.fields.iter_mut().filter(|_| is_reverse).for_each(|(name, _)| *name = opposite_name(name));
            Direction {
                is_reverse,
                scanner: uses_fields.then(|| Scanner::new(&schema, 0)),
                names: schema.names().map(str::to_owned).collect(),
                cells: vec![Cells::default(); schema.fields.len()],
                passes: Vec::new(),
            }
        };
        let reverse = compiled.special.reverse_counters().next().map(|_| direction(true));
        Self {
            compiled: Arc::new(compiled),
            text: None,
            words: Vec::new(),
            scope: Scope::default(),
            seen_fields: 0,
            totals: Totals::default(),
            intervals: None,
            distortion: None,
            wants_only_rows: false,
            directions: [direction(false)].into_iter().chain(reverse).collect(),
            times: TimeParser::default(),
            needs_scan: Vec::new(),
            has_reverse: false,
            may_distort: false,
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

    /// Returns `None` if a block's filter shows that none of its rows match.
    pub fn screen(&self, filter: &BlockFilter<'_>) -> Option<Screened> {
        let mut numeric_words = 0;
        for (index, word) in self.words.iter().enumerate().filter(|(_, word)| !word.may_be_in_text(filter)) {
            numeric_words |= word.may_be_in_numbers(filter).then_some(1 << index)?;
        }
        // Until then, blocks are read for the sake of the warnings about misspelled fields and wrong types.
        let has_seen_all = self.compiled.unseen(self.seen_fields).next().is_none();
        let has_only_exceptions = has_seen_all && !self.compiled.requirement.may_be_met(filter);
        (!has_only_exceptions || filter.may_have_exceptions())
            .then_some(Screened { has_only_exceptions, numeric_words })
    }

    /// Returns whether an event matches, and adds the result to `out`.
    pub fn accept(&mut self, topic: &[u8], payload: &[u8], time_ns: i64, out: &mut Matched) -> bool {
        let place =
            |it: &Intervals| Some(it.place(stored::row_window(payload)?, payload, time_ns, &mut out.observed.rows));
        let window = match self.intervals.as_ref().and_then(place) {
            Some(Some(window)) => Some(window),
            None if !self.wants_only_rows => None,
            _ => return false,
        };
        let (compiled, mut is_match) = (&*self.compiled, false);
        for Direction { scanner, is_reverse, .. } in &mut self.directions {
            let scanned = scanner.as_mut().map(|scanner| scanner.scan(payload, None));
            out.observed.invalid_count += u64::from(matches!(scanned, Some(Err(_))));
            let json = scanned.and_then(Result::ok);
            match &json {
                None if compiled.tests_payload() => return false,
                Some(json) if !*is_reverse => {
                    out.observed.has_json = true;
                    out.observed.seen_fields |= json.present_fields();
                }
                _ => {}
            }
            let record = compiled.record(topic, TextFields(json, &self.times), *is_reverse);
            let mut passes = compiled.filter.as_ref().is_none_or(|filter| record.passes(filter));
            if let Some(summary) = compiled.summary.as_ref().filter(|_| passes) {
                if summary.sums_across(compiled.special.topic, &record) {
                    match stored::is_row(payload) {
                        true => out.summed_rows.push((topic.to_vec(), payload.to_vec())),
                        false => out.sums_records = true,
                    }
                }
                passes = summarize((summary, &self.scope), &record, time_ns, window.clone(), out);
                examine(self.distortion.as_ref(), &record);
            }
            is_match |= passes;
            if !record.has_reverse() {
                break;
            }
            out.observed.has_reverse = true;
        }
        out.count += u64::from(is_match);
        is_match
    }

    /// Removes the rows whose columns show that they do not match, and prepares the others for
    /// [`accept_rows`](Self::accept_rows). Returns `None` if the columns are malformed.
    pub fn select(
        &mut self,
        reader: &mut ColumnReader,
        rows: &mut Vec<u32>,
        screened: Screened,
        out: &mut Matched,
    ) -> Option<()> {
        self.open(reader);
        self.preselect(reader, rows, screened)?;
        let needs_any_scan = !reader.is_all_split() || reader.used_shapes().any(|shape| self.needs_scan[shape]);
        let examined = if needs_any_scan { rows.len() } else { 0 };
        let scanned = Vec::from_iter(rows.extract_if(..examined, |row| self.needs_scan[reader.shape(*row)]));
        let Compiled { filter, summary, special, warnings, .. } = &*self.compiled;
        if self.directions[0].scanner.is_some() && !rows.is_empty() {
            let mut table = Table { reader, fields: &mut self.directions[0].cells, warnings };
            out.observed.has_json = true;
            for field in self.compiled.expected.iter().flat_map(|field| special.alternatives(*field)) {
                // The first row usually settles the question.
                let mut is_in = |rows| Some(!Filter::Test(field, Test::Present).select(&mut table, rows)?.is_empty());
                out.observed.seen_fields |= u64::from(is_in(&rows[..1])? || is_in(rows)?) << field;
            }
            self.seen_fields |= out.observed.seen_fields;
        }
        let directions = &mut self.directions[..=usize::from(self.has_reverse)];
        if self.has_reverse {
            out.observed.has_reverse = true;
            for Direction { cells, passes, .. } in directions.iter_mut() {
                *passes = vec![filter.is_none(); rows.last().map_or(0, |last| *last as usize + 1)];
                if let Some(filter) = filter {
                    let selected = filter.select(&mut Table { reader, fields: cells, warnings }, rows)?;
                    selected.into_iter().for_each(|row| passes[row as usize] = true);
                }
            }
            rows.retain(|row| directions.iter().any(|direction| direction.passes[*row as usize]));
        } else if let Some(filter) = filter {
            *rows = filter.select(&mut Table { reader, fields: &mut directions[0].cells, warnings }, rows)?;
        }
        for Direction { cells, .. } in directions.iter_mut().filter(|_| !rows.is_empty()) {
            let examined = self.distortion.iter().filter(|_| self.may_distort).flat_map(Distortion::fields);
            let summed = summary.iter().flat_map(|summary| summary.fields());
            summed.chain(special.inputs()).chain(examined).try_for_each(|field| cells[field].load(reader))?;
        }
        if !scanned.is_empty() {
            reader.print(&scanned)?;
            rows.extend(scanned);
            rows.sort();
        }
        Some(())
    }

    /// Removes the split rows that are of the wrong kind, or lack the query's text or words.
    fn preselect(&mut self, reader: &mut ColumnReader, rows: &mut Vec<u32>, screened: Screened) -> Option<()> {
        if !reader.has_columns() {
            return Some(());
        }
        if self.wants_only_rows || screened.has_only_exceptions {
            let is_wanted = |shape| {
                shape == 0
                    || reader.first_fragment(shape) == ROW_START
                    || !self.wants_only_rows && reader.has_extension(shape)
            };
            let wanted = Vec::from_iter((0..reader.shape_count()).map(is_wanted));
            rows.retain(|row| wanted[reader.shape(*row)]);
        }
        for (index, word) in self.words.iter_mut().enumerate() {
            if !rows.is_empty() {
                word.select(reader, rows, screened.numeric_words >> index & 1 == 0)?;
            }
        }
        self.text.as_mut().filter(|_| !rows.is_empty()).map_or(Some(()), |text| text.select(reader, rows))
    }

    /// Finds the query's fields in a block, and the shapes for which they are not enough.
    fn open(&mut self, reader: &ColumnReader) {
        for Direction { cells, names, .. } in &mut self.directions {
            cells.iter_mut().zip(names).for_each(|(cells, name)| cells.open(reader, name.as_bytes()));
        }
        let (Direction { cells, names, .. }, Compiled { special, tested, .. }) = (&self.directions[0], &*self.compiled);
        self.has_reverse = special.reverse_counters().any(|field| cells[field].statistics(reader).next().is_some());
        self.may_distort = self.distortion.as_ref().is_some_and(|it| it.is_possible_in(reader, cells));
        // The scanner extracts fields such as `tags.env` from the text of the field `tags`.
        let mut tags = Cells::default();
        tags.open(reader, TAG_PREFIX.trim_end_matches('.').as_bytes());
        let uses_tags = names.iter().any(|name| name.starts_with(TAG_PREFIX));
        let is_calculated = |field: FieldId, shape| match Some(field) {
            found if found == special.topic => cells[field].kind_in(shape) != Some(Kind::Text),
            found if found == special.direction => self.has_reverse,
            _ => special.is_derived(field),
        };
        let needs_scan = |shape| {
            self.directions.iter().flat_map(|it| &it.cells).any(|cells| cells.kind_in(shape) == Some(Kind::Extension))
                || tested.iter().any(|field| is_calculated(*field, shape))
                || uses_tags && tags.kind_in(shape).is_some()
                || self.has_summary() && reader.first_fragment(shape) == ROW_START
        };
        self.needs_scan = [true].into_iter().chain((1..reader.shape_count()).map(needs_scan)).collect();
    }

    /// Like [`accept`](Self::accept), for the rows that [`select`](Self::select) has kept. Without a summary, it leaves
    /// those that match.
    pub fn accept_rows(&mut self, block: &Block<'_>, rows: &mut Vec<u32>, out: &mut Matched) {
        let summary = self.compiled.summary.as_deref().filter(|it| it.has_only_totals() && !self.has_reverse);
        if let Some(summary) = summary.filter(|_| block.reader.has_columns() && !rows.is_empty()) {
            let (compiled, cells) = (&*self.compiled, &self.directions[0].cells[..]);
            for (shape, members) in self.classes(block.reader, rows) {
                for &row in members.iter().take_while(|_| self.may_distort) {
                    let fields = ColumnFields { reader: block.reader, cells, shape, row };
                    examine(self.distortion.as_ref(), &compiled.record(block.topic(row), fields, false));
                }
                self.totals.add(
                    &Class { compiled, summary, scope: &self.scope, block, cells, shape },
                    &members,
                    rows,
                    out,
                );
            }
            rows.sort_unstable();
        }
        rows.retain(|row| self.accept_row(block, *row, out));
    }

    /// Removes the rows that need no scan, and groups them by the types of the query's fields. Returns a shape and the
    /// rows of each group.
    fn classes(&self, reader: &ColumnReader, rows: &mut Vec<u32>) -> Vec<(usize, Vec<u32>)> {
        let (mut classes, mut class_of) = (Vec::<(usize, Vec<u32>)>::new(), vec![None; reader.shape_count()]);
        for shape in reader.used_shapes().filter(|shape| !self.needs_scan[*shape]) {
            let is_alike =
                |other| self.directions[0].cells.iter().all(|cells| cells.kind_in(shape) == cells.kind_in(other));
            class_of[shape] = classes.iter().position(|(other, _)| is_alike(*other)).or_else(|| {
                classes.push((shape, Vec::new()));
                Some(classes.len() - 1)
            });
        }
        if reader.is_all_split() && reader.used_shapes().all(|shape| class_of[shape] == Some(0)) {
            classes[0].1 = std::mem::take(rows);
        }
        rows.retain(|row| class_of[reader.shape(*row)].map(|class| classes[class].1.push(*row)).is_none());
        classes.retain(|(_, members)| !members.is_empty());
        classes
    }

    #[inline]
    fn accept_row(&mut self, block: &Block<'_>, row: u32, out: &mut Matched) -> bool {
        let (reader, topic, time_ns) = (block.reader, block.topic(row), block.time_ns(row));
        let shape = reader.shape(row);
        if self.needs_scan[shape] {
            let payload = if shape == 0 { block.payload(row) } else { reader.payload(row) };
            return (shape != 0 || self.has_text(payload)) && self.accept(topic, payload, time_ns, out);
        }
        let record = |it: usize| {
            self.compiled.record(topic, ColumnFields { reader, cells: &self.directions[it].cells, shape, row }, it == 1)
        };
        let is_forward = !self.has_reverse || self.directions[0].passes[row as usize];
        let is_reverse = self.has_reverse && self.directions[1].passes[row as usize] && record(0).has_reverse();
        let is_forward = is_forward && self.summarize_row(&record(0), time_ns, out);
        let is_match = is_reverse && self.summarize_row(&record(1), time_ns, out) || is_forward;
        out.count += u64::from(is_match);
        is_match
    }

    fn summarize_row(&self, record: &StoredRecord<'_, ColumnFields<'_>>, time_ns: i64, out: &mut Matched) -> bool {
        let Compiled { summary: Some(summary), special, .. } = &*self.compiled else { return true };
        out.sums_records = out.sums_records || summary.sums_across(special.topic, record);
        if self.may_distort {
            examine(self.distortion.as_ref(), record);
        }
        summarize((summary, &self.scope), record, time_ns, None, out)
    }
}

/// Adds a record that was stored at `time_ns`, and that counts in `window` if it is the row of a summary. Returns `false`
/// if it is outside of the scope's range.
#[inline(always)]
fn summarize(
    (summary, scope): (&Summary, &Scope),
    record: &impl Record,
    time_ns: i64,
    window: Option<Range<i64>>,
    out: &mut Matched,
) -> bool {
    let own = window.clone().unwrap_or_else(|| instant(time_ns));
    let period = match &summary.spread {
        Some(_) if window.is_some() => own.clone(),
        Some(spread) => spread.period(record, time_ns, i64::MIN),
        None => instant(own.start),
    };
    out.spread_delay_ns = out.spread_delay_ns.max(time_ns.saturating_sub(period.start));
    let Some(place) = scope.place(period) else { return false };
    if window.is_some() {
        out.earliest_row_ns = Some(out.earliest_row_ns.unwrap_or(i64::MAX).min(own.start));
    }
    out.cover(own);
    out.summands.push((summary, scope), record, &place, None);
    true
}

#[inline(never)]
fn examine(distortion: Option<&Distortion>, record: &StoredRecord<'_, impl Fields>) {
    if let Some(distortion) = distortion.filter(|_| record.is_flow()) {
        distortion.examine(record);
    }
}
