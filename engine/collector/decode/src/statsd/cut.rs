//! Remembers the values of a flush that a reload or restart has cut short, off the data path.
//!
//! Each part of such a flush has its own row, and the rows add up. Graphite keeps only the last row of a flush, and
//! percentiles and sets cannot be added, so later rows also have the statistics of the whole flush.

use eventstream_record::value::{Address, finite};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::MetricType;
use super::merge::{Key, Share, total};
use super::table::{Measures, StoredValue, bucket};

/// Number of values in a flush above which those of timers are kept within 1 %, so that they do not delay a restart.
pub(super) const EXACT_VALUES_MAX: usize = 65_536;

/// The values that one series has received in the earlier parts of a flush. All numbers are finite.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct EarlierPart {
    /// The time at which the flush is due.
    pub(super) due_ns: i64,
    /// The hash of the topic of the part's row. Older versions did not save it.
    topic_hash: Option<u64>,
    /// The bits of the sum, the count, the minimum and the maximum.
    measure_bits: [u64; 4],
    /// The bits of each different value or member, and its count.
    values: Vec<(u64, f64)>,
    is_bucketed: bool,
}

impl EarlierPart {
    pub(super) fn new(shares: &[Share], topic: &str, due_ns: i64, is_large: bool) -> Self {
        let is_rounded = is_large && shares[0].key.metric_type == MetricType::Timer;
        let stored = shares.iter().flat_map(|share| &share.values);
        let mut values =
            Vec::from_iter(stored.map(|it| (if is_rounded { bucket(it.bits) } else { it.bits }, finite(it.count))));
        values.sort_unstable_by_key(|(bits, _)| *bits);
        values.dedup_by(|(bits, count), (kept_bits, kept_count)| {
            if bits == kept_bits {
                *kept_count = finite(*kept_count + *count);
            }
            bits == kept_bits
        });
        let each = |get: fn(&Measures) -> f64| shares.iter().map(move |share| get(&share.measures));
        let measures = [
            total(each(|it| it.sum)),
            total(each(|it| it.count)),
            each(|it| it.min).fold(f64::MAX, f64::min),
            each(|it| it.max).fold(f64::MIN, f64::max),
        ];
        let is_bucketed = is_rounded || shares.iter().any(|share| share.is_bucketed);
        let topic_hash = Some(xxh3_64(topic.as_bytes()));
        Self { due_ns, topic_hash, measure_bits: measures.map(f64::to_bits), values, is_bucketed }
    }

    /// Returns whether a row on `topic` continues this part. Readers add up the rows of different topics themselves.
    pub(super) fn is_continued_on(&self, topic: &str) -> bool {
        self.topic_hash.is_none_or(|hash| hash == xxh3_64(topic.as_bytes()))
    }

    pub(super) fn into_share(self, key: Key) -> Share {
        let [sum, count, min, max] = self.measure_bits.map(f64::from_bits);
        Share {
            sender: Address::default(),
            key,
            measures: Measures { sum, count, min, max, ..Measures::EMPTY },
            values: self.values.into_iter().map(|(bits, count)| StoredValue { bits, count, weight: count }).collect(),
            is_milliseconds: false,
            is_bucketed: self.is_bucketed,
        }
    }
}
