//! Reads the entries of a block's dictionaries. An entry is unescaped only once a row needs it.

use std::ops::Range;

use super::encoding::{Cursor, Packed};
use super::{ColumnReader, TEXT_BYTES_MAX};
use crate::json::unescape;
use crate::vector::positions;

/// The location of a text that is not available yet. Reading it panics, so it cannot pass for an empty text.
const PENDING: Range<u32> = u32::MAX..u32::MAX;

/// The dictionary of one column. That of a numeric column has no entries.
#[derive(Default)]
pub(super) struct Dictionary {
    pub(super) entry_count: usize,
    packed: Packed,
    /// The indexes of its entries among those of all columns, once it is loaded.
    entries: Range<u64>,
    /// The location of the entries in the reader's text, once they are loaded.
    text: Range<usize>,
    /// Whether all entries can be read without their escapes.
    is_unescaped: bool,
}

impl Dictionary {
    /// Locates the dictionary of a column that has `value_count` values.
    pub(super) fn read(cursor: &mut Cursor<'_>, value_count: usize) -> Option<Self> {
        let entry_count = cursor.count(value_count).filter(|count| *count > 0)?;
        Some(Self { entry_count, packed: cursor.packed()?, ..Self::default() })
    }
}

/// The location of an entry in the reader's text.
#[derive(Clone)]
pub(super) struct Entry {
    stored: Range<u32>,
    unescaped: Range<u32>,
}

impl ColumnReader {
    /// Returns the indexes of a loaded column's entries.
    pub(crate) fn entries_of(&self, column: usize) -> Range<u64> {
        self.columns[column].dictionary.entries.clone()
    }

    /// Returns an entry that has been [unescaped](Self::unescape).
    #[inline(always)]
    pub(crate) fn entry(&self, index: u64) -> &[u8] {
        let range = &self.entries[index as usize].unescaped;
        &self.text[range.start as usize..range.end as usize]
    }

    /// Returns the location of an entry with its escapes.
    #[inline(always)]
    pub(super) fn stored_entry(&self, index: u64) -> Range<usize> {
        let range = &self.entries[index as usize].stored;
        range.start as usize..range.end as usize
    }

    /// Returns an entry with its escapes.
    pub(crate) fn escaped_entry(&self, index: u64) -> &[u8] {
        &self.text[self.stored_entry(index)]
    }

    /// Returns the location of a loaded column's entries as they are stored, each with its newline.
    pub(super) fn stored_text(&self, column: usize) -> Range<usize> {
        self.columns[column].dictionary.text.clone()
    }

    /// Returns the stored size of a column's dictionary, to which the cost of reading it is proportional.
    pub(crate) fn dictionary_bytes(&self, column: usize) -> usize {
        self.columns[column].dictionary.packed.bytes.len()
    }

    /// Decompresses a column's dictionary, and splits it into entries.
    pub(super) fn load_dictionary(&mut self, column: usize) -> Option<()> {
        let dictionary = &mut self.columns[column].dictionary;
        let first_byte = self.text.len();
        let first_entry = self.entries.len();
        // The text is kept with and without its escapes.
        self.unpacker.text(&dictionary.packed, &mut self.text, 2 * TEXT_BYTES_MAX)?;
        let text = &self.text[first_byte..];
        let has_escapes = memchr::memchr(b'\\', text).is_some();
        let mut start = first_byte as u32;
        let ends = positions(text, start, |byte| byte == b'\n');
        (ends.len() == dictionary.entry_count).then_some(())?;
        self.entries.extend(ends.into_iter().map(|end| {
            let stored = std::mem::replace(&mut start, end + 1)..end;
            Entry { unescaped: if has_escapes { PENDING } else { stored.clone() }, stored }
        }));
        dictionary.entries = first_entry as u64..self.entries.len() as u64;
        dictionary.text = first_byte..start as usize;
        dictionary.is_unescaped = !has_escapes;
        Some(())
    }

    /// Prepares [`entry`](Self::entry) for one entry.
    #[inline]
    pub(crate) fn unescape(&mut self, index: u64) {
        let entry = &mut self.entries[index as usize];
        if entry.unescaped != PENDING {
            return;
        }
        entry.unescaped = entry.stored.clone();
        if unescape(&self.text[entry.stored.start as usize..entry.stored.end as usize], &mut self.buffer) {
            entry.unescaped = self.text.len() as u32..(self.text.len() + self.buffer.len()) as u32;
            self.text.extend_from_slice(&self.buffer);
            self.text.push(b'\n');
        }
    }

    /// Prepares [`entry`](Self::entry) for the values that `rows` have in a loaded column.
    pub(super) fn unescape_rows(&mut self, column: usize, rows: &[u32]) {
        let dictionary = &self.columns[column].dictionary;
        if dictionary.entry_count <= rows.len() {
            self.unescape_all(column);
        } else if !dictionary.is_unescaped {
            self.entries_in(column, rows, |_| true).into_iter().for_each(|(_, entry)| self.unescape(entry));
        }
    }

    /// Prepares [`entry`](Self::entry) for all entries of a loaded column.
    pub(super) fn unescape_all(&mut self, column: usize) {
        if !std::mem::replace(&mut self.columns[column].dictionary.is_unescaped, true) {
            self.entries_of(column).for_each(|entry| self.unescape(entry));
        }
    }

    /// Returns each of `rows` whose entry in a loaded column is wanted, together with that entry.
    #[inline(always)]
    pub(super) fn entries_in(&self, column: usize, rows: &[u32], is_wanted: impl Fn(u64) -> bool) -> Vec<(u32, u64)> {
        let codes = self.narrow_values_of(column);
        let first_entry = self.entries_of(column).start;
        let mut found = Vec::new();
        self.for_each_value(column, rows, |row, index| {
            let entry = first_entry + u64::from(codes[index]);
            if is_wanted(entry) {
                found.push((row, entry));
            }
        });
        found
    }
}
