//! Prints objects from their columns. Typed rows use the same [`Output`].

use std::ops::Range;

use super::layout::{PADDING_BYTES, Shape};
use super::{ColumnReader, Kind, PREVIOUS_TEXT};
use crate::scalars::{self, HourCache, WINDOW_BYTES, Window};

/// The objects of a block that have been printed.
#[derive(Default)]
pub(super) struct Printed {
    /// It is never shortened, so that it need not be initialized for each block.
    buffer: Vec<u8>,
    end: usize,
    /// The part of `buffer` that has ever been written, and so takes memory.
    touched_bytes: usize,
    /// A bound on the size of all objects in the block.
    pub(super) total_bytes: usize,
    /// For each column, the number of its values before `next_row`.
    passed: Vec<usize>,
    next_row: usize,
    /// The location of each row's object. It is empty until the object is printed.
    rows: Vec<Range<u32>>,
    /// One cache for each column, because the times of different columns can be hours apart.
    hours: Vec<HourCache>,
}

impl Printed {
    pub(super) fn reset(&mut self, total_bytes: usize) {
        (self.end, self.total_bytes) = (0, total_bytes);
        self.rows.clear();
        self.passed.clear();
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.touched_bytes + size_of::<Range<u32>>() * self.rows.capacity()
    }
}

impl ColumnReader {
    /// Prints the payloads of those `rows` that were split. The rows must be in ascending order.
    pub fn print(&mut self, rows: &[u32]) -> Option<()> {
        if !rows.iter().any(|row| self.is_split(*row) && self.payload(*row).is_empty()) {
            return Some(());
        }
        let mut is_needed = vec![false; self.shape_count()];
        rows.iter().for_each(|row| is_needed[self.shape(*row)] = true);
        for shape in (0..is_needed.len()).filter(|shape| is_needed[*shape]) {
            for member in 0..self.layout.shapes[shape].members.len() {
                self.load(self.layout.shapes[shape].members[member].1)?;
            }
        }
        for column in 0..self.columns.len() {
            if self.columns[column].start.is_some() {
                self.load_frames(column, rows)?;
            }
        }
        let mut printed = std::mem::take(&mut self.printed);
        let outcome = self.print_into(&mut printed, rows);
        self.printed = printed;
        outcome
    }

    /// Discards the printed payloads, so that the next ones reuse their memory.
    pub fn discard_printed(&mut self) {
        self.printed.end = 0;
        self.printed.rows.clear();
    }

    /// Returns the payload of a row. It is empty unless it has been printed.
    #[inline]
    pub fn payload(&self, row: u32) -> &[u8] {
        let Printed { buffer, rows, .. } = &self.printed;
        rows.get(row as usize).map_or(&[], |range| &buffer[range.start as usize..range.end as usize])
    }

    fn print_into(&self, printed: &mut Printed, rows: &[u32]) -> Option<()> {
        let room = printed.total_bytes + PADDING_BYTES + WINDOW_BYTES;
        if printed.buffer.len() < room {
            (printed.buffer, printed.touched_bytes) = (vec![0; room.next_power_of_two()], 0);
        }
        printed.rows.resize(self.shapes.len(), 0..0);
        printed.hours.resize_with(self.columns.len(), HourCache::default);
        if printed.passed.is_empty() || (*rows.first()? as usize) < printed.next_row {
            (printed.passed, printed.next_row) = (vec![0; self.columns.len()], 0);
        }
        // The index of each column's next value.
        let starts = self.columns.iter().map(|column| column.start.unwrap_or(0));
        let mut cursors = Vec::from_iter(starts.clone().zip(&printed.passed).map(|(start, passed)| start + passed));
        let mut next_row = printed.next_row;
        for row in rows.iter().map(|row| *row as usize) {
            if self.shapes[row] == 0 || !printed.rows[row].is_empty() {
                continue;
            }
            for skipped in self.shapes[next_row..row].chunk_by(|a, b| a == b) {
                let members = &self.layout.shapes[skipped[0] as usize].members;
                members.iter().for_each(|(_, column)| cursors[*column] += skipped.len());
            }
            let mut out = Output { buffer: &mut printed.buffer[..room], end: printed.end };
            self.print_row(&self.layout.shapes[self.shapes[row] as usize], &mut cursors, &mut printed.hours, &mut out)?;
            printed.rows[row] = printed.end as u32..out.end as u32;
            (printed.end, next_row) = (out.end, row + 1);
        }
        printed.passed = cursors.into_iter().zip(starts).map(|(cursor, start)| cursor - start).collect();
        (printed.next_row, printed.touched_bytes) = (next_row, printed.touched_bytes.max(printed.end));
        Some(())
    }

    #[inline(always)]
    fn print_row(&self, shape: &Shape, cursors: &mut [usize], hours: &mut [HourCache], out: &mut Output) -> Option<()> {
        let mut previous_text = 0..0;
        for (fragment, column) in &shape.members {
            out.copy(&self.layout.text, fragment.clone())?;
            let value = self.values[cursors[*column]];
            cursors[*column] += 1;
            let kind = self.layout.columns[*column].0;
            if kind.is_numeric() {
                out.number(kind, value, &mut hours[*column])?;
            } else {
                out.entry(kind, &self.text, self.stored_entry(value), &mut previous_text)?;
            }
        }
        out.copy(&self.layout.text, shape.closing.clone())
    }
}

/// Writes whole words, and then overwrites what it has written too much. Each method fails if the buffer is full.
pub(super) struct Output<'b> {
    pub(super) buffer: &'b mut [u8],
    pub(super) end: usize,
}

impl Output<'_> {
    /// Prints a value of a numeric type.
    #[inline(always)]
    pub(super) fn number(&mut self, kind: Kind, number: u64, hours: &mut HourCache) -> Option<()> {
        if kind == Kind::Unsigned {
            return self.scalar(|window| scalars::unsigned(window, number));
        }
        self.quote()?;
        match kind {
            Kind::Ipv4 => self.scalar(|window| scalars::ipv4(window, number as u32))?,
            _ => self.scalar(|window| hours.time(window, number as i64))?,
        }
        self.quote()
    }

    /// Prints a value of any other type. `previous` is the location of the row's last [`Kind::Text`].
    #[inline(always)]
    pub(super) fn entry(
        &mut self,
        kind: Kind,
        text: &[u8],
        entry: Range<usize>,
        previous: &mut Range<usize>,
    ) -> Option<()> {
        if kind == Kind::Literal {
            return self.copy(text, entry);
        }
        self.quote()?;
        if kind == Kind::Extension {
            let gap = entry.start + memchr::memrchr(PREVIOUS_TEXT, &text[entry.clone()])?;
            [entry.start..gap, previous.clone(), gap + 1..entry.end]
                .into_iter()
                .try_for_each(|part| self.copy(text, part))?;
        } else {
            *previous = entry.clone();
            self.copy(text, entry)?;
        }
        self.quote()
    }

    /// Prints a string that needs no escapes.
    pub(super) fn quoted(&mut self, text: &[u8]) -> Option<()> {
        self.quote()?;
        self.raw(text)?;
        self.quote()
    }

    #[inline(always)]
    pub(super) fn raw(&mut self, bytes: &[u8]) -> Option<()> {
        self.buffer.get_mut(self.end..self.end + bytes.len())?.copy_from_slice(bytes);
        self.end += bytes.len();
        Some(())
    }

    #[inline(always)]
    pub(super) fn copy(&mut self, source: &[u8], range: Range<usize>) -> Option<()> {
        let (free, count) = (self.buffer.get_mut(self.end..)?, range.len());
        match source[range.start..].first_chunk::<PADDING_BYTES>().filter(|_| count <= PADDING_BYTES) {
            Some(padded) => *free.first_chunk_mut()? = *padded,
            None => free.get_mut(..count)?.copy_from_slice(&source[range]),
        }
        self.end += count;
        Some(())
    }

    #[inline(always)]
    fn scalar(&mut self, format: impl FnOnce(&mut Window) -> usize) -> Option<()> {
        self.end += format(self.buffer.get_mut(self.end..)?.first_chunk_mut()?);
        Some(())
    }

    #[inline(always)]
    fn quote(&mut self) -> Option<()> {
        *self.buffer.get_mut(self.end)? = b'"';
        self.end += 1;
        Some(())
    }
}
