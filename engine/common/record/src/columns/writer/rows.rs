//! Distributes the values of typed rows among the columns.

use foldhash::{HashMap, HashSet};

use super::ColumnWriter;
use crate::columns::shapes::ShapeTable;
use crate::columns::{Kind, SHAPES_MAX, TypedRow};

/// The destination of the values of one shape.
#[derive(Default)]
pub(super) struct Route {
    row_shape: Box<[u8]>,
    pub(super) shape: u16,
    /// The column of each member.
    pub(super) columns: Vec<u16>,
    /// A bound on the printed size of a row, without its text.
    pub(super) json_bytes: usize,
    /// The number of times that a text may be printed.
    text_factor: usize,
    /// The position among the words and the column, for each number of 4 bytes, each of 8, and each text.
    narrow: Vec<(usize, usize)>,
    wide: Vec<(usize, usize)>,
    texts: Vec<(usize, usize)>,
}

#[derive(Default)]
pub(super) struct Routes {
    all: Vec<Route>,
    indexes: HashMap<Box<[u8]>, usize>,
    last: usize,
}

impl Routes {
    #[inline(always)]
    pub(super) fn find(&mut self, row: &TypedRow<'_>, row_shape: &[u8], table: &mut ShapeTable) -> Option<&Route> {
        if self.all.get(self.last).is_none_or(|last| *last.row_shape != *row_shape) {
            self.last = self.indexes.get(row_shape).copied().or_else(|| self.add(row, row_shape, table))?;
        }
        self.all.get(self.last)
    }

    #[cold]
    fn add(&mut self, row: &TypedRow<'_>, row_shape: &[u8], table: &mut ShapeTable) -> Option<usize> {
        table.admit(!table.is_exhausted && self.all.len() < 2 * SHAPES_MAX)?;
        let mut route = Route { row_shape: row_shape.into(), json_bytes: 1, text_factor: 1, ..Route::default() };
        let (mut members, mut names, mut position) = (Vec::new(), HashSet::default(), 0);
        for member in row.members() {
            // A query finds a field by the bytes of its key, so each key must have one spelling and one value.
            (names.insert(member.name) && !member.name.contains(&b'\\')).then_some(())?;
            let (column, opening) =
                (table.column(member.name, member.kind)?, if position == 0 { b"{\"" } else { b",\"" });
            members.push(([opening, member.name, b"\":"].concat(), column));
            let (list, largest, bytes) = match (member.kind.is_numeric(), member.is_wide) {
                (true, false) => (&mut route.narrow, u32::MAX.into(), 4),
                (true, true) => (&mut route.wide, u64::MAX, 8),
                (false, _) => (&mut route.texts, 0, 4),
            };
            list.push((position, column.into()));
            route.columns.push(column);
            position += bytes;
            route.json_bytes += member.json_bytes(largest);
            route.text_factor += usize::from(member.kind == Kind::Extension);
        }
        route.shape = table.shape(&members, b"}")?;
        self.indexes.insert(row_shape.into(), self.all.len());
        self.all.push(route);
        Some(self.all.len() - 1)
    }
}

impl ColumnWriter {
    /// Adds the output of [`TypedRow::write`]. Returns `None`, and adds nothing, if the row must be printed instead.
    #[inline]
    pub fn push_row(&mut self, bytes: &[u8]) -> Option<()> {
        let row = TypedRow::parse(bytes)?;
        let route = self.routes.find(&row, &bytes[..row.shape_bytes()], &mut self.splitter.table)?;
        self.size = self
            .size
            .plus(route.json_bytes + route.text_factor * row.text.len(), row.text.len() + route.texts.len())?;
        if self.columns.len() < self.splitter.table.kinds.len() {
            self.columns.resize_with(self.splitter.table.kinds.len(), Default::default);
        }
        let (columns, mut text) = (&mut self.columns[..], row.text);
        let narrow = |position: usize| row.words[position..position + 4].try_into().map_or(0, u32::from_le_bytes);
        for &(position, column) in &route.narrow {
            columns[column].values.narrow.push(narrow(position));
        }
        for &(position, column) in &route.wide {
            columns[column].values.push(row.words[position..position + 8].try_into().map_or(0, u64::from_le_bytes));
        }
        for &(position, column) in &route.texts {
            columns[column].push_text(text.split_off(..narrow(position) as usize).unwrap_or_default());
        }
        self.shapes.values.push(route.shape.into());
        Some(())
    }
}
