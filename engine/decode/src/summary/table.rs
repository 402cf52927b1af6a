//! One agent's table for one summary. It never allocates after it is created.
//!
//! **Overload**: each row has a credit that grows with its records' weights. In a full table, a record with a new key
//! takes its weight from the credit of the next row in turn, and replaces that row once the credit is used up. Random
//! keys therefore spread their damage evenly, and a key with more than `1 / max_keys` of the weight outgrows it.
//! Replaced rows and refused records are added to `other`, so totals stay exact.

use std::sync::Arc;

use super::{Summary, add, distinct, improve, key};
use crate::value::{Record, Value};

/// A row starts with the link to the next row in its bucket, its key's length and its credit. Its measures and its key
/// follow.
pub(super) const HEAD_WORDS: usize = 3;
const NEXT: usize = 0;
const KEY_LENGTH: usize = 1;
const CREDIT: usize = 2;
/// The index of the `other` row. It is in no bucket, so this also ends a chain.
const OTHER: usize = 0;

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
    /// The current record's key.
    key: Vec<u64>,
}

impl SummaryTable {
    pub(crate) fn new(summary: Arc<Summary>) -> Self {
        let (key_offset, row_count) = (HEAD_WORDS + summary.measure_words(), summary.max_keys + 1);
        let row_words = key_offset + summary.key_words;
        Self {
            buckets: vec![0; (4 * summary.max_keys).next_power_of_two()],
            words: vec![0; row_count * row_words],
            sketches: vec![0; row_count * summary.sketch_bytes()],
            key: vec![0; summary.key_words],
            row_words,
            key_offset,
            key_count: 0,
            hand: 0,
            summary,
        }
    }

    #[inline]
    pub(crate) fn add(&mut self, record: &impl Record) {
        if self.summary.filter.as_ref().is_some_and(|filter| !filter.matches(record)) {
            return;
        }
        // A key of one number or IPv4 address is the common case. With its length known, the loops over it disappear.
        if let [field] = self.summary.by[..] {
            return match key::encode(record.get(field), &mut self.key[1..]) {
                (tag, 1) => self.update(record, &[tag, self.key[1]]),
                (tag, words) => self.update_any(record, tag, 1 + words),
            };
        }
        let (mut tags, mut length) = (0, 1);
        for (index, &field) in self.summary.by.iter().enumerate() {
            let (tag, words) = key::encode(record.get(field), &mut self.key[length..]);
            tags |= tag << (4 * index);
            length += words;
        }
        self.update_any(record, tags, length);
    }

    #[inline(never)]
    fn update_any(&mut self, record: &impl Record, tags: u64, length: usize) {
        let mut key = std::mem::take(&mut self.key);
        key[0] = tags;
        self.update(record, &key[..length]);
        self.key = key;
    }

    #[inline(always)]
    fn update(&mut self, record: &impl Record, key: &[u64]) {
        let bucket = self.bucket(key);
        let first = self.summary.sums.first().map_or(Value::Unsigned(1), |&field| record.measure(field));
        let weight = match first {
            Value::Unsigned(number) => number as f64,
            Value::Float(number) => number.abs(),
            _ => 0.0,
        };
        let index = self.find(bucket, key).unwrap_or_else(|| self.insert(bucket, key, weight));

        let summary = &*self.summary;
        let (head, measures) = self.words[index * self.row_words..][..self.key_offset].split_at_mut(HEAD_WORDS + 1);
        head[CREDIT] = (f64::from_bits(head[CREDIT]) + weight).to_bits();
        head[HEAD_WORDS] += 1;
        let (sums, extremes) = measures.as_chunks_mut().0.split_at_mut(summary.sums.len());
        if let [first_sum, sums @ ..] = sums {
            add(first_sum, first);
            for (sum, &field) in sums.iter_mut().zip(&summary.sums[1..]) {
                add(sum, record.measure(field));
            }
        }
        if extremes.is_empty() && summary.distinct.is_empty() {
            return;
        }
        for (extreme, &(field, order)) in extremes.iter_mut().zip(&summary.extremes) {
            improve(extreme, record.measure(field), order);
        }
        for (position, &field) in summary.distinct.iter().enumerate() {
            let start = index * summary.sketch_bytes() + position * summary.register_count;
            distinct::insert(&mut self.sketches[start..][..summary.register_count], record.get(field), summary.seed);
        }
    }

    #[inline(always)]
    fn bucket(&self, key: &[u64]) -> usize {
        key::hash(key, self.summary.seed) as usize & (self.buckets.len() - 1)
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
        let (bucket, next) = (self.bucket(self.row(index).0), self.words[index * self.row_words + NEXT]);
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

    pub(super) fn clear(&mut self) {
        if self.key_count > 0 {
            self.buckets.fill(0);
        }
        self.words[..(self.key_count + 1) * self.row_words].fill(0);
        self.sketches[..(self.key_count + 1) * self.summary.sketch_bytes()].fill(0);
        (self.key_count, self.hand) = (0, 0);
    }
}
