//! The columns of a set of flows as one summary sees them: a key and measures for each flow.
//!
//! Absent fields and the types of the others are examined once for the set. Only a flow that differs from the rest is
//! read field by field.

use super::spread::Share;
use super::table::{extreme_of, summand_of, weight};
use super::{LIST_MAX, Summary, add_sum, distinct, extreme_value, improve, key};
use crate::set::{ROWS_MAX, RecordSet, RowMask, Type, alike_rows, rows_in};
use crate::value::FieldId;

type Words = [u64; ROWS_MAX];

/// Space for the first two sums of flows of which some lack them. Those get a zero.
pub(super) type FilledSums = [Words; 2];

/// The longest key with one word of types, and one word for each value.
const PLAIN_WORDS_MAX: usize = 17;

/// The key of each flow.
pub(super) struct Keys {
    words: Box<[u64]>,
    /// The distance from one key to the next.
    stride: usize,
    /// Whether all keys have the same types, and fill the stride.
    are_alike: bool,
    pub(super) lengths: [u16; ROWS_MAX],
    pub(super) hashes: Words,
}

impl Keys {
    pub(super) fn new(key_words: usize) -> Self {
        Self {
            words: vec![0; ROWS_MAX * key_words].into(),
            stride: 0,
            are_alike: false,
            lengths: [0; _],
            hashes: [0; _],
        }
    }

    /// Returns a hash and its key.
    #[inline(always)]
    pub(super) fn get(&self, row: usize) -> (u64, &[u64]) {
        (self.hashes[row], &self.words[row * self.stride..][..self.lengths[row].into()])
    }

    /// Returns all keys, if each has `LENGTH` words.
    #[inline(always)]
    pub(super) fn of_length<const LENGTH: usize>(&self) -> Option<&[[u64; LENGTH]; ROWS_MAX]> {
        self.words.as_chunks().0.first_chunk().filter(|_| self.are_alike && self.stride == LENGTH)
    }

    /// Encodes the keys of `rows`.
    pub(super) fn encode(&mut self, summary: &Summary, set: &RecordSet, rows: RowMask) {
        self.are_alike = false;
        let is_plain = |&field: &FieldId| set.rows_with(field) & rows == 0 || set.outline(field).has_plain_words();
        if !summary.has_plain_key || !summary.by.iter().all(is_plain) {
            return self.encode_each(summary, set, rows);
        }
        self.stride = 1 + summary.by.len();
        // Rows that have the same fields also have the same types.
        for (first, alike) in alike_rows(rows, summary.by.iter().map(|&field| set.rows_with(field))) {
            let mut columns = [&[0; ROWS_MAX]; PLAIN_WORDS_MAX];
            let mut length = 1;
            for &field in &summary.by {
                columns[length] = set.words(field);
                length += usize::from(set.rows_with(field) >> first & 1 == 1);
            }
            let first_key = &mut self.words[first * self.stride..];
            summary.encode_key(&set.row(first), first_key);
            let types = first_key[0];
            match length {
                2 if alike == rows => self.encode_all::<2>(types, &columns, set.row_count(), summary.seed),
                3 if alike == rows => self.encode_all::<3>(types, &columns, set.row_count(), summary.seed),
                4 if alike == rows => self.encode_all::<4>(types, &columns, set.row_count(), summary.seed),
                _ => self.encode_some(types, &columns[1..length], alike, summary.seed),
            }
        }
    }

    /// Encodes short keys as `types`, followed by a word from each column after the first.
    #[inline(never)]
    fn encode_all<const LENGTH: usize>(
        &mut self,
        types: u64,
        columns: &[&Words; PLAIN_WORDS_MAX],
        count: usize,
        seed: [u64; 2],
    ) {
        let Some(keys) = self.words.as_chunks_mut::<LENGTH>().0.first_chunk_mut::<ROWS_MAX>() else { return };
        for row in 0..count.min(ROWS_MAX) {
            let key = std::array::from_fn(|position| if position == 0 { types } else { columns[position][row] });
            keys[row] = key;
            self.hashes[row] = key::hash(&key, seed);
        }
        self.are_alike = true;
        self.stride = LENGTH;
        self.lengths.fill(LENGTH as u16);
    }

    /// Encodes the keys of `rows` as `types`, followed by a word from each column.
    #[inline(never)]
    fn encode_some(&mut self, types: u64, columns: &[&Words], rows: RowMask, seed: [u64; 2]) {
        for row in rows_in(rows) {
            let key = &mut self.words[row * self.stride..][..=columns.len()];
            key[0] = types;
            key[1..].iter_mut().zip(columns).for_each(|(word, column)| *word = column[row]);
            self.hashes[row] = key::hash(key, seed);
            self.lengths[row] = key.len() as u16;
        }
    }

    #[inline(never)]
    fn encode_each(&mut self, summary: &Summary, set: &RecordSet, rows: RowMask) {
        self.stride = summary.key_words;
        for row in rows_in(rows) {
            self.lengths[row] = summary.encode_key(&set.row(row), &mut self.words[row * self.stride..]) as u16;
            self.hashes[row] = key::hash(self.get(row).1, summary.seed);
        }
    }
}

/// The measures of each flow.
pub(super) struct Projection<'a> {
    summary: &'a Summary,
    set: &'a RecordSet,
    /// The leading sums, as far as they are whole numbers in all flows. The first two may also be absent.
    whole_sums: [&'a Words; LIST_MAX],
    whole_count: usize,
    /// The flows that have any other measure.
    irregular: RowMask,
}

impl<'a> Projection<'a> {
    #[inline]
    pub(super) fn new(summary: &'a Summary, set: &'a RecordSet, rows: RowMask, filled: &'a mut FilledSums) -> Self {
        // Without sums, the first of these is the weight of each flow.
        let mut whole_sums = [&[1; ROWS_MAX]; LIST_MAX];
        let mut whole_count = 0;
        let mut filled = filled.iter_mut();
        for (words, column) in whole_sums.iter_mut().zip(summary.sums.iter().map(|&field| set.measure_column(field))) {
            let present = set.rows_with(column) & rows;
            *words = match filled.next() {
                _ if present != 0 && !set.outline(column).has_only(Type::Unsigned) => break,
                _ if present == rows => set.words(column),
                Some(_) if present == 0 => &[0; ROWS_MAX],
                Some(filled) => {
                    *filled = *set.words(column);
                    rows_in(rows & !present).for_each(|row| filled[row] = 0);
                    filled
                }
                None => break,
            };
            whole_count += 1;
        }
        let others = summary.sums[whole_count..].iter().chain(summary.extremes.iter().map(|(field, _)| field));
        let irregular = match whole_count == 0 && !summary.sums.is_empty() || summary.has_distinct() {
            true => rows,
            false => others.fold(0, |rows, &field| rows | set.rows_with(set.measure_column(field))),
        };
        Self { summary, set, whole_sums, whole_count, irregular }
    }

    /// Returns the flows whose only measures are `COUNT` whole sums, and those sums.
    #[inline(always)]
    pub(super) fn only_sums<const COUNT: usize>(&self) -> Option<(RowMask, [&'a Words; COUNT])> {
        (self.whole_count == COUNT).then_some((!self.irregular, *self.whole_sums.first_chunk()?))
    }

    #[inline(always)]
    pub(super) fn flow(&self, row: usize) -> ProjectedFlow<'_> {
        ProjectedFlow { projection: self, row }
    }
}

/// One flow as one summary sees it.
#[derive(Clone, Copy)]
pub(super) struct ProjectedFlow<'a> {
    projection: &'a Projection<'a>,
    row: usize,
}

#[inline(always)]
fn part(sum: [u64; 2], share: Option<Share>) -> [u64; 2] {
    share.map_or(sum, |share| share.of(sum))
}

impl ProjectedFlow<'_> {
    #[inline(always)]
    fn is_regular(self) -> bool {
        self.projection.irregular >> self.row & 1 == 0
    }

    /// Returns the weight of the whole flow, or of a share.
    #[inline(always)]
    pub(super) fn weight(self, share: Option<Share>) -> f64 {
        let Projection { summary, set, whole_sums, .. } = self.projection;
        if self.is_regular() && share.is_none() {
            return whole_sums[0][self.row] as f64;
        }
        let first = summary.sums.first().map(|&field| part(summand_of(&set.row(self.row), field), share));
        weight(first.as_slice(), share.is_none_or(Share::is_last).into())
    }

    /// Adds the whole flow, or a share of its sums, to the measures of a row. It counts with its last share.
    #[inline(always)]
    pub(super) fn add_to(self, measures: &mut [u64], share: Option<Share>) {
        let Projection { whole_sums, whole_count, .. } = self.projection;
        measures[0] += u64::from(share.is_none_or(Share::is_last));
        let (sums, others) = measures[1..].as_chunks_mut().0.split_at_mut(*whole_count);
        for (sum, words) in sums.iter_mut().zip(whole_sums) {
            add_sum(sum, part([words[self.row], 0], share));
        }
        if !self.is_regular() {
            self.add_others(others, share);
        }
    }

    #[inline(never)]
    fn add_others(self, measures: &mut [[u64; 2]], share: Option<Share>) {
        let Projection { summary, set, whole_count, .. } = self.projection;
        let flow = set.row(self.row);
        let mut measures = measures.iter_mut();
        for (&field, sum) in summary.sums[*whole_count..].iter().zip(&mut measures) {
            add_sum(sum, part(summand_of(&flow, field), share));
        }
        for (&(field, order), extreme) in summary.extremes.iter().zip(measures) {
            improve(extreme, extreme_value(&extreme_of(&flow, field)), order);
        }
    }

    /// Returns the hashes for the distinct counts.
    #[inline(always)]
    pub(super) fn hashes(self) -> impl Iterator<Item = u64> {
        let Projection { summary, set, .. } = self.projection;
        summary.distinct.iter().map(move |&field| distinct::hash(set.get(field, self.row), summary.distinct_seed))
    }
}
