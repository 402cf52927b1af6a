//! The rows of one window of a search. The top ones are exact, however many keys there are.
//!
//! If the keys outgrow their memory, the table is replaced by hash buckets that only add up the value that ranks the
//! rows. A bucket's total is a *ceiling* for each of its keys. Further passes over the window's records then count the
//! keys of the buckets with the highest ceilings, until no other bucket can hold a top key. One such pass usually does.
//! A large table of keys that each occur once is replaced too, because the second pass is faster than filling it.
//!
//! **Overload**: after [`PASSES_MAX`] passes, the rows are still exact, but `other` may contain a heavier key.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::groups::Groups;
use super::summands::{Keys, Scope, Summand, Summands};
use super::{Ranking, Summary, SummaryMerger, distinct};
use crate::prefetch::prefetch;
use crate::rows::Window;

const PASSES_MAX: usize = 32;
/// Memory of a ranked row besides its key and measures: the entries in a hash table and a list, and their allocations.
const RANKED_ROW_BYTES: usize = 192;

#[inline(always)]
fn bucket(hash: u64, bucket_count: usize) -> usize {
    (((hash >> 32) * bucket_count as u64) >> 32) as usize
}

/// The pass in which the keys of a bucket are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    Later,
    Now,
    Past,
}

/// The turn of each bucket, in two bits, so that it stays in the cache.
pub(super) struct Selection(Vec<u8>);

impl Selection {
    #[inline(always)]
    pub(super) fn turn(&self, hash: u64) -> Turn {
        self.of(bucket(hash, 4 * self.0.len()))
    }

    #[inline(always)]
    fn of(&self, bucket: usize) -> Turn {
        [Turn::Later, Turn::Now, Turn::Past, Turn::Past][usize::from(self.0[bucket / 4] >> (bucket % 4 * 2) & 3)]
    }
}

/// A row's values are the hash of its key, its measures, and with distinct counts the end of its sketches.
struct Table {
    groups: Groups,
    sketches: Vec<u8>,
}

impl Table {
    fn new(summary: &Summary) -> Self {
        Self { groups: Groups::new(1 + summary.measure_words() + summary.distinct.len().min(1)), sketches: Vec::new() }
    }

    fn bytes(&self) -> usize {
        self.groups.bytes() + self.sketches.len()
    }

    #[inline(always)]
    fn add(&mut self, summary: &Summary, summand: Summand<'_>) {
        self.groups.prefetch(summand.coming.far);
        self.groups.prefetch_entry(summand.coming.near);
        let values = self.groups.entry(summand.hash, summand.hash, summand.key);
        let (measures, end) = values[1..].split_at_mut(summand.measures.len());
        summary.combine(measures, summand.measures);
        let [end] = end else { return };
        if *end == 0 {
            self.sketches.resize(self.sketches.len() + summary.sketch_bytes(), 0);
            *end = self.sketches.len() as u64;
        }
        let sketches = self.sketches[*end as usize - summary.sketch_bytes()..].chunks_mut(summary.register_count);
        sketches.zip(summand.distinct).for_each(|(sketch, hash)| distinct::insert(sketch, *hash));
    }

    /// Returns each row's key, measures and sketches.
    fn rows(&self, summary: &Summary) -> impl Iterator<Item = (&[u64], &[u64], &[u8])> {
        self.groups.iter().map(|(values, key)| {
            let (measures, end) = values[1..].split_at(summary.measure_words());
            let end = end.first().map_or(0, |end| *end as usize);
            (key, measures, &self.sketches[end - summary.sketch_bytes()..end])
        })
    }

    /// Returns the rank and the key of the last of the `top` rows, if there are more.
    fn cutoff(&self, summary: &Summary, top: usize) -> Option<(f64, &[u64])> {
        let (mut best, mut cutoff) = (Vec::new(), None);
        let cut = |best: &mut Vec<_>| {
            let last = *best.select_nth_unstable_by(top - 1, order).1;
            best.truncate(top);
            Some(last)
        };
        for (key, measures, sketches) in self.rows(summary).filter(|row| !row.0.is_empty()) {
            best.extend(
                Some((summary.rank(measures, sketches), key))
                    .filter(|row| cutoff.is_none_or(|last| order(row, &last).is_lt())),
            );
            if best.len() / 2 > top {
                cutoff = cut(&mut best);
            }
        }
        if best.len() > top { cut(&mut best) } else { cutoff }
    }

    /// Adds the `top` rows to `merger`, and the other keys to its `other`. Only the table's own `other` remains.
    fn move_keys(&mut self, summary: &Summary, top: usize, merger: &mut SummaryMerger) {
        let cutoff = self.cutoff(summary, top);
        let (other, mut listed, mut rest) = (merger.row(&[]), Vec::new(), Self::new(summary));
        for row @ (key, measures, sketches) in self.rows(summary) {
            if key.is_empty() {
                let values = measures.iter().copied().chain([sketches.len() as u64]);
                rest.groups.append(0, &[])[1..].iter_mut().zip(values).for_each(|(target, value)| *target = value);
                rest.sketches = sketches.to_vec();
            } else if cutoff.is_none_or(|last| order(&(summary.rank(measures, sketches), key), &last).is_le()) {
                listed.push(row);
            } else {
                other.add(summary, measures, sketches);
            }
        }
        listed.into_iter().for_each(|(key, measures, sketches)| merger.row(key).add(summary, measures, sketches));
        *self = rest;
    }
}

/// The order of a [`Ranking`].
fn order(one: &(f64, &[u64]), other: &(f64, &[u64])) -> std::cmp::Ordering {
    other.0.total_cmp(&one.0).then_with(|| one.1.cmp(other.1))
}

/// The state of a window whose keys did not fit.
struct Overflow {
    /// Zero for a bucket without keys, and negative once its keys have been counted.
    ceilings: Vec<f32>,
    /// The rank that a key needs to be listed. Before the first selection, it is only an estimate.
    needed: f64,
    row_bytes: usize,
    /// The expected memory for the keys of a selected bucket.
    bucket_bytes: usize,
    /// The buckets of the current pass, and their number.
    selection: Option<(Arc<Selection>, usize)>,
    pass_count: usize,
    /// The `other` row of the last complete pass, which has the keys of all buckets that have not had their turn.
    uncounted: Option<Table>,
}

impl Overflow {
    #[inline(always)]
    fn add(&mut self, hash: u64, weight: f64) {
        let index = bucket(hash, self.ceilings.len());
        self.ceilings[index] = ((f64::from(self.ceilings[index]) + weight.max(0.0)) as f32).next_up();
    }

    /// Selects up to `count_max` of the highest buckets that may hold a top key.
    fn select(&self, count_max: usize) -> (Selection, usize) {
        let needed = (self.needed as f32).max(0.0_f32.next_up());
        // Positive floats have the same order as their bits, so the high bits give a histogram.
        let (class, mut quotas) = (|ceiling: f32| (ceiling.to_bits() >> 18) as usize, vec![0; 1 << 13]);
        self.ceilings.iter().filter(|ceiling| **ceiling >= needed).for_each(|ceiling| quotas[class(*ceiling)] += 1);
        let mut count = 0;
        for quota in quotas.iter_mut().rev() {
            *quota = (count_max - count).min(*quota);
            count += *quota;
        }
        let mut turns = vec![0; self.ceilings.len() / 4];
        for (index, &ceiling) in self.ceilings.iter().enumerate() {
            if ceiling < 0.0 {
                turns[index / 4] |= (Turn::Past as u8) << (index % 4 * 2);
            } else if ceiling >= needed && quotas[class(ceiling)] > 0 {
                quotas[class(ceiling)] -= 1;
                turns[index / 4] |= (Turn::Now as u8) << (index % 4 * 2);
            }
        }
        (Selection(turns), count)
    }
}

/// The sums of one window.
pub struct Tally {
    pub window: Window,
    /// For each of the caller's sources, the offsets that have added to the window.
    pub sources: BTreeMap<usize, Range<u64>>,
    summary: Arc<Summary>,
    scope: Scope,
    memory_bytes: usize,
    table: Table,
    overflow: Option<Box<Overflow>>,
    /// The top rows among the keys that have been counted.
    merger: SummaryMerger,
    top: usize,
}

impl Tally {
    /// Creates an empty window. Further passes will use about `memory_bytes`.
    pub(super) fn new(summary: &Arc<Summary>, scope: &Scope, start_ns: i64, memory_bytes: usize) -> Self {
        let window = scope.window(start_ns);
        Self {
            window,
            sources: BTreeMap::new(),
            scope: Scope { range: scope.clip(&(window.start_ns..window.end_ns)), ..Scope::default() },
            memory_bytes,
            table: Table::new(summary),
            overflow: None,
            merger: SummaryMerger::new(summary.clone()),
            top: summary.top,
            summary: summary.clone(),
        }
    }

    #[inline(always)]
    pub(super) fn table_bytes(&self) -> usize {
        self.table.bytes()
    }

    pub(super) fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.table_bytes() + self.overflow.as_ref().map_or(0, |it| 4 * it.ceilings.len())
    }

    /// Adds a summand of the first pass.
    #[inline(always)]
    pub(super) fn add(&mut self, summand: Summand<'_>) {
        let Some(overflow) = &mut self.overflow else { return self.table.add(&self.summary, summand) };
        prefetch(&overflow.ceilings[bucket(summand.coming.far, overflow.ceilings.len())]);
        overflow.add(summand.hash, self.summary.rank(summand.measures, &[]));
    }

    /// Returns whether nearly each of `record_count` records has added a key, and the top keys stand out from the others.
    pub(super) fn has_mostly_rare_keys(&self, record_count: u64) -> bool {
        let (summary, table, key_count) = (&*self.summary, &self.table, self.table.groups.linked_count() as u64);
        let ranks = table.rows(summary).map(|(_, measures, sketches)| summary.rank(measures, sketches).max(0.0));
        (record_count / 8 * 7..=record_count).contains(&key_count)
            && table
                .cutoff(summary, self.top)
                .is_some_and(|(rank, _)| rank > 8.0 * ranks.sum::<f64>() / key_count as f64)
    }

    /// Replaces the table with buckets of about `bytes`.
    pub(super) fn overflow(&mut self, bytes: usize) {
        let (summary, table) = (&*self.summary, std::mem::replace(&mut self.table, Table::new(&self.summary)));
        let row_bytes = table.bytes() / table.groups.linked_count().max(1);
        self.top = self.top.min(self.memory_bytes / (row_bytes + RANKED_ROW_BYTES) / 2).max(1);
        let mut overflow = Overflow {
            ceilings: vec![0.0; (bytes / 4).max(1).next_multiple_of(256)],
            needed: table.cutoff(summary, self.top).map_or(0.0, |(rank, _)| rank),
            row_bytes,
            bucket_bytes: 0,
            selection: None,
            pass_count: 0,
            uncounted: None,
        };
        for ((values, _), (_, measures, sketches)) in table.groups.iter().zip(table.rows(summary)) {
            overflow.add(values[0], summary.rank(measures, sketches));
        }
        self.overflow = Some(Box::new(overflow));
    }

    /// Returns the scope of the next pass over the [`sources`](Self::sources), or `None` if the window needs no more.
    pub fn next_pass(&mut self) -> Option<Scope> {
        let overflow = self.overflow.as_deref_mut()?;
        let mut table = std::mem::replace(&mut self.table, Table::new(&self.summary));
        match overflow.selection.take() {
            None => {
                // The share of empty buckets tells how many keys the others have. High ones have more than the average.
                let empty_count = overflow.ceilings.iter().filter(|ceiling| **ceiling == 0.0).count();
                let load = (overflow.ceilings.len() as f64 / empty_count.max(1) as f64).ln();
                overflow.bucket_bytes = ((load + 2.0) * overflow.row_bytes as f64) as usize;
            }
            Some((_, count)) if table.bytes() > self.memory_bytes && count > 0 => {
                overflow.bucket_bytes = 4 * self.memory_bytes / count
            }
            Some((selection, count)) => {
                overflow.bucket_bytes = table.bytes() * 4 / 3 / count.max(1);
                table.move_keys(&self.summary, self.top, &mut self.merger);
                (overflow.needed, overflow.uncounted) = (self.merger.trim(self.top).unwrap_or(0.0), Some(table));
                let counted =
                    overflow.ceilings.iter_mut().enumerate().filter(|(index, _)| selection.of(*index) == Turn::Now);
                counted.for_each(|(_, ceiling)| *ceiling = -1.0);
            }
        }
        // A last pass without any bucket still finds the totals.
        let is_last = overflow.pass_count >= PASSES_MAX;
        let (selection, count) =
            overflow.select(if is_last { 0 } else { self.memory_bytes / overflow.bucket_bytes.max(1) });
        if count == 0 && overflow.uncounted.is_some() {
            return None;
        }
        overflow.pass_count += 1;
        let selection = overflow.selection.insert((Arc::new(selection), count)).0.clone();
        Some(Scope { keys: Keys::Selected(selection), ..self.scope.clone() })
    }

    /// Adds summands of a further pass.
    pub(crate) fn add_again(&mut self, summands: &Summands) {
        summands.for_each(&self.summary, &self.scope, |_, summand| {
            if self.table.bytes() <= self.memory_bytes || summand.key.is_empty() {
                self.table.add(&self.summary, summand);
            }
        });
    }

    /// Returns the rows, and whether they are certainly the top ones. Call this after the last pass.
    pub fn finish(mut self) -> (Ranking, bool) {
        let mut is_exact = true;
        if let Some(Overflow { ceilings, needed, uncounted, .. }) = self.overflow.map(|overflow| *overflow) {
            let highest = f64::from(ceilings.into_iter().fold(0.0, f32::max));
            is_exact = uncounted.is_some()
                && (self.top == self.summary.top || self.merger.trim(self.top).is_none())
                && (highest == 0.0 || highest < needed);
            self.merger.error_bound = if is_exact { 0.0 } else { highest.max(needed).floor() };
            self.table = uncounted.unwrap_or(self.table);
        }
        self.table.move_keys(&self.summary, self.top, &mut self.merger);
        for (key, measures, sketches) in self.table.rows(&self.summary) {
            self.merger.row(key).add(&self.summary, measures, sketches);
        }
        (self.merger.rank(self.top), is_exact)
    }
}
