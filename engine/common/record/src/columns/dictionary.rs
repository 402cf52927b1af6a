//! Reads the entries of a block's dictionaries. A frame is decompressed, and an entry unescaped, only once a row needs it.

use std::ops::Range;

use super::encoding::{Cursor, Numbers, Packed};
use super::{ColumnReader, FRAMES_MAX, TEXT_BYTES_MAX};
use crate::json::unescape;
use crate::vector::positions;

/// The location of a text that is not available yet. Reading it panics, so it cannot pass for an empty text.
const PENDING: Range<u32> = u32::MAX..u32::MAX;

/// The dictionary of one column. That of a numeric column has no entries.
#[derive(Default)]
pub(super) struct Dictionary {
    pub(super) entry_count: usize,
    /// The indexes of its frames among those of all columns, and their stored size.
    frames: Range<usize>,
    stored_bytes: usize,
    /// The frame of each entry, if there are several frames, and the same once it is loaded.
    packed_placement: Option<Numbers>,
    placement: Vec<u16>,
    /// The indexes of its entries among those of all columns, once it is loaded.
    entries: Range<u64>,
    /// Number of entries whose frames have been loaded.
    loaded_count: usize,
    /// Whether some of these may not have been unescaped.
    has_escapes: bool,
}

/// Entries that are compressed together.
pub(super) struct Frame {
    packed: Packed,
    /// Their location in the reader's text. It is empty until they are loaded.
    text: Range<usize>,
}

impl Dictionary {
    /// Locates the dictionary of a column that has `value_count` values, and adds its frames to those of the block.
    pub(super) fn read(cursor: &mut Cursor<'_>, value_count: usize, frames: &mut Vec<Frame>) -> Option<Self> {
        let (entry_count, frame_count) = match cursor.count(value_count)? {
            0 => (cursor.count(value_count)?, cursor.count(FRAMES_MAX)?),
            entry_count => (entry_count, 1),
        };
        (1..=entry_count).contains(&frame_count).then_some(())?;
        let first = frames.len();
        for _ in 0..frame_count {
            frames.push(Frame { packed: cursor.packed()?, text: 0..0 });
        }
        Some(Self {
            entry_count,
            frames: first..frames.len(),
            stored_bytes: frames[first..].iter().map(|frame| frame.packed.bytes.len()).sum(),
            packed_placement: if frame_count > 1 { Some(cursor.numbers()?) } else { None },
            ..Self::default()
        })
    }

    pub(super) const fn has_frames(&self) -> bool {
        self.packed_placement.is_some()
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

    /// Returns the locations of a column's frames, in which each entry has a newline. Those not loaded are empty.
    pub(super) fn stored_texts(&self, column: usize) -> impl Iterator<Item = Range<usize>> {
        self.frames[self.columns[column].dictionary.frames.clone()].iter().map(|frame| frame.text.clone())
    }

    /// Returns the stored size of a column's dictionary, to which the cost of reading it is proportional.
    pub(crate) fn dictionary_bytes(&self, column: usize) -> usize {
        self.columns[column].dictionary.stored_bytes
    }

    /// Numbers the entries of a column's dictionary. If it has only one frame, that is loaded too.
    pub(super) fn load_dictionary(&mut self, column: usize) -> Option<()> {
        let dictionary = &mut self.columns[column].dictionary;
        let first = self.entries.len();
        self.entries.resize(first + dictionary.entry_count, Entry { stored: PENDING, unescaped: PENDING });
        dictionary.entries = first as u64..self.entries.len() as u64;
        let Some(placement) = &dictionary.packed_placement else { return self.load_frame(column, 0) };
        self.unpacker.numbers(placement, dictionary.entry_count, &mut dictionary.placement)?;
        let last_frame = dictionary.placement.iter().fold(0, |last, frame| last.max(*frame));
        (usize::from(last_frame) < dictionary.frames.len()).then_some(())
    }

    /// Decompresses one frame of a dictionary unless that has been done, and splits it into entries.
    fn load_frame(&mut self, column: usize, number: u16) -> Option<()> {
        let dictionary = &mut self.columns[column].dictionary;
        let frame = &mut self.frames[dictionary.frames.start + usize::from(number)];
        if !frame.text.is_empty() {
            return Some(());
        }
        let first_byte = self.text.len();
        // The text is kept with and without its escapes.
        self.unpacker.text(&frame.packed, &mut self.text, 2 * TEXT_BYTES_MAX)?;
        let text = &self.text[first_byte..];
        let has_escapes = memchr::memchr(b'\\', text).is_some();
        let mut start = first_byte as u32;
        let ends = positions(text, start, |byte| byte == b'\n');
        let mut fill = |entry: &mut Entry, end: &u32| {
            entry.stored = std::mem::replace(&mut start, end + 1)..*end;
            entry.unescaped = if has_escapes { PENDING } else { entry.stored.clone() };
        };
        let entries = &mut self.entries[dictionary.entries.start as usize..dictionary.entries.end as usize];
        if dictionary.has_frames() {
            let members = positions(&dictionary.placement, 0, |frame| frame == number);
            (members.len() == ends.len()).then_some(())?;
            members.into_iter().zip(&ends).for_each(|(member, end)| fill(&mut entries[member as usize], end));
        } else {
            (entries.len() == ends.len()).then_some(())?;
            entries.iter_mut().zip(&ends).for_each(|(entry, end)| fill(entry, end));
        }
        frame.text = first_byte..start as usize;
        dictionary.loaded_count += ends.len();
        dictionary.has_escapes |= has_escapes;
        Some(())
    }

    /// Prepares [`stored_entry`](Self::stored_entry) for the values that `rows` have in a loaded column.
    pub(super) fn load_frames(&mut self, column: usize, rows: &[u32]) -> Option<()> {
        let dictionary = &self.columns[column].dictionary;
        if dictionary.loaded_count == dictionary.entry_count {
            return Some(());
        }
        let codes = self.narrow_values_of(column);
        let mut is_needed = vec![false; dictionary.frames.len()];
        self.for_each_value(column, rows, |_, index| {
            is_needed[usize::from(dictionary.placement[usize::from(codes[index])])] = true;
        });
        (0..).zip(is_needed).filter(|(_, is_needed)| *is_needed).try_for_each(|(at, _)| self.load_frame(column, at))
    }

    /// Prepares [`stored_entry`](Self::stored_entry) for all entries of a loaded column.
    pub(super) fn load_all_frames(&mut self, column: usize) -> Option<()> {
        (0..self.columns[column].dictionary.frames.len() as u16).try_for_each(|number| self.load_frame(column, number))
    }

    /// Prepares [`entry`](Self::entry) for one entry whose frame is loaded.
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
    pub(super) fn unescape_rows(&mut self, column: usize, rows: &[u32]) -> Option<()> {
        if self.is_small(column, rows.len()) {
            return self.unescape_all(column);
        }
        self.load_frames(column, rows)?;
        if self.columns[column].dictionary.has_escapes {
            self.entries_in(column, rows, |_| true).into_iter().for_each(|(_, entry)| self.unescape(entry));
        }
        Some(())
    }

    /// Returns whether [`unescape_rows`](Self::unescape_rows) prepares all of a column's entries for that many rows.
    pub(super) fn is_small(&self, column: usize, row_count: usize) -> bool {
        let dictionary = &self.columns[column].dictionary;
        dictionary.entry_count <= row_count && !dictionary.has_frames()
    }

    /// Prepares [`entry`](Self::entry) for all entries of a loaded column.
    pub(super) fn unescape_all(&mut self, column: usize) -> Option<()> {
        self.load_all_frames(column)?;
        if std::mem::take(&mut self.columns[column].dictionary.has_escapes) {
            self.entries_of(column).for_each(|entry| self.unescape(entry));
        }
        Some(())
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
