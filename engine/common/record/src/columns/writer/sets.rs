//! Appends the columns of typed sets to those of the block.

use std::hint::select_unpredictable;

use foldhash::HashMap;

use super::ColumnWriter;
use super::column::Column;
use super::rows::Routes;
use crate::columns::shapes::ShapeTable;
use crate::columns::typed::{Form, SET_COLUMNS_MAX, SetColumn, count_rows};
use crate::columns::{SHAPES_MAX, TypedRow, TypedSet};
use crate::interned::{INTERNED_BYTES_MAX, Interned};
use crate::prefetch::prefetch_start;
use crate::scalars::mac_text;
use crate::set::{ROWS_MAX, RowMask, alike_rows, first_rows, rows_in};

/// Distinguishes the number of a MAC address from that of an interned text.
const IS_MAC: u64 = 1 << 48;

/// Number of remembered shapes from which all are forgotten.
const KNOWN_SHAPES_MAX: usize = 2 * SHAPES_MAX;

/// One bit for each member of a set.
type MemberMask = u128;
const _: () = assert!(SET_COLUMNS_MAX <= MemberMask::BITS as usize);

/// The destinations of the values of sets, by the codes and keys of their members.
#[derive(Default)]
pub(super) struct SetRoutes {
    known: HashMap<Vec<u8>, SetRoute>,
    shape_count: usize,
    /// The codes and keys of the current set.
    members: Vec<u8>,
    /// The members that some of its rows lack, each with the rows that have it.
    gaps: Vec<(MemberMask, RowMask)>,
}

struct SetRoute {
    /// The column of each member that any of `shapes` has.
    columns: [u16; SET_COLUMNS_MAX],
    /// By the members that a row lacks: its shape, and a bound on its printed size without its text.
    shapes: HashMap<MemberMask, (u16, usize)>,
}

impl SetRoute {
    /// Adds the shape of the rows that lack the `absent` members. Returns `None` if they must be printed instead.
    #[cold]
    fn add(
        &mut self,
        set: TypedSet<'_>,
        absent: MemberMask,
        routes: &mut Routes,
        table: &mut ShapeTable,
    ) -> Option<(u16, usize)> {
        let present = || set.columns().enumerate().filter(|(index, _)| absent >> index & 1 == 0);
        let codes = Vec::from_iter(present().flat_map(|(_, column)| column.code.to_le_bytes()));
        let names = Vec::from_iter(present().flat_map(|(_, column)| column.name).copied());
        let row = TypedRow::without_values(&codes, &names);
        let mut bytes = vec![0; row.shape_bytes()];
        row.write(&mut bytes)?;
        let route = routes.find(&row, &bytes, table)?;
        present().zip(&route.columns).for_each(|((index, _), column)| self.columns[index] = *column);
        Some(*self.shapes.entry(absent).or_insert((route.shape, route.json_bytes)))
    }
}

impl ColumnWriter {
    /// Adds the rows of a set. Returns `None`, and adds nothing, if they must be printed instead.
    pub fn push_set(&mut self, set: TypedSet<'_>) -> Option<()> {
        prefetch_start(set.bytes(), usize::MAX);
        if self.set_routes.shape_count >= KNOWN_SHAPES_MAX {
            self.set_routes = SetRoutes::default();
        }
        let SetRoutes { known, shape_count, members, gaps } = &mut self.set_routes;
        let every_row = first_rows(set.row_count());
        let mut numbered_count = 0;
        members.clear();
        gaps.clear();
        for (index, column) in set.columns().enumerate() {
            if column.rows != every_row {
                gaps.push((1 << index, column.rows));
            }
            members.extend_from_slice(&column.code.to_le_bytes());
            if !column.name.is_empty() {
                members.extend_from_slice(column.name);
            }
            numbered_count += usize::from(matches!(column.form, Form::Interned | Form::Macs));
        }
        let route = match known.get_mut(members) {
            Some(route) => route,
            None => known.entry(members.clone()).or_insert(SetRoute { columns: [0; _], shapes: HashMap::default() }),
        };
        let mut shapes = [[0; 4]; ROWS_MAX];
        let mut size = self.size;
        let mut only_shape = None;
        for (first, alike) in alike_rows(every_row, gaps.iter().map(|&(_, rows)| rows)) {
            let absent: MemberMask =
                gaps.iter().map(|&(member, rows)| select_unpredictable(rows >> first & 1 == 1, 0, member)).sum();
            let (shape, json_bytes) = route.shapes.get(&absent).copied().or_else(|| {
                *shape_count += 1;
                route.add(set, absent, &mut self.routes, &mut self.splitter.table)
            })?;
            size = size.plus(count_rows(alike) * json_bytes, 0)?;
            if alike == every_row {
                only_shape = Some(shape);
            } else {
                rows_in(alike).for_each(|row| shapes[row] = u32::from(shape).to_le_bytes());
            }
        }
        // No row has more text than the whole set.
        let text_bytes_max = set.row_count() * (set.bytes().len() + numbered_count * INTERNED_BYTES_MAX);
        size.plus(text_bytes_max, text_bytes_max)?;
        if self.columns.len() < self.splitter.table.kinds.len() {
            self.columns.resize_with(self.splitter.table.kinds.len(), Default::default);
        }
        for (source, &target) in set.columns().zip(&route.columns) {
            let text_bytes = append(source, &mut self.columns[usize::from(target)]).expect("decoders write whole sets");
            size.json_bytes += text_bytes;
            size.text_bytes += text_bytes;
        }
        self.size = size;
        match only_shape {
            Some(shape) => self.shapes.values.repeat(shape.into(), set.row_count()),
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
        (true, Form::Constant) => target.values.repeat(member.take(&mut source.values)?, count()),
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
