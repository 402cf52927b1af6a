//! Records that one thread has encoded for a summary, so that another only has to add them to their rows.

use std::ops::Range;

use super::{Summary, key};
use crate::value::{FieldId, Record, Value};

/// Each summand is an [encoded](Summary::encode) record without the unused words of its key. With `spread`, the start
/// and the end of its period follow.
#[derive(Debug, Default)]
pub(crate) struct Summands {
    /// It is never shortened, so that it need not be initialized for each record.
    words: Vec<u64>,
    ends: Vec<u32>,
}

impl Summands {
    pub(crate) fn clear(&mut self) {
        self.ends.clear();
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        8 * self.start(self.ends.len())
    }

    #[inline(always)]
    fn start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |previous| self.ends[previous] as usize)
    }

    #[inline(always)]
    pub(super) fn get(&self, index: usize) -> &[u64] {
        &self.words[self.start(index)..self.ends[index] as usize]
    }

    /// Adds a record that was stored at `time_ns`, and that counts in `window` if it is a row. Returns `false` if a text
    /// was too long for the key, and was cut.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        summary: &Summary,
        record: &impl Record,
        time_ns: i64,
        window: Option<&Range<i64>>,
    ) -> bool {
        let start = self.start(self.ends.len());
        if self.words.len() < start + summary.record_words() + 2 {
            self.words.resize(2 * (start + summary.record_words() + 2), 0);
        }
        let words = &mut self.words[start..];
        summary.encode(record, words);
        let (key_words, mut length) = summary.shorten(words);
        if let Some(spread) = &summary.spread {
            let period = window.cloned().unwrap_or_else(|| spread.period(record, time_ns, i64::MIN));
            words[length..][..2].copy_from_slice(&[period.start as u64, period.end as u64]);
            length += 2;
        }
        self.ends.push((start + length) as u32);
        let is_cut =
            |field: &FieldId| matches!(record.get(*field), Value::Text(text) if text.len() > key::TEXT_BYTES_MAX);
        8 * key_words < key::TEXT_BYTES_MAX || !summary.by.iter().any(is_cut)
    }
}

/// Splits the summand of a summary with `spread` into its record and its period.
pub(super) fn split_period(summand: &[u64]) -> (&[u64], Range<i64>) {
    let (record, [start, end]) = summand.split_last_chunk().expect("a summand with `spread` ends with its period");
    (record, *start as i64..*end as i64)
}

impl Summary {
    /// Returns the fields whose values must be told apart.
    pub(crate) fn keys(&self) -> impl Iterator<Item = FieldId> {
        self.by.iter().chain(&self.distinct).chain(self.extremes.iter().map(|it| &it.0)).copied()
    }

    /// Returns the fields that a summand is made from.
    pub(crate) fn fields(&self) -> impl Iterator<Item = FieldId> {
        self.keys().chain(self.sums.iter().copied()).chain(self.spread.iter().flat_map(|spread| spread.fields()))
    }

    /// Returns whether `record` adds to a sum that is not grouped by `key`.
    pub(crate) fn sums_across(&self, key: Option<FieldId>, record: &impl Record) -> bool {
        key.is_none_or(|key| !self.by.contains(&key)) && self.sums.iter().any(|&field| !record.get(field).is_absent())
    }
}
