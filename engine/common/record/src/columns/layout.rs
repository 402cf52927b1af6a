//! Parses the layout: the columns of a block, and the shapes of its rows.

use std::ops::Range;
use std::sync::OnceLock;

use super::encoding::Cursor;
use super::{COLUMNS_MAX, Digest, Kind, SHAPES_MAX};

/// Number of zeros after the text, so that a short fragment can be copied with a fixed size.
pub(super) const PADDING_BYTES: usize = 32;

/// All ranges of bytes refer to `text`.
#[derive(Default)]
pub(super) struct Layout {
    pub(super) text: Vec<u8>,
    /// The type and the key of each column.
    pub(super) columns: Vec<(Kind, Range<usize>)>,
    /// The first shape is that of the rows that were not split, and has no members.
    pub(super) shapes: Vec<Shape>,
}

#[derive(Default)]
pub(super) struct Shape {
    /// The fragment before each value, and the value's column.
    pub(super) members: Vec<(Range<usize>, usize)>,
    pub(super) closing: Range<usize>,
    hash: OnceLock<u64>,
}

impl Layout {
    pub(super) fn parse(mut text: Vec<u8>) -> Option<Self> {
        let mut cursor = Cursor::new(&text);
        let kinds = Some(&text[cursor.sized()?]).filter(|kinds| kinds.len() <= COLUMNS_MAX)?;
        let column = |kind: &u8| Some((*Kind::ALL.get(usize::from(*kind))?, 0..0));
        let mut columns: Vec<_> = kinds.iter().map(column).collect::<Option<_>>()?;
        let mut shapes = vec![Shape::default()];
        for _ in 0..cursor.count(SHAPES_MAX)? {
            let mut members = Vec::new();
            for _ in 0..cursor.number()? {
                let (fragment, column) = (cursor.sized()?, cursor.count(columns.len().checked_sub(1)?)?);
                let mut quotes = memchr::memchr_iter(b'"', &text[fragment.clone()]).map(|at| fragment.start + at);
                columns[column].1 = quotes.next()? + 1..quotes.next()?;
                members.push((fragment, column));
            }
            shapes.push(Shape { members, closing: cursor.sized()?, hash: OnceLock::new() });
        }
        text.extend([0; PADDING_BYTES]);
        Some(Self { text, columns, shapes })
    }

    /// Returns a hash of a shape's fragments and types, which is the same in every layout.
    pub(super) fn shape_hash(&self, shape: usize) -> u64 {
        let Shape { members, closing, hash } = &self.shapes[shape];
        *hash.get_or_init(|| {
            members.iter().fold(Digest::hash(&self.text[closing.clone()]), |hash, (fragment, column)| {
                Digest::hash((hash, &self.text[fragment.clone()], self.columns[*column].0))
            })
        })
    }

    pub(super) fn key(&self, column: usize) -> &[u8] {
        &self.text[self.columns[column].1.clone()]
    }
}
