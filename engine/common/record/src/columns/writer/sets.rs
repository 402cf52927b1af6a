//! Appends the columns of typed sets to those of the block.

use super::ColumnWriter;
use super::column::Column;
use crate::columns::typed::{Form, Member, SET_COLUMNS_MAX, SetColumn, count_rows};
use crate::columns::{TypedRow, TypedSet};
use crate::interned::{INTERNED_BYTES_MAX, Interned};
use crate::prefetch::prefetch_start;
use crate::scalars::mac_text;
use crate::set::{ROWS_MAX, RowMask, first_rows, rows_in};

/// Distinguishes the number of a MAC address from that of an interned text.
const IS_MAC: u64 = 1 << 48;

/// Scratch space for the shapes of a set's rows.
#[derive(Default)]
pub(super) struct RowShape {
    bytes: Vec<u8>,
    names: Vec<u8>,
    /// The code and the rows of each of the set's columns.
    members: Vec<(u16, RowMask)>,
    /// The keys of those that are not known.
    all_names: Vec<u8>,
}

impl ColumnWriter {
    /// Adds the rows of a set. Returns `None`, and adds nothing, if they must be printed instead.
    pub fn push_set(&mut self, set: TypedSet<'_>) -> Option<()> {
        prefetch_start(set.bytes(), usize::MAX);
        let mut targets = [0; SET_COLUMNS_MAX];
        let mut shapes = [[0; 4]; ROWS_MAX];
        let mut size = self.size;
        let all = first_rows(set.row_count());
        let mut rest = all;
        let mut only_shape = None;
        let RowShape { bytes, names, members, all_names } = &mut self.row_shape;
        let mut numbered_count = 0;
        members.clear();
        all_names.clear();
        for column in set.columns() {
            members.push((column.code, column.rows));
            numbered_count += usize::from(matches!(column.form, Form::Interned | Form::Macs));
            if !column.name.is_empty() {
                all_names.extend_from_slice(column.name);
            }
        }
        // Each round takes the rows that have the same members as the first remaining one.
        while let Some(first) = rows_in(rest).next() {
            let mut alike = rest;
            let mut codes = [[0; 2]; SET_COLUMNS_MAX];
            let mut count = 0;
            let mut later_names = &all_names[..];
            names.clear();
            for &(code, rows) in &*members {
                let name = later_names.split_off(..Member::name_bytes(code))?;
                if rows >> first & 1 == 0 {
                    alike &= !rows;
                    continue;
                }
                alike &= rows;
                codes[count] = code.to_le_bytes();
                count += 1;
                if !name.is_empty() {
                    names.extend_from_slice(name);
                }
            }
            let row = TypedRow::without_values(codes[..count].as_flattened(), names);
            bytes.resize(row.shape_bytes(), 0);
            row.write(bytes)?;
            let route = self.routes.find(&row, bytes, &mut self.splitter.table)?;
            size = size.plus(count_rows(alike) * route.json_bytes, 0)?;
            if alike == all {
                only_shape = Some(route.shape);
                targets[..count].copy_from_slice(&route.columns);
            } else {
                let own = members.iter().zip(&mut targets).filter(|((_, rows), _)| rows >> first & 1 == 1);
                own.zip(&route.columns).for_each(|((_, target), column)| *target = *column);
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
