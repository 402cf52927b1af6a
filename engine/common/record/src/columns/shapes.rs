//! Numbers the columns and the shapes of a block that is being written.

use foldhash::HashMap;

use super::encoding::{put_number, put_sized};
use super::{COLUMNS_MAX, Digest, Kind, LAYOUT_BYTES_MAX, SHAPES_MAX};

/// Each method that returns `None` has reached a limit.
#[derive(Default)]
pub(super) struct ShapeTable {
    columns: HashMap<(Box<[u8]>, Kind), u16>,
    /// The type of each column.
    pub(super) kinds: Vec<Kind>,
    /// A hash of the key and the type of each column.
    pub(super) ids: Vec<u64>,
    /// The number of each shape, by its stored form.
    numbers: HashMap<Vec<u8>, u16>,
    /// The shapes, as the layout stores them.
    stored: Vec<u8>,
    /// Whether an object had a new fragment, column or shape that exceeded a limit.
    pub(super) is_exhausted: bool,
}

impl ShapeTable {
    pub(super) fn shape_count(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn column(&mut self, key: &[u8], kind: Kind) -> Option<u16> {
        let name = (Box::from(key), kind);
        if let Some(column) = self.columns.get(&name) {
            return Some(*column);
        }
        self.admit(self.kinds.len() < COLUMNS_MAX)?;
        self.kinds.push(kind);
        self.ids.push(Digest::hash(&name));
        Some(*self.columns.entry(name).or_insert(self.kinds.len() as u16 - 1))
    }

    /// Returns the number of the shape whose members have these fragments and columns.
    pub(super) fn shape(&mut self, members: &[(impl AsRef<[u8]>, u16)], closing: &[u8]) -> Option<u16> {
        let mut shape = Vec::new();
        put_number(&mut shape, members.len() as u64);
        for (fragment, column) in members {
            put_sized(&mut shape, fragment.as_ref());
            put_number(&mut shape, (*column).into());
        }
        put_sized(&mut shape, closing);
        if let Some(number) = self.numbers.get(&shape) {
            return Some(*number);
        }
        // The rest of the layout takes a byte for each column, and two numbers.
        let (number, layout_bytes) = (self.shape_count() + 1, self.stored.len() + shape.len() + COLUMNS_MAX + 4);
        self.admit(number <= SHAPES_MAX && layout_bytes <= LAYOUT_BYTES_MAX)?;
        self.stored.extend_from_slice(&shape);
        Some(*self.numbers.entry(shape).or_insert(number as u16))
    }

    pub(super) fn admit(&mut self, is_within_limit: bool) -> Option<()> {
        self.is_exhausted |= !is_within_limit;
        is_within_limit.then_some(())
    }

    pub(super) fn layout(&self) -> Vec<u8> {
        let mut layout = Vec::new();
        put_sized(&mut layout, &Vec::from_iter(self.kinds.iter().map(|kind| *kind as u8)));
        put_number(&mut layout, self.shape_count() as u64);
        layout.extend_from_slice(&self.stored);
        layout
    }
}
