//! Prints objects from their columns.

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
    /// The size of all objects in the block.
    total_bytes: usize,
    /// The location of each row's object. It is empty until the object is printed.
    rows: Vec<Range<u32>>,
    /// One cache for each column, because the times of different columns can be hours apart.
    hours: Vec<HourCache>,
}

impl Printed {
    pub(super) fn reset(&mut self, total_bytes: usize) {
        (self.end, self.total_bytes) = (0, total_bytes);
        self.rows.clear();
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.buffer.capacity() + size_of::<Range<u32>>() * self.rows.capacity()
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
        let mut printed = std::mem::take(&mut self.printed);
        let outcome = self.print_into(&mut printed, rows);
        self.printed = printed;
        outcome
    }

    /// Returns the payload of a row. It is empty unless it has been printed.
    #[inline]
    pub fn payload(&self, row: u32) -> &[u8] {
        let Printed { buffer, rows, .. } = &self.printed;
        rows.get(row as usize).map_or(&[], |range| &buffer[range.start as usize..range.end as usize])
    }

    fn print_into(&self, printed: &mut Printed, rows: &[u32]) -> Option<()> {
        let room = printed.total_bytes + PADDING_BYTES + WINDOW_BYTES;
        printed.buffer.resize(room.max(printed.buffer.len()), 0);
        printed.rows.resize(self.shapes.len(), 0..0);
        printed.hours.resize_with(self.columns.len(), HourCache::default);
        // The index of each column's next value.
        let mut cursors: Vec<usize> = self.columns.iter().map(|column| column.start.unwrap_or(0)).collect();
        let mut next_row = 0;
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
        Some(())
    }

    #[inline(always)]
    fn print_row(&self, shape: &Shape, cursors: &mut [usize], hours: &mut [HourCache], out: &mut Output) -> Option<()> {
        let stored = |entry: u64| {
            let range = &self.entries[entry as usize][0];
            range.start as usize..range.end as usize
        };
        let mut previous_text = 0..0;
        for (fragment, column) in &shape.members {
            out.copy(&self.layout.text, fragment.clone())?;
            let value = self.values[cursors[*column]];
            cursors[*column] += 1;
            let kind = self.layout.columns[*column].0;
            if kind == Kind::Unsigned {
                out.scalar(|window| scalars::unsigned(window, value))?;
                continue;
            }
            if kind == Kind::Literal {
                out.copy(&self.text, stored(value))?;
                continue;
            }
            out.quote()?;
            match kind {
                Kind::Ipv4 => out.scalar(|window| scalars::ipv4(window, value as u32))?,
                Kind::Time => out.scalar(|window| hours[*column].time(window, value as i64))?,
                Kind::Extension => {
                    let entry = stored(value);
                    let gap = entry.start + memchr::memrchr(PREVIOUS_TEXT, &self.text[entry.clone()])?;
                    let parts = [entry.start..gap, previous_text.clone(), gap + 1..entry.end];
                    parts.into_iter().try_for_each(|part| out.copy(&self.text, part))?;
                }
                _ => {
                    previous_text = stored(value);
                    out.copy(&self.text, previous_text.clone())?;
                }
            }
            out.quote()?;
        }
        out.copy(&self.layout.text, shape.closing.clone())
    }
}

/// Writes whole words, and then overwrites what it has written too much. Each method fails if the buffer is full.
struct Output<'b> {
    buffer: &'b mut [u8],
    end: usize,
}

impl Output<'_> {
    #[inline(always)]
    fn copy(&mut self, source: &[u8], range: Range<usize>) -> Option<()> {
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
