//! A few records as one column for each field, so that a stage can decide once what holds for all of them.
//!
//! - **Threads**: an ingest agent owns its sets. They allocate only when they are created.

mod memo;

use std::hint::select_unpredictable;
use std::sync::Arc;

pub use self::memo::Memo;
use crate::interned::Interned;
use crate::schema::Warnings;
use crate::value::{Address, Extensible, FieldId, Flag, Found, Record, Value};

/// More than the flows in a datagram of 1,500 bytes, and few enough for the first-level cache.
pub const ROWS_MAX: usize = RowMask::BITS as usize;
/// Capacity for text and IPv6 addresses. Memory that no value has reached is not resident.
const LONG_BYTES: usize = ROWS_MAX * (16 << 10);

/// A selection of rows, with one bit for each.
pub type RowMask = u32;

/// Returns the selection of the first `count` rows.
#[inline(always)]
pub fn first_rows(count: usize) -> RowMask {
    ((1_u64 << count) - 1) as RowMask
}

/// Returns the indexes of the selected rows, in ascending order.
#[inline(always)]
pub fn rows_in(mut rows: RowMask) -> impl Iterator<Item = usize> + Clone {
    std::iter::from_fn(move || {
        let row = std::num::NonZero::new(rows)?.trailing_zeros();
        rows &= rows - 1;
        Some(row as usize % ROWS_MAX)
    })
}

/// Returns those of `rows` that pass a test.
#[inline(always)]
pub fn rows_where(rows: RowMask, mut test: impl FnMut(usize) -> bool) -> RowMask {
    rows_in(rows).fold(0, |found, row| found | RowMask::from(test(row)) << row)
}

/// Divides `rows` into groups that have values in the same columns. `columns` yields the rows that have a value in
/// each. Returns the first row of each group, and the group.
#[inline(always)]
pub(crate) fn alike_rows(
    mut rows: RowMask,
    columns: impl Iterator<Item = RowMask> + Clone,
) -> impl Iterator<Item = (usize, RowMask)> {
    std::iter::from_fn(move || {
        let first = rows_in(rows).next()?;
        let like_first = |present: RowMask| select_unpredictable(present >> first & 1 == 1, present, !present);
        let alike = columns.clone().fold(rows, |alike, present| alike & like_first(present));
        rows &= !alike;
        Some((first, alike))
    })
}

/// The meaning of a cell's word. For the last two types, it is the start and the end of the value's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    Unsigned,
    Negative,
    Float,
    Bool,
    Time,
    Mac,
    Ipv4,
    Interned,
    Ipv6,
    Text,
}

/// The properties of a whole column.
#[derive(Clone, Copy, Default)]
pub(crate) struct Outline {
    /// The rows that have a value.
    pub(crate) rows: RowMask,
    /// One bit for each type that may occur.
    types: u16,
    /// Whether all rows that have a value are known to have the same one.
    pub(crate) is_constant: bool,
    /// Whether any word may be [`WIDE`] or [`HUGE`].
    pub(crate) sizes: u8,
}

/// Flags for a word of more than 32 bits, and of more than 62.
pub(crate) const WIDE: u8 = 1;
pub(crate) const HUGE: u8 = 2;

#[inline(always)]
fn sizes_of(word: u64) -> u8 {
    u8::from(word >> 32 != 0) * WIDE + u8::from(word >> 62 != 0) * HUGE
}

impl Outline {
    #[inline(always)]
    pub(crate) fn has_only(self, only: Type) -> bool {
        self.types == 1 << only as u16
    }

    #[inline(always)]
    pub(crate) fn may_have(self, wanted: Type) -> bool {
        self.types >> wanted as u16 & 1 == 1
    }

    /// Returns whether each value is completely described by its type and its word.
    #[inline(always)]
    pub(crate) fn has_word_values(self) -> bool {
        self.types < 1 << Type::Ipv6 as u16
    }

    /// Returns whether the values have one type, and are equal exactly if their words are.
    #[inline(always)]
    pub(crate) fn has_plain_words(self) -> bool {
        self.has_word_values() && self.types & self.types.wrapping_sub(1) == 0
    }
}

#[derive(Clone, Copy)]
#[repr(align(32))]
struct Cells {
    words: [u64; ROWS_MAX],
    types: [Type; ROWS_MAX],
}

pub struct RecordSet {
    /// The fields have the first columns. Their [measures](Record::measure) follow, as far as those can differ.
    outlines: Box<[Outline]>,
    cells: Box<[Cells]>,
    /// The column with the measure of each field.
    measures: Box<[usize]>,
    long_bytes: Vec<u8>,
    row_count: usize,
    /// See [`Record::origin`].
    pub origin: (u32, u16),
    /// See [`Record::lost_share`].
    pub lost_share: f32,
    warnings: Arc<Warnings>,
}

#[inline(always)]
fn encode(value: Value<'_>, long_bytes: &mut Vec<u8>) -> Option<(Type, u64)> {
    let mut push = |bytes: &[u8]| {
        let start = long_bytes.len() as u64;
        long_bytes.extend_from_slice(bytes);
        start << 32 | long_bytes.len() as u64
    };
    Some(match value {
        Value::Absent => return None,
        Value::Unsigned(number) => (Type::Unsigned, number),
        Value::Negative(number) => (Type::Negative, number as u64),
        Value::Float(number) => (Type::Float, number.to_bits()),
        Value::Bool(is_true) => (Type::Bool, is_true.into()),
        Value::Time(time_ns) => (Type::Time, time_ns as u64),
        Value::Mac(mac) => (Type::Mac, mac),
        Value::Address(address) if address.v4().is_some() => (Type::Ipv4, address.0 as u64),
        Value::Address(address) => (Type::Ipv6, push(&address.0.to_be_bytes())),
        Value::Text(text) => (Type::Text, push(text)),
    })
}

impl RecordSet {
    /// Creates an empty set. Each of the `measured` fields gets a second column, for its measure.
    pub fn new(field_count: usize, measured: &[FieldId], warnings: Arc<Warnings>) -> Self {
        let column_count = field_count + measured.len();
        let measure = |field| measured.iter().position(|it| *it == field).map_or(field, |index| field_count + index);
        Self {
            outlines: vec![Outline::default(); column_count.next_multiple_of(ROWS_MAX)].into(),
            cells: vec![Cells { words: [0; _], types: [Type::Unsigned; _] }; column_count].into(),
            measures: (0..field_count).map(measure).collect(),
            long_bytes: Vec::with_capacity(LONG_BYTES),
            row_count: 0,
            origin: (0, 0),
            lost_share: 0.0,
            warnings,
        }
    }

    /// Starts again with up to [`ROWS_MAX`] rows that have no values.
    #[inline]
    pub fn reset(&mut self, row_count: usize) {
        self.outlines.fill(Outline::default());
        self.long_bytes.clear();
        self.row_count = row_count;
    }

    /// Checks that there are `count` columns, so that the compiler need not check each access to them.
    #[inline(always)]
    pub fn assert_columns(&self, count: usize) {
        assert!(count <= self.outlines.len() && count <= self.cells.len());
    }

    /// Adds a row without values, and returns its index.
    #[inline(always)]
    pub fn push_row(&mut self) -> usize {
        self.row_count += 1;
        self.row_count - 1
    }

    #[inline(always)]
    pub fn row_count(&self) -> usize {
        self.row_count.min(ROWS_MAX)
    }

    /// Returns the column that has the measure of a field.
    #[inline(always)]
    pub fn measure_column(&self, field: FieldId) -> usize {
        self.measures[field]
    }

    /// Returns the rows that have a value in a column.
    #[inline(always)]
    pub fn rows_with(&self, column: usize) -> RowMask {
        self.outlines[column].rows
    }

    /// Returns the columns that have any value. Most have none, and finding the others takes no branch for each.
    #[inline(always)]
    pub(crate) fn used_columns(&self) -> impl Iterator<Item = usize> {
        let mut chunks = self.outlines.as_chunks::<ROWS_MAX>().0.iter();
        let mut used = rows_in(0);
        let mut end = 0;
        std::iter::from_fn(
            #[inline(always)]
            move || loop {
                if let Some(index) = used.next() {
                    return Some(end - ROWS_MAX + index);
                }
                let mut bits = 0;
                for (index, outline) in chunks.next()?.iter().enumerate() {
                    bits |= RowMask::from(outline.rows != 0) << index;
                }
                used = rows_in(bits);
                end += ROWS_MAX;
            },
        )
    }

    #[inline(always)]
    pub(crate) fn outline(&self, column: usize) -> Outline {
        self.outlines[column]
    }

    /// Returns the words of a column. Those of rows without a value are arbitrary.
    #[inline(always)]
    pub(crate) fn words(&self, column: usize) -> &[u64; ROWS_MAX] {
        &self.cells[column].words
    }

    /// Like [`words`](Self::words), with the type of each.
    #[inline(always)]
    fn cells(&self, column: usize) -> (&[Type; ROWS_MAX], &[u64; ROWS_MAX]) {
        (&self.cells[column].types, &self.cells[column].words)
    }

    /// Returns the type and the word of a cell, unless it has no value.
    #[inline(always)]
    pub(crate) fn cell(&self, column: usize, row: usize) -> Option<(Type, u64)> {
        let row = row % ROWS_MAX;
        (self.outlines[column].rows >> row & 1 == 1)
            .then(|| (self.cells[column].types[row], self.cells[column].words[row]))
    }

    /// Returns the rows that have a value of this type in a column.
    #[inline(always)]
    pub(crate) fn rows_of(&self, column: usize, wanted: Type) -> RowMask {
        let types = self.cells[column].types.iter().enumerate();
        self.outlines[column].rows & types.fold(0, |rows, (row, own)| rows | RowMask::from(*own == wanted) << row)
    }

    /// Returns the values of a column, if every row has a whole number. Those after the last row are arbitrary.
    #[inline(always)]
    pub fn numbers(&self, column: usize) -> Option<&[u64; ROWS_MAX]> {
        self.words_of(column, Type::Unsigned)
    }

    /// Returns the words of a column, if every row has a value of this type.
    #[inline(always)]
    pub(crate) fn words_of(&self, column: usize, only: Type) -> Option<&[u64; ROWS_MAX]> {
        let outline = self.outlines[column];
        (outline.rows == first_rows(self.row_count) && outline.has_only(only)).then(|| self.words(column))
    }

    /// Returns the number of rows from `start` on that have the same value in a column.
    #[inline]
    pub fn run_length(&self, column: usize, start: usize) -> usize {
        let rows = start..self.row_count;
        match self.outlines[column].is_constant && self.rows_with(column) == first_rows(self.row_count) {
            true => rows.len(),
            false => rows.take_while(|&row| self.get(column, row) == self.get(column, start)).count(),
        }
    }

    /// Gives each row of an empty column its value.
    #[inline(always)]
    pub fn fill<'a>(&mut self, column: usize, mut value: impl FnMut(usize) -> Value<'a>) {
        self.fill_found(
            column,
            #[inline(always)]
            |row| Found::Value(value(row)),
        );
    }

    /// Like [`fill`](Self::fill), for the values of a lookup.
    #[inline(always)]
    pub fn fill_found<'a>(&mut self, column: usize, mut found: impl FnMut(usize) -> Found<'a>) {
        let row_count = self.row_count();
        let mut outline = Outline { rows: first_rows(row_count), ..Outline::default() };
        let mut bits = 0;
        let mut common_bits = u64::MAX;
        let cells = &mut self.cells[column];
        for row in 0..row_count {
            let cell = match found(row) {
                Found::Value(value) => encode(value, &mut self.long_bytes),
                Found::Interned(text) => Some((Type::Interned, text.0.into())),
            };
            match cell {
                Some((own, word)) => {
                    outline.types |= 1 << own as u16;
                    bits |= word;
                    common_bits &= word;
                    cells.types[row] = own;
                    cells.words[row] = word;
                }
                None => outline.rows &= !(1 << row),
            }
        }
        let is_constant = bits == common_bits && outline.has_plain_words();
        self.outlines[column] = Outline { sizes: sizes_of(bits), is_constant, ..outline };
    }

    #[inline]
    pub fn copy_column(&mut self, from: usize, to: usize) {
        self.outlines[to] = self.outlines[from];
        self.cells.copy_within(from..=from, to);
    }

    /// Gives all rows of an empty column the same value.
    #[inline(always)]
    pub fn fill_constant(&mut self, column: usize, value: Value<'_>) {
        if !value.is_absent() {
            self.repeat(column, value);
        }
    }

    #[inline(never)]
    fn repeat(&mut self, column: usize, value: Value<'_>) {
        let Some((own, word)) = encode(value, &mut self.long_bytes) else { return };
        self.cells[column].words.fill(word);
        self.cells[column].types.fill(own);
        self.outlines[column] = Outline {
            rows: first_rows(self.row_count),
            types: 1 << own as u16,
            is_constant: true,
            sizes: sizes_of(word),
        };
    }

    /// Sets some rows to `true` in a column that has no other value.
    #[inline]
    pub fn set_true(&mut self, column: usize, rows: RowMask) {
        if rows != 0 {
            let rows = rows | self.rows_with(column);
            self.repeat(column, Value::Bool(true));
            self.outlines[column].rows = rows;
        }
    }

    /// Gives a value to the rows that have none in a column.
    #[inline(always)]
    pub fn fill_gaps(&mut self, column: usize, value: Value<'_>) {
        match self.rows_with(column) {
            0 => self.fill_constant(column, value),
            rows => rows_in(first_rows(self.row_count) & !rows).for_each(|row| self.set(column, row, value)),
        }
    }

    #[inline(always)]
    pub fn set(&mut self, column: usize, row: usize, value: Value<'_>) {
        let cell = encode(value, &mut self.long_bytes);
        self.set_cell(column, row, cell);
    }

    #[inline(always)]
    fn set_cell(&mut self, column: usize, row: usize, cell: Option<(Type, u64)>) {
        let row = row % ROWS_MAX;
        let outline = &mut self.outlines[column];
        outline.is_constant = false;
        let Some((own, word)) = cell else {
            outline.rows &= !(1 << row);
            return;
        };
        outline.rows |= 1 << row;
        outline.sizes |= sizes_of(word);
        outline.types |= 1 << own as u16;
        self.cells[column].types[row] = own;
        self.cells[column].words[row] = word;
    }

    #[inline(always)]
    pub fn get(&self, column: usize, row: usize) -> Value<'_> {
        let Some((own, word)) = self.cell(column, row) else { return Value::Absent };
        let bytes = || self.long_bytes.get((word >> 32) as usize..word as u32 as usize).unwrap_or_default();
        match own {
            Type::Unsigned => Value::Unsigned(word),
            Type::Negative => Value::Negative(word as i64),
            Type::Float => Value::Float(f64::from_bits(word)),
            Type::Bool => Value::Bool(word != 0),
            Type::Time => Value::Time(word as i64),
            Type::Mac => Value::Mac(word),
            Type::Ipv4 => Value::Address(Address::of_v4(word as u32)),
            Type::Interned => Value::Text(Interned(word as u32).text()),
            Type::Ipv6 => Value::Address(Address(bytes().first_chunk().copied().map_or(0, u128::from_be_bytes))),
            Type::Text => Value::Text(bytes()),
        }
    }

    #[inline(always)]
    pub fn row(&self, index: usize) -> Row<&Self> {
        Row(self, index)
    }

    #[inline(always)]
    pub fn row_mut(&mut self, index: usize) -> Row<&mut Self> {
        Row(self, index)
    }
}

/// One record of a set.
#[derive(Clone, Copy)]
pub struct Row<S>(S, usize);

impl<S: std::ops::Deref<Target = RecordSet>> Record for Row<S> {
    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        self.0.get(field, self.1)
    }

    #[inline(always)]
    fn interned(&self, field: FieldId) -> Option<Interned> {
        self.0.cell(field, self.1).filter(|(own, _)| *own == Type::Interned).map(|(_, word)| Interned(word as u32))
    }

    #[inline(always)]
    fn origin(&self) -> (u32, u16) {
        self.0.origin
    }

    #[inline(always)]
    fn lost_share(&self) -> f32 {
        self.0.lost_share
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.0.warnings.set(field, flag);
    }

    #[inline(always)]
    fn measure(&self, field: FieldId) -> Value<'_> {
        self.0.get(self.0.measures[field], self.1).numeric()
    }
}

impl Extensible for Row<&mut RecordSet> {
    #[inline(always)]
    fn set(&mut self, field: FieldId, value: Value<'_>) {
        self.0.set(field, self.1, value);
    }

    #[inline(always)]
    fn set_interned(&mut self, field: FieldId, text: Interned) {
        self.0.set_cell(field, self.1, Some((Type::Interned, text.0.into())));
    }

    #[inline]
    fn copy(&mut self, from: FieldId, to: FieldId) {
        self.0.set_cell(to, self.1, self.0.cell(from, self.1));
    }
}
