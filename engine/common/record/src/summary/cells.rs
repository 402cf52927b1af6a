//! The fields of a batch of flows, each read and encoded once for all summaries that use it.

use std::cmp::Ordering;

use super::table::{extreme_of, summand_of, weight};
use super::{Prefix, Summary, add_sum, distinct, extreme_value, improve, key};
use crate::schema::Kind;
use crate::value::{FieldId, Record};

/// More than the flows in a datagram of 1,500 bytes, and few enough for the first-level cache.
pub(super) const FLOWS_MAX: usize = 32;

/// One use of a field, with a cell for each flow. Zeros are an absent value.
struct Column<T> {
    source: T,
    cells: [[u64; 2]; FLOWS_MAX],
}

#[derive(Default)]
pub(super) struct Cells {
    /// A cell has the type below the number of words, and then the only word or the position in `long_values`.
    keys: Vec<Column<(FieldId, Option<Prefix>)>>,
    sums: Vec<Column<FieldId>>,
    extremes: Vec<Column<FieldId>>,
    /// A cell starts with the hash for a summary's seed.
    distinct: Vec<Column<(FieldId, [u64; 2])>>,
    long_values: Vec<u64>,
    long_word_count: usize,
}

/// The columns of one summary.
pub(super) struct Projection {
    keys: Vec<usize>,
    sums: Vec<usize>,
    extremes: Vec<(usize, Ordering)>,
    distinct: Vec<usize>,
}

/// Finds or adds a column.
fn column<T: PartialEq>(columns: &mut Vec<Column<T>>, source: T) -> usize {
    columns.iter().position(|known| known.source == source).unwrap_or_else(|| {
        columns.push(Column { source, cells: [[0; 2]; FLOWS_MAX] });
        columns.len() - 1
    })
}

impl Cells {
    /// Adds the columns that a summary needs.
    pub(super) fn project(&mut self, summary: &Summary) -> Projection {
        let keys = summary.by.iter().zip(&summary.networks).map(|(&field, network)| (field, network.map(|it| it.1)));
        let distinct = summary.distinct.iter().map(|&field| (field, summary.distinct_seed));
        let projection = Projection {
            keys: keys.map(|key| column(&mut self.keys, key)).collect(),
            sums: summary.sums.iter().map(|&field| column(&mut self.sums, field)).collect(),
            extremes: summary.extremes.iter().map(|it| (column(&mut self.extremes, it.0), it.1)).collect(),
            distinct: distinct.map(|source| column(&mut self.distinct, source)).collect(),
        };
        self.long_values = vec![0; FLOWS_MAX * self.keys.len() * key::words_max(Kind::Any)];
        projection
    }

    /// Reads the flow with this `index`. 0 starts a new batch.
    #[inline(always)]
    pub(super) fn read(&mut self, index: usize, flow: &impl Record) {
        let (index, mut used) = (index % FLOWS_MAX, if index == 0 { 0 } else { self.long_word_count });
        for Column { source: (field, prefix), cells } in &mut self.keys {
            let (value, words) = (flow.get(*field), &mut self.long_values[used..]);
            if value.is_absent() {
                cells[index] = [0; 2];
                continue;
            }
            let (tag, length) = match prefix {
                None => key::encode(value, words),
                Some(prefix) => key::encode(prefix.network(value), words),
            };
            cells[index] = [(length as u64) << 4 | tag, if length == 1 { words[0] } else { used as u64 }];
            used += if length == 1 { 0 } else { length };
        }
        self.long_word_count = used;
        for Column { source, cells } in &mut self.sums {
            cells[index] = summand_of(flow, *source);
        }
        for Column { source, cells } in &mut self.extremes {
            cells[index] = extreme_of(flow, *source);
        }
        for Column { source: (field, seed), cells } in &mut self.distinct {
            cells[index][0] = distinct::hash(flow.get(*field), *seed);
        }
    }

    #[inline(always)]
    pub(super) fn flow<'a>(&'a self, projection: &'a Projection, index: usize) -> ProjectedFlow<'a> {
        ProjectedFlow { cells: self, projection, index: index % FLOWS_MAX }
    }
}

/// One flow as one summary sees it.
#[derive(Clone, Copy)]
pub(super) struct ProjectedFlow<'a> {
    cells: &'a Cells,
    projection: &'a Projection,
    index: usize,
}

impl ProjectedFlow<'_> {
    /// Writes the key, and returns its length.
    #[inline(always)]
    pub(super) fn write_key(self, key: &mut [u64]) -> usize {
        let mut length = key::type_words(self.projection.keys.len());
        (key[0], key[length - 1]) = (0, 0);
        for (position, &column) in self.projection.keys.iter().enumerate() {
            let [head, word] = self.cells.keys[column].cells[self.index];
            let count = (head >> 4) as usize;
            match count {
                0 => continue,
                1 => key[length] = word,
                _ => key[length..][..count].copy_from_slice(&self.cells.long_values[word as usize..][..count]),
            }
            key[position / 16] |= (head & 15) << (position % 16 * 4);
            length += count;
        }
        length
    }

    #[inline(always)]
    pub(super) fn weight(self) -> f64 {
        weight(self.projection.sums.first().map(|&column| self.cells.sums[column].cells[self.index]).as_slice(), 1)
    }

    /// Adds the flow to the measures of a row.
    #[inline(always)]
    pub(super) fn add_to(self, measures: &mut [u64]) {
        measures[0] += 1;
        let (sums, extremes) = measures[1..].as_chunks_mut().0.split_at_mut(self.projection.sums.len());
        for (position, &column) in self.projection.sums.iter().enumerate() {
            add_sum(&mut sums[position], self.cells.sums[column].cells[self.index]);
        }
        for (position, &(column, order)) in self.projection.extremes.iter().enumerate() {
            let cell = &self.cells.extremes[column].cells[self.index];
            if cell[0] != 0 {
                improve(&mut extremes[position], extreme_value(cell), order);
            }
        }
    }

    /// Returns the hashes for the distinct counts.
    #[inline(always)]
    pub(super) fn hashes(self) -> impl Iterator<Item = u64> {
        self.projection.distinct.iter().map(move |&column| self.cells.distinct[column].cells[self.index][0])
    }
}
