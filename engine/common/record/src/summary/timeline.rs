//! Finds the heaviest keys of a time range and their amounts per interval, for a chart.
//!
//! The heaviest keys are known only at the end, so every key records its amount in each interval in which it occurs.
//!
//! - **Overload**: when these cells fill their memory, the light keys stop recording. When the keys fill theirs, the
//!   lighter half is evicted. If that turns out to affect the result, a second pass counts only the heavy keys.
//! - **Invariant**: every amount in the result is exact, up to 2^53.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;

use super::summands::{Summands, split_period};
use super::{Ranking, Summary};
use crate::prefetch::{PREFETCH_DISTANCE, prefetch};
use crate::rows::Window;

/// The words of a row, which its key follows. The two amounts are floats.
const HASH: usize = 0;
const KEY_LENGTH: usize = 1;
const TOTAL: usize = 2;
/// The amount in the row's current interval, which has no cell yet.
const AMOUNT: usize = 3;
const INTERVAL: usize = 4;
const HEAD_WORDS: usize = 5;
/// The interval of a row that lacks some of its cells.
const UNTRACKED: u64 = u64::MAX;
const EMPTY_SLOT: u32 = u32::MAX;
const SLOTS_MIN: usize = 1024;

struct Cell {
    position: u32,
    interval: u32,
    amount: f64,
}

/// The amounts of a query's first sum, or else its counts, per key and interval.
pub struct Timeline {
    summary: Arc<Summary>,
    range: Range<i64>,
    first_ns: i64,
    every_ns: i64,
    top: usize,
    /// The last interval that was looked up, and its index.
    current: (Range<i64>, usize),
    totals: Vec<f64>,
    /// A hash table of row positions, with linear probing.
    slots: Vec<u32>,
    words: Vec<u64>,
    words_max: usize,
    row_count: usize,
    cells: Vec<Cell>,
    cells_max: usize,
    /// The most that a key may have had before it was evicted. In a second pass, the most that a key without a row has.
    error_bound: Option<f64>,
    is_second_pass: bool,
    delay_ns: i64,
}

/// The result of a [`Timeline`].
pub struct Chart {
    /// The start of the first interval.
    pub first_ns: i64,
    /// The heaviest keys. Only the key columns of the rows have a meaning.
    pub keys: Ranking,
    /// The amounts of each of these keys per interval.
    pub series: Vec<Vec<f64>>,
    /// The amounts of all keys together.
    pub totals: Vec<f64>,
    /// Whether there are further keys.
    pub has_other: bool,
    /// Whether one of those may be heavier than a listed one, because the keys did not fit into the memory.
    pub is_uncertain: bool,
    /// With `spread`, the longest time from the start of a flow until it was stored.
    pub delay_ns: i64,
}

fn float(word: u64) -> f64 {
    f64::from_bits(word)
}

impl Timeline {
    pub(crate) fn new(summary: Arc<Summary>, range: Range<i64>, every: Duration, top: usize, bytes: usize) -> Self {
        let first = Window::at(range.start, every);
        let every_ns = first.end_ns - first.start_ns;
        let interval_count = range.end.abs_diff(first.start_ns).div_ceil(every_ns as u64) as usize;
        // Half of the memory remains for the slots, and for the copy that `shrink` makes.
        let share_bytes = (bytes / 4).min(1 << 30);
        Self {
            words_max: (share_bytes / 8).max(4 * top * (HEAD_WORDS + summary.key_words)),
            cells_max: (share_bytes / size_of::<Cell>()).max(2 * top * interval_count),
            summary,
            range,
            first_ns: first.start_ns,
            every_ns,
            top,
            current: (0..0, 0),
            totals: vec![0.0; interval_count],
            slots: vec![EMPTY_SLOT; SLOTS_MIN],
            words: Vec::new(),
            row_count: 0,
            cells: Vec::new(),
            error_bound: None,
            is_second_pass: false,
            delay_ns: 0,
        }
    }

    /// Adds the summand with the given index. Returns `false` if it is outside of the range.
    #[inline]
    pub(crate) fn add(&mut self, summands: &Summands, index: usize, time_ns: i64) -> bool {
        self.prefetch(summands, index);
        if self.summary.has_spread() {
            return self.add_shares(summands.get(index), time_ns);
        }
        let Some(interval) = self.interval(time_ns) else { return false };
        let (hash, key, sum) = self.summary.parts(summands.get(index));
        self.add_amount(hash, key, interval, sum.map_or(1.0, |[whole, rest]| whole as f64 + float(rest)));
        true
    }

    #[inline(never)]
    fn add_shares(&mut self, summand: &[u64], time_ns: i64) -> bool {
        let (summary, (record, period), mut is_added) = (self.summary.clone(), split_period(summand), false);
        let (hash, key, sum) = summary.parts(record);
        let range = self.range.clone();
        self.delay_ns = self.delay_ns.max(time_ns.saturating_sub(period.start));
        for (window, share) in summary.spread.iter().flat_map(|spread| spread.shares(period.clone(), range.clone())) {
            let amount = sum.map(|sum| share.of(sum)).map(|[whole, rest]| whole as f64 + float(rest));
            let interval = ((window.start_ns - self.first_ns) / self.every_ns) as usize;
            self.add_amount(hash, key, interval, amount.unwrap_or(f64::from(share.is_last())));
            is_added = true;
        }
        is_added
    }

    #[inline(always)]
    fn prefetch(&self, summands: &Summands, index: usize) {
        if index + 2 * PREFETCH_DISTANCE < summands.len() {
            let slot = |index| &self.slots[self.summary.parts(summands.get(index)).0 as usize & (self.slots.len() - 1)];
            prefetch(slot(index + 2 * PREFETCH_DISTANCE));
            let position = *slot(index + PREFETCH_DISTANCE) as usize;
            if let Some([first, .., last]) = self.words.get(position..position.saturating_add(HEAD_WORDS + 2)) {
                prefetch(first);
                prefetch(last);
            }
        }
    }

    #[inline(always)]
    fn interval(&mut self, time_ns: i64) -> Option<usize> {
        if !self.current.0.contains(&time_ns) {
            let index = self.range.contains(&time_ns).then(|| (time_ns - self.first_ns) / self.every_ns)?;
            let start_ns = self.first_ns + index * self.every_ns;
            let end_ns = start_ns.saturating_add(self.every_ns).min(self.range.end);
            self.current = (start_ns.max(self.range.start)..end_ns, index as usize);
        }
        Some(self.current.1)
    }

    #[inline(always)]
    fn add_amount(&mut self, hash: u64, key: &[u64], interval: usize, amount: f64) {
        self.totals[interval] += amount;
        let Some(position) = self.find(hash, key).or_else(|| self.insert(hash, key, interval)) else { return };
        let row = &mut self.words[position..][..HEAD_WORDS];
        row[TOTAL] = (float(row[TOTAL]) + amount).to_bits();
        if row[INTERVAL] == interval as u64 || row[INTERVAL] == UNTRACKED {
            row[AMOUNT] = (float(row[AMOUNT]) + amount).to_bits();
            return;
        }
        self.cells.push(Cell { position: position as u32, interval: row[INTERVAL] as u32, amount: float(row[AMOUNT]) });
        (row[INTERVAL], row[AMOUNT]) = (interval as u64, amount.to_bits());
        if self.cells.len() >= self.cells_max {
            self.shrink(self.row_count);
        }
    }

    #[inline(always)]
    fn find(&self, hash: u64, key: &[u64]) -> Option<usize> {
        let mut slot = hash as usize;
        loop {
            let position = self.slots[slot & (self.slots.len() - 1)];
            if position == EMPTY_SLOT {
                return None;
            }
            let row = &self.words[position as usize..];
            // Keys describe their own length, so none is a prefix of another.
            if row[HASH] == hash && row[HEAD_WORDS..].iter().zip(key).all(|(own, other)| own == other) {
                return Some(position as usize);
            }
            slot = slot.wrapping_add(1);
        }
    }

    #[inline(never)]
    fn insert(&mut self, hash: u64, key: &[u64], interval: usize) -> Option<usize> {
        if self.is_second_pass {
            return None;
        }
        if self.words.len() >= self.words_max {
            let evicted = self.shrink(self.row_count / 2);
            *self.error_bound.get_or_insert(0.0) += evicted;
        }
        // After an eviction, a key that appears to be new may have had a row before.
        let interval = if self.error_bound.is_some() { UNTRACKED } else { interval as u64 };
        let position = self.words.len();
        self.words.extend([hash, key.len() as u64, 0, 0, interval].iter().chain(key));
        self.row_count += 1;
        if 2 * self.row_count > self.slots.len() {
            self.rehash();
        } else {
            self.link(position);
        }
        Some(position)
    }

    fn link(&mut self, position: usize) {
        let mask = self.slots.len() - 1;
        let mut slot = self.words[position + HASH] as usize & mask;
        while self.slots[slot] != EMPTY_SLOT {
            slot = (slot + 1) & mask;
        }
        self.slots[slot] = position as u32;
    }

    fn rehash(&mut self) {
        self.slots = vec![EMPTY_SLOT; (3 * self.row_count).next_power_of_two().max(SLOTS_MIN)];
        Vec::from_iter(self.positions()).into_iter().for_each(|position| self.link(position));
    }

    fn row(&self, position: usize) -> &[u64] {
        &self.words[position..][..HEAD_WORDS + self.words[position + KEY_LENGTH] as usize]
    }

    fn positions(&self) -> impl Iterator<Item = usize> {
        let next = |position: &usize| Some(position + self.row(*position).len()).filter(|it| *it < self.words.len());
        std::iter::successors((self.row_count > 0).then_some(0), next)
    }

    /// Returns the total and the position of each row. For each of the descending `counts`, that many heaviest rows
    /// come first, followed by the next heaviest. The order is that of a summary.
    fn partition(&self, counts: impl IntoIterator<Item = usize>) -> Vec<(f64, usize)> {
        let mut rows = Vec::from_iter(self.positions().map(|position| (float(self.words[position + TOTAL]), position)));
        let key = |position: usize| &self.row(position)[HEAD_WORDS..];
        let mut end = rows.len();
        for count in counts {
            if count < end {
                rows[..end]
                    .select_nth_unstable_by(count, |a, b| b.0.total_cmp(&a.0).then_with(|| key(a.1).cmp(key(b.1))));
                end = count;
            }
        }
        rows
    }

    /// Returns the number of rows whose cells take at most half of the cells' memory.
    fn tracked_count(&self) -> usize {
        self.cells_max / 2 / self.totals.len()
    }

    /// Keeps the heaviest `kept_count` rows, and the cells of only a few of them. Returns the largest evicted total.
    #[cold]
    fn shrink(&mut self, kept_count: usize) -> f64 {
        let tracked_count = self.tracked_count();
        let rows = self.partition([kept_count, tracked_count]);
        let (mut words, mut moved) = (Vec::with_capacity(self.words.len()), HashMap::default());
        for (rank, &(_, old)) in rows.iter().take(kept_count).enumerate() {
            let new = words.len();
            words.extend(self.row(old));
            if rank < tracked_count {
                moved.insert(old as u32, new as u32);
            } else {
                words[new + INTERVAL] = UNTRACKED;
            }
        }
        self.cells.retain_mut(|cell| moved.get(&cell.position).map(|new| cell.position = *new).is_some());
        // With `spread`, a row returns to an interval many times.
        self.cells.sort_unstable_by_key(|cell| (cell.position, cell.interval));
        self.cells.dedup_by(|next, first| {
            let is_same = (next.position, next.interval) == (first.position, first.interval);
            first.amount += if is_same { next.amount } else { 0.0 };
            is_same
        });
        (self.words, self.row_count) = (words, kept_count.min(rows.len()));
        self.rehash();
        rows.get(kept_count).map_or(0.0, |(total, _)| total.max(0.0))
    }

    /// Returns the heaviest rows in their order, and whether a key that is not among them may be heavier than the last.
    fn heaviest(&self) -> (Vec<(f64, usize)>, bool) {
        let mut rows = self.partition((0..=self.top).rev());
        let next = rows.get(self.top).filter(|_| !self.is_second_pass).map_or(0.0, |(total, _)| *total);
        rows.truncate(self.top);
        let is_uncertain = self.error_bound.zip(rows.last()).is_some_and(|(bound, last)| last.0 < next + bound);
        (rows, is_uncertain)
    }

    /// Returns whether all events must be added again, and if so, prepares for that. Call this after the last event.
    pub fn start_second_pass(&mut self) -> bool {
        let (rows, is_uncertain) = self.heaviest();
        let is_tracked = |(_, position): &(f64, usize)| self.words[position + INTERVAL] != UNTRACKED;
        if self.is_second_pass || !is_uncertain && rows.iter().all(is_tracked) {
            return false;
        }
        self.cells.clear();
        let has_more_rows = self.row_count > self.tracked_count();
        let evicted = self.shrink(self.tracked_count());
        if has_more_rows {
            *self.error_bound.get_or_insert(0.0) += evicted;
        }
        for position in Vec::from_iter(self.positions()) {
            self.words[position..][TOTAL..HEAD_WORDS].fill(0);
        }
        self.totals.fill(0.0);
        self.is_second_pass = true;
        true
    }

    /// Returns the result.
    pub fn finish(self) -> Chart {
        let (rows, is_uncertain) = self.heaviest();
        let mut series = vec![vec![0.0; self.totals.len()]; rows.len()];
        let ranks = HashMap::from_iter(rows.iter().enumerate().map(|(rank, (_, position))| (*position as u32, rank)));
        for (amounts, &(_, position)) in series.iter_mut().zip(&rows) {
            if let Some(amount) = amounts.get_mut(self.words[position + INTERVAL] as usize) {
                *amount = float(self.words[position + AMOUNT]);
            }
        }
        for cell in &self.cells {
            if let Some(rank) = ranks.get(&cell.position) {
                series[*rank][cell.interval as usize] += cell.amount;
            }
        }
        let keys = rows.iter().map(|(_, position)| self.row(*position)[HEAD_WORDS..].to_vec());
        Chart {
            first_ns: self.first_ns,
            keys: Ranking::of_keys(self.summary.clone(), keys),
            series,
            has_other: self.row_count > rows.len() || self.error_bound.is_some(),
            is_uncertain,
            delay_ns: self.delay_ns,
            totals: self.totals,
        }
    }
}
