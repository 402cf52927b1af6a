//! A latency histogram with a single writer and concurrent readers.
//!
//! `hdrhistogram::Histogram` cannot be read while another thread records into it. This type uses the same bucket scheme
//! (equal-width sub-buckets within each power of two) on top of atomics, so recording is one load and one store to a
//! cache line owned by the writer. Readers copy the buckets into an `hdrhistogram::Histogram` to compute percentiles.
//! That histogram's buckets subdivide ours, so the copy adds no error.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

/// Each power of two has 64 sub-buckets, so values are accurate to within 1.6 %.
const SUB_BITS: u32 = 6;
const SUBS: usize = 1 << SUB_BITS;
/// Values are clamped to 2^40 ns, which is about 18 minutes.
const MAX_BITS: u32 = 40;
const BUCKETS: usize = (MAX_BITS - SUB_BITS + 1) as usize * SUBS;

/// Percentiles in nanoseconds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LatencySummary {
    pub p50: u64,
    pub p99: u64,
    pub p999: u64,
    pub max: u64,
    /// Number of recorded values.
    pub count: u64,
}

/// A latency histogram. Clones share the same buckets, and only one clone may record values.
#[derive(Clone)]
pub struct Histogram {
    buckets: Arc<[AtomicU64]>,
    max: Arc<AtomicU64>,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { buckets: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(), max: Arc::new(AtomicU64::new(0)) }
    }
}

#[inline]
fn bucket(value: u64) -> usize {
    let value = value.min((1 << MAX_BITS) - 1);
    let bits = 64 - value.leading_zeros();
    if bits <= SUB_BITS {
        return value as usize;
    }
    let shift = bits - SUB_BITS - 1;
    // The top bit is implicit. The next SUB_BITS bits select the sub-bucket.
    (shift as usize + 1) * SUBS + ((value >> shift) as usize - SUBS)
}

/// Returns the largest value in a bucket, so that percentiles are never underestimated.
fn bucket_top(index: usize) -> u64 {
    if index < SUBS {
        return index as u64;
    }
    let shift = index / SUBS - 1;
    (((index % SUBS + SUBS) as u64 + 1) << shift) - 1
}

impl Histogram {
    /// Records `count` samples of `value` nanoseconds. Only one thread may call this.
    #[inline]
    pub fn record(&self, value: u64, count: u64) {
        let cell = &self.buckets[bucket(value)];
        // There is only one writer, so a separate load and store is sufficient.
        cell.store(cell.load(Ordering::Relaxed) + count, Ordering::Relaxed);
        if value > self.max.load(Ordering::Relaxed) {
            self.max.store(value, Ordering::Relaxed);
        }
    }

    /// Returns the upper bound and the count of each range that has values. A power of two has eight ranges.
    pub fn ranges(&self) -> Vec<(u64, u64)> {
        const WIDTH: usize = SUBS / 8;
        let counts =
            self.buckets.chunks(WIDTH).map(|cells| cells.iter().map(|cell| cell.load(Ordering::Relaxed)).sum());
        (1..).map(|end| bucket_top(end * WIDTH - 1)).zip(counts).filter(|(_, count)| *count > 0).collect()
    }

    /// Computes percentiles across several agents' histograms.
    pub fn summarize<'a>(histograms: impl IntoIterator<Item = &'a Histogram>) -> LatencySummary {
        let Ok(mut all) = hdrhistogram::Histogram::new_with_bounds(1, 1 << MAX_BITS, 3) else {
            return LatencySummary::default();
        };
        let mut max = 0;
        for histogram in histograms {
            let counts = histogram.buckets.iter().map(|cell| cell.load(Ordering::Relaxed));
            for (index, count) in counts.enumerate().filter(|(_, count)| *count > 0) {
                all.saturating_record_n(bucket_top(index), count);
            }
            max = max.max(histogram.max.load(Ordering::Relaxed));
        }
        if all.is_empty() {
            return LatencySummary::default();
        }
        let at = |quantile| all.value_at_quantile(quantile).min(max);
        LatencySummary { p50: at(0.5), p99: at(0.99), p999: at(0.999), max, count: all.len() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_ends_at_most_an_eighth_above_its_values() {
        let histogram = Histogram::default();
        [1023, 1024, 1151, 1152].into_iter().for_each(|value| histogram.record(value, 2));
        assert_eq!(histogram.ranges(), [(1023, 2), (1151, 4), (1279, 2)]);
    }

    proptest::proptest! {
        #[test]
        fn a_value_lies_in_its_bucket(value in 0u64..1 << MAX_BITS) {
            let index = bucket(value);
            proptest::prop_assert!(value <= bucket_top(index));
            proptest::prop_assert!(index == 0 || value > bucket_top(index - 1));
            proptest::prop_assert!((bucket_top(index) - value) * 64 <= value);
        }

        #[test]
        fn a_value_is_reported_as_its_bucket_maximum(value in 1u64..1 << MAX_BITS) {
            let histogram = Histogram::default();
            histogram.record(value, 1);
            histogram.record((1 << MAX_BITS) - 1, 1); // keeps p50 from being clamped to the maximum
            proptest::prop_assert_eq!(Histogram::summarize([&histogram]).p50, bucket_top(bucket(value)));
        }
    }

    #[test]
    fn summary_finds_the_percentiles() {
        let histogram = Histogram::default();
        (1..=1000).for_each(|value| histogram.record(value * 1000, 1));
        let summary = Histogram::summarize([&histogram]);
        assert!((500_000..=507_812).contains(&summary.p50), "{summary:?}");
        assert!((990_000..=1_000_000).contains(&summary.p99), "{summary:?}");
        assert_eq!(summary.max, 1_000_000);
        assert_eq!(summary.count, 1000);
    }
}
