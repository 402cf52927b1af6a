//! Counts and adds up the rows of a block one column at a time.
//!
//! Rows whose fields have the same types form a *class*. Within a class, the numbers and dictionary codes of the keys
//! are combined into an index, if they have few values. Only one row for each index then has its key encoded.
//!
//! **Invariant**: the result is the same as for one row at a time.

use super::Matched;
use super::matcher::{Block, Compiled};
use super::record::StoredRecord;
use super::renumber::Renumbering;
use crate::columns::{Cells, ColumnFields, ColumnReader, Kind, ROWS_MAX, consecutive};
use crate::summary::{Listed, Place, Scope, Summary};
use crate::value::{FieldId, Record, Value};

/// Maximum number of indexes. Their totals then fit into the L2 cache.
const INDEXES_MAX: u64 = 1 << 15;
/// Largest amount of which a block's total cannot overflow.
const AMOUNT_MAX: u64 = u64::MAX / ROWS_MAX as u64;

/// Buffers that are reused.
#[derive(Clone, Default)]
pub(super) struct Totals {
    /// The amount of each row, for one sum after another.
    amounts: Vec<u64>,
    indexes: Vec<u32>,
    renumbering: Renumbering,
    /// For each index, the count or one sum. All are zero between two calls.
    totals: Vec<u64>,
    /// The first row of each group.
    firsts: Vec<u32>,
    /// The measures of each group, in the form of a summary.
    measures: Vec<u64>,
}

/// The rows of one class.
pub(super) struct Class<'a> {
    pub(super) compiled: &'a Compiled,
    pub(super) summary: &'a Summary,
    pub(super) scope: &'a Scope,
    pub(super) block: &'a Block<'a>,
    pub(super) cells: &'a [Cells],
    /// Any shape of the class.
    pub(super) shape: usize,
}

impl Class<'_> {
    #[inline(always)]
    fn record(&self, row: u32) -> StoredRecord<'_, ColumnFields<'_>> {
        let fields = ColumnFields { reader: self.block.reader, cells: self.cells, shape: self.shape, row };
        self.compiled.record(self.block.topic(row), fields, false)
    }

    /// Returns whether a row can count at another time than when it was stored.
    fn may_spread(&self) -> bool {
        self.summary
            .spread
            .as_ref()
            .is_some_and(|it| it.fields().any(|field| self.cells[field].kind_in(self.shape).is_some()))
    }

    /// Returns whether any of `rows` adds to a sum that is not grouped by the topic.
    fn sums_across_topics(&self, rows: &[u32]) -> bool {
        let special = &self.compiled.special;
        // Any other value is present in all rows of a class or in none.
        let may_be_absent = |field: &FieldId| {
            self.cells[*field].kind_in(self.shape) == Some(Kind::Literal) || special.rates.is_calculated(*field)
        };
        let examined = if self.summary.sums.iter().any(may_be_absent) { rows } else { &rows[..1] };
        examined.iter().any(|row| self.summary.sums_across(special.topic, &self.record(*row)))
    }

    /// Appends the amount of each row for one sum. Returns `None` unless all are small whole numbers.
    fn amounts(&self, field: FieldId, rows: &[u32], out: &mut Vec<u64>) -> Option<()> {
        let (start, bounds) = (out.len(), |field: FieldId| self.cells[field].bounds(self.block.reader, self.shape));
        let is_constant = |field| bounds(field).is_none_or(|bounds| bounds.start() == bounds.end());
        let is_plain =
            self.cells[field].kind_in(self.shape) == Some(Kind::Unsigned) && !self.compiled.special.is_derived(field);
        let values = self.cells[field].all();
        let is_proportional =
            self.compiled.special.counters.inputs_of(field).is_none_or(|[delta, format, rate, ratio]| {
                let has_one_rate = bounds(rate).is_none() || is_constant(format) && is_constant(rate);
                bounds(delta).is_none() && bounds(ratio).is_none() && has_one_rate
            });
        if is_plain && is_proportional {
            // All rows have the same sampling rate, so any of them shows the factor.
            let sample = rows.iter().find(|row| values[**row as usize] > 0).unwrap_or(rows.first()?);
            let Value::Unsigned(amount) = self.record(*sample).measure(field) else { return None };
            let factor = amount / values[*sample as usize].max(1);
            bounds(field)?.end().checked_mul(factor).filter(|most| *most <= AMOUNT_MAX)?;
            out.extend(rows.iter().map(|row| values[*row as usize].wrapping_mul(factor)));
            return Some(());
        }
        out.extend(rows.iter().map_while(|row| match self.record(*row).measure(field) {
            Value::Unsigned(amount @ ..=AMOUNT_MAX) => Some(amount),
            Value::Absent => Some(0),
            _ => None,
        }));
        (out.len() == start + rows.len()).then_some(())
    }

    /// Returns the stored values of the key's fields that are present, if all are numeric.
    fn numeric_key(&self) -> Option<Vec<&[u64]>> {
        self.summary.by.iter().all(|field| !self.compiled.special.is_derived(*field)).then_some(())?;
        let values = |field: &FieldId| {
            Some(self.cells[*field].kind_in(self.shape)?.is_numeric().then(|| self.cells[*field].all()))
        };
        self.summary.by.iter().filter_map(values).collect()
    }

    /// Returns whether the key has one or two stored values, of at most 32 bits.
    fn key_fits_in_word(&self) -> bool {
        let mut bounds =
            self.summary.by.iter().filter_map(|field| self.cells[*field].bounds(self.block.reader, self.shape));
        matches!(bounds.clone().count(), 1 | 2) && bounds.all(|bounds| *bounds.end() <= u32::MAX.into())
    }

    /// Computes an index for each row, such that rows with the same index have the same key. Returns the number of
    /// possible indexes, or `None` if there are too many.
    fn index(&self, rows: &[u32], indexes: &mut Vec<u32>) -> Option<usize> {
        let (special, mut count) = (&self.compiled.special, 1_u64);
        indexes.clear();
        if special.topic.is_some() && !self.block.topic_keys.is_empty() {
            indexes.extend(rows.iter().map(|row| self.block.topic_keys[*row as usize]));
            count = self.block.topics.len() as u64;
        }
        indexes.resize(rows.len(), 0);
        for cells in self.summary.by.iter().flat_map(|key| special.inputs_of(*key)).map(|field| &self.cells[field]) {
            let Some((min, max)) = cells.bounds(self.block.reader, self.shape).map(|it| it.into_inner()) else {
                continue;
            };
            let stride = count as u16;
            count = (max - min).checked_add(1)?.checked_mul(count).filter(|count| *count <= INDEXES_MAX)?;
            let (narrow, first_entry) = cells.narrow().unwrap_or_default();
            let (low, span) = ((min - first_entry) as u16, (max - min) as u16);
            // The statistics of a malformed block may be wrong.
            let add =
                move |index: &mut u32, value: u16| *index += u32::from(value.wrapping_sub(low).min(span) * stride);
            let (indexes, wide) = (indexes.iter_mut(), cells.all());
            match consecutive(narrow, rows) {
                Some(values) => indexes.zip(values).for_each(|(index, value)| add(index, *value)),
                None if narrow.is_empty() => {
                    indexes.zip(rows).for_each(|(index, row)| add(index, wide[*row as usize] as u16))
                }
                None => indexes.zip(rows).for_each(|(index, row)| add(index, narrow[*row as usize])),
            }
        }
        Some(count as usize)
    }
}

/// Returns a sum in the form of a summary.
fn total(amounts: &[u64]) -> [u64; 2] {
    [amounts.iter().fold(0, |total, amount| amount.wrapping_add(total)), 0]
}

impl Totals {
    /// Adds `rows` to `out`, except those that must be added one at a time, which it appends to `rest`.
    pub(super) fn add(&mut self, class: &Class<'_>, rows: &[u32], rest: &mut Vec<u32>, out: &mut Matched) {
        let (stored, scope) = (class.block.span(rows), class.scope);
        out.sums_records = out.sums_records || class.sums_across_topics(rows);
        if let (false, Some(Place::Window(start_ns))) = (class.may_spread(), scope.place(stored.clone())) {
            out.cover(stored);
            return self.add_window(class, rows, start_ns, rest, out);
        }
        let mut placed = Vec::with_capacity(rows.len());
        for &row in rows {
            let time_ns = class.block.time_ns(row);
            let period = class.record(row).period(class.summary, time_ns);
            out.spread_delay_ns = out.spread_delay_ns.max(time_ns.saturating_sub(period.start));
            match scope.place(period) {
                Some(Place::Window(start_ns)) => placed.push((start_ns, row)),
                Some(Place::Divided(_)) => rest.push(row),
                None => {}
            }
        }
        placed.sort_by_key(|(start_ns, _)| *start_ns);
        for window in placed.chunk_by(|a, b| a.0 == b.0) {
            let rows = Vec::from_iter(window.iter().map(|(_, row)| *row));
            out.cover(class.block.span(&rows));
            self.add_window(class, &rows, window[0].0, rest, out);
        }
    }

    /// Like [`add`](Self::add), for rows that count in one window.
    pub(super) fn add_window(
        &mut self,
        class: &Class<'_>,
        rows: &[u32],
        start_ns: i64,
        rest: &mut Vec<u32>,
        out: &mut Matched,
    ) {
        let (sums, context) = (&class.summary.sums, (class.summary, class.scope));
        self.amounts.clear();
        if sums.iter().try_for_each(|field| class.amounts(*field, rows, &mut self.amounts)).is_none() {
            return rest.extend(rows);
        }
        out.count += rows.len() as u64;
        let numeric_key = class.numeric_key();
        let candidates = class
            .scope
            .listed()
            .zip(numeric_key.as_ref())
            .map(|(listed, columns)| self.split_unlisted(listed, columns, rows));
        if candidates.as_ref().is_some_and(|candidates| candidates.len() < rows.len()) {
            out.summands.push_other(context, start_ns, &self.measures);
        }
        let rows @ [_, ..] = candidates.as_deref().unwrap_or(rows) else { return };
        let width = 1 + 2 * sums.len();
        self.measures.clear();
        let firsts = match class.index(rows, &mut self.indexes).or_else(|| {
            let columns = numeric_key.as_ref().filter(|_| class.key_fits_in_word())?;
            let key = |row: &u32| columns[0][*row as usize] << 32 | columns[columns.len() - 1][*row as usize];
            self.renumbering.apply(|| rows.iter().map(key).collect(), &mut self.indexes)
        }) {
            Some(1) => {
                self.measures.push(rows.len() as u64);
                self.measures.extend(self.amounts.chunks(rows.len()).flat_map(total));
                &rows[..1]
            }
            Some(index_count) => {
                self.group(rows, index_count, width);
                &self.firsts
            }
            None => {
                self.measures.resize(rows.len() * width, 0);
                self.measures.iter_mut().step_by(width).for_each(|count| *count = 1);
                for (sum, amounts) in self.amounts.chunks(rows.len()).enumerate() {
                    self.measures
                        .chunks_exact_mut(width)
                        .zip(amounts)
                        .for_each(|(measures, amount)| measures[1 + 2 * sum] = *amount);
                }
                rows
            }
        };
        if let Some(columns) = numeric_key {
            return out.summands.push_numeric(
                context,
                &class.record(firsts[0]),
                start_ns,
                &columns,
                firsts,
                &self.measures,
            );
        }
        let mut added_count = 0;
        if let [field] = class.summary.by[..]
            && !class.compiled.special.is_derived(field)
        {
            let values = firsts.iter().map(|row| class.cells[field].typed(class.block.reader, class.shape, *row));
            added_count = out.summands.push_values(context, start_ns, values, &self.measures);
        }
        for (row, measures) in firsts.iter().zip(self.measures.chunks_exact(width)).skip(added_count) {
            out.summands.push(context, &class.record(*row), &Place::Window(start_ns), Some(measures));
        }
    }

    /// Returns the rows that may have a listed key, and keeps only their `amounts`. `measures` gets the others' totals.
    fn split_unlisted(&mut self, listed: &Listed, columns: &[&[u64]], rows: &[u32]) -> Vec<u32> {
        self.indexes.clear();
        self.indexes.resize(rows.len(), 0);
        for values in columns {
            self.indexes
                .iter_mut()
                .zip(rows)
                .for_each(|(digest, row)| *digest = Listed::digest(*digest, values[*row as usize]));
        }
        let positions = Vec::from_iter((0..rows.len()).filter(|position| listed.may_have(self.indexes[*position])));
        let mut kept = Vec::new();
        self.measures = vec![(rows.len() - positions.len()) as u64];
        for amounts in self.amounts.chunks_mut(rows.len()) {
            kept.extend(positions.iter().map(|position| std::mem::take(&mut amounts[*position])));
            self.measures.extend(total(amounts));
        }
        self.amounts.clone_from(&kept);
        positions.into_iter().map(|position| rows[position]).collect()
    }

    /// Fills `firsts` and `measures` for the rows with equal indexes.
    fn group(&mut self, rows: &[u32], index_count: usize, width: usize) {
        self.totals.resize(self.totals.len().max(index_count), 0);
        let (indexes, totals) = (&self.indexes[..], &mut self.totals[..]);
        // Going backwards leaves the first position of each index, beside its count.
        for (position, index) in indexes.iter().enumerate().rev() {
            let total = &mut totals[*index as usize];
            *total = (*total | u64::from(u32::MAX)) + 1 + position as u64;
        }
        self.firsts.resize(rows.len() + 1, 0);
        let (firsts, mut count) = (&mut self.firsts[..], 0);
        let mut note = |position: u32, is_first: bool| {
            firsts[count] = position;
            count += usize::from(is_first);
        };
        match index_count <= rows.len() {
            true => totals[..index_count].iter().for_each(|total| note(*total as u32, *total > 0)),
            false => (0..)
                .zip(indexes)
                .for_each(|(position, index)| note(position, totals[*index as usize] as u32 == position)),
        }
        self.firsts.truncate(count);
        self.measures.resize(count * width, 0);
        let mut take = |totals: &mut [u64], at: usize, shift: u32| {
            for (measures, position) in self.measures.chunks_exact_mut(width).zip(&self.firsts) {
                measures[at] = std::mem::take(&mut totals[indexes[*position as usize] as usize]) >> shift;
            }
        };
        take(totals, 0, u32::BITS);
        for (sum, amounts) in self.amounts.chunks(rows.len()).enumerate() {
            indexes
                .iter()
                .zip(amounts)
                .for_each(|(index, amount)| totals[*index as usize] = totals[*index as usize].wrapping_add(*amount));
            take(totals, 1 + 2 * sum, 0);
        }
        self.firsts.iter_mut().for_each(|first| *first = rows[*first as usize]);
    }
}

/// Removes the rows of the wanted shapes, and groups them by the types of the query's fields. Returns a shape and the
/// rows of each group.
pub(super) fn classes(
    reader: &ColumnReader,
    cells: &[Cells],
    rows: &mut Vec<u32>,
    is_wanted: impl Fn(usize) -> bool,
) -> Vec<(usize, Vec<u32>)> {
    let (mut classes, mut class_of) = (Vec::<(usize, Vec<u32>)>::new(), vec![None; reader.shape_count()]);
    for shape in reader.used_shapes().filter(|shape| is_wanted(*shape)) {
        let is_alike = |other| cells.iter().all(|cells| cells.kind_in(shape) == cells.kind_in(other));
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
