//! Locates the columns of a block, and decompresses each when it is first needed.

use std::ops::{Range, RangeInclusive};

use super::encoding::{Cursor, Numbers, Packed, Unpacker};
use super::layout::Layout;
use super::print::Printed;
use super::{Kind, LAYOUT_BYTES_MAX, MARKER, ROWS_MAX, TEXT_BYTES_MAX};
use crate::json::unescape;

#[derive(Default)]
pub(super) struct Column {
    /// Number of rows that have a value.
    pub(super) count: usize,
    /// The numbers, or the codes of the entries.
    numbers: Option<Numbers>,
    /// The number of entries, and their text.
    dictionary: (usize, Packed),
    /// The index of the column's first value in `values`, once it is loaded.
    pub(super) start: Option<usize>,
}

/// Reads the columns of one block after another. Each method that returns `None` has found the block to be malformed.
#[derive(Default)]
pub struct ColumnReader {
    unpacker: Unpacker,
    bytes: Vec<u8>,
    /// The packed form of `layout`, which the next block is likely to repeat.
    packed_layout: (Vec<u8>, bool),
    pub(super) layout: Layout,
    /// The shape of each row. It is empty if the block has no columns.
    pub(super) shapes: Vec<u64>,
    /// The number of rows of each shape.
    shape_counts: Vec<usize>,
    pub(super) columns: Vec<Column>,
    /// The values of the loaded columns: numbers, or indexes in `entries`.
    pub(super) values: Vec<u64>,
    /// The location of each entry in `text`, as it is stored and without its escapes.
    pub(super) entries: Vec<[Range<u32>; 2]>,
    pub(super) text: Vec<u8>,
    pub(super) printed: Printed,
}

impl ColumnReader {
    /// Starts a block of `row_count` rows. `bytes` is the output of [`ColumnWriter::finish`](super::ColumnWriter::finish),
    /// which may be followed by zeros.
    pub fn open(&mut self, bytes: &[u8], row_count: usize) -> Option<()> {
        [&mut self.shapes, &mut self.values].into_iter().for_each(Vec::clear);
        [&mut self.bytes, &mut self.text].into_iter().for_each(Vec::clear);
        self.shape_counts.clear();
        self.columns.clear();
        self.entries.clear();
        self.printed.reset(0);
        let bytes = match bytes {
            [] | [0, ..] => return Some(()),
            [MARKER, rest @ ..] if row_count <= ROWS_MAX => rest,
            _ => return None,
        };
        self.bytes.extend_from_slice(bytes);
        let mut cursor = Cursor::new(bytes);
        self.read_layout(&cursor.packed()?)?;
        let text_bytes = cursor.count(TEXT_BYTES_MAX)?;
        self.printed.reset(text_bytes);
        self.unpacker.numbers(bytes, &cursor.numbers()?, row_count, &mut self.shapes)?;
        self.shape_counts.resize(self.layout.shapes.len(), 0);
        for run in self.shapes.chunk_by(|a, b| a == b) {
            *self.shape_counts.get_mut(usize::try_from(run[0]).ok()?)? += run.len();
        }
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
                column.dictionary = (cursor.count(column.count).filter(|count| *count > 0)?, cursor.packed()?);
            }
            if column.dictionary.0 != 1 && column.dictionary.0 != column.count {
                column.numbers = Some(cursor.numbers()?);
            }
        }
        Some(())
    }

    fn read_layout(&mut self, packed: &Packed) -> Option<()> {
        let (stored, (known, is_compressed)) = (&self.bytes[packed.bytes.clone()], &self.packed_layout);
        if self.layout.shapes.is_empty() || stored != known || packed.is_compressed != *is_compressed {
            let mut text = Vec::new();
            self.unpacker.text(&self.bytes, packed, &mut text, LAYOUT_BYTES_MAX)?;
            (self.layout, self.packed_layout) = (Layout::parse(text)?, (stored.to_vec(), packed.is_compressed));
        }
        Some(())
    }

    /// Returns the approximate size of the reader's buffers.
    pub fn buffer_bytes(&self) -> usize {
        let lists = 8 * (self.shapes.capacity() + self.values.capacity()) + 16 * self.entries.capacity();
        lists + self.bytes.capacity() + self.text.capacity() + 4 * self.layout.text.len() + self.printed.buffer_bytes()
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

    /// Returns the text before the first value of a shape.
    pub(crate) fn first_fragment(&self, shape: usize) -> &[u8] {
        self.layout.shapes[shape].members.first().map_or(&[], |(fragment, _)| &self.layout.text[fragment.clone()])
    }

    /// Returns the columns of a key that have values, and their types.
    pub(super) fn columns_of(&self, key: &[u8]) -> impl Iterator<Item = (usize, Kind)> {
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
    pub(super) fn range(&self, column: usize) -> RangeInclusive<u64> {
        self.columns[column].numbers.as_ref().map_or(0..=u64::MAX, |numbers| numbers.range.clone())
    }

    /// Returns the number of entries in the loaded columns.
    pub(crate) fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns an entry of a dictionary, without its escapes.
    #[inline(always)]
    pub(super) fn entry(&self, index: u64) -> &[u8] {
        let range = &self.entries[index as usize][1];
        &self.text[range.start as usize..range.end as usize]
    }

    /// Decompresses a column unless that has been done, and returns the index of its first value.
    pub(super) fn load(&mut self, index: usize) -> Option<usize> {
        let (column, start) = (&self.columns[index], self.values.len());
        if column.start.is_some() {
            return column.start;
        }
        let ((entry_count, packed), first_entry) = (column.dictionary.clone(), self.entries.len() as u64);
        match &column.numbers {
            Some(numbers) => self.unpacker.numbers(&self.bytes, numbers, column.count, &mut self.values)?,
            None => self.values.resize(start + column.count, u64::from(entry_count == 1)),
        }
        if entry_count > 0 {
            self.load_entries(entry_count, &packed)?;
            let mut unused = 0..;
            for value in &mut self.values[start..] {
                let entry = value.checked_sub(1).or_else(|| unused.next())?;
                *value = first_entry + Some(entry).filter(|entry| *entry < entry_count as u64)?;
            }
        }
        self.columns[index].start = Some(start);
        Some(start)
    }

    fn load_entries(&mut self, count: usize, packed: &Packed) -> Option<()> {
        let (first_byte, first_entry) = (self.text.len(), self.entries.len());
        // The text of all dictionaries is shorter than that of the objects, with and without its escapes.
        self.unpacker.text(&self.bytes, packed, &mut self.text, 2 * TEXT_BYTES_MAX)?;
        let mut start = first_byte as u32;
        for end in memchr::memchr_iter(b'\n', &self.text[first_byte..]).take(count).map(|at| (first_byte + at) as u32) {
            self.entries.push([start..end, start..end]);
            start = end + 1;
        }
        (self.entries.len() == first_entry + count).then_some(())?;
        if memchr::memchr(b'\\', &self.text[first_byte..]).is_some() {
            let mut buffer = Vec::new();
            for [stored, unescaped] in &mut self.entries[first_entry..] {
                if unescape(&self.text[stored.start as usize..stored.end as usize], &mut buffer) {
                    *unescaped = self.text.len() as u32..(self.text.len() + buffer.len()) as u32;
                    self.text.extend_from_slice(&buffer);
                }
            }
        }
        Some(())
    }
}
