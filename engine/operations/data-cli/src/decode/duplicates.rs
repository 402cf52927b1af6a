//! Recognizes a packet that was captured on several interfaces, such as a bridge and its port.
//!
//! A packet passes each tap once, so the sender has sent as many equal packets as the busiest tap has seen.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use super::headers::Tap;

/// Maximum time between two copies of a packet. It allows for a wait in a transmit queue.
const COPY_DELAY_NS: i64 = 50_000_000;
/// The same for stacked interfaces, which have no queue between them.
const STACKED_DELAY_NS: u64 = 500_000;
/// Number of series that are remembered. They do not expire by time, because interfaces may be saved in batches.
const SERIES_MAX: usize = 1 << 16;
const TAPS_MAX: usize = 64;

/// Equal packets that follow each other within [`COPY_DELAY_NS`].
struct Series {
    last_ns: i64,
    counts: Vec<(Tap, u64)>,
}

#[derive(Default)]
pub(crate) struct Duplicates {
    /// The series, by the hash of their content and the time of their first packet.
    series: BTreeMap<(u64, i64), Series>,
    oldest_first: VecDeque<(u64, i64)>,
    /// Number of packets that were kept although they may be copies.
    pub uncertain_count: u64,
}

impl Duplicates {
    /// Records a packet, and returns whether it is a copy of an earlier one. `has_id` is set if `content` includes an
    /// IP identification, which differs when a sender repeats a message.
    pub fn is_copy(&mut self, content: impl Hash, has_id: bool, tap: Tap, time_ns: i64) -> bool {
        let mut hasher = DefaultHasher::new();
        content.hash(&mut hasher);
        let hash = hasher.finish();
        let latest = self.series.range_mut((hash, i64::MIN)..=(hash, time_ns + COPY_DELAY_NS)).next_back();
        let Some((_, series)) = latest.filter(|(_, series)| time_ns <= series.last_ns + COPY_DELAY_NS) else {
            self.insert((hash, time_ns), Series { last_ns: time_ns, counts: vec![(tap, 1)] });
            return false;
        };
        let is_immediate = time_ns.abs_diff(series.last_ns) <= STACKED_DELAY_NS;
        series.last_ns = series.last_ns.max(time_ns);
        let sent_count = series.counts.iter().map(|(_, count)| *count).max();
        let Some((_, count)) = series.counts.iter_mut().find(|(known, _)| *known == tap) else {
            series.counts.truncate(TAPS_MAX - 1);
            series.counts.push((tap, 1));
            return true;
        };
        let is_ahead = Some(*count) == sent_count;
        if is_ahead && tap.is_ambiguous {
            if has_id && is_immediate {
                return true;
            }
            self.uncertain_count += 1;
        }
        *count += 1;
        !is_ahead
    }

    fn insert(&mut self, key: (u64, i64), series: Series) {
        if self.oldest_first.len() == SERIES_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.series.remove(&oldest);
        }
        self.series.insert(key, series);
        self.oldest_first.push_back(key);
    }
}
