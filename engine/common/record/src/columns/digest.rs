//! Compares the contents of blocks without printing them, however their rows are divided among the blocks.

use std::hash::{BuildHasher, Hash};
use std::num::Wrapping;

use foldhash::HashMap;
use foldhash::fast::FixedState;

use super::ColumnReader;
use super::loaded::Loaded;
use crate::vector::vectorized;
use crate::words::mix;

/// Number of values that are summed side by side.
const LANES: usize = 16;

/// Fletcher's checksum: the sum of the values, and the sum of each value times the number of values after it. It is
/// linear, so runs and scaled numbers need not be expanded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sums {
    count: u64,
    plain: Wrapping<u64>,
    weighted: Wrapping<u64>,
}

impl Sums {
    #[inline(always)]
    fn followed_by(self, value: u64) -> Self {
        Self { count: self.count + 1, plain: self.plain + Wrapping(value), weighted: self.weighted + self.plain }
    }

    fn of<T: Copy + Into<u64>>(values: &[T]) -> Self {
        let (chunks, rest) = values.as_chunks::<LANES>();
        let [plain, weighted] = vectorized(
            #[inline(always)]
            || {
                let mut plain = [Wrapping(0_u64); LANES];
                let mut weighted = plain;
                for chunk in chunks {
                    for lane in 0..LANES {
                        weighted[lane] += plain[lane];
                        plain[lane] += chunk[lane].into();
                    }
                }
                [plain, weighted]
            },
        );
        let mut sums = plain.iter().fold(Self::default(), |sums, lane| sums.followed_by(lane.0));
        sums.weighted += Wrapping(LANES as u64) * weighted.iter().sum::<Wrapping<u64>>();
        sums.count = (chunks.len() * LANES) as u64;
        rest.iter().fold(sums, |sums, value| sums.followed_by((*value).into()))
    }

    /// Returns the sums of the `entries` that `indexes` select.
    fn of_entries(entries: &[u64], indexes: &[u16]) -> Self {
        indexes.iter().fold(Self::default(), |sums, index| sums.followed_by(entries[usize::from(*index)]))
    }

    /// Returns the sums of `base` plus each value times `unit`.
    fn scaled(self, base: u64, unit: u64) -> Self {
        let Self { count, plain, weighted } = self;
        Self {
            count,
            plain: plain * Wrapping(unit) + Wrapping(base) * Wrapping(count),
            weighted: weighted * Wrapping(unit) + Wrapping(base) * Wrapping(count * count.saturating_sub(1) / 2),
        }
    }
}

/// A checksum of each of several named sequences.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Digest(HashMap<u64, Sums>);

impl Digest {
    #[inline]
    pub fn hash(value: impl Hash) -> u64 {
        FixedState::default().hash_one(value)
    }

    /// Continues a sequence.
    #[inline]
    pub fn add(&mut self, name: impl Hash, values: impl Iterator<Item = u64>) {
        self.add_sums(name, values.fold(Sums::default(), Sums::followed_by));
    }

    /// Continues a sequence with a list of numbers.
    pub fn add_numbers(&mut self, name: impl Hash, values: &[u64]) {
        self.add_sums(name, Sums::of(values));
    }

    /// Continues a sequence with `count` equal values.
    pub fn add_run(&mut self, name: impl Hash, value: u64, count: usize) {
        self.add_sums(name, Sums { count: count as u64, ..Sums::default() }.scaled(value, 0));
    }

    fn add_sums(&mut self, name: impl Hash, next: Sums) {
        let sums = self.0.entry(Self::hash(name)).or_default();
        sums.weighted += sums.plain * Wrapping(next.count) + next.weighted;
        sums.plain += next.plain;
        sums.count += next.count;
    }

    /// Adds the `row_count` rows of a block. Returns `None` if its columns are malformed.
    pub fn add_columns(&mut self, reader: &mut ColumnReader, row_count: usize) -> Option<()> {
        self.add_shapes(reader, row_count);
        for (column, _) in reader.used_columns() {
            let (reader, values) = reader.unpack(column)?;
            self.add_column(reader, column, values);
        }
        Some(())
    }

    pub(super) fn add_shapes(&mut self, reader: &ColumnReader, row_count: usize) {
        let mut hashes = vec![0; reader.shape_count().max(1)];
        reader.used_shapes().for_each(|shape| hashes[shape] = reader.layout.shape_hash(shape));
        match reader.only_shape() {
            Some(shape) => self.add_run("shapes", hashes[shape], row_count),
            None => self.add_sums("shapes", Sums::of_entries(&hashes, &reader.shapes)),
        }
    }

    pub(super) fn add_column(&mut self, reader: &ColumnReader, column: usize, values: Loaded<'_>) {
        let name = (reader.layout.key(column), reader.layout.columns[column].0);
        let hash = |entry| hash_text(reader.escaped_entry(entry));
        let entries = reader.entries_of(column);
        match values {
            Loaded::Constant(number) => self.add_run(name, number, reader.columns[column].count),
            Loaded::Scaled { values, base, unit } => self.add_sums(name, Sums::of(values).scaled(base, unit)),
            Loaded::Wide(values) => self.add_numbers(name, values),
            Loaded::Entries(indexes) if entries.end - entries.start == 1 => {
                self.add_run(name, hash(entries.start), indexes.len());
            }
            Loaded::Entries(indexes) => {
                self.add_sums(name, Sums::of_entries(&Vec::from_iter(entries.map(hash)), indexes));
            }
        }
    }
}

/// Hashes a text. Those as long as MAC and IPv6 addresses take neither a loop nor a call.
#[inline(always)]
pub(super) fn hash_text(text: &[u8]) -> u64 {
    let length = text.len();
    if !(16..=40).contains(&length) {
        return Digest::hash(text);
    }
    let word = |at: usize| text[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    [0, 8, length / 2 - 4, length - 16, length - 8].iter().fold(mix(0, length as u64), |hash, at| mix(hash, word(*at)))
}
