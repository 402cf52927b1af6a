//! One agent's table for one summary. It never allocates after it is created.
//!
//! A lookup misses the cache twice, at the bucket and at the row. Records are therefore queued, and their memory
//! is prefetched while the following records are decoded.
//!
//! **Overload**: each row has a credit that grows with its records' weights. In a full table, a record with a new key
//! takes its weight from the credit of the next row in turn, and replaces that row once the credit is used up. Random
//! keys therefore wear all rows down evenly, and a key with more than `1 / max_keys` of the weight outgrows it.
//! Replaced rows and refused records are added to `other`, so totals stay exact.

use std::sync::Arc;

use super::{Summary, add, distinct, improve, key};
use crate::prefetch::{PREFETCH_DISTANCE, prefetch};
use crate::value::Record;

/// A row starts with the link to the next row in its bucket, its key's length and its credit. Its measures and its key
/// follow.
pub(super) const HEAD_WORDS: usize = 3;
const NEXT: usize = 0;
const KEY_LENGTH: usize = 1;
const CREDIT: usize = 2;
/// The index of the `other` row. It is in no bucket, so this also ends a chain.
const OTHER: usize = 0;
/// A queued record has the layout of a row, with its bucket in place of the link. The hashes for its distinct counts
/// follow.
const BUCKET: usize = NEXT;
const QUEUE_RECORDS: usize = 64;

pub(crate) struct SummaryTable {
    pub(crate) summary: Arc<Summary>,
    /// The first row of each hash bucket.
    buckets: Vec<u32>,
    words: Vec<u64>,
    sketches: Vec<u8>,
    row_words: usize,
    key_offset: usize,
    key_count: usize,
    /// The row that was charged last.
    hand: usize,
    queue: Vec<u64>,
    record_words: usize,
    queued_count: usize,
}

impl SummaryTable {
    pub(crate) fn new(summary: Arc<Summary>) -> Self {
        let (key_offset, row_count) = (HEAD_WORDS + summary.measure_words(), summary.max_keys + 1);
        let row_words = key_offset + summary.key_words;
        let record_words = row_words + summary.distinct.len();
        Self {
            buckets: vec![0; (4 * summary.max_keys).next_power_of_two()],
            words: vec![0; row_count * row_words],
            sketches: vec![0; row_count * summary.sketch_bytes()],
            queue: vec![0; QUEUE_RECORDS * record_words],
            record_words,
            queued_count: 0,
            row_words,
            key_offset,
            key_count: 0,
            hand: 0,
            summary,
        }
    }

    #[inline]
    pub(crate) fn add(&mut self, record: &impl Record) {
        let summary = &*self.summary;
        if summary.filter.as_ref().is_some_and(|filter| !filter.matches(record)) {
            return;
        }
        let queued = &mut self.queue[self.queued_count * self.record_words..][..self.record_words];
        let (row, hashes) = queued.split_at_mut(self.row_words);
        let (row, key) = row.split_at_mut(self.key_offset);
        let (mut tags, mut length) = (0, 1);
        for (index, &field) in summary.by.iter().enumerate() {
            let (tag, words) = key::encode(record.get(field), &mut key[length..]);
            tags |= tag << (4 * index);
            length += words;
        }
        key[0] = tags;
        let (head, measures) = row.split_at_mut(HEAD_WORDS + 1);
        let (sums, extremes) = measures.as_chunks_mut().0.split_at_mut(summary.sums.len());
        for (sum, &field) in sums.iter_mut().zip(&summary.sums) {
            *sum = [0; 2];
            add(sum, record.measure(field));
        }
        for (extreme, &(field, order)) in extremes.iter_mut().zip(&summary.extremes) {
            *extreme = [0; 2];
            improve(extreme, record.measure(field), order);
        }
        for (hash, &field) in hashes.iter_mut().zip(&summary.distinct) {
            *hash = distinct::hash(record.get(field), summary.seed);
        }
        let weight = sums.first().map_or(1.0, |&[whole, rest]| whole as f64 + f64::from_bits(rest).abs());
        let bucket = key::hash(&key[..length], summary.seed) & (self.buckets.len() as u64 - 1);
        head.copy_from_slice(&[bucket, length as u64, weight.to_bits(), 1]);
        prefetch(&self.buckets[bucket as usize]);
        if let Some(earlier) = self.queued_count.checked_sub(PREFETCH_DISTANCE) {
            self.prefetch_row(&self.queue[earlier * self.record_words..]);
        }
        self.queued_count += 1;
        if self.queued_count == QUEUE_RECORDS {
            self.apply_queue();
        }
    }

    /// Prefetches the first row in the bucket of a queued record.
    #[inline(always)]
    fn prefetch_row(&self, record: &[u64]) {
        let row = &self.words[self.buckets[record[BUCKET] as usize] as usize * self.row_words..];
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
        records.for_each(|record| self.apply(record));
        self.queue = queue;
    }

    #[inline(always)]
    fn apply(&mut self, record: &[u64]) {
        let (bucket, weight) = (record[BUCKET] as usize, f64::from_bits(record[CREDIT]));
        let key = &record[self.key_offset..][..record[KEY_LENGTH] as usize];
        let index = self.find(bucket, key).unwrap_or_else(|| self.insert(bucket, key, weight));
        let (summary, row) = (&*self.summary, &mut self.words[index * self.row_words..][..self.key_offset]);
        row[CREDIT] = (f64::from_bits(row[CREDIT]) + weight).to_bits();
        summary.combine(&mut row[HEAD_WORDS..], &record[HEAD_WORDS..self.key_offset]);
        for (position, &hash) in record[self.row_words..].iter().enumerate() {
            let start = index * summary.sketch_bytes() + position * summary.register_count;
            distinct::insert(&mut self.sketches[start..][..summary.register_count], hash);
        }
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
    fn insert(&mut self, bucket: usize, key: &[u64], weight: f64) -> usize {
        let index = if self.key_count < self.summary.max_keys {
            self.key_count += 1;
            self.key_count
        } else {
            self.hand = if self.hand == self.key_count { 1 } else { self.hand + 1 };
            let credit = &mut self.words[self.hand * self.row_words + CREDIT];
            if f64::from_bits(*credit) > weight {
                *credit = (f64::from_bits(*credit) - weight).to_bits();
                return OTHER;
            }
            self.evict(self.hand);
            self.hand
        };
        let row = &mut self.words[index * self.row_words..];
        (row[NEXT], row[KEY_LENGTH]) = (self.buckets[bucket].into(), key.len() as u64);
        row[self.key_offset..][..key.len()].copy_from_slice(key);
        self.buckets[bucket] = index as u32;
        index
    }

    fn evict(&mut self, index: usize) {
        let bucket = key::hash(self.row(index).0, self.summary.seed) as usize & (self.buckets.len() - 1);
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
    fn row(&self, index: usize) -> (&[u64], &[u64], &[u8]) {
        let (row, sketch_bytes) = (&self.words[index * self.row_words..], self.summary.sketch_bytes());
        let key = &row[self.key_offset..][..row[KEY_LENGTH] as usize];
        (key, &row[HEAD_WORDS..self.key_offset], &self.sketches[index * sketch_bytes..][..sketch_bytes])
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u64], &[u64], &[u8])> {
        (0..=self.key_count).map(|index| self.row(index))
    }

    /// Returns whether another record might find no free row.
    pub(super) fn is_full(&self) -> bool {
        self.key_count + self.queued_count >= self.summary.max_keys
    }

    pub(super) fn clear(&mut self) {
        if self.key_count > 0 {
            self.buckets.fill(0);
        }
        self.words[..(self.key_count + 1) * self.row_words].fill(0);
        self.sketches[..(self.key_count + 1) * self.summary.sketch_bytes()].fill(0);
        (self.key_count, self.hand) = (0, 0);
    }
}
