//! Appends the columns of smaller blocks.

use super::ColumnWriter;
use super::column::Column;
use crate::columns::loaded::Loaded;
use crate::columns::shapes::ShapeTable;
use crate::columns::{ColumnReader, Digest};

/// The writer's numbers for the columns and shapes of a source's layout, which the next source is likely to repeat.
#[derive(Default)]
pub(super) struct Mapping {
    packed_layout: (Vec<u8>, bool),
    columns: Vec<u16>,
    /// A shape that no source has used yet has the number 0.
    shapes: Vec<u16>,
}

impl Mapping {
    /// Returns the number of the source's shapes that are mapped.
    fn known_count(&self, source: &ColumnReader) -> usize {
        let is_same = self.packed_layout == source.packed_layout;
        source.used_shapes().filter(|shape| is_same && self.shapes[*shape] != 0).count()
    }

    /// Adds what the source uses. Returns `None` if the table has reached a limit.
    fn extend(&mut self, source: &ColumnReader, table: &mut ShapeTable) -> Option<()> {
        let layout = &source.layout;
        if self.packed_layout != source.packed_layout {
            self.packed_layout.clone_from(&source.packed_layout);
            self.columns = vec![0; layout.columns.len()];
            self.shapes = vec![0; layout.shapes.len()];
        }
        if source.used_shapes().all(|shape| self.shapes[shape] != 0) {
            return Some(());
        }
        for (column, kind) in source.used_columns() {
            self.columns[column] = table.column(layout.key(column), kind)?;
        }
        for number in source.used_shapes() {
            if self.shapes[number] == 0 {
                let shape = &layout.shapes[number];
                let members = shape
                    .members
                    .iter()
                    .map(|(fragment, column)| (&layout.text[fragment.clone()], self.columns[*column]));
                self.shapes[number] = table.shape(&Vec::from_iter(members), &layout.text[shape.closing.clone()])?;
            }
        }
        Some(())
    }
}

impl ColumnWriter {
    /// Adds the `row_count` rows of a block, and continues `digest` with them while they are in the cache. Returns
    /// `false`, and adds nothing, if they do not fit.
    ///
    /// Returns `None` if the block is malformed. The writer must then not be used again.
    pub fn append(&mut self, source: &mut ColumnReader, row_count: usize, digest: &mut Digest) -> Option<bool> {
        source.load_texts()?;
        if self.make_space(source).is_none() {
            return Some(false);
        }
        for (column, _) in source.used_columns() {
            let (source, values) = source.unpack(column)?;
            digest.add_column(source, column, values);
            self.append_column(source, column, values);
        }
        digest.add_shapes(source, row_count);
        let numbers = &self.mapping.shapes[..];
        match source.only_shape() {
            Some(shape) => self.shapes.values.repeat(numbers.get(shape).map_or(0, |it| (*it).into()), row_count),
            None => {
                self.shapes.values.narrow.extend(source.shapes.iter().map(|it| u32::from(numbers[usize::from(*it)])))
            }
        }
        Some(true)
    }

    /// Accounts for the size, the columns and the shapes of a source. Returns `None` if they do not fit.
    fn make_space(&mut self, source: &ColumnReader) -> Option<()> {
        let texts = source.used_columns().into_iter().filter(|(_, kind)| !kind.is_numeric());
        let text_bytes = texts.flat_map(|(column, _)| source.stored_texts(column)).map(|text| text.len()).sum();
        let size = self.size.plus(source.printed.total_bytes, text_bytes)?;
        // A merged block is kept for long, so it inherits no shapes that it may not use.
        if self.shapes.len() == 0 && self.mapping.known_count(source) < self.splitter.table.shape_count() {
            self.forget_shapes();
        }
        self.mapping.extend(source, &mut self.splitter.table)?;
        self.columns.resize_with(self.splitter.table.kinds.len().max(self.columns.len()), Column::default);
        self.size = size;
        Some(())
    }

    fn append_column(&mut self, source: &ColumnReader, column: usize, values: Loaded<'_>) {
        let target = &mut self.columns[usize::from(self.mapping.columns[column])];
        match values {
            Loaded::Constant(number) => target.values.repeat(number, source.columns[column].count),
            Loaded::Scaled { values, base, unit } => target.values.extend_scaled(values, base, unit),
            Loaded::Wide(values) => target.values.wide().extend_from_slice(values),
            Loaded::Entries(indexes) if source.columns[column].dictionary.has_frames() => {
                target.extend_entries(source.entries_of(column).map(|entry| source.escaped_entry(entry)), indexes);
            }
            Loaded::Entries(indexes) => {
                let text = source.stored_texts(column).next().unwrap_or_default();
                let entries = source.entries_of(column);
                let ends = (entries.start as u32..entries.end as u32)
                    .map(|entry| (source.stored_entry(entry.into()).end + 1 - text.start) as u32);
                target.extend_texts(&source.text[text.clone()], ends, indexes);
            }
        }
    }
}
