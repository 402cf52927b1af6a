//! Matches the rows of a block by their columns, and prints only those for which that is not enough.

use super::{Block, Compiled, Direction, Matcher, instant, push, summarize};
use crate::columns::{BlockFilter, Cells, ColumnFields, ColumnReader, Kind};
use crate::filter::{Filter, Table, Test};
use crate::query::record::{StoredRecord, TOPIC};
use crate::query::totals::{Class, classes};
use crate::query::{Matched, Screened};
use crate::stored::{self, ROW_START};
use crate::summary::Place;
use crate::value::{FieldId, Value};
use crate::vocabulary::TAG_PREFIX;

impl Matcher {
    /// Returns `None` if a block's filter shows that none of its rows match.
    pub fn screen(&self, filter: &BlockFilter<'_>) -> Option<Screened> {
        let mut numeric_words = 0;
        for (index, word) in self.words.iter().enumerate().filter(|(_, word)| !word.may_be_in_text(filter)) {
            numeric_words |= word.may_be_in_numbers(filter).then_some(1 << index)?;
        }
        let has_only_exceptions = self.has_seen_all() && !self.compiled.requirement.may_be_met(filter);
        (!has_only_exceptions || filter.may_have_exceptions())
            .then_some(Screened { has_only_exceptions, numeric_words })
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
        let windowed_shapes = self.open(reader);
        self.preselect(reader, rows, screened, out)?;
        self.windowed.clear();
        let has_windowed = windowed_shapes.contains(&true);
        if has_windowed && self.skips_rows {
            rows.retain(|row| !windowed_shapes[reader.shape(*row)]);
        } else if let Some(intervals) = self.intervals.as_ref().filter(|_| has_windowed) {
            self.windowed.take(reader, rows, &windowed_shapes, intervals)?;
        }
        let mut scanned = self.take_scanned(reader, rows);
        self.filter_columns(reader, rows, out)?;
        if !self.windowed.rows.is_empty() {
            let mut windowed = std::mem::take(&mut self.windowed.rows);
            self.filter_columns(reader, &mut windowed, out)?;
            self.windowed.rows = windowed;
            scanned.extend(self.windowed.take_samples(reader));
            scanned.sort();
        }
        if !scanned.is_empty() {
            reader.print(&scanned)?;
            rows.extend(scanned);
            rows.sort();
        }
        Some(())
    }

    /// Returns the first and the last row for [`accept_rows`](Self::accept_rows), or `None` if it has nothing to do. The
    /// matcher holds some rows itself, in addition to the selected `rows`.
    pub fn ends(&self, rows: &[u32]) -> Option<[u32; 2]> {
        let ends = || rows.first().into_iter().chain(rows.last()).copied().chain(self.windowed.ends());
        Some([ends().min()?, ends().max()?])
    }

    /// Removes the rows that must be scanned as text, and returns them.
    fn take_scanned(&self, reader: &ColumnReader, rows: &mut Vec<u32>) -> Vec<u32> {
        let examined = if self.needs_any_scan(reader) { rows.len() } else { 0 };
        rows.extract_if(..examined, |row| self.needs_scan[reader.shape(*row)]).collect()
    }

    fn needs_any_scan(&self, reader: &ColumnReader) -> bool {
        !reader.is_all_split() || reader.used_shapes().any(|shape| self.needs_scan[shape])
    }

    /// Returns whether [`accept_rows`](Self::accept_rows) needs the topics of the current block.
    pub fn needs_topics(&self, reader: &ColumnReader) -> bool {
        self.compiled.special.topic.is_some() || self.needs_any_scan(reader)
    }

    /// Notes which of the query's fields occur in rows that need no scan.
    fn note_fields(&mut self, reader: &mut ColumnReader, rows: &[u32], out: &mut Matched) -> Option<()> {
        let Compiled { expected, special, .. } = &*self.compiled;
        let mut table = Table::new(reader, &mut self.directions[0].cells, &special.rates);
        for field in expected.iter().flat_map(|field| special.alternatives(*field)).filter(|_| !rows.is_empty()) {
            // The first row usually settles the question.
            let mut is_in = |rows| Some(!Filter::Test(field, Test::Present).select(&mut table, rows)?.is_empty());
            out.observed.seen_fields |= u64::from(is_in(&rows[..1])? || is_in(rows)?) << field;
        }
        self.seen_fields |= out.observed.seen_fields;
        Some(())
    }

    /// Returns whether no field can be misspelled. Until then, rows are read for the sake of that warning.
    fn has_seen_all(&self) -> bool {
        self.compiled.unseen(self.seen_fields).next().is_none()
    }

    /// Removes the rows that fail a condition which is much cheaper than a search of the texts.
    fn narrow(&mut self, reader: &mut ColumnReader, rows: &mut Vec<u32>, out: &mut Matched) -> Option<()> {
        let scanned = self.take_scanned(reader, rows);
        self.note_fields(reader, rows, out)?;
        if let Some(filter) = self.compiled.filter.as_ref().filter(|_| self.has_seen_all()) {
            let text_bytes: usize = reader.used_columns().iter().map(|it| reader.dictionary_bytes(it.0)).sum();
            let mut table = Table::new(reader, &mut self.directions[0].cells, &self.compiled.special.rates);
            filter.narrow(&mut table, rows, text_bytes / 4)?;
        }
        if !scanned.is_empty() {
            rows.extend(scanned);
            rows.sort();
        }
        Some(())
    }

    /// Returns for each of a block's `topics` whether a condition on the topic rules out its split rows. Returns `None`
    /// if the block or the filter does not allow that.
    pub fn excluded_topics<'t>(
        &self,
        reader: &ColumnReader,
        topics: impl Iterator<Item = &'t [u8]>,
    ) -> Option<Vec<bool>> {
        let (filter, field) = self.compiled.filter.as_ref().zip(self.compiled.special.topic)?;
        // A payload's own field takes precedence.
        (self.has_seen_all() && reader.columns_of(TOPIC.as_bytes()).next().is_none()).then_some(())?;
        let conditions = filter.conditions_on(field);
        let is_excluded = |topic| conditions.iter().any(|condition| condition.clearly_fails(Value::Text(topic)));
        (!conditions.is_empty()).then(|| topics.map(is_excluded).collect())
    }

    /// Applies the filter to rows that need no scan, and loads the columns for the next step.
    fn filter_columns(&mut self, reader: &mut ColumnReader, rows: &mut Vec<u32>, out: &mut Matched) -> Option<()> {
        if self.directions[0].scanner.is_some() && !rows.is_empty() {
            out.observed.has_json = true;
            self.note_fields(reader, rows, out)?;
        }
        let Compiled { filter, summary, special, warnings, .. } = &*self.compiled;
        let rates = &special.rates;
        let mut select = |filter: &Filter, cells: &mut [Cells], rows: &[u32]| {
            let mut table = Table::new(reader, cells, rates);
            let selected = filter.select(&mut table, rows)?;
            table.report_doubts(filter, warnings).map(|()| selected)
        };
        let directions = &mut self.directions[..=usize::from(self.has_reverse)];
        if self.has_reverse {
            out.observed.has_reverse = true;
            for Direction { cells, passes, .. } in directions.iter_mut() {
                *passes = vec![filter.is_none(); rows.last().map_or(0, |last| *last as usize + 1)];
                if let Some(filter) = filter {
                    select(filter, cells, rows)?.into_iter().for_each(|row| passes[row as usize] = true);
                }
            }
            rows.retain(|row| directions.iter().any(|direction| direction.passes[*row as usize]));
        } else if let Some(filter) = filter {
            *rows = select(filter, &mut directions[0].cells, rows)?;
        }
        if let Some(routers) = self.routers.as_ref().filter(|it| !rows.is_empty() && !it.has_several()) {
            routers.add_rows(reader, &mut directions[0].cells, rows)?;
        }
        for Direction { cells, .. } in directions.iter_mut().filter(|_| !rows.is_empty()) {
            let used =
                summary.iter().flat_map(|summary| summary.fields()).chain(self.largest.as_ref().map(|it| it.field));
            let used = used.flat_map(|field| rates.inputs_of(field).chain([field]));
            used.chain(special.inputs()).try_for_each(|field| cells[field].load(reader, rows))?;
        }
        Some(())
    }

    /// Removes the split rows that are of the wrong kind, or lack the query's text or words.
    fn preselect(
        &mut self,
        reader: &mut ColumnReader,
        rows: &mut Vec<u32>,
        screened: Screened,
        out: &mut Matched,
    ) -> Option<()> {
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
        if self.compiled.filter.is_some() && !self.has_reverse && (self.text.is_some() || !self.words.is_empty()) {
            self.narrow(reader, rows, out)?;
        }
        for (index, word) in self.words.iter_mut().enumerate() {
            if !rows.is_empty() {
                word.select(reader, rows, screened.numeric_words >> index & 1 == 0)?;
            }
        }
        if let Some(filter) = &self.compiled.filter {
            self.terms.select(filter, reader, rows)?;
        }
        self.text.as_mut().filter(|_| !rows.is_empty()).map_or(Some(()), |text| text.select(reader, rows))
    }

    /// Finds the query's fields in a block, and the shapes for which they are not enough. Returns for each shape
    /// whether it is a summary's row that can be added up from its columns.
    fn open(&mut self, reader: &ColumnReader) -> Vec<bool> {
        for Direction { cells, names, .. } in &mut self.directions {
            cells.iter_mut().zip(names).for_each(|(cells, name)| cells.open(reader, name.as_bytes()));
        }
        let (Direction { cells, names, .. }, Compiled { special, tested, .. }) = (&self.directions[0], &*self.compiled);
        self.has_reverse =
            special.reverse_counters.iter().any(|&field| cells[field].statistics(reader).next().is_some());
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
                || self.incomplete.is_some_and(|field| cells[field].kind_in(shape).is_some())
        };
        let is_row = |shape| self.has_summary() && reader.first_fragment(shape) == ROW_START;
        let is_windowed = |shape| {
            is_row(shape)
                && !self.has_reverse
                && !needs_scan(shape)
                && stored::is_plain_row(&Vec::from_iter(reader.fragments(shape)))
        };
        let windowed = (0..reader.shape_count()).map(is_windowed).collect();
        self.needs_scan = [true]
            .into_iter()
            .chain((1..reader.shape_count()).map(|shape| is_row(shape) || needs_scan(shape)))
            .collect();
        windowed
    }

    /// Like [`accept`](Self::accept), for the rows that [`select`](Self::select) has kept. Without a summary, it leaves
    /// those that match.
    pub fn accept_rows(&mut self, block: &Block<'_>, rows: &mut Vec<u32>, out: &mut Matched) {
        self.accept_windowed(block, out);
        let summary = self.compiled.summary.as_deref().filter(|_| self.compiled.adds_columns() && !self.has_reverse);
        if let Some(summary) = summary.filter(|_| block.reader.has_columns() && !rows.is_empty()) {
            let (compiled, cells) = (&*self.compiled, &self.directions[0].cells[..]);
            for (shape, members) in classes(block.reader, cells, rows, |shape| !self.needs_scan[shape]) {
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

    /// Adds the rows of summaries that need no scan.
    fn accept_windowed(&mut self, block: &Block<'_>, out: &mut Matched) {
        let (compiled, cells, scope, reader) =
            (&*self.compiled, &self.directions[0].cells[..], &self.scope, block.reader);
        let Some((summary, intervals)) = compiled.summary.as_deref().zip(self.intervals.as_ref()) else { return };
        let place = |(start_ns, _): &(i64, &[u32])| scope.place(instant(*start_ns));
        for windows in self.windowed.place(block, intervals, out).chunk_by(|one, other| place(one) == place(other)) {
            let Some(place @ Place::Window(start_ns)) = place(&windows[0]) else { continue };
            let mut rows = Vec::from_iter(windows.iter().map(|(_, rows)| *rows)).concat();
            for (shape, members) in classes(reader, cells, &mut rows, |_| compiled.adds_columns()) {
                self.totals.add_window(
                    &Class { compiled, summary, scope, block, cells, shape },
                    &members,
                    start_ns,
                    &mut rows,
                    out,
                );
            }
            out.count += rows.len() as u64;
            for row in rows {
                let fields = ColumnFields { reader, cells, shape: reader.shape(row), row };
                push((summary, scope), &compiled.record(block.topic(row), fields, false), &place, out);
            }
        }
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
        let mut is_match = is_reverse && self.summarize_row(&record(1), time_ns, out) || is_forward;
        if let Some(largest) = &mut self.largest {
            let rank = |passes: bool, direction| passes.then(|| largest.rank(&record(direction))).flatten();
            is_match = largest.admit(rank(is_forward, 0).max(rank(is_reverse, 1)));
        }
        out.count += u64::from(is_match);
        is_match
    }

    fn summarize_row(&self, record: &StoredRecord<'_, ColumnFields<'_>>, time_ns: i64, out: &mut Matched) -> bool {
        let Compiled { summary: Some(summary), special, .. } = &*self.compiled else { return true };
        out.sums_records = out.sums_records || summary.sums_across(special.topic, record);
        summarize((summary, &self.scope), record, time_ns, None, out)
    }
}
