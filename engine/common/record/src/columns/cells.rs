//! Gives a query access to one field of each row, whichever of the field's columns has the value.

use std::ops::{Range, RangeInclusive};

use super::parse::{TimeParser, typed_text};
use super::{ColumnReader, Kind};
use crate::scalars::{self, HourCache, Window};
use crate::value::{Address, FieldId, Fields, Value};

/// The values of one key in a block. A row whose value is an [`Kind::Extension`] must be printed instead.
#[derive(Clone, Default)]
pub(crate) struct Cells {
    columns: Vec<(usize, Kind)>,
    /// The type of the value in each shape, or `None` if the shape lacks the key.
    kinds: Vec<Option<Kind>>,
    /// For each row, the number or the index of the entry. It is empty until it is loaded.
    values: Vec<u64>,
    /// The same minus `first_entry`, if all rows are in one narrow column. Text then needs no `values`.
    narrow: Vec<u16>,
    first_entry: u64,
    times: TimeParser,
}

impl Cells {
    /// Finds the columns of `key` in the reader's block, without decompressing them.
    pub(crate) fn open(&mut self, reader: &ColumnReader, key: &[u8]) {
        self.columns.clear();
        self.columns.extend(reader.columns_of(key));
        self.kinds.clear();
        self.kinds.resize(reader.shape_count(), None);
        for (column, kind) in &self.columns {
            reader.shapes_with(*column).for_each(|shape| self.kinds[shape] = Some(*kind));
        }
        self.values.clear();
        self.narrow.clear();
    }

    /// Returns the type of each column, and for a numeric one its minimum and maximum.
    pub(crate) fn statistics(&self, reader: &ColumnReader) -> impl Iterator<Item = (Kind, RangeInclusive<u64>)> {
        self.columns.iter().map(|(column, kind)| (*kind, reader.range(*column)))
    }

    #[inline(always)]
    pub(crate) fn kind_in(&self, shape: usize) -> Option<Kind> {
        self.kinds[shape]
    }

    /// Returns the stored size of the dictionaries.
    pub(crate) fn dictionary_bytes(&self, reader: &ColumnReader) -> usize {
        self.columns.iter().map(|(column, _)| reader.dictionary_bytes(*column)).sum()
    }

    /// Decompresses the values. Texts are then available only in `rows`, which must be in ascending order.
    pub(crate) fn load(&mut self, reader: &mut ColumnReader, rows: &[u32]) -> Option<()> {
        self.load_narrow(reader, rows)?;
        if self.columns.iter().any(|(_, kind)| kind.is_numeric()) { self.load_wide(reader) } else { Some(()) }
    }

    /// Like [`load`](Self::load), but does not prepare [`all`](Self::all) if there are [`narrow`](Self::narrow) values.
    pub(crate) fn load_narrow(&mut self, reader: &mut ColumnReader, rows: &[u32]) -> Option<()> {
        match self.columns[..] {
            _ if !self.narrow.is_empty() => {}
            [(column, _)] if reader.is_narrow(column) && reader.columns[column].count == reader.shapes.len() => {
                self.narrow.extend_from_slice(reader.load_narrow(column)?);
                self.first_entry = reader.entries_of(column).start;
            }
            _ => self.load_wide(reader)?,
        }
        self.columns.iter().try_for_each(|(column, _)| reader.unescape_rows(*column, rows))
    }

    /// Returns the code of each row and the indexes of all entries, if the values are in one dictionary, and loading
    /// `row_count` rows has made all of its entries available.
    pub(crate) fn small_dictionary(&self, reader: &ColumnReader, row_count: usize) -> Option<(&[u16], Range<u64>)> {
        let &(column, kind) = self.columns.first()?;
        let (codes, _) = self.narrow().filter(|_| !kind.is_numeric() && reader.is_small(column, row_count))?;
        Some((codes, reader.entries_of(column)))
    }

    fn load_wide(&mut self, reader: &mut ColumnReader) -> Option<()> {
        if !self.values.is_empty() {
            return Some(());
        }
        for (column, kind) in &self.columns {
            reader.load(*column)?;
            let stored = reader.values_of(*column);
            if stored.len() == reader.shapes.len() && self.columns.len() == 1 {
                self.values.extend_from_slice(stored);
                continue;
            }
            self.values.resize(reader.shapes.len(), 0);
            let rows = self.values.iter_mut().zip(&reader.shapes);
            let mut stored = stored.iter();
            for (value, _) in rows.filter(|(_, shape)| self.kinds[**shape as usize] == Some(*kind)) {
                *value = *stored.next()?;
            }
        }
        Some(())
    }

    /// Returns the number in a row, or the index of its entry.
    #[inline(always)]
    pub(crate) fn stored(&self, row: u32) -> u64 {
        match self.values.get(row as usize) {
            Some(value) => *value,
            None => self.first_entry + u64::from(self.narrow[row as usize]),
        }
    }

    /// Returns the [`stored`](Self::stored) value of each row, if a column is numeric or none is narrow.
    pub(crate) fn all(&self) -> &[u64] {
        &self.values
    }

    /// Returns a number for each row, and what must be added to it for the [`stored`](Self::stored) value.
    pub(crate) fn narrow(&self) -> Option<(&[u16], u64)> {
        (!self.narrow.is_empty()).then_some((&self.narrow, self.first_entry))
    }

    /// Returns the type of the value, if it is the same in all rows that were split.
    pub(crate) fn uniform_kind(&self, reader: &ColumnReader) -> Option<Kind> {
        let [(_, kind)] = self.columns[..] else { return None };
        reader.used_shapes().all(|shape| self.kinds[shape].is_some()).then_some(kind)
    }

    /// Returns bounds on the loaded values in the rows of a shape, if it has the key.
    pub(crate) fn bounds(&self, reader: &ColumnReader, shape: usize) -> Option<RangeInclusive<u64>> {
        let &(column, kind) = self.columns.iter().find(|(_, kind)| Some(*kind) == self.kinds[shape])?;
        let entries = reader.entries_of(column);
        Some(if kind.is_numeric() { reader.range(column) } else { entries.start..=entries.end.checked_sub(1)? })
    }

    /// Returns the value in a row of the given shape. Addresses and times have their own types.
    #[inline(always)]
    pub(crate) fn typed<'r>(&self, reader: &'r ColumnReader, shape: usize, row: u32) -> Value<'r> {
        match self.kinds[shape] {
            None | Some(Kind::Extension) => Value::Absent,
            Some(Kind::Unsigned) => Value::Unsigned(self.stored(row)),
            Some(Kind::Ipv4) => Value::Address(Address::of_v4(self.stored(row) as u32)),
            Some(Kind::Time) => Value::Time(self.stored(row) as i64),
            Some(Kind::Text) => typed_text(reader.entry(self.stored(row)), &self.times),
            Some(Kind::Literal) => literal(reader.entry(self.stored(row))),
        }
    }
}

/// Returns the values of `rows`, if these have no gaps. They must be in ascending order.
#[inline(always)]
pub(crate) fn consecutive<'v, T>(values: &'v [T], rows: &[u32]) -> Option<&'v [T]> {
    values.get(*rows.first()? as usize..=*rows.last()? as usize).filter(|values| values.len() == rows.len())
}

fn literal(text: &[u8]) -> Value<'static> {
    match text {
        b"true" | b"false" => Value::Bool(text == b"true"),
        _ => Value::parse_number(text),
    }
}

/// Returns a [stored](Cells::stored) value as a scan of its JSON would: addresses and times are text.
pub(crate) fn as_in_json<'a>(reader: &'a ColumnReader, kind: Kind, stored: u64, buffer: &'a mut Window) -> Value<'a> {
    let length = match kind {
        Kind::Unsigned => return Value::Unsigned(stored),
        Kind::Text | Kind::Extension => return Value::Text(reader.entry(stored)),
        Kind::Literal => return literal(reader.entry(stored)),
        Kind::Ipv4 => scalars::ipv4(buffer, stored as u32),
        Kind::Time => HourCache::default().time(buffer, stored as i64),
    };
    Value::Text(&buffer[..length])
}

/// The fields of one row.
pub(crate) struct ColumnFields<'a> {
    pub(crate) reader: &'a ColumnReader,
    pub(crate) cells: &'a [Cells],
    pub(crate) shape: usize,
    pub(crate) row: u32,
}

impl Fields for ColumnFields<'_> {
    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        self.cells[field].typed(self.reader, self.shape, self.row)
    }
}
