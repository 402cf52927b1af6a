//! Finds the events that match a query, and prepares them for its summary.
//!
//! **Invariant**: a row gives the same result from its columns as from its text.

use std::sync::Arc;

use super::TextFilter;
use super::record::{ColumnFields, SpecialFields, StoredRecord, TextFields};
use crate::columns::{Cells, ColumnReader, Kind, TimeParser};
use crate::filter::{Filter, Table, Test};
use crate::json::Scanner;
use crate::schema::{Schema, Warnings};
use crate::stored::{self, ROW_START};
use crate::summary::{Summands, Summary, Timeline};
use crate::value::{FieldId, Fields};
use crate::vocabulary::TAG_PREFIX;

/// The part of a query that its matchers share.
pub(super) struct Compiled {
    pub(super) filter: Option<Filter>,
    pub(super) summary: Option<Arc<Summary>>,
    pub(super) special: SpecialFields,
    /// The fields whose absence from all payloads suggests a mistake.
    pub(super) expected: Vec<FieldId>,
}

impl Compiled {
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
}

impl Observations {
    pub(super) fn add(&mut self, other: &Self) {
        self.has_json |= other.has_json;
        self.invalid_count += other.invalid_count;
        self.seen_fields |= other.seen_fields;
        self.has_cut_keys |= other.has_cut_keys;
    }
}

/// A [`Matcher`]'s result for consecutive events.
#[derive(Debug, Default)]
pub struct Matched {
    pub(super) observed: Observations,
    /// One for each match, if the query has a summary.
    pub(super) summands: Summands,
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
        timeline.add(&self.summands, index, time_ns)
    }

    /// Removes all matches, and keeps the buffers.
    pub fn clear(&mut self) {
        (self.observed, self.sums_records) = Default::default();
        self.summands.clear();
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
    /// `None` if the query uses no fields.
    scanner: Option<Scanner>,
    names: Vec<String>,
    warnings: Arc<Warnings>,
    times: TimeParser,
    /// The fields of the current block.
    cells: Vec<Cells>,
    /// For each shape of the current block, whether its rows must be scanned as text.
    needs_scan: Vec<bool>,
}

impl Default for Matcher {
    fn default() -> Self {
        let compiled =
            Compiled { filter: None, summary: None, special: SpecialFields::default(), expected: Vec::new() };
        Self::new(compiled, &Schema::json(), false)
    }
}

impl Matcher {
    pub(super) fn new(compiled: Compiled, schema: &Schema, uses_fields: bool) -> Self {
        Self {
            compiled: Arc::new(compiled),
            text: None,
            scanner: uses_fields.then(|| Scanner::new(schema, 0)),
            names: schema.names().map(str::to_owned).collect(),
            warnings: schema.warnings.clone(),
            times: TimeParser::default(),
            cells: vec![Cells::default(); schema.fields.len()],
            needs_scan: Vec::new(),
        }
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
        let scanned = self.scanner.as_mut().map(|scanner| scanner.scan(payload, None));
        out.observed.invalid_count += u64::from(matches!(scanned, Some(Err(_))));
        let json = scanned.and_then(Result::ok);
        if let Some(json) = &json {
            out.observed.has_json = true;
            out.observed.seen_fields |= json.present_fields();
        }
        let Compiled { filter, summary, special, .. } = &*self.compiled;
        let is_match = filter.as_ref().is_none_or(|filter| json.as_ref().is_some_and(|json| filter.matches(json)));
        if let Some(summary) = summary.as_ref().filter(|_| is_match) {
            let record =
                StoredRecord { topic, fields: TextFields(json, &self.times), special, warnings: &self.warnings };
            if summary.sums_across(special.topic, &record) {
                match stored::is_row(payload) {
                    true => out.summed_rows.push((topic.to_vec(), payload.to_vec())),
                    false => out.sums_records = true,
                }
            }
            summarize(summary, &record, time_ns, out);
        }
        is_match
    }

    /// Removes the rows whose columns show that they do not match, and prepares the others for
    /// [`accept_row`](Self::accept_row). Returns `None` if the columns are malformed.
    pub fn select(&mut self, reader: &mut ColumnReader, rows: &mut Vec<u32>, out: &mut Matched) -> Option<()> {
        self.open(reader);
        let needs_scan = |row: &u32| self.needs_scan[reader.shape(*row)];
        let scanned = Vec::from_iter(rows.extract_if(.., |row| needs_scan(row)));
        let Compiled { filter, summary, special, .. } = &*self.compiled;
        let mut table = Table { reader, fields: &mut self.cells, warnings: &self.warnings };
        if self.scanner.is_some() && !rows.is_empty() {
            out.observed.has_json = true;
            for field in self.compiled.expected.iter().flat_map(|field| special.alternatives(*field)) {
                // The first row usually settles the question.
                let mut is_in = |rows| Some(!Filter::Test(field, Test::Present).select(&mut table, rows)?.is_empty());
                out.observed.seen_fields |= u64::from(is_in(&rows[..1])? || is_in(rows)?) << field;
            }
        }
        if let Some(filter) = filter {
            *rows = filter.select(&mut table, rows)?;
        }
        if let Some(summary) = summary.as_ref().filter(|_| !rows.is_empty()) {
            summary.fields().chain(special.inputs()).try_for_each(|field| self.cells[field].load(reader))?;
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
        self.cells.iter_mut().zip(&self.names).for_each(|(cells, name)| cells.open(reader, name.as_bytes()));
        // The scanner extracts fields such as `tags.env` from the text of the field `tags`.
        let mut tags = Cells::default();
        tags.open(reader, TAG_PREFIX.trim_end_matches('.').as_bytes());
        let uses_tags = self.names.iter().any(|name| name.starts_with(TAG_PREFIX));
        let has_sums = self.compiled.summary.as_ref().is_some_and(|summary| summary.has_sums());
        let needs_scan = |shape| {
            self.cells.iter().any(|cells| cells.kind_in(shape) == Some(Kind::Extension))
                || uses_tags && tags.kind_in(shape).is_some()
                || has_sums && reader.first_fragment(shape) == ROW_START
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
        if self.has_summary() {
            self.summarize_row(ColumnFields { reader, cells: &self.cells, shape, row }, topic, time_ns, out);
        }
        true
    }

    fn summarize_row(&self, fields: ColumnFields<'_>, topic: &[u8], time_ns: i64, out: &mut Matched) {
        let Compiled { summary: Some(summary), special, .. } = &*self.compiled else { return };
        let record = StoredRecord { topic, fields, special, warnings: &self.warnings };
        out.sums_records = out.sums_records || summary.sums_across(special.topic, &record);
        summarize(summary, &record, time_ns, out);
    }
}

#[inline(always)]
fn summarize(summary: &Summary, record: &StoredRecord<'_, impl Fields>, time_ns: i64, out: &mut Matched) {
    out.observed.has_cut_keys |= !out.summands.push(summary, record, time_ns);
}
