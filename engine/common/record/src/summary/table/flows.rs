//! Adds the flows of a set to a table. They need no queue, because their memory can be fetched together.

use super::{CEILING, HEAD_WORDS, NEXT, OTHER, SummaryTable};
use crate::prefetch::{prefetch, prefetch_address};
use crate::set::{ROWS_MAX, RowMask, rows_in};
use crate::summary::projection::{Keys, ProjectedFlow, Projection};
use crate::summary::spread::Share;

/// Number of keys up to which the rows and buckets in use stay in the cache from one wakeup to the next.
const CACHED_KEYS_MAX: usize = 64;

impl SummaryTable {
    #[inline(never)]
    pub(in crate::summary) fn prefetch(&self, rows: RowMask, keys: &Keys) {
        let Some(mask) = self.buckets.len().checked_sub(1).filter(|_| self.key_count > CACHED_KEYS_MAX) else { return };
        let buckets = &self.buckets[..=mask];
        let bucket = |flow: usize| &buckets[keys.hashes[flow] as usize & mask];
        rows_in(rows).map(bucket).for_each(prefetch);
        for flow in rows_in(rows) {
            let row = self.words.as_ptr().wrapping_add(*bucket(flow) as usize * self.row_words);
            [NEXT, HEAD_WORDS + 3, self.key_offset, self.key_offset + usize::from(keys.lengths[flow]) - 1]
                .into_iter()
                .for_each(|word| prefetch_address(row.wrapping_add(word)));
        }
    }

    /// Adds whole flows.
    pub(in crate::summary) fn add_flows(&mut self, rows: RowMask, keys: &Keys, flows: &Projection<'_>) {
        let hashes = &keys.hashes;
        let others = match (keys.of_length::<2>(), keys.of_length::<3>(), keys.of_length::<4>()) {
            (Some(all), ..) => self.add_usual(rows, hashes, |flow| &all[flow], flows),
            (_, Some(all), _) => self.add_usual(rows, hashes, |flow| &all[flow], flows),
            (.., Some(all)) => self.add_usual(rows, hashes, |flow| &all[flow], flows),
            _ => self.add_usual(rows, hashes, |flow| keys.get(flow).1, flows),
        };
        let others = rows_in(others.unwrap_or(rows));
        if self.threshold > 0.0 {
            others
                .clone()
                .for_each(|row| prefetch(&self.ceilings[keys.hashes[row] as usize & (self.buckets.len() - 1)]));
        }
        others.for_each(|row| self.add_flow(keys.get(row), flows.flow(row), None));
    }

    /// Adds the flows that have two whole sums, such as bytes and packets, and a key that has a row. Returns the
    /// others, or `None` if the set has other sums.
    #[inline(never)]
    fn add_usual<'a>(
        &mut self,
        rows: RowMask,
        hashes: &[u64; ROWS_MAX],
        key_of: impl Fn(usize) -> &'a [u64],
        flows: &Projection<'_>,
    ) -> Option<RowMask> {
        let (regular, [firsts, seconds]) = flows.only_sums()?;
        let mask = self.buckets.len().checked_sub(1)?;
        let Self { row_words, key_offset, .. } = *self;
        let buckets = &self.buckets[..=mask];
        let words = &mut self.words[..];
        (row_words >= key_offset && key_offset > HEAD_WORDS + 3).then_some(())?;
        let mut others = rows & !regular;
        'flows: for flow in rows_in(rows & regular) {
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
                *count += 1;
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
