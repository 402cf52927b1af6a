//! Unpacks the columns of a block for merging and verifying it, each in the narrowest form that holds its values.
//!
//! A whole block would not fit into the second-level cache, so numeric columns take turns in one buffer.

use super::{ColumnReader, Kind};

/// The values of one column.
#[derive(Clone, Copy)]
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
    /// Decompresses all columns that are not numeric.
    pub(super) fn load_texts(&mut self) -> Option<()> {
        let mut texts = self.used_columns().into_iter().filter(|(_, kind)| !kind.is_numeric());
        texts.try_for_each(|(column, _)| self.unpack(column).map(drop))
    }

    /// Decompresses a column that has values. Returns them together with the reader, from which they are borrowed.
    pub(super) fn unpack(&mut self, index: usize) -> Option<(&Self, Loaded<'_>)> {
        let kind = self.layout.columns[index].0;
        if !kind.is_numeric() {
            self.load_narrow(index)?;
            self.load_all_frames(index)?;
            return Some((self, Loaded::Entries(self.narrow_values_of(index))));
        }
        let column = &mut self.columns[index];
        let count = column.count;
        let stored = column.numbers.as_ref()?;
        if stored.range.start() == stored.range.end() {
            let number = *stored.range.start();
            return Some((self, Loaded::Constant(number)));
        }
        let Some((numbers, base, unit)) = stored.scaled() else {
            self.load(index)?;
            return Some((self, Loaded::Wide(self.values_of(index))));
        };
        let start = column.kept_start.unwrap_or(self.kept_count);
        if column.kept_start.is_none() {
            self.scaled.truncate(start);
            self.unpacker.numbers(&numbers, count, &mut self.scaled)?;
            // The block's filter needs the addresses again.
            if kind == Kind::Ipv4 {
                column.kept_start = Some(start);
                self.kept_count += count;
            }
        }
        Some((self, Loaded::Scaled { values: &self.scaled[start..][..count], base, unit }))
    }

    /// Returns the shape of the rows, if all have the same.
    pub(super) fn only_shape(&self) -> Option<usize> {
        Some(self.shape(0))
            .filter(|shape| self.shape_counts.get(*shape).is_none_or(|count| *count == self.shapes.len()))
    }
}
