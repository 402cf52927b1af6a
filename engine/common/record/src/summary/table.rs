//! One agent's table for one summary. It reserves address space for `max_keys` when it is created, and touches only
//! what its keys need, because an engine has a table for each agent and open window. Adding a record never allocates.
//!
//! A lookup misses the cache twice, at the bucket and at the row. Records are therefore queued, and their memory
//! is prefetched while the following records are decoded.
//!
//! **Overload**: a full table runs Filtered Space-Saving, with a threshold in place of the exact minimum. A record's
//! weight is the magnitude of its first sum, or its count. Each row has a *ceiling* on its key's total weight, and each
//! bucket has one for all of its keys that have no row. A key whose ceiling exceeds the threshold replaces a row whose
//! ceiling does not. When no such row is left, the threshold rises to the rows' median, which takes constant amortized
//! time. Replaced rows and refused records are added to `other`, so totals stay exact.
//!
//! **Invariant**: no key has more weight in `other` than the threshold, which is at most `2 / max_keys` of all weight.
//! A record adds at most its weight to the rows' excess over the threshold, and a rise by `d` takes `d` from at least
//! half of the rows. The bound is linear in the weight, so it also holds for merged tables.

mod flows;

use std::cmp::Ordering;
use std::sync::Arc;

use super::{Summary, add, distinct, improve, key};
use crate::prefetch::{PREFETCH_DISTANCE, prefetch};
use crate::time;
use crate::value::{FieldId, Flag, Record, Value};

/// A row starts with the link to the next row in its bucket, its key's length and its ceiling. Its measures and its key
/// follow.
const HEAD_WORDS: usize = 3;
const NEXT: usize = 0;
const KEY_LENGTH: usize = 1;
const CEILING: usize = 2;
/// The index of the `other` row. It is in no bucket, so this also ends a chain.
const OTHER: usize = 0;
/// A queued record has the layout of a row, with its hash in place of the link and its weight in place of the
/// ceiling. The hashes for its distinct counts follow.
const HASH: usize = NEXT;
const QUEUE_RECORDS: usize = 64;
const BUCKETS_PER_KEY: usize = 4;
/// Number of keys whose buckets fill one page. A new table starts with these.
const FIRST_KEYS: usize = 256;
/// A table returns its memory after a window that needed at most one in this many of its buckets.
const SHRINK_FACTOR: usize = 8;

pub struct SummaryTable {
    pub summary: Arc<Summary>,
    /// Whether it has a flow that is marked as `incomplete`.
    pub(super) is_incomplete: bool,
    /// The first row of each hash bucket.
    buckets: Vec<u32>,
    words: Vec<u64>,
    sketches: Vec<u8>,
    row_words: usize,
    key_offset: usize,
    key_count: usize,
    max_keys: usize,
    /// The ceiling of each bucket. It is empty until the table is full.
    ceilings: Vec<f64>,
    threshold: f64,
    /// Space for selecting the median. Floats that are not negative have the same order as their bits.
    scratch: Vec<u64>,
    /// The last row that was considered for replacement since the threshold rose.
    hand: usize,
    queue: Vec<u64>,
    record_words: usize,
    queued_count: usize,
    queued_count_max: usize,
}

fn bucket_count(max_keys: usize) -> usize {
    (BUCKETS_PER_KEY * max_keys).next_power_of_two()
}

/// Returns `length` zeros with spare capacity. Zeroing all of it would make it resident if the allocator reuses memory.
fn reserved<T: Copy + Default>(length: usize, capacity: usize) -> Vec<T> {
    let mut zeros = Vec::with_capacity(capacity);
    zeros.resize(length, T::default());
    zeros
}

impl Summary {
    #[inline(always)]
    pub(super) fn record_words(&self) -> usize {
        HEAD_WORDS + self.measure_words() + self.key_words + self.distinct.len()
    }

    pub(super) fn row_bytes(&self) -> usize {
        8 * (HEAD_WORDS + self.measure_words() + self.key_words) + self.sketch_bytes()
    }

    pub(super) fn table_bytes(&self, max_keys: usize) -> usize {
        (max_keys + 1) * (self.row_bytes() + 8) + bucket_count(max_keys) * (4 + 8)
    }

    /// Writes a record in the layout of the queue. Returns `false` if the filter rejects it.
    #[inline(always)]
    pub(super) fn encode(&self, record: &impl Record, encoded: &mut [u64]) -> bool {
        if self.filter.as_ref().is_some_and(|filter| !filter.matches(record)) {
            return false;
        }
        let (row, rest) = encoded.split_at_mut(HEAD_WORDS + self.measure_words());
        let (key, hashes) = rest.split_at_mut(self.key_words);
        let length = self.encode_key(record, key);
        let (head, measures) = row.split_at_mut(HEAD_WORDS + 1);
        let (sums, extremes) = measures.as_chunks_mut().0.split_at_mut(self.sums.len());
        for (sum, &field) in sums.iter_mut().zip(&self.sums) {
            *sum = summand_of(record, field);
        }
        for (extreme, &(field, _)) in extremes.iter_mut().zip(&self.extremes) {
            *extreme = extreme_of(record, field);
        }
        for (hash, &field) in hashes.iter_mut().zip(&self.distinct) {
            *hash = distinct::hash(record.get(field), self.distinct_seed);
        }
        head.copy_from_slice(&[key::hash(&key[..length], self.seed), length as u64, weight(sums, 1).to_bits(), 1]);
        true
    }

    /// Returns the measures, the key and the hashes for distinct counts of an encoded record.
    #[inline(always)]
    pub(super) fn parts<'a>(&self, encoded: &'a [u64]) -> [&'a [u64]; 3] {
        let (measures, rest) = encoded[HEAD_WORDS..self.record_words()].split_at(self.measure_words());
        [measures, &rest[..encoded[KEY_LENGTH] as usize], &rest[self.key_words..]]
    }

    /// Writes the key of a record, and returns its length.
    #[inline(always)]
    pub(super) fn encode_key(&self, record: &impl Record, key: &mut [u64]) -> usize {
        if !self.has_plain_key {
            return self.encode_any_key(record, key);
        }
        let (mut tags, mut length) = (0, 1);
        for (index, &field) in self.by.iter().enumerate() {
            let (tag, words) = key::encode_field(record, field, &mut key[length..]);
            tags |= tag << (4 * index);
            length += words;
        }
        key[0] = tags;
        length
    }

    /// Writes a key that has networks or many fields, and returns its length.
    #[inline(never)]
    fn encode_any_key(&self, record: &impl Record, key: &mut [u64]) -> usize {
        let mut length = key::type_words(self.by.len());
        key[..length].fill(0);
        for (index, (&field, network)) in self.by.iter().zip(&self.networks).enumerate() {
            let value = match (record.get(field), *network) {
                (Value::Absent, Some((address, prefix))) => prefix.network(record.get(address)),
                (own, Some((_, prefix))) => prefix.network(own),
                (own, None) => own,
            };
            let (tag, words) = key::encode(value, &mut key[length..]);
            key[index / 16] |= tag << (index % 16 * 4);
            length += words;
        }
        length
    }
}

/// Returns a field as a sum. Every amount in a summary or a search is taken here.
#[inline(always)]
pub(super) fn summand_of(record: &impl Record, field: FieldId) -> [u64; 2] {
    let mut sum = [0; 2];
    match record.measure(field) {
        Value::Absent => {}
        Value::Unsigned(number) => return [number, 0],
        value @ (Value::Negative(_) | Value::Float(_)) => add(&mut sum, value),
        _ => record.flag(field, Flag::NotSummable),
    }
    sum
}

/// Returns a field as a minimum or maximum.
#[inline(always)]
pub(super) fn extreme_of(record: &impl Record, field: FieldId) -> [u64; 2] {
    let mut extreme = [0; 2];
    let value = match record.measure(field) {
        Value::Absent => return extreme,
        Value::Text(text) => time::rfc3339(text).map_or(Value::Text(text), Value::Time),
        value => value,
    };
    match value {
        Value::Unsigned(_) | Value::Negative(_) | Value::Float(_) => record.flag(field, Flag::NumberExtreme),
        Value::Time(_) => record.flag(field, Flag::TimeExtreme),
        _ => record.flag(field, Flag::NotOrdered),
    }
    improve(&mut extreme, value, Ordering::Equal);
    extreme
}

#[inline(always)]
pub(super) fn weight(sums: &[[u64; 2]], count: u64) -> f64 {
    sums.first().map_or(count as f64, |&[whole, rest]| whole as f64 + f64::from_bits(rest).abs())
}

impl SummaryTable {
    pub fn new(summary: Arc<Summary>) -> Self {
        Self::with_size(summary.clone(), summary.max_keys, summary.key_words)
    }

    pub(super) fn with_size(summary: Arc<Summary>, max_keys: usize, key_words: usize) -> Self {
        let key_offset = HEAD_WORDS + summary.measure_words();
        let row_count = max_keys + 1;
        let row_words = key_offset + key_words;
        let record_words = row_words + summary.distinct.len();
        // A summary with `spread` has many small tables, which would otherwise consist mostly of their queues.
        let queued_count_max = if summary.has_spread() { max_keys.min(QUEUE_RECORDS) } else { QUEUE_RECORDS };
        Self {
            buckets: reserved(bucket_count(max_keys.min(FIRST_KEYS)), bucket_count(max_keys)),
            ceilings: Vec::with_capacity(bucket_count(max_keys)),
            threshold: 0.0,
            scratch: Vec::with_capacity(max_keys),
            max_keys,
            words: reserved(row_words, row_count * row_words),
            sketches: reserved(summary.sketch_bytes(), row_count * summary.sketch_bytes()),
            queue: vec![0; queued_count_max * record_words],
            queued_count_max,
            record_words,
            queued_count: 0,
            is_incomplete: false,
            row_words,
            key_offset,
            key_count: 0,
            hand: 0,
            summary,
        }
    }

    #[inline]
    pub fn add(&mut self, record: &impl Record) {
        if self.summary.reversal.is_some() {
            self.add_reverse(record);
        }
        if self.summary.encode(record, &mut self.queue[self.queued_count * self.record_words..]) {
            self.enqueue(record);
        }
    }

    #[inline(never)]
    fn add_reverse(&mut self, record: &impl Record) {
        let (summary, queued) = (&*self.summary, &mut self.queue[self.queued_count * self.record_words..]);
        let encode = |reversed| summary.encode(&reversed, queued);
        if summary.reversal.as_ref().and_then(|reversal| reversal.of(record)).is_some_and(encode) {
            self.enqueue(record);
        }
    }

    /// Extends the queue by the record that has been written after its end.
    #[inline(always)]
    fn enqueue(&mut self, record: &impl Record) {
        self.is_incomplete |= self.summary.incomplete.is_some_and(|field| !record.get(field).is_absent());
        prefetch(&self.buckets[self.bucket(self.queue[self.queued_count * self.record_words + HASH])]);
        if let Some(earlier) = self.queued_count.checked_sub(PREFETCH_DISTANCE) {
            self.prefetch_row(&self.queue[earlier * self.record_words..]);
        }
        self.queued_count += 1;
        if self.queued_count >= self.queued_count_max {
            self.apply_queue();
        }
    }

    #[inline(always)]
    fn bucket(&self, hash: u64) -> usize {
        hash as usize & (self.buckets.len() - 1)
    }

    /// Prefetches the first row in the bucket of a queued record.
    #[inline(always)]
    fn prefetch_row(&self, record: &[u64]) {
        let bucket = self.bucket(record[HASH]);
        let row = &self.words[self.buckets[bucket] as usize * self.row_words..];
        prefetch(&row[NEXT]);
        prefetch(&row[self.key_offset / 2]);
        prefetch(&row[self.key_offset + record[KEY_LENGTH] as usize - 1]);
    }

    /// Adds the queued records to their rows.
    #[inline(never)]
    pub(super) fn apply_queue(&mut self) {
        let (queue, count) = (std::mem::take(&mut self.queue), std::mem::take(&mut self.queued_count));
        let records = queue.chunks_exact(self.record_words).take(count);
        records.clone().skip(count.saturating_sub(PREFETCH_DISTANCE)).for_each(|record| self.prefetch_row(record));
        records.for_each(|record| self.apply(record, &record[self.row_words..]));
        self.queue = queue;
    }

    #[inline(always)]
    fn apply(&mut self, record: &[u64], hashes: &[u64]) {
        let (weight, measures) = (f64::from_bits(record[CEILING]), &record[HEAD_WORDS..self.key_offset]);
        let key = &record[self.key_offset..][..record[KEY_LENGTH] as usize];
        let (summary, row) = self.enter(record[HASH], key, weight, hashes.iter().copied());
        summary.combine(row, measures);
    }

    /// Adds a record's weight and distinct values to the row for its key, and returns that row's measures.
    #[inline(always)]
    fn enter(
        &mut self,
        hash: u64,
        key: &[u64],
        weight: f64,
        hashes: impl Iterator<Item = u64>,
    ) -> (&Summary, &mut [u64]) {
        let index = self.find(self.bucket(hash), key).unwrap_or_else(|| self.insert(hash, key, weight));
        let (summary, row) = (&*self.summary, &mut self.words[index * self.row_words..][..self.key_offset]);
        row[CEILING] = (f64::from_bits(row[CEILING]) + weight).to_bits();
        for (position, hash) in hashes.enumerate() {
            let start = index * summary.sketch_bytes() + position * summary.register_count;
            distinct::insert(&mut self.sketches[start..][..summary.register_count], hash);
        }
        (summary, &mut row[HEAD_WORDS..])
    }

    #[inline(always)]
    fn find(&self, bucket: usize, key: &[u64]) -> Option<usize> {
        let mut index = self.buckets[bucket] as usize;
        while index != OTHER {
            let start = index * self.row_words;
            // Keys describe their own length, so none is a prefix of another.
            if self.words[start + self.key_offset..][..key.len()].iter().zip(key).all(|(a, b)| a == b) {
                return Some(index);
            }
            index = self.words[start + NEXT] as usize;
        }
        None
    }

    /// Returns the row for a new key, which is `other` if it cannot replace one.
    #[inline(never)]
    fn insert(&mut self, hash: u64, key: &[u64], weight: f64) -> usize {
        let index = if self.key_count < self.max_keys {
            self.push_row()
        } else {
            let bucket = self.bucket(hash);
            let ceiling = self.ceilings[bucket];
            if ceiling + weight <= self.threshold || !self.free_row(ceiling + weight) {
                self.ceilings[bucket] = ceiling + weight;
                return OTHER;
            }
            self.words[self.hand * self.row_words + CEILING] = ceiling.to_bits();
            self.hand
        };
        let bucket = self.bucket(hash);
        let row = &mut self.words[index * self.row_words..];
        (row[NEXT], row[KEY_LENGTH]) = (self.buckets[bucket].into(), key.len() as u64);
        row[self.key_offset..][..key.len()].copy_from_slice(key);
        self.buckets[bucket] = index as u32;
        index
    }

    /// Appends an empty row within the reserved capacity, and returns its index.
    #[inline(always)]
    fn push_row(&mut self) -> usize {
        if BUCKETS_PER_KEY * self.key_count == self.buckets.len() {
            self.double_buckets();
        }
        self.key_count += 1;
        self.words.resize(self.words.len() + self.row_words, 0);
        self.sketches.resize(self.sketches.len() + self.summary.sketch_bytes(), 0);
        if self.is_full() {
            self.ceilings.resize(self.buckets.len(), 0.0);
            self.scratch.resize(self.max_keys, 0);
        }
        self.key_count
    }

    #[cold]
    fn double_buckets(&mut self) {
        self.buckets.fill(0);
        self.buckets.resize(2 * self.buckets.len(), 0);
        for index in 1..=self.key_count {
            let bucket = self.bucket(key::hash(self.row(index).0, self.summary.seed));
            self.words[index * self.row_words + NEXT] = self.buckets[bucket].into();
            self.buckets[bucket] = index as u32;
        }
    }

    /// Evicts a light row, and leaves the hand on it. Returns `false` if the threshold rises to `ceiling` instead.
    #[inline(never)]
    fn free_row(&mut self, ceiling: f64) -> bool {
        while ceiling > self.threshold {
            let bits = |index: usize| self.words[index * self.row_words + CEILING];
            let is_light = |index: &usize| bits(*index) <= self.threshold.to_bits();
            if let Some(index) = (self.hand + 1..self.key_count + 1).find(is_light) {
                self.hand = index;
                self.evict(index);
                return true;
            }
            self.scratch.iter_mut().zip(1..).for_each(|(slot, index)| *slot = bits(index));
            let median = *self.scratch.select_nth_unstable((self.key_count - 1) / 2).1;
            (self.threshold, self.hand) = (f64::from_bits(median), 0);
        }
        false
    }

    /// Returns the most weight that any one key has in `other`.
    pub(super) fn error_bound(&self) -> f64 {
        if self.threshold > 0.0 { self.ceilings.iter().copied().fold(0.0, f64::max) } else { 0.0 }
    }

    fn evict(&mut self, index: usize) {
        let bucket = self.bucket(key::hash(self.row(index).0, self.summary.seed));
        self.ceilings[bucket] = self.ceilings[bucket].max(f64::from_bits(self.words[index * self.row_words + CEILING]));
        let next = self.words[index * self.row_words + NEXT];
        let mut previous = self.buckets[bucket] as usize;
        if previous == index {
            self.buckets[bucket] = next as u32;
        } else {
            while self.words[previous * self.row_words + NEXT] != index as u64 {
                previous = self.words[previous * self.row_words + NEXT] as usize;
            }
            self.words[previous * self.row_words + NEXT] = next;
        }
        let (other, row) = self.words.split_at_mut(index * self.row_words);
        self.summary.combine(&mut other[HEAD_WORDS..self.key_offset], &row[HEAD_WORDS..self.key_offset]);
        row[..self.key_offset].fill(0);
        let sketch_bytes = self.summary.sketch_bytes();
        let (other, row) = self.sketches.split_at_mut(index * sketch_bytes);
        distinct::combine(other, &row[..sketch_bytes]);
        row[..sketch_bytes].fill(0);
    }

    /// Returns a row's key, measures and sketches. The key of `other` is empty.
    pub(super) fn row(&self, index: usize) -> (&[u64], &[u64], &[u8]) {
        let (row, sketch_bytes) = (&self.words[index * self.row_words..], self.summary.sketch_bytes());
        let key = &row[self.key_offset..][..row[KEY_LENGTH] as usize];
        (key, &row[HEAD_WORDS..self.key_offset], &self.sketches[index * sketch_bytes..][..sketch_bytes])
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u64], &[u64], &[u8])> {
        (0..=self.key_count).map(|index| self.row(index))
    }

    pub(super) fn is_full(&self) -> bool {
        self.key_count == self.max_keys
    }

    /// Empties the table. It can allocate, so only the merging thread calls it.
    pub(super) fn clear(&mut self) {
        self.is_incomplete = false;
        if SHRINK_FACTOR * bucket_count(self.key_count.max(FIRST_KEYS)) <= self.buckets.len() {
            *self = Self::with_size(self.summary.clone(), self.max_keys, self.row_words - self.key_offset);
            return;
        }
        self.threshold = 0.0;
        self.ceilings.clear();
        if self.key_count > 0 {
            self.buckets.fill(0);
        }
        self.words.truncate(self.row_words);
        self.words.fill(0);
        self.sketches.truncate(self.summary.sketch_bytes());
        self.sketches.fill(0);
        self.key_count = 0;
        self.hand = 0;
    }
}
