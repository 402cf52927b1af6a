//! Compares the contents of blocks without printing them, however their rows are divided among the blocks.

use std::hash::{BuildHasher, Hash};

use foldhash::HashMap;
use foldhash::fast::FixedState;

use super::ColumnReader;

/// Fletcher's checksum of each of several named sequences.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Digest(HashMap<u64, (u64, u64)>);

impl Digest {
    #[inline]
    pub fn hash(value: impl Hash) -> u64 {
        FixedState::default().hash_one(value)
    }

    /// Continues a sequence.
    #[inline]
    pub fn add(&mut self, name: impl Hash, values: impl Iterator<Item = u64>) {
        let sums = self.0.entry(Self::hash(name)).or_insert((1, 0));
        *sums =
            values.fold(*sums, |(plain, weighted), value| (plain.wrapping_add(value), weighted.wrapping_add(plain)));
    }

    /// Adds the `row_count` rows of a block whose columns are [loaded](ColumnReader::load_all).
    pub fn add_columns(&mut self, reader: &ColumnReader, row_count: usize) {
        let (layout, mut shapes) = (&reader.layout, vec![0; reader.shape_count().max(1)]);
        for shape in reader.used_shapes() {
            let kinds = layout.shapes[shape].members.iter().map(|(_, column)| Some(layout.columns[*column].0));
            shapes[shape] = reader.fragments(shape).zip(kinds.chain([None])).fold(0, |hash, it| Self::hash((hash, it)));
        }
        self.add("shapes", (0..row_count as u32).map(|row| shapes[reader.shape(row)]));
        let entries =
            Vec::from_iter((0..reader.entry_count() as u64).map(|entry| Self::hash(reader.escaped_entry(entry))));
        for (column, kind) in reader.used_columns() {
            let (name, values) = ((layout.key(column), kind), reader.values_of(column).iter());
            match kind.is_numeric() {
                true => self.add(name, values.copied()),
                false => self.add(name, values.map(|entry| entries[*entry as usize])),
            }
        }
    }
}
