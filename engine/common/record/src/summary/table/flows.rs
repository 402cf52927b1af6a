//! Adds the flows of a set to a table. They need no queue, because their memory can be fetched together.

use std::hint::select_unpredictable;

use super::{CEILING, HEAD_WORDS, NEXT, OTHER, SummaryTable};
use crate::prefetch::{prefetch, prefetch_address};
use crate::set::{RowMask, rows_in};
use crate::summary::projection::{Keys, ProjectedFlow, Projection, Words};
use crate::summary::spread::Share;

/// Number of keys up to which the rows and buckets in use stay in the cache from one wakeup to the next.
const CACHED_KEYS_MAX: usize = 64;

impl SummaryTable {
    /// Prefetches the first row in each flow's bucket. If there is none, a full table needs the bucket's ceiling.
    #[inline(never)]
    pub(in crate::summary) fn prefetch(&self, rows: RowMask, keys: &Keys) {
        let Some(mask) = self.buckets.len().checked_sub(1).filter(|_| self.key_count > CACHED_KEYS_MAX) else { return };
        let buckets = &self.buckets[..=mask];
        rows_in(rows).for_each(|flow| prefetch(&buckets[keys.hashes[flow] as usize & mask]));
        for flow in rows_in(rows) {
            let bucket = keys.hashes[flow] as usize & mask;
            let index = buckets[bucket] as usize;
            let row = self.words.as_ptr().wrapping_add(index * self.row_words);
            let key = row.wrapping_add(self.key_offset);
            let ceiling = self.ceilings.as_ptr().wrapping_add(bucket).cast();
            prefetch_address(select_unpredictable(index == OTHER && self.is_full(), ceiling, row));
            prefetch_address(row.wrapping_add(HEAD_WORDS + 3));
            prefetch_address(key);
            prefetch_address(key.wrapping_add(usize::from(keys.lengths[flow]) - 1));
        }
    }

    /// Adds whole flows.
    pub(in crate::summary) fn add_flows(&mut self, mut rows: RowMask, keys: &Keys, flows: &Projection<'_>) {
        if let Some((regular, sums)) = flows.only_sums() {
            rows = rows & !regular | self.add_sums(rows & regular, keys, sums, 1);
        }
        rows_in(rows).for_each(|row| self.add_flow(keys.get(row), flows.flow(row), None));
    }

    /// Adds two whole sums, such as bytes and packets, and `count` for each flow whose key has a row. Returns the
    /// other flows.
    pub(in crate::summary) fn add_sums(
        &mut self,
        rows: RowMask,
        keys: &Keys,
        sums: [&Words; 2],
        count: u64,
    ) -> RowMask {
        let hashes = &keys.hashes;
        let others = match (keys.of_length::<2>(), keys.of_length::<3>(), keys.of_length::<4>()) {
            (Some(all), ..) => self.add_by_key(rows, hashes, |flow| &all[flow], sums, count),
            (_, Some(all), _) => self.add_by_key(rows, hashes, |flow| &all[flow], sums, count),
            (.., Some(all)) => self.add_by_key(rows, hashes, |flow| &all[flow], sums, count),
            _ => self.add_by_key(rows, hashes, |flow| keys.get(flow).1, sums, count),
        };
        others.unwrap_or(rows)
    }

    /// Implements [`add_sums`](Self::add_sums). The checks that return `None` only save bounds checks in the loop.
    #[inline(never)]
    fn add_by_key<'a>(
        &mut self,
        rows: RowMask,
        hashes: &Words,
        key_of: impl Fn(usize) -> &'a [u64],
        [firsts, seconds]: [&Words; 2],
        added_count: u64,
    ) -> Option<RowMask> {
        let mask = self.buckets.len().checked_sub(1)?;
        let Self { row_words, key_offset, .. } = *self;
        let buckets = &self.buckets[..=mask];
        let words = &mut self.words[..];
        (row_words >= key_offset && key_offset > HEAD_WORDS + 3).then_some(())?;
        let mut others = 0;
        'flows: for flow in rows_in(rows) {
            let own = key_of(flow);
            let mut index = buckets[hashes[flow] as usize & mask] as usize;
            while index != OTHER {
                let (row, key) = words[index * row_words..][..row_words].split_at_mut(key_offset);
                if key[..own.len()].iter().zip(own).any(|(a, b)| a != b) {
                    index = row[NEXT] as usize;
                    continue;
                }
                let Some([count, first, _, second]) = row[HEAD_WORDS..].first_chunk_mut() else { break };
                let Some(sums) = first.checked_add(firsts[flow]).zip(second.checked_add(seconds[flow])) else { break };
                (*first, *second) = sums;
                *count += added_count;
                row[CEILING] = (f64::from_bits(row[CEILING]) + firsts[flow] as f64).to_bits();
                continue 'flows;
            }
            others |= 1 << flow;
        }
        Some(others)
    }

    /// Adds a whole flow, or a share of it.
    #[inline(always)]
    pub(in crate::summary) fn add_flow(
        &mut self,
        (hash, key): (u64, &[u64]),
        flow: ProjectedFlow<'_>,
        share: Option<Share>,
    ) {
        flow.add_to(self.enter(hash, key, flow.weight(share), flow.hashes()).1, share);
    }
}
