//! Appends the columns of typed sets to those of the block.

use std::ops::Range;

use super::ColumnWriter;
use super::column::Column;
use crate::columns::typed::{Form, SET_COLUMNS_MAX, SetColumn, count_rows};
use crate::columns::{TypedRow, TypedSet};
use crate::interned::{INTERNED_BYTES_MAX, Interned};
use crate::prefetch::prefetch_start;
use crate::scalars::mac_text;
use crate::set::{ROWS_MAX, RowMask, first_rows, rows_in};

/// Distinguishes the number of a MAC address from that of an interned text.
const IS_MAC: u64 = 1 << 48;

/// The members of a set, and scratch space for the shapes of its rows.
#[derive(Default)]
pub(super) struct RowShape {
    all: Members,
    /// The members that some rows lack, and a last one that all lack.
    gaps: Vec<Gap>,
    own: Members,
    bytes: Vec<u8>,
}

/// The codes of some members, and the keys of those that are not known.
#[derive(Default)]
struct Members {
    codes: Vec<[u8; 2]>,
    names: Vec<u8>,
}

struct Gap {
    /// The rows that have the member.
    rows: RowMask,
    /// Its positions among the codes and the names.
    index: usize,
    name: Range<usize>,
}

impl Members {
    fn clear(&mut self) {
        self.codes.clear();
        self.names.clear();
    }

    /// Describes the member that would be added next.
    fn next_gap(&self, rows: RowMask, name: &[u8]) -> Gap {
        Gap { rows, index: self.codes.len(), name: self.names.len()..self.names.len() + name.len() }
    }
}

/// Returns the positions among the codes and the names of each run of members that a row has.
#[inline(always)]
fn runs_of(row: usize, gaps: &[Gap]) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
    let absent = gaps.iter().filter(move |gap| gap.rows >> row & 1 == 0);
    let runs = absent.scan((0, 0), |next, gap| {
        let (index, name_start) = std::mem::replace(next, (gap.index + 1, gap.name.end));
        Some((index..gap.index, name_start..gap.name.start))
    });
    runs.filter(|(indexes, _)| !indexes.is_empty())
}

impl ColumnWriter {
    /// Adds the rows of a set. Returns `None`, and adds nothing, if they must be printed instead.
    pub fn push_set(&mut self, set: TypedSet<'_>) -> Option<()> {
        prefetch_start(set.bytes(), usize::MAX);
        let mut targets = [0; SET_COLUMNS_MAX];
        let mut shapes = [[0; 4]; ROWS_MAX];
        let mut size = self.size;
        let every_row = first_rows(set.row_count());
        let mut rest = every_row;
        let mut only_shape = None;
        let RowShape { all, gaps, own, bytes } = &mut self.row_shape;
        let mut numbered_count = 0;
        all.clear();
        gaps.clear();
        for column in set.columns() {
            if column.rows != every_row {
                gaps.push(all.next_gap(column.rows, column.name));
            }
            all.codes.push(column.code.to_le_bytes());
            if !column.name.is_empty() {
                all.names.extend_from_slice(column.name);
            }
            numbered_count += usize::from(matches!(column.form, Form::Interned | Form::Macs));
        }
        gaps.push(all.next_gap(0, &[]));
        // Each round takes the rows that have the same members as the first remaining one.
        while let Some(first) = rows_in(rest).next() {
            let agreeing = |gap: &Gap| if gap.rows >> first & 1 == 1 { gap.rows } else { !gap.rows };
            let alike = gaps.iter().fold(rest, |alike, gap| alike & agreeing(gap));
            own.clear();
            for (indexes, names) in runs_of(first, gaps) {
                own.codes.extend_from_slice(&all.codes[indexes]);
                own.names.extend_from_slice(&all.names[names]);
            }
            let row = TypedRow::without_values(own.codes.as_flattened(), &own.names);
            bytes.resize(row.shape_bytes(), 0);
            row.write(bytes)?;
            let route = self.routes.find(&row, bytes, &mut self.splitter.table)?;
            size = size.plus(count_rows(alike) * route.json_bytes, 0)?;
            let mut columns = &route.columns[..];
            for (indexes, _) in runs_of(first, gaps) {
                let count = indexes.len();
                targets[indexes].copy_from_slice(columns.split_off(..count)?);
            }
            if alike == every_row {
                only_shape = Some(route.shape);
            } else {
                rows_in(alike).for_each(|row| shapes[row] = u32::from(route.shape).to_le_bytes());
            }
            rest &= !alike;
        }
        // No row has more text than the whole set.
        let text_bytes_max = set.row_count() * (set.bytes().len() + numbered_count * INTERNED_BYTES_MAX);
        size.plus(text_bytes_max, text_bytes_max)?;
        if self.columns.len() < self.splitter.table.kinds.len() {
            self.columns.resize_with(self.splitter.table.kinds.len(), Default::default);
        }
        for (source, &target) in set.columns().zip(&targets) {
            let text_bytes = append(source, &mut self.columns[usize::from(target)]).expect("decoders write whole sets");
            size.json_bytes += text_bytes;
            size.text_bytes += text_bytes;
        }
        self.size = size;
        match only_shape {
            Some(shape) => self.shapes.repeat_number(shape.into(), set.row_count()),
            None => self.shapes.extend_narrow(&shapes, set.row_count()),
        }
        Some(())
    }
}

/// Appends the values of one member. Returns the size of its text in all rows, with a separator for each.
#[inline(always)]
fn append(mut source: SetColumn<'_>, target: &mut Column) -> Option<usize> {
    let member = source.member()?;
    let count = || count_rows(source.rows);
    match (member.kind.is_numeric(), source.form) {
        (true, Form::Constant) => target.repeat_number(member.take(&mut source.values)?, count()),
        (true, _) if member.is_wide => target.extend_wide(source.values.as_chunks().0),
        (true, _) => target.extend_narrow(source.padded.as_chunks().0, source.values.len() / 4),
        (false, Form::Interned) => {
            let numbers = source.interned().map(|text| text.0.into());
            return Some(target.extend_numbered(numbers, |number| Interned(number as u32).text()));
        }
        (false, Form::Macs) => {
            return Some(target.extend_numbered(source.macs().map(|mac| IS_MAC + mac % IS_MAC), mac_text));
        }
        (false, Form::Constant) => {
            let text = &source.values[source.text(0)?];
            target.push_text(text);
            target.repeat_text(count() - 1);
            return Some(count() * (text.len() + 1));
        }
        (false, Form::Each) => {
            for index in 0..count() {
                target.push_text(&source.values[source.text(index)?]);
            }
            return Some(source.values.len() - count());
        }
    }
    Some(0)
}
