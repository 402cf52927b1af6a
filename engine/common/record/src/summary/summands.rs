//! The sums that one thread of a search has formed from consecutive blocks, by window and key.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::groups::Groups;
use super::spread::Share;
use super::tally::{Selection, Turn};
use super::{Listed, Ranking, Summary, key};
use crate::prefetch::PREFETCH_DISTANCE;
use crate::rows::Window;
use crate::value::{FieldId, Record, Value};
use crate::words::mix;

/// Number of keys from which further ones are only listed. Few of them would occur again.
const LINKED_MAX: usize = 1 << 14;
/// The values of an entry are the start and the end of its place, the hash of its key, its measures, and the hashes for
/// its distinct counts.
const HEAD_WORDS: usize = 3;
/// Number of keys whose entries are fetched from memory together.
const BATCH_KEYS: usize = 32;

/// The part of the records that one pass over the log adds up, and the windows into which it divides them.
#[derive(Clone)]
pub struct Scope {
    pub(crate) range: Range<i64>,
    /// `None` if there is only one window.
    pub(crate) every: Option<Duration>,
    pub(super) keys: Keys,
}

/// The keys that get rows of their own.
#[derive(Clone)]
pub(super) enum Keys {
    All,
    Selected(Arc<Selection>),
    Listed(Arc<Listed>),
}

/// The time in which a record counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// The window with this start.
    Window(i64),
    /// A period that extends beyond a window or the range.
    Divided(Range<i64>),
}

impl Default for Scope {
    fn default() -> Self {
        Self { range: i64::MIN..i64::MAX, every: None, keys: Keys::All }
    }
}

impl Scope {
    pub(crate) fn list(&mut self, ranking: &Ranking) {
        self.keys = Keys::Listed(Arc::new(Listed::new(ranking)));
    }

    pub(crate) fn listed(&self) -> Option<&Listed> {
        if let Keys::Listed(listed) = &self.keys { Some(listed) } else { None }
    }

    #[inline]
    pub(crate) fn window(&self, time_ns: i64) -> Window {
        let only = Window { start_ns: i64::MIN, end_ns: i64::MAX, is_partial: false };
        self.every.map_or(only, |every| Window::at(time_ns, every))
    }

    #[inline]
    pub(super) fn clip(&self, period: &Range<i64>) -> Range<i64> {
        period.start.max(self.range.start)..period.end.min(self.range.end)
    }

    /// Returns the place of a record that counts during `period`, or `None` if that is outside of the range.
    #[inline]
    pub(crate) fn place(&self, period: Range<i64>) -> Option<Place> {
        let part = Some(self.clip(&period)).filter(|part| !part.is_empty())?;
        let window = self.window(part.start);
        Some(if part == period && part.end <= window.end_ns {
            Place::Window(window.start_ns)
        } else {
            Place::Divided(period)
        })
    }
}

/// The sums of some records with one key, in one window. The key of `other` is empty.
#[derive(Clone, Copy)]
pub(super) struct Summand<'a> {
    pub(super) hash: u64,
    pub(super) key: &'a [u64],
    pub(super) measures: &'a [u64],
    pub(super) distinct: &'a [u64],
    pub(super) coming: Coming,
}

/// The hashes of two later summands. A table prefetches the slot of the far one, and the entry of the near one.
#[derive(Clone, Copy, Default)]
pub(super) struct Coming {
    pub(super) near: u64,
    pub(super) far: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Summands {
    groups: Groups,
    encoded: Vec<u64>,
    /// Whether a text was too long for a key.
    pub(crate) has_cut_keys: bool,
}

impl Summands {
    pub(crate) fn clear(&mut self) {
        self.groups.clear();
        self.has_cut_keys = false;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.groups.bytes()
    }

    /// Adds a record. If `totals` has the measures of a group of records, this one only supplies their key.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        (summary, scope): (&Summary, &Scope),
        record: &impl Record,
        place: &Place,
        totals: Option<&[u64]>,
    ) {
        self.encoded.resize(summary.record_words(), 0);
        let [measures, mut key, distinct] = if let Some(totals) = totals {
            let length = summary.encode_key(record, &mut self.encoded);
            [totals, &self.encoded[..length], &[]]
        } else {
            summary.encode(record, &mut self.encoded);
            summary.parts(&self.encoded)
        };
        let canonical;
        let (types, values) = key.split_at(key::type_words(summary.by.len()));
        // The length byte of a text that was cut is not ASCII either.
        if key::has_text(types)
            && values.iter().any(|word| word & 0x8080_8080_8080_8080 != 0)
            && has_invalid_text(summary, record, &mut self.has_cut_keys)
        {
            canonical = key::canonical(key, summary.by.len(), None);
            key = &canonical;
        }
        let summand =
            Summand { hash: key::hash(key, summary.seed), key, measures, distinct, coming: Coming::default() };
        Self::insert(&mut self.groups, (summary, scope), place, summand);
    }

    /// Adds totals to the row `other` of a window.
    pub(crate) fn push_other(&mut self, context: (&Summary, &Scope), start_ns: i64, measures: &[u64]) {
        let summand = Summand { hash: 0, key: &[], measures, distinct: &[], coming: Coming::default() };
        Self::insert(&mut self.groups, context, &Place::Window(start_ns), summand);
    }

    /// Adds totals to a window. Their keys have the types of the key of `sample`, which are all numeric. `columns` has the
    /// stored values of those fields that are present, and `rows` starts with the row of `sample`.
    pub(crate) fn push_numeric(
        &mut self,
        (summary, scope): (&Summary, &Scope),
        sample: &impl Record,
        start_ns: i64,
        columns: &[&[u64]],
        rows: &[u32],
        totals: &[u64],
    ) {
        self.encoded.resize(summary.record_words(), 0);
        let (length, width) = (summary.encode_key(sample, &mut self.encoded), summary.measure_words());
        let (first, mut keys, mut hashes) =
            (&self.encoded[..length], self.encoded[..length].repeat(BATCH_KEYS), [0; BATCH_KEYS]);
        for (batch, totals) in rows.chunks(BATCH_KEYS).zip(totals.chunks(BATCH_KEYS * width)) {
            for (at, values) in (length - columns.len()..).zip(columns) {
                let prefix = first[at] ^ values[rows[0] as usize];
                batch
                    .iter()
                    .enumerate()
                    .for_each(|(index, row)| keys[index * length + at] = prefix ^ values[*row as usize]);
            }
            for (hash, key) in hashes.iter_mut().zip(keys.chunks_exact(length)) {
                *hash = key::hash(key, summary.seed);
                self.groups.prefetch(mix(*hash, start_ns as u64));
            }
            hashes.iter().for_each(|hash| self.groups.prefetch_entry(mix(*hash, start_ns as u64)));
            for ((&hash, key), measures) in hashes.iter().zip(keys.chunks_exact(length)).zip(totals.chunks_exact(width))
            {
                let summand = Summand { hash, key, measures, distinct: &[], coming: Coming::default() };
                Self::insert(&mut self.groups, (summary, scope), &Place::Window(start_ns), summand);
            }
        }
    }

    /// Adds totals to a window, given the values of the key's only field. It stops at the first text that needs the
    /// checks of [`push`](Self::push), and returns the number of values that it has added.
    pub(crate) fn push_values<'v>(
        &mut self,
        (summary, scope): (&Summary, &Scope),
        start_ns: i64,
        values: impl ExactSizeIterator<Item = Value<'v>>,
        totals: &[u64],
    ) -> usize {
        let (mut keys, mut start) = (Vec::with_capacity(values.len()), 0);
        for value in values {
            self.encoded.resize(self.encoded.len().max(start + summary.key_words), 0);
            let (tag, length) = key::encode(value, &mut self.encoded[start + 1..]);
            let key = &mut self.encoded[start..=start + length];
            key[0] = tag;
            if key::has_text(&[tag]) && key.iter().any(|word| word & 0x8080_8080_8080_8080 != 0) {
                break;
            }
            let hash = key::hash(key, summary.seed);
            self.groups.prefetch(mix(hash, start_ns as u64));
            keys.push((hash, start..start + key.len()));
            start += key.len();
        }
        for ((hash, words), measures) in keys.iter().cloned().zip(totals.chunks_exact(summary.measure_words())) {
            let summand =
                Summand { hash, key: &self.encoded[words], measures, distinct: &[], coming: Coming::default() };
            Self::insert(&mut self.groups, (summary, scope), &Place::Window(start_ns), summand);
        }
        keys.len()
    }

    #[inline(always)]
    fn insert(groups: &mut Groups, (summary, scope): (&Summary, &Scope), place: &Place, summand: Summand<'_>) {
        let Summand { mut hash, mut key, measures, distinct, .. } = summand;
        groups.value_words = HEAD_WORDS + measures.len() + distinct.len();
        match &scope.keys {
            Keys::Selected(selection) if selection.turn(hash) == Turn::Past => return,
            Keys::Selected(selection) if selection.turn(hash) == Turn::Later => (hash, key) = (0, &[]),
            Keys::Listed(listed) if !listed.hashes.contains(&hash) => (hash, key) = (0, &[]),
            _ => {}
        }
        let is_linked = distinct.is_empty() && (key.is_empty() || groups.linked_count() < LINKED_MAX);
        let (values, end_ns) = match *place {
            Place::Window(start_ns) if is_linked => {
                (groups.entry(mix(hash, start_ns as u64), start_ns as u64, key), start_ns)
            }
            Place::Window(start_ns) => (groups.append(start_ns as u64, key), start_ns),
            Place::Divided(Range { start, end }) => (groups.append(start as u64, key), end),
        };
        (values[1], values[2]) = (end_ns as u64, hash);
        let (own_measures, own_distinct) = values[HEAD_WORDS..].split_at_mut(measures.len());
        summary.combine(own_measures, measures);
        if !distinct.is_empty() {
            own_distinct.copy_from_slice(distinct);
        }
    }

    /// Calls `add` with the start of a window and a summand for it. Long periods are divided only here, because their
    /// shares can be thousands of times as many as the records.
    #[inline(always)]
    pub(super) fn for_each(&self, summary: &Summary, scope: &Scope, mut add: impl FnMut(i64, Summand<'_>)) {
        let (mut coming, mut shared) = (self.groups.iter().skip(2 * PREFETCH_DISTANCE), Vec::new());
        let mut far_hashes = [0; PREFETCH_DISTANCE];
        for (index, (values, key)) in self.groups.iter().enumerate() {
            let far = coming.next().map_or(0, |it| it.0[2]);
            let near = std::mem::replace(&mut far_hashes[index % PREFETCH_DISTANCE], far);
            let (period, (measures, distinct)) =
                (values[0] as i64..values[1] as i64, values[HEAD_WORDS..].split_at(summary.measure_words()));
            let summand = Summand { hash: values[2], key, measures, distinct, coming: Coming { near, far } };
            if period.is_empty() {
                add(period.start, summand);
            }
            let mut rest = scope.clip(&period);
            while !rest.is_empty() {
                let window = scope.window(rest.start);
                let share = Share::new(&period, rest.start..rest.end.min(window.end_ns));
                measures.clone_into(&mut shared);
                shared[0] = share.is_last().into();
                shared[1..].as_chunks_mut().0[..summary.sums.len()].iter_mut().for_each(|sum| *sum = share.of(*sum));
                add(window.start_ns, Summand { measures: &shared, ..summand });
                rest.start = window.end_ns;
            }
        }
    }
}

/// Returns whether a record's key has text that is not UTF-8, and sets `is_cut` if it has text that is too long.
#[inline(never)]
fn has_invalid_text(summary: &Summary, record: &impl Record, is_cut: &mut bool) -> bool {
    let mut is_invalid = false;
    for field in &summary.by {
        if let Value::Text(text) = record.get(*field) {
            *is_cut |= text.len() > key::TEXT_BYTES_MAX;
            is_invalid |= !text.is_ascii() && str::from_utf8(text).is_err();
        }
    }
    is_invalid
}

impl Summary {
    /// Returns whether the summary only counts and adds.
    pub(crate) fn has_only_totals(&self) -> bool {
        self.extremes.is_empty() && self.distinct.is_empty()
    }

    pub(crate) fn has_distinct(&self) -> bool {
        !self.distinct.is_empty()
    }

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
