//! Collects the values of objects in columns, and encodes them.

mod blocks;
mod column;
mod origins;
mod rows;
mod sets;
mod values;

use std::io;

use self::blocks::Mapping;
use self::column::{Column, Slots};
use self::origins::Origins;
use self::rows::Routes;
use self::sets::SetRoutes;
use super::encoding::put_number;
use super::packer::{Packer, Packing};
use super::splitter::Splitter;
use super::{JSON_BYTES_MAX, Kind, MARKER, PREVIOUS_TEXT, ROWS_MAX, TEXT_BYTES_MAX};

/// The size at which a block is full. Larger blocks compress little better, and need more memory in each reader. A
/// block of flows with the names of their interfaces reaches it at about the usual number of records.
const FULL: Size = Size { json_bytes: 6 << 20, text_bytes: 1 << 20 };
/// Size above which the columns' buffers are freed instead of reused.
const KEPT_BYTES_MAX: usize = 8 << 20;
/// Number of unused shapes that the layout keeps in any case, because rare shapes tend to return.
const UNUSED_SHAPES_KEPT: usize = 8;

/// Bounds on the size of a block's printed objects, and of its dictionaries.
#[derive(Clone, Copy, Default)]
struct Size {
    json_bytes: usize,
    text_bytes: usize,
}

impl Size {
    /// Returns the sum, unless it exceeds the limits of the format.
    #[inline(always)]
    fn plus(self, json_bytes: usize, text_bytes: usize) -> Option<Self> {
        let sum = Self { json_bytes: self.json_bytes + json_bytes, text_bytes: self.text_bytes + text_bytes };
        (sum.json_bytes <= JSON_BYTES_MAX && sum.text_bytes <= TEXT_BYTES_MAX).then_some(sum)
    }
}

/// Splits the payloads of one block after another into columns.
pub struct ColumnWriter {
    /// Keeps its shapes from one block to the next, so that their layout is usually compressed and parsed only once.
    splitter: Splitter,
    routes: Routes,
    set_routes: SetRoutes,
    mapping: Mapping,
    packer: Packer,
    /// The packed layout, and the number of shapes in it.
    layout: (Vec<u8>, usize),
    columns: Vec<Column>,
    slots: Box<Slots>,
    /// The shape of each row.
    shapes: Column,
    size: Size,
    extension: Vec<u8>,
    /// Set if the large dictionaries of this block get frames.
    origins: Option<Origins>,
}

impl ColumnWriter {
    /// Creates a writer without rows.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            splitter: Splitter::default(),
            routes: Routes::default(),
            set_routes: SetRoutes::default(),
            mapping: Mapping::default(),
            packer: Packer::new()?,
            layout: (Vec::new(), 0),
            columns: Vec::new(),
            slots: Box::new([0; _]),
            shapes: Column::default(),
            size: Size::default(),
            extension: Vec::new(),
            origins: None,
        })
    }

    /// Adds a row, of which there must be at most [`ROWS_MAX`]. Returns `false` if its payload was not split, and so
    /// must be stored elsewhere.
    pub fn push(&mut self, payload: &[u8]) -> bool {
        debug_assert!(self.shapes.len() < ROWS_MAX);
        let is_candidate = payload.first() == Some(&b'{') && self.size.plus(payload.len(), payload.len()).is_some();
        let shape = is_candidate.then(|| self.splitter.split(payload)).flatten();
        self.shapes.values.push(shape.unwrap_or(0).into());
        if shape.is_none() {
            return false;
        }
        self.size.json_bytes += payload.len();
        if self.columns.len() < self.splitter.table.kinds.len() {
            self.columns.resize_with(self.splitter.table.kinds.len(), Column::default);
        }
        let mut previous_bytes = 0;
        for member in &self.splitter.members {
            let column = &mut self.columns[usize::from(member.column)];
            if member.kind.is_numeric() {
                column.values.push(member.number);
                continue;
            }
            let mut text = &payload[member.text.clone()];
            if member.kind == Kind::Text {
                previous_bytes = text.len();
            } else if member.kind == Kind::Extension {
                let (head, rest) = text.split_at(member.number as usize);
                self.extension.clear();
                [head, &[PREVIOUS_TEXT], &rest[previous_bytes..]].iter().for_each(|part| self.extension.extend(*part));
                text = &self.extension;
            }
            column.push_text(text);
            self.size.text_bytes += text.len() + 1;
        }
        true
    }

    /// Returns whether any row's payload is in the columns.
    pub fn has_columns(&self) -> bool {
        self.size.json_bytes > 0
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.size.json_bytes >= FULL.json_bytes || self.size.text_bytes >= FULL.text_bytes
    }

    /// Returns the rows whose payloads were not split.
    pub fn whole_rows(&mut self) -> impl Iterator<Item = usize> {
        self.shapes.values.all_narrow().iter().enumerate().filter(|(_, shape)| **shape == 0).map(|(row, _)| row)
    }

    /// Makes the next call, which must be [`finish`](Self::finish), divide large dictionaries into frames by the
    /// origins of their rows. `topics` returns a number for each row's topic.
    pub fn use_frames(&mut self, topics: impl FnOnce() -> Vec<u64>) {
        if self.columns.iter().any(Column::is_large) {
            self.origins = Origins::find(self, &topics());
        }
    }

    /// Appends a body with `lists` and the columns to `out`, and starts the next block. After an error, `out` is empty,
    /// and the writer must not be used again.
    pub fn finish(&mut self, lists: &[&[u8]], packing: Packing, out: &mut Vec<u8>) -> io::Result<()> {
        let keeps_shapes = !self.splitter.table.is_exhausted && self.uses_enough_shapes();
        self.packer.start(packing, out);
        put_number(&mut self.packer.head, lists.len() as u64);
        lists.iter().try_for_each(|list| self.packer.put_text(list))?;
        if self.has_columns() {
            self.encode()?;
        }
        *out = self.packer.finish();
        self.shapes.values.clear();
        self.size = Size::default();
        if !keeps_shapes {
            self.forget_shapes();
        }
        if self.columns.iter().map(Column::buffer_bytes).sum::<usize>() > KEPT_BYTES_MAX {
            self.columns.clear();
        }
        Ok(())
    }

    /// Returns whether the rows have half of the shapes beyond [`UNUSED_SHAPES_KEPT`].
    fn uses_enough_shapes(&mut self) -> bool {
        let shape_count = self.splitter.table.shape_count();
        let Some(excess) = shape_count.checked_sub(UNUSED_SHAPES_KEPT + 1) else { return true };
        let mut is_unused = vec![true; shape_count + 1];
        is_unused[0] = false;
        let shapes = self.shapes.values.all_narrow().iter();
        shapes.filter(|shape| std::mem::take(&mut is_unused[**shape as usize])).nth(excess / 2).is_some()
    }

    fn forget_shapes(&mut self) {
        (self.splitter, self.routes, self.layout) = Default::default();
        self.set_routes = SetRoutes::default();
        self.mapping = Mapping::default();
    }

    fn encode(&mut self) -> io::Result<()> {
        let (table, packer) = (&self.splitter.table, &mut self.packer);
        if self.layout.1 != table.shape_count() {
            self.layout = (packer.reusable(&table.layout())?, table.shape_count());
        }
        packer.head.push(MARKER);
        packer.head.extend_from_slice(&self.layout.0);
        put_number(&mut packer.head, self.size.json_bytes as u64);
        packer.column_id = 0;
        let origins = self.origins.take();
        self.shapes.values.pack(false, packer)?;
        for (index, column) in self.columns.iter_mut().enumerate().filter(|(_, column)| column.len() > 0) {
            packer.column_id = table.ids[index];
            column.finish(
                table.kinds[index],
                origins.as_ref().map(|origins| (origins, index)),
                &mut self.slots,
                packer,
            )?;
        }
        Ok(())
    }
}
