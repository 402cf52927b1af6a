//! Detects gaps in each producer's sequence numbers.
//!
//! For ids that consist of a producer number and a sequence number, this distinguishes events lost upstream from events
//! lost in the engine.
//!
//! - **Thread**: only the table's owner. If a producer's events are split across tables, each table reports false gaps.
//! - **Input**: event ids, in arrival order.
//! - **Output**: totals and per-producer counts.
//! - **Overload**: the table has a fixed capacity. A new producer evicts the least recently seen producer in its set
//!   and increments `evicted_producers`. The evicted producer's gaps remain in the totals. Ids in other formats look
//!   like producers with one event each, so they cause evictions but no gaps.
//! - **Invariant**: for each tracked producer, distinct sequence numbers seen + missing = highest − first + 1, provided
//!   that no event is more than `WINDOW` late.
#![forbid(unsafe_code)]

use super::id::{EventId, Seed};

/// Number of recent sequence numbers tracked per producer. The bitmap takes 64 of each producer's 128 bytes. Older
/// sequence numbers are counted as `too_late`.
pub const WINDOW: u64 = 512;
const WORDS: usize = (WINDOW / 64) as usize;
/// Number of producers per set. A set's producer numbers fill one cache line, which a lookup scans.
const WAYS: usize = 8;

/// Gap statistics for all producers, including evicted ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GapTotals {
    /// Number of producers currently tracked.
    pub producers: u64,
    /// Sequence numbers that were skipped and have not arrived since.
    pub missing: u64,
    /// Sequence numbers that first arrived after a higher one.
    pub late: u64,
    /// Sequence numbers that arrived more than once.
    pub repeated: u64,
    /// Sequence numbers that are too old to classify as late or repeated.
    pub too_late: u64,
    pub evicted_producers: u64,
}

/// Gap statistics for one producer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProducerGaps {
    pub first: u64,
    pub highest: u64,
    pub missing: u64,
    pub late: u64,
    pub repeated: u64,
    pub too_late: u64,
}

#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Producer {
    gaps: ProducerGaps,
    last_used: u64,
    /// Bitmap of the last `WINDOW` sequence numbers up to `highest`. Bit `sequence % WINDOW` is set if that number has
    /// arrived.
    seen: [u64; WORDS],
}

#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Set([u64; WAYS]);

/// Gap tracking for a bounded number of producers.
pub struct GapTable {
    seed: Seed,
    /// Producer numbers, in sets of `WAYS`. An entry is valid only if the producer's `last_used` is nonzero.
    numbers: Box<[Set]>,
    producers: Box<[Producer]>,
    /// Index of the most recently seen producer, cached because events tend to arrive in runs.
    last: usize,
    clock: u64,
    totals: GapTotals,
}

impl GapTable {
    /// Allocates a table for `producers` producers, rounded up to a power of two and at least 8. Each takes 136 bytes.
    pub fn new(producers: usize) -> Self {
        let count = producers.max(WAYS).next_power_of_two();
        Self {
            seed: Seed::random(),
            numbers: vec![Set::default(); count / WAYS].into(),
            producers: vec![Producer::default(); count].into(),
            last: 0,
            clock: 0,
            totals: GapTotals::default(),
        }
    }

    /// Records the arrival of an id.
    #[inline]
    pub fn observe(&mut self, id: EventId) {
        let (number, sequence) = id.parts();
        self.clock += 1;
        let same = self.numbers[self.last / WAYS].0[self.last % WAYS] == number;
        let known = same && self.producers[self.last].last_used != 0;
        if !known && !self.select(number, sequence) {
            return;
        }
        let producer = &mut self.producers[self.last];
        producer.last_used = self.clock;
        if producer.gaps.highest.checked_add(1) == Some(sequence) {
            producer.gaps.highest = sequence;
            producer.mark(sequence);
        } else {
            out_of_order(producer, sequence, &mut self.totals);
        }
    }

    pub fn totals(&self) -> GapTotals {
        self.totals
    }

    /// Returns the tracked producers and their numbers, in arbitrary order.
    pub fn producers(&self) -> impl Iterator<Item = (u64, ProducerGaps)> {
        let numbers = self.numbers.iter().flat_map(|set| set.0);
        numbers.zip(&self.producers).filter(|(_, p)| p.last_used != 0).map(|(number, p)| (number, p.gaps))
    }

    /// Looks up producer `number` and stores its index in `last`. Returns whether the producer was already in the
    /// table. If it was not, adds it with `sequence` as its first sequence number.
    fn select(&mut self, number: u64, sequence: u64) -> bool {
        let hash = self.seed.hash(EventId::from_parts(number, 0));
        let set = hash as usize & (self.numbers.len() - 1);
        let base = set * WAYS;
        let mut oldest = 0;
        for (way, held) in self.numbers[set].0.iter().enumerate() {
            let last_used = self.producers[base + way].last_used;
            if *held == number && last_used != 0 {
                self.last = base + way;
                return true;
            }
            if last_used < self.producers[base + oldest].last_used {
                oldest = way;
            }
        }
        self.last = base + oldest;
        self.enter(number, sequence);
        false
    }

    #[cold]
    fn enter(&mut self, number: u64, sequence: u64) {
        let producer = &mut self.producers[self.last];
        if producer.last_used == 0 {
            self.totals.producers += 1;
        } else {
            self.totals.evicted_producers += 1;
        }
        let gaps = ProducerGaps { first: sequence, highest: sequence, ..ProducerGaps::default() };
        *producer = Producer { gaps, last_used: self.clock, seen: [0; WORDS] };
        producer.mark(sequence);
        self.numbers[self.last / WAYS].0[self.last % WAYS] = number;
    }
}

impl Producer {
    #[inline]
    fn mark(&mut self, sequence: u64) {
        self.seen[(sequence / 64) as usize % WORDS] |= 1 << (sequence % 64);
    }

    fn is_marked(&self, sequence: u64) -> bool {
        self.seen[(sequence / 64) as usize % WORDS] & 1 << (sequence % 64) != 0
    }

    fn unmark(&mut self, sequence: u64) {
        self.seen[(sequence / 64) as usize % WORDS] &= !(1 << (sequence % 64));
    }
}

/// Records a sequence number that arrived out of order, meaning any number other than `highest + 1`.
#[cold]
fn out_of_order(producer: &mut Producer, sequence: u64, totals: &mut GapTotals) {
    let highest = producer.gaps.highest;
    if sequence > highest {
        let skipped = sequence - highest - 1;
        producer.gaps.missing = producer.gaps.missing.saturating_add(skipped);
        totals.missing = totals.missing.saturating_add(skipped);
        for offset in 1..=skipped.min(WINDOW) {
            producer.unmark(sequence - offset);
        }
        producer.gaps.highest = sequence;
        producer.mark(sequence);
    } else if highest - sequence >= WINDOW {
        producer.gaps.too_late += 1;
        totals.too_late += 1;
    } else if producer.is_marked(sequence) {
        producer.gaps.repeated += 1;
        totals.repeated += 1;
    } else {
        producer.mark(sequence);
        producer.gaps.late += 1;
        totals.late += 1;
        // Sequence numbers below `first` were never counted as missing.
        if sequence > producer.gaps.first {
            producer.gaps.missing -= 1;
            totals.missing -= 1;
        }
    }
}

#[cfg(all(test, not(loom_model)))]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn observe(table: &mut GapTable, producer: u64, sequences: impl IntoIterator<Item = u64>) {
        sequences.into_iter().for_each(|sequence| table.observe(EventId::from_parts(producer, sequence)));
    }

    #[test]
    fn gaps_are_missing_until_they_come_late() {
        let mut table = GapTable::new(8);
        observe(&mut table, 1, [10, 11, 15, 13, 13, 15, 9]);
        let expected = GapTotals { producers: 1, missing: 2, late: 2, repeated: 2, ..GapTotals::default() };
        assert_eq!(table.totals(), expected);
        observe(&mut table, 1, [15 + WINDOW, 15, 16]);
        assert_eq!(table.totals(), GapTotals { missing: 2 + WINDOW - 2, late: 3, too_late: 1, ..expected });
        let (number, gaps) = table.producers().next().expect("one");
        assert_eq!((number, gaps.first, gaps.highest, gaps.too_late), (1, 10, 15 + WINDOW, 1));
    }

    #[test]
    fn extreme_sequence_numbers_are_handled() {
        let mut table = GapTable::new(8);
        observe(&mut table, 0, [0, u64::MAX, u64::MAX, 0]);
        observe(&mut table, u64::MAX, [u64::MAX, u64::MAX - 1]);
        let totals = table.totals();
        assert_eq!((totals.missing, totals.repeated, totals.late, totals.too_late), (u64::MAX - 1, 1, 1, 1));
    }

    #[test]
    fn the_least_recently_seen_producer_is_evicted() {
        let mut table = GapTable::new(8);
        for producer in 0..8 {
            observe(&mut table, producer, [1, 3]);
        }
        observe(&mut table, 0, [4]);
        observe(&mut table, 100, [1]);
        let totals = table.totals();
        assert_eq!((totals.producers, totals.evicted_producers, totals.missing), (8, 1, 8));
        let held: BTreeSet<_> = table.producers().map(|(number, _)| number).collect();
        assert!(held.contains(&0) && held.contains(&100) && !held.contains(&1));
    }

    #[test]
    fn random_ids_stay_within_bounds() {
        let mut table = GapTable::new(64);
        for n in 0..10_000u64 {
            let mixed = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            observe(&mut table, mixed, [mixed.rotate_left(32)]);
        }
        let totals = table.totals();
        assert_eq!((totals.producers + totals.evicted_producers, totals.missing), (10_000, 0));
        assert!(totals.producers <= 64);
    }

    proptest! {
        /// Checks that the counts within the window match a reference model that stores every sequence number.
        #[test]
        fn agrees_with_a_set(events in prop::collection::vec((0u64..4, 1_000u64..1_400), 1..600)) {
            let mut table = GapTable::new(8);
            let mut seen: [BTreeSet<u64>; 4] = Default::default();
            let (mut first, mut highest, mut late, mut repeated) = ([0; 4], [0; 4], 0, 0);
            for (producer, sequence) in events {
                table.observe(EventId::from_parts(producer, sequence));
                let which = producer as usize;
                if seen[which].is_empty() {
                    first[which] = sequence;
                }
                if !seen[which].insert(sequence) {
                    repeated += 1;
                } else if sequence < highest[which] {
                    late += 1;
                }
                highest[which] = highest[which].max(sequence);
            }
            let missing: u64 = (0..4).filter(|&p| !seen[p].is_empty())
                .map(|p| highest[p] - first[p] + 1 - seen[p].range(first[p]..).count() as u64)
                .sum();
            let producers = seen.iter().filter(|set| !set.is_empty()).count() as u64;
            let expected = GapTotals { producers, missing, late, repeated, too_late: 0, evicted_producers: 0 };
            prop_assert_eq!(table.totals(), expected);
        }
    }
}
