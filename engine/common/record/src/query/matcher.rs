//! Finds the events that match a query, and prepares them for its summary.
//!
//! **Invariant**: a row gives the same result from its columns as from its text.

use std::ops::Range;
use std::sync::Arc;

use super::TextFilter;
use super::record::{ColumnFields, SpecialFields, StoredRecord, TextFields};
use super::rows::{Intervals, SeenRows};
use crate::columns::{Cells, ColumnReader, Kind, TimeParser};
use crate::filter::{Filter, Table, Test};
use crate::json::Scanner;
use crate::schema::{Schema, Warnings};
use crate::stored::{self, ROW_START};
use crate::summary::{Distortion, Summands, Summary, Timeline, opposite_name};
use crate::value::{FieldId, Fields};
use crate::vocabulary::TAG_PREFIX;

/// The part of a query that its matchers share.
#[derive(Default)]
pub(super) struct Compiled {
    pub(super) filter: Option<Filter>,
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
    fn record<'a, F>(&'a self, topic: &'a [u8], fields: F, is_reverse: bool) -> StoredRecord<'a, F> {
        StoredRecord { topic, fields, special: &self.special, warnings: &self.warnings, is_reverse }
    }

    /// Returns the expected fields that are not among the bits of `seen`.
    pub(super) fn unseen(&self, seen: u64) -> impl Iterator<Item = FieldId> {
        let is_unseen = move |field: &FieldId| self.special.alternatives(*field).all(|field| seen >> field & 1 == 0);
        self.expected.iter().copied().filter(is_unseen)
    }
}

/// Facts about the examined payloads, from which a search derives its warnings.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observations {
    pub(super) has_json: bool,
    pub(super) invalid_count: u64,
    /// One bit for each field that a payload had.
    pub(super) seen_fields: u64,
    pub(super) has_cut_keys: bool,
    pub(super) has_reverse: bool,
    pub(super) rows: SeenRows,
}

impl Observations {
    pub(super) fn add(&mut self, other: &Self) {
        self.has_json |= other.has_json;
        self.invalid_count += other.invalid_count;
        self.seen_fields |= other.seen_fields;
        self.has_cut_keys |= other.has_cut_keys;
        self.has_reverse |= other.has_reverse;
        self.rows.add(&other.rows);
    }
}

/// A [`Matcher`]'s result for consecutive events.
#[derive(Debug, Default)]
pub struct Matched {
    pub(super) observed: Observations,
    /// One for each matching direction, if the query has a summary.
    pub(super) summands: Summands,
    /// If both directions count, the end of each match's summands.
    ends: Vec<usize>,
    /// The summands that are rows of a summary, each with the time in which it counts.
    windows: Vec<(usize, Range<i64>)>,
    /// Whether a sum includes an event that is not the row of a summary.
    pub(super) sums_records: bool,
    /// The topic and the payload of each such row that a sum includes.
    pub(super) summed_rows: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Matched {
    /// Adds the match with the given index, which was stored at `time_ns`, to a timeline of the same query. Returns
    /// `false` if it is outside of the timeline's range.
    #[inline]
    pub fn add_to(&self, timeline: &mut Timeline, index: usize, time_ns: i64) -> bool {
        let time_ns = self.window(index).map_or(time_ns, |window| window.start);
        self.summands_of(index).filter(|index| timeline.add(&self.summands, *index, time_ns)).count() > 0
    }

    /// Returns the time in which a match counts, if it is the row of a summary.
    #[inline]
    pub fn window(&self, index: usize) -> Option<Range<i64>> {
        let found = self.windows.binary_search_by_key(&self.summands_of(index).start, |(summand, _)| *summand);
        Some(self.windows[found.ok()?].1.clone())
    }

    #[inline]
    pub(super) fn summands_of(&self, index: usize) -> Range<usize> {
        let start = || index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        self.ends.get(index).map_or(index..index + 1, |end| start()..*end)
    }

    /// Removes all matches, and keeps the buffers.
    pub fn clear(&mut self) {
        (self.observed, self.sums_records) = Default::default();
        self.summands.clear();
        self.ends.clear();
        self.windows.clear();
        self.summed_rows.clear();
    }

    /// Returns the approximate size of the matches.
    pub fn bytes(&self) -> usize {
        self.summands.bytes() + self.summed_rows.iter().map(|(topic, row)| topic.len() + row.len()).sum::<usize>()
    }
}

/// Applies a query to payloads. The default matches everything.
#[derive(Clone)]
pub struct Matcher {
    pub(super) compiled: Arc<Compiled>,
    pub(super) text: Option<TextFilter>,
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

    /// Returns whether the matches are added up, so that the events themselves are not needed.
    pub fn has_summary(&self) -> bool {
        self.compiled.summary.is_some()
    }

    /// Returns whether [`has_text`](Self::has_text) can return `false`.
    pub fn filters_by_text(&self) -> bool {
        self.text.is_some()
    }

    /// Returns whether a payload contains the query's text. Pass only such payloads to the other methods.
    #[inline]
    pub fn has_text(&mut self, payload: &[u8]) -> bool {
        self.text.as_mut().is_none_or(|text| text.matches(payload))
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
            let passes = compiled.filter.as_ref().is_none_or(|filter| record.passes(filter));
            if let Some(summary) = compiled.summary.as_ref().filter(|_| passes) {
                if summary.sums_across(compiled.special.topic, &record) {
                    match stored::is_row(payload) {
                        true => out.summed_rows.push((topic.to_vec(), payload.to_vec())),
                        false => out.sums_records = true,
                    }
                }
                out.windows.extend(window.clone().map(|window| (out.summands.len(), window)));
                out.observed.has_cut_keys |= !out.summands.push(summary, &record, time_ns, window.as_ref());
                examine(self.distortion.as_ref(), &record);
            }
            is_match |= passes;
            if !record.has_reverse() {
                break;
            }
            out.observed.has_reverse = true;
        }
        self.conclude(is_match, out)
    }

    /// Completes the result for an event, and returns `is_match`.
    #[inline(always)]
    fn conclude(&self, is_match: bool, out: &mut Matched) -> bool {
        if is_match && self.directions.len() > 1 {
            out.ends.push(out.summands.len());
        }
        is_match
    }

    /// Removes the rows whose columns show that they do not match, and prepares the others for
    /// [`accept_row`](Self::accept_row). Returns `None` if the columns are malformed.
    pub fn select(&mut self, reader: &mut ColumnReader, rows: &mut Vec<u32>, out: &mut Matched) -> Option<()> {
        self.open(reader);
        if self.wants_only_rows {
            rows.retain(|row| reader.shape(*row) == 0 || reader.first_fragment(reader.shape(*row)) == ROW_START);
        }
        let needs_scan = |row: &u32| self.needs_scan[reader.shape(*row)];
        let scanned = Vec::from_iter(rows.extract_if(.., |row| needs_scan(row)));
        let Compiled { filter, summary, special, warnings, .. } = &*self.compiled;
        if self.directions[0].scanner.is_some() && !rows.is_empty() {
            let mut table = Table { reader, fields: &mut self.directions[0].cells, warnings };
            out.observed.has_json = true;
            for field in self.compiled.expected.iter().flat_map(|field| special.alternatives(*field)) {
                // The first row usually settles the question.
                let mut is_in = |rows| Some(!Filter::Test(field, Test::Present).select(&mut table, rows)?.is_empty());
                out.observed.seen_fields |= u64::from(is_in(&rows[..1])? || is_in(rows)?) << field;
            }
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

    /// Like [`accept`](Self::accept), for a row that [`select`](Self::select) has kept. `payload` returns the payload
    /// if the row was not split.
    #[inline]
    pub fn accept_row<'p>(
        &mut self,
        (reader, row): (&'p ColumnReader, u32),
        topic: &[u8],
        payload: impl FnOnce() -> &'p [u8],
        time_ns: i64,
        out: &mut Matched,
    ) -> bool {
        let shape = reader.shape(row);
        if self.needs_scan[shape] {
            return self.accept(topic, if shape == 0 { payload() } else { reader.payload(row) }, time_ns, out);
        }
        let record = |it: usize| {
            self.compiled.record(topic, ColumnFields { reader, cells: &self.directions[it].cells, shape, row }, it == 1)
        };
        let is_forward = !self.has_reverse || self.directions[0].passes[row as usize];
        let is_reverse = self.has_reverse && self.directions[1].passes[row as usize] && record(0).has_reverse();
        if is_forward && self.has_summary() {
            self.summarize_row(&record(0), time_ns, out);
        }
        if is_reverse {
            self.summarize_row(&record(1), time_ns, out);
        }
        self.conclude(is_forward || is_reverse, out)
    }

    fn summarize_row(&self, record: &StoredRecord<'_, ColumnFields<'_>>, time_ns: i64, out: &mut Matched) {
        let Compiled { summary: Some(summary), special, .. } = &*self.compiled else { return };
        out.sums_records = out.sums_records || summary.sums_across(special.topic, record);
        out.observed.has_cut_keys |= !out.summands.push(summary, record, time_ns, None);
        if self.may_distort {
            examine(self.distortion.as_ref(), record);
        }
    }
}

#[inline(never)]
fn examine(distortion: Option<&Distortion>, record: &StoredRecord<'_, impl Fields>) {
    if let Some(distortion) = distortion.filter(|_| record.is_flow()) {
        distortion.examine(record);
    }
}
