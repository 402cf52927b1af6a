//! Unpacks all columns of a block for merging and verifying it, each in the narrowest form that holds its values.

use super::ColumnReader;

/// The values of one column.
pub(super) enum Loaded<'a> {
    Constant(u64),
    /// Each number is `base` plus a value times `unit`. Numbers of up to 32 bits have the base 0 and the unit 1.
    Scaled {
        values: &'a [u32],
        base: u64,
        unit: u64,
    },
    Wide(&'a [u64]),
    /// Indexes among the column's own entries.
    Entries(&'a [u16]),
}

impl ColumnReader {
    /// Decompresses all columns.
    pub fn load_all(&mut self) -> Option<()> {
        for index in 0..self.columns.len() {
            let column = &mut self.columns[index];
            if column.count == 0 || column.scaled.is_some() {
                continue;
            }
            let Some(numbers) = column.numbers.as_ref().filter(|_| self.layout.columns[index].0.is_numeric()) else {
                self.load_narrow(index)?;
                continue;
            };
            if numbers.range.start() == numbers.range.end() {
                continue;
            }
            let Some((numbers, base, unit)) = numbers.scaled() else {
                self.load(index)?;
                continue;
            };
            let start = self.scaled.len();
            self.unpacker.numbers(&numbers, column.count, &mut self.scaled)?;
            column.scaled = Some((start, base, unit));
        }
        Some(())
    }

    /// Returns the values of a column after [`load_all`](Self::load_all).
    #[inline(always)]
    pub(super) fn loaded(&self, index: usize) -> Loaded<'_> {
        let column = &self.columns[index];
        match (column.scaled, column.narrow_start, column.start) {
            (Some((start, base, unit)), ..) => {
                Loaded::Scaled { values: &self.scaled[start..][..column.count], base, unit }
            }
            (_, Some(start), _) if !column.entries.is_empty() => Loaded::Entries(&self.narrow[start..][..column.count]),
            (.., Some(_)) => Loaded::Wide(self.values_of(index)),
            _ => Loaded::Constant(*self.range(index).start()),
        }
    }

    /// Returns the entries of a loaded column as they are stored, each with its newline.
    pub(super) fn dictionary(&self, column: usize) -> &[u8] {
        let entries = self.entries_of(column);
        &self.text[self.stored_entry(entries.start).start..=self.stored_entry(entries.end - 1).end]
    }

    /// Returns the shape of the rows, if all have the same.
    pub(super) fn only_shape(&self) -> Option<usize> {
        Some(self.shape(0))
            .filter(|shape| self.shape_counts.get(*shape).is_none_or(|count| *count == self.shapes.len()))
    }
}
