//! Merges the agents' tables and ranks the rows, off the data path.

use std::sync::Arc;

use foldhash::HashMap;

use super::alerts::AlertMatcher;
use super::{Summary, SummaryTable, distinct, extreme_value, key, sum_value};
use crate::rows::{AlertRows, Report, Role, Row, RowWriter, Window};
use crate::value::{FieldId, Record, Value, finite};

#[derive(Clone)]
pub(super) struct Measures {
    words: Vec<u64>,
    sketches: Vec<u8>,
}

impl Measures {
    pub(super) fn new(summary: &Summary) -> Self {
        Self { words: vec![0; summary.measure_words()], sketches: vec![0; summary.sketch_bytes()] }
    }

    fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0) && self.sketches.iter().all(|register| *register == 0)
    }

    pub(super) fn add(&mut self, summary: &Summary, words: &[u64], sketches: &[u8]) {
        summary.combine(&mut self.words, words);
        distinct::combine(&mut self.sketches, sketches);
    }

    /// Returns the values in the order of the columns.
    fn values<'a>(&self, summary: &Summary) -> impl Iterator<Item = Value<'a>> {
        let (sums, extremes) = self.words[1..].as_chunks().0.split_at(summary.sums.len());
        let estimates = self.sketches.chunks(summary.register_count).map(distinct::estimate).map(Value::Unsigned);
        let numbers =
            sums.iter().map(|sum| sum_value(sum)).chain(extremes.iter().map(|extreme| extreme_value(extreme)));
        std::iter::once(Value::Unsigned(self.words[0])).chain(numbers).chain(estimates)
    }

    /// Calls `read` with the values of all columns.
    fn with_values<R>(&self, summary: &Summary, key: &[u64], read: impl FnOnce(&[Value<'_>]) -> R) -> R {
        let bytes: Vec<u8> = key.iter().flat_map(|word| word.to_le_bytes()).collect();
        let mut values = key::decode(key, &bytes, summary.by.len());
        let networks = Vec::from_iter(summary.networks.iter().zip(&values).map(|(it, value)| (*it)?.1.show(*value)));
        for (value, network) in values.iter_mut().zip(&networks) {
            *value = network.as_ref().map_or(*value, |text| Value::Text(text.as_bytes()));
        }
        values.extend(self.values(summary));
        read(&values)
    }

    fn rank(&self, summary: &Summary) -> f64 {
        summary.rank(&self.words, &self.sketches)
    }
}

pub struct SummaryMerger {
    pub summary: Arc<Summary>,
    /// The `other` row has the empty key.
    rows: HashMap<Vec<u64>, Measures>,
    /// The sum of the tables' error bounds.
    pub(super) error_bound: f64,
    pub(super) is_incomplete: bool,
}

impl SummaryMerger {
    pub fn new(summary: Arc<Summary>) -> Self {
        Self { summary, rows: HashMap::default(), error_bound: 0.0, is_incomplete: false }
    }

    /// Estimates the row of the largest key that a full table has left out. Only the value that ranks it has a bound.
    /// Its other totals are taken to be in the same proportion as in the `other` row.
    fn largest_left_out(&self) -> Option<Vec<Value<'static>>> {
        let (summary, other) = (&*self.summary, self.rows.get(&Vec::new()).filter(|other| !other.is_empty())?);
        let weight = other.rank(summary).abs();
        let share = if weight > self.error_bound { self.error_bound / weight } else { 1.0 };
        let measures = other.values(summary).zip(&summary.columns[summary.by.len()..]).map(|(value, column)| {
            let can_grow = column.role == Role::Total || column.name.starts_with("distinct_");
            value.as_f64().filter(|_| can_grow).map_or(value, |total| Value::number(finite(total * share)))
        });
        Some(summary.by.iter().map(|_| Value::Absent).chain(measures).collect())
    }

    pub fn absorb(&mut self, table: &mut SummaryTable) {
        table.apply_queue();
        self.error_bound += table.error_bound();
        self.is_incomplete |= table.is_incomplete;
        for (key, words, sketches) in table.rows() {
            self.row(key).add(&table.summary, words, sketches);
        }
        table.clear();
    }

    /// Returns the row of a key. That of `other` is empty.
    pub(super) fn row(&mut self, key: &[u64]) -> &mut Measures {
        let key = key::canonical(key, self.summary.by.len(), self.summary.tag_list);
        self.rows.entry(key).or_insert_with(|| Measures::new(&self.summary))
    }

    /// Adds the rows beyond the `top` ones to `other`. Returns the rank of the last row, unless there are fewer.
    pub(super) fn trim(&mut self, top: usize) -> Option<f64> {
        let Ranking { ranked, other, .. } = self.rank(top);
        let last = ranked.get(top - 1).map(|(rank, ..)| *rank);
        self.rows.extend(ranked.into_iter().map(|(_, key, row)| (key, row)).chain(other.map(|row| (Vec::new(), row))));
        last
    }

    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.error_bound += other.error_bound;
        self.is_incomplete |= other.is_incomplete;
        other.rows.iter().for_each(|(key, row)| self.row(key).add(&other.summary, &row.words, &row.sketches));
    }

    /// Returns a copy of the `count` largest rows.
    pub(super) fn largest(&self, count: usize) -> Self {
        let mut rows = Vec::from_iter(self.rows.iter().map(|(key, row)| (row.rank(&self.summary), key, row)));
        if rows.len() > count {
            rows.select_nth_unstable_by(count, |a, b| b.0.total_cmp(&a.0));
        }
        let rows = rows.into_iter().take(count).map(|(_, key, row)| (key.clone(), row.clone())).collect();
        Self { summary: self.summary.clone(), rows, error_bound: self.error_bound, is_incomplete: self.is_incomplete }
    }

    pub fn finish(&mut self, window: Window) -> Report {
        let alerts = self.alerts(window);
        Report { window, alerts, rows: self.rank(self.summary.top).rows(window).collect(), is_late: false }
    }

    pub(super) fn alerts(&self, window: Window) -> Vec<AlertRows> {
        let mut matcher = AlertMatcher::new(&self.summary, window, self.largest_left_out());
        for (key, row) in self.rows.iter().filter(|(key, _)| !key.is_empty() && !self.summary.alerts.is_empty()) {
            row.with_values(&self.summary, key, |values| matcher.add(values, row.rank(&self.summary)));
        }
        if self.summary.by.is_empty() && self.rows.keys().all(Vec::is_empty) {
            matcher.add_silence();
        }
        matcher.finish(self.error_bound)
    }

    /// Takes the merged rows, and adds those beyond the top ones to `other`.
    pub(super) fn rank(&mut self, top: usize) -> Ranking {
        let summary = &*self.summary;
        let mut other = self.rows.remove(&Vec::new()).unwrap_or_else(|| Measures::new(summary));
        let mut ranked: Vec<_> = self.rows.drain().map(|(key, row)| (row.rank(summary), key, row)).collect();
        ranked.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then_with(|| a.1.cmp(&b.1)));
        for (_, _, row) in ranked.drain(top.min(ranked.len())..) {
            other.add(summary, &row.words, &row.sketches);
        }
        let (other, error_bound) =
            (Some(other).filter(|other| !other.is_empty()), std::mem::take(&mut self.error_bound));
        let is_incomplete = std::mem::take(&mut self.is_incomplete);
        Ranking { summary: self.summary.clone(), ranked, other, error_bound, is_incomplete }
    }
}

/// The rows of a summary in their final order. They are rendered one at a time, because a rendered row is several
/// times as large.
pub struct Ranking {
    pub(super) summary: Arc<Summary>,
    ranked: Vec<(f64, Vec<u64>, Measures)>,
    other: Option<Measures>,
    error_bound: f64,
    is_incomplete: bool,
}

impl Ranking {
    /// Returns each encoded key with the value that ranks it, in the order of the rows.
    pub fn amounts(&self) -> impl ExactSizeIterator<Item = (&[u64], f64)> {
        self.ranked.iter().map(|(amount, key, _)| (&key[..], *amount))
    }

    /// Returns the value that ranks a row, for each key of `listed` in its order.
    pub fn amounts_of(&self, listed: &Self) -> Vec<f64> {
        let amounts = HashMap::from_iter(self.amounts());
        listed.amounts().map(|(key, _)| amounts.get(key).copied().unwrap_or(0.0)).collect()
    }

    /// Returns the sum of that value over all rows.
    pub fn total(&self) -> f64 {
        let other = self.other.as_ref().map_or(0.0, |other| other.rank(&self.summary));
        self.ranked.iter().fold(other, |total, (amount, ..)| total + amount)
    }

    /// Returns the number of rows, including `other`.
    pub fn row_count(&self) -> usize {
        self.ranked.len() + usize::from(self.other.is_some())
    }

    /// Renders the rows for `window`.
    pub fn rows(&self, window: Window) -> impl Iterator<Item = Row> {
        let summary = &*self.summary;
        let mut writer = RowWriter::new(&summary.topic, &summary.columns, window);
        writer.is_incomplete = self.is_incomplete;
        if self.error_bound > 0.0 {
            writer.error_bound = Value::number(finite(self.error_bound));
        }
        let ranked = self.ranked.iter().map(|(_, key, row)| (&key[..], row, false));
        ranked.chain(self.other.iter().map(|other| (&[0][..], other, true))).map(move |(key, row, is_other)| {
            row.with_values(summary, key, |values| writer.row(values, &Values(values), is_other))
        })
    }
}

/// A row as a record whose fields are its columns.
struct Values<'a>(&'a [Value<'a>]);

impl Record for Values<'_> {
    fn get(&self, field: FieldId) -> Value<'_> {
        self.0[field]
    }
}
