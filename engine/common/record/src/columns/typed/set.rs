//! Several [typed rows](super::TypedRow) in one payload, as columns.
//!
//! ```text
//!   u8      255, which cannot start a row
//!   u8      number of rows
//!   for each key and type, in the order of the members:
//!     u16   code, as in a row
//!     u16   size of the values in 14 bits, and their form in the highest two
//!     u32   one bit for each row that has this member
//!           the key, if it is not known
//!           numbers of 4 or 8 bytes; or the end of each text as a u16, and then the texts
//! ```

use std::ops::Range;

use super::Member;
use crate::columns::print::Output;
use crate::interned::Interned;
use crate::scalars::{HourCache, mac_text};
use crate::set::{RowMask, first_rows};

pub(super) const MARKER: u8 = u8::MAX;
pub(super) const COLUMN_HEADER_BYTES: usize = 8;
pub(super) const SIZE_BITS: u32 = 14;
pub(in crate::columns) const SET_COLUMNS_MAX: usize = 128;

#[derive(Clone, Copy)]
pub struct TypedSet<'a> {
    row_count: usize,
    columns: &'a [u8],
}

/// The way in which a column has its values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::columns) enum Form {
    Each,
    /// One value stands for all.
    Constant,
    /// Each text is the number of an [`Interned`] one, in 4 bytes.
    Interned,
    /// Each text is a MAC address, as a number of 8 bytes.
    Macs,
}

/// The values of one member.
#[derive(Clone, Copy)]
pub(in crate::columns) struct SetColumn<'a> {
    pub(in crate::columns) code: u16,
    /// The key, unless it is a known one.
    pub(in crate::columns) name: &'a [u8],
    pub(in crate::columns) rows: RowMask,
    pub(in crate::columns) form: Form,
    pub(in crate::columns) values: &'a [u8],
    /// The values, followed by the rest of the set.
    pub(in crate::columns) padded: &'a [u8],
}

/// Counts rows. Most selections have no gap, and not every x86-64 CPU has an instruction for the others.
#[inline(always)]
pub(in crate::columns) fn count_rows(rows: RowMask) -> usize {
    (if rows & rows.wrapping_add(1) == 0 { rows.trailing_ones() } else { rows.count_ones() }) as usize
}

impl<'a> SetColumn<'a> {
    #[inline(always)]
    pub(in crate::columns) fn member(mut self) -> Option<Member<'a>> {
        Member::new(self.code, &mut self.name)
    }

    #[inline(always)]
    pub(in crate::columns) fn macs(&self) -> impl Iterator<Item = u64> + use<'a> {
        self.values.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes))
    }

    #[inline(always)]
    pub(in crate::columns) fn interned(&self) -> impl Iterator<Item = Interned> + use<'a> {
        self.values.as_chunks().0.iter().map(|bytes| Interned(u32::from_le_bytes(*bytes)))
    }

    /// Returns the position of a text among the `values`.
    #[inline(always)]
    pub(in crate::columns) fn text(&self, index: usize) -> Option<Range<usize>> {
        let end = |index: usize| Some(usize::from(u16::from_le_bytes(*self.values.as_chunks().0.get(index)?)));
        let start = match index {
            0 if self.form == Form::Constant => 2,
            0 => 2 * count_rows(self.rows),
            _ => end(index - 1)?,
        };
        Some(start..end(index)?).filter(|text| text.start <= text.end && text.end <= self.values.len())
    }
}

impl<'a> TypedSet<'a> {
    /// Reads the output of a [`SetBuilder`](super::SetBuilder). Returns `None` for a single row.
    #[inline(always)]
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let [MARKER, row_count, columns @ ..] = bytes else { return None };
        Some(Self { row_count: usize::from(*row_count), columns })
    }

    #[inline(always)]
    pub fn row_count(&self) -> usize {
        self.row_count
    }

    pub(in crate::columns) fn bytes(&self) -> &'a [u8] {
        self.columns
    }

    #[inline(always)]
    pub(in crate::columns) fn columns(&self) -> impl Iterator<Item = SetColumn<'a>> + use<'a> {
        let mut rest = self.columns;
        std::iter::from_fn(
            #[inline(always)]
            move || {
                let header = u64::from_le_bytes(*rest.split_off(..COLUMN_HEADER_BYTES)?.first_chunk()?);
                let code = header as u16;
                let size = (header >> 16) as u16;
                let name = rest.split_off(..Member::name_bytes(code))?;
                let padded = rest;
                let values = rest.split_off(..usize::from(size % (1 << SIZE_BITS)))?;
                Some(SetColumn {
                    code,
                    name,
                    rows: (header >> 32) as RowMask,
                    form: [Form::Each, Form::Constant, Form::Interned, Form::Macs][usize::from(size >> SIZE_BITS)],
                    values,
                    padded,
                })
            },
        )
    }

    /// Prints one row, exactly as [`TypedRow::print`](super::TypedRow::print) would. Everything that needs single events
    /// gets them here.
    pub fn print(&self, row: usize, buffer: &mut [u8], hours: &mut HourCache) -> Option<usize> {
        let mut out = Output { buffer, end: 0 };
        let earlier = first_rows(row);
        for column in self.columns() {
            let index = match column.rows & earlier {
                _ if column.rows >> row & 1 == 0 => continue,
                _ if column.form == Form::Constant => 0,
                rows if rows == earlier => row,
                rows => rows.count_ones() as usize,
            };
            let member = column.member()?;
            member.print_key(&mut out)?;
            if member.kind.is_numeric() {
                let mut words = column.values.get(index * if member.is_wide { 8 } else { 4 }..)?;
                out.number(member.kind, member.take(&mut words)?, hours)?;
            } else if column.form == Form::Interned {
                out.quoted(column.interned().nth(index)?.text())?;
            } else if column.form == Form::Macs {
                out.quoted(&mac_text(column.macs().nth(index)?))?;
            } else {
                out.entry(member.kind, column.values, column.text(index)?, &mut (0..0))?;
            }
        }
        out.raw(b"}")?;
        out.buffer[0] = b'{';
        Some(out.end)
    }
}
