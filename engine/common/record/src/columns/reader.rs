//! Locates the columns of a block, and decompresses each when it is first needed.

use std::ops::RangeInclusive;

use zstd::zstd_safe::{MAGICNUMBER, find_frame_compressed_size};

use super::dictionary::{Dictionary, Entry, Frame};
use super::encoding::{Cursor, Numbers, Packed, PartSource, Unpacker, preamble};
use super::layout::Layout;
use super::print::Printed;
use super::{JSON_BYTES_MAX, Kind, LAYOUT_BYTES_MAX, MARKER, PREAMBLE_BYTES, ROWS_MAX};
use crate::vector::{positions, vectorized};

/// Number of shapes up to which a vectorized pass for each costs less than one increment for each row.
const FEW_SHAPES_MAX: u64 = 16;

#[derive(Default)]
pub(super) struct Column {
    /// Number of rows that have a value.
    pub(super) count: usize,
    /// The numbers, or the codes of the entries.
    pub(super) numbers: Option<Numbers>,
    pub(super) dictionary: Dictionary,
    /// The index of the column's first value in `values`, once it is loaded.
    pub(super) start: Option<usize>,
    /// The same in `narrow`.
    pub(super) narrow_start: Option<usize>,
    /// The same in `scaled`, if the column is kept there.
    pub(super) kept_start: Option<usize>,
}

/// Reads the columns of one block after another. Each method that returns `None` has found the block to be malformed.
#[derive(Default)]
pub struct ColumnReader {
    pub(super) unpacker: Unpacker,
    /// The caller's lists.
    lists: Vec<Packed>,
    /// The packed form of `layout`, which the next block is likely to repeat.
    pub(super) packed_layout: (Vec<u8>, bool),
    pub(super) layout: Layout,
    /// The shape of each row. It is empty if the block has no columns.
    pub(super) shapes: Vec<u16>,
    /// The number of rows of each shape.
    pub(super) shape_counts: Vec<usize>,
    pub(super) columns: Vec<Column>,
    /// The values of the loaded columns: numbers, or indexes in `entries`.
    pub(super) values: Vec<u64>,
    /// The values of the [narrow](Self::is_narrow) columns: numbers, or indexes among the column's own entries.
    pub(super) narrow: Vec<u16>,
    /// The values that were [unpacked](Self::unpack) to 32 bits: `kept_count` that stay, and those of the last column.
    pub(super) scaled: Vec<u32>,
    pub(super) kept_count: usize,
    pub(super) frames: Vec<Frame>,
    /// The entries of the loaded dictionaries, and their text.
    pub(super) entries: Vec<Entry>,
    pub(super) text: Vec<u8>,
    /// Text that is being unescaped or searched.
    pub(super) buffer: Vec<u8>,
    pub(super) printed: Printed,
}

impl ColumnReader {
    /// Starts a block of `row_count` rows. `bytes` is a body whose checksum has been verified, and may end with zeros.
    /// With a `source` for the parts, it need only reach the end of the [head](super::head_bytes), and the reader
    /// verifies what it uses.
    pub fn open(&mut self, bytes: &[u8], row_count: usize, source: Option<PartSource>) -> Option<()> {
        [&mut self.shapes, &mut self.narrow].into_iter().for_each(Vec::clear);
        self.values.clear();
        self.kept_count = 0;
        self.text.clear();
        self.shape_counts.clear();
        self.columns.clear();
        self.frames.clear();
        self.entries.clear();
        self.printed.reset(0);
        bytes.clone_into(&mut self.unpacker.bytes);
        (self.unpacker.source, self.unpacker.fetched) = (source, 0..0);
        let mut cursor = self.read_lists(bytes)?;
        match cursor.take(1).map(|at| bytes[at.start]) {
            None | Some(0) => return Some(()),
            Some(MARKER) if row_count <= ROWS_MAX => {}
            Some(_) => return None,
        }
        self.read_layout(&cursor.packed()?)?;
        let text_bytes = cursor.count(JSON_BYTES_MAX)?;
        self.printed.reset(text_bytes);
        let shapes = cursor.numbers()?;
        self.unpacker.numbers(&shapes, row_count, &mut self.shapes)?;
        self.count_shapes(shapes.range)?;
        self.columns.resize_with(self.layout.columns.len(), Column::default);
        let mut value_count = 0;
        for (shape, count) in self.layout.shapes.iter().zip(&self.shape_counts) {
            shape.members.iter().for_each(|(_, column)| self.columns[*column].count += count);
            value_count += count * shape.members.len();
        }
        // The shortest member is `,"":0`.
        (5 * value_count <= text_bytes).then_some(())?;
        for (column, (kind, _)) in
            self.columns.iter_mut().zip(&self.layout.columns).filter(|(found, _)| found.count > 0)
        {
            if !kind.is_numeric() {
                column.dictionary = Dictionary::read(&mut cursor, column.count, &mut self.frames)?;
            }
            if ![1, column.count].contains(&column.dictionary.entry_count) {
                column.numbers = Some(cursor.numbers()?);
            }
        }
        Some(())
    }

    /// Counts the rows of each shape. All must be within `range`.
    fn count_shapes(&mut self, range: RangeInclusive<u64>) -> Option<()> {
        self.shape_counts.resize(self.layout.shapes.len(), 0);
        if range.end() - range.start() >= FEW_SHAPES_MAX {
            let counts = &mut self.shape_counts[..];
            return self
                .shapes
                .iter()
                .try_for_each(|shape| counts.get_mut(usize::from(*shape)).map(|count| *count += 1));
        }
        let shapes = &self.shapes[..];
        for wanted in range.map(|shape| shape as u16) {
            let count = vectorized(
                #[inline(always)]
                move || shapes.iter().fold(0, |count, shape| count + u16::from(*shape == wanted)),
            );
            *self.shape_counts.get_mut(usize::from(wanted))? = count.into();
        }
        (self.shape_counts.iter().sum::<usize>() == shapes.len()).then_some(())
    }

    /// Locates the caller's lists, and returns a cursor at the columns.
    fn read_lists<'b>(&mut self, bytes: &'b [u8]) -> Option<Cursor<'b>> {
        self.lists.clear();
        let Some((end, checksum)) = preamble(bytes) else {
            let mut start = 0;
            while bytes.get(start..)?.starts_with(&MAGICNUMBER.to_le_bytes()) {
                let end = start + find_frame_compressed_size(&bytes[start..]).ok()?;
                self.lists.push(Packed { bytes: start..end, is_compressed: true, checksum: None });
                start = end;
            }
            return self.unpacker.source.is_none().then(|| Cursor::at(bytes, start, None));
        };
        bytes
            .get(PREAMBLE_BYTES..end)
            .filter(|head| self.unpacker.source.is_none() || crc32c::crc32c(head) == checksum)?;
        let mut cursor = Cursor::at(&bytes[..end], PREAMBLE_BYTES, Some(end));
        for _ in 0..cursor.count(u8::MAX.into())? {
            self.lists.push(cursor.packed()?);
        }
        Some(cursor)
    }

    /// Returns the number of the caller's lists.
    pub fn list_count(&self) -> usize {
        self.lists.len()
    }

    /// Returns whether a dictionary has several frames, which needs segment format 6.
    pub fn has_frames(&self) -> bool {
        self.columns.iter().any(|column| column.dictionary.has_frames())
    }

    /// Replaces the contents of `out` with one of the caller's lists, unless that is longer than `max`.
    pub fn list(&mut self, index: usize, out: &mut Vec<u8>, max: usize) -> Option<()> {
        out.clear();
        self.unpacker.text(self.lists.get(index)?, out, max)
    }

    fn read_layout(&mut self, packed: &Packed) -> Option<()> {
        let (stored, (known, is_compressed)) = (self.unpacker.bytes.get(packed.bytes.clone())?, &self.packed_layout);
        if self.layout.shapes.is_empty() || stored != known || packed.is_compressed != *is_compressed {
            let (mut text, stored) = (Vec::new(), stored.to_vec());
            self.unpacker.text(packed, &mut text, LAYOUT_BYTES_MAX)?;
            (self.layout, self.packed_layout) = (Layout::parse(text)?, (stored, packed.is_compressed));
        }
        Some(())
    }

    /// Returns the approximate size of the reader's buffers.
    pub fn buffer_bytes(&self) -> usize {
        let lists = 2 * (self.shapes.capacity() + self.narrow.capacity())
            + 4 * self.scaled.capacity()
            + 8 * self.values.capacity()
            + 16 * self.entries.capacity();
        lists
            + self.unpacker.bytes.capacity()
            + self.text.capacity()
            + self.buffer.capacity()
            + 4 * self.layout.text.len()
            + self.printed.buffer_bytes()
    }

    /// Returns whether any row's payload is in the columns.
    pub fn has_columns(&self) -> bool {
        !self.shapes.is_empty()
    }

    /// Returns whether a row's payload is in the columns.
    #[inline]
    pub fn is_split(&self, row: u32) -> bool {
        self.shape(row) != 0
    }

    /// Returns the shape of a row, which is 0 if it was not split.
    #[inline(always)]
    pub(crate) fn shape(&self, row: u32) -> usize {
        self.shapes.get(row as usize).map_or(0, |shape| *shape as usize)
    }

    pub(crate) fn shape_count(&self) -> usize {
        self.shape_counts.len()
    }

    /// Returns whether the payloads of all rows are in the columns.
    pub fn is_all_split(&self) -> bool {
        self.shape_counts.first() == Some(&0)
    }

    /// Returns the shapes of the rows that were split.
    pub(crate) fn used_shapes(&self) -> impl Iterator<Item = usize> + Clone {
        (1..self.shape_count()).filter(|shape| self.shape_counts[*shape] > 0)
    }

    /// Returns the columns that have values, and their types.
    pub(crate) fn used_columns(&self) -> Vec<(usize, Kind)> {
        let mut used = Vec::with_capacity(self.columns.len());
        let columns = self.columns.iter().zip(&self.layout.columns).enumerate();
        used.extend(columns.filter(|(_, (column, _))| column.count > 0).map(|(at, (_, (kind, _)))| (at, *kind)));
        used
    }

    /// Returns the text around the values of a shape.
    pub(crate) fn fragments(&self, shape: usize) -> impl Iterator<Item = &[u8]> {
        let shape = &self.layout.shapes[shape];
        shape
            .members
            .iter()
            .map(|member| &member.0)
            .chain([&shape.closing])
            .map(|range| &self.layout.text[range.clone()])
    }

    /// Returns whether a shape has a value that only printing puts together.
    pub(crate) fn has_extension(&self, shape: usize) -> bool {
        self.layout.shapes[shape].members.iter().any(|(_, column)| self.layout.columns[*column].0 == Kind::Extension)
    }

    /// Returns the text before the first value of a shape.
    pub(crate) fn first_fragment(&self, shape: usize) -> &[u8] {
        self.layout.shapes[shape].members.first().map_or(&[], |(fragment, _)| &self.layout.text[fragment.clone()])
    }

    /// Returns the columns of a key that have values, and their types.
    pub(crate) fn columns_of(&self, key: &[u8]) -> impl Iterator<Item = (usize, Kind)> {
        let columns =
            (0..self.columns.len()).filter(move |at| self.columns[*at].count > 0 && self.layout.key(*at) == key);
        columns.map(|column| (column, self.layout.columns[column].0))
    }

    /// Returns the shapes that include a column.
    pub(super) fn shapes_with(&self, column: usize) -> impl Iterator<Item = usize> {
        let includes = move |shape: &usize| self.layout.shapes[*shape].members.iter().any(|member| member.1 == column);
        (0..self.shape_count()).filter(|shape| self.shape_counts[*shape] > 0).filter(includes)
    }

    /// Returns the minimum and the maximum of a numeric column.
    pub(crate) fn range(&self, column: usize) -> RangeInclusive<u64> {
        self.columns[column].numbers.as_ref().map_or(0..=u64::MAX, |numbers| numbers.range.clone())
    }

    /// Returns the number of entries in the loaded columns.
    pub(crate) fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the values of a loaded column.
    pub(crate) fn values_of(&self, column: usize) -> &[u64] {
        self.columns[column].start.map_or(&[], |start| &self.values[start..][..self.columns[column].count])
    }

    /// Returns the values of a [narrow](Self::is_narrow) column that is loaded.
    pub(super) fn narrow_values_of(&self, column: usize) -> &[u16] {
        self.columns[column].narrow_start.map_or(&[], |start| &self.narrow[start..][..self.columns[column].count])
    }

    /// Calls `each` with those of `rows` that have a column, and the index of their value in it. The rows must be in
    /// ascending order.
    #[inline(always)]
    pub(crate) fn for_each_value(&self, column: usize, rows: &[u32], mut each: impl FnMut(u32, usize)) {
        if self.columns[column].count == self.shapes.len() {
            return rows.iter().for_each(|row| each(*row, *row as usize));
        }
        let mut has_column = vec![false; self.shape_count()];
        self.shapes_with(column).for_each(|shape| has_column[shape] = true);
        let mut index = 0;
        let mut next_row = 0;
        for &row in rows {
            index += self.shapes[next_row..row as usize].iter().filter(|it| has_column[usize::from(**it)]).count();
            next_row = row as usize;
            if has_column[self.shape(row)] {
                each(row, index);
            }
        }
    }

    /// Decompresses a column unless that has been done, and returns the index of its first value.
    pub(crate) fn load(&mut self, index: usize) -> Option<usize> {
        let (column, start) = (&self.columns[index], self.values.len());
        if column.start.is_some() {
            return column.start;
        }
        match &column.numbers {
            Some(numbers) if !self.is_narrow(index) => {
                self.unpacker.numbers(numbers, column.count, &mut self.values)?
            }
            _ => {
                self.load_narrow(index)?;
                let column = &self.columns[index];
                let (narrow, first) =
                    (&self.narrow[column.narrow_start?..][..column.count], self.entries_of(index).start);
                vectorized(
                    #[inline(always)]
                    || self.values.extend(narrow.iter().map(move |value| first + u64::from(*value))),
                );
            }
        }
        self.columns[index].start = Some(start);
        Some(start)
    }

    /// Returns whether a column is unpacked to 16 bits per row, with which it fits into the L1 cache.
    pub(super) fn is_narrow(&self, column: usize) -> bool {
        let (min, max) = self.range(column).into_inner();
        self.columns[column].dictionary.entry_count > 0 || min < max && max <= u16::MAX.into()
    }

    /// Decompresses a narrow column unless that has been done, and returns its values.
    pub(super) fn load_narrow(&mut self, index: usize) -> Option<&[u16]> {
        let (column, start) = (&self.columns[index], self.narrow.len());
        if let Some(start) = column.narrow_start {
            return Some(&self.narrow[start..][..column.count]);
        }
        let entry_count = column.dictionary.entry_count;
        match &column.numbers {
            Some(numbers) => self.unpacker.numbers(numbers, column.count, &mut self.narrow)?,
            None if entry_count == 1 => self.narrow.resize(start + column.count, 0),
            None => self.narrow.extend(0..u16::try_from(entry_count).ok()?),
        }
        if entry_count > 0 {
            (column.numbers.is_none() || resolve_codes(&mut self.narrow[start..]) <= entry_count).then_some(())?;
            self.load_dictionary(index)?;
        }
        self.columns[index].narrow_start = Some(start);
        Some(&self.narrow[start..])
    }
}

/// Replaces the codes of a dictionary with the indexes of their entries. Returns the number of entries that they need.
fn resolve_codes(codes: &mut [u16]) -> usize {
    let first_uses = positions(codes, 0, |code| code == 0);
    let highest = vectorized(
        #[inline(always)]
        || {
            let mut highest = 0;
            for code in &mut *codes {
                (highest, *code) = (highest.max(*code), code.wrapping_sub(1));
            }
            highest
        },
    );
    first_uses.iter().enumerate().for_each(|(entry, position)| codes[*position as usize] = entry as u16);
    first_uses.len().max(highest.into())
}
