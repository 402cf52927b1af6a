//! Estimates the busiest topics and senders from the dispatchers' traffic samples. Runs on the control thread.

use std::hash::Hash;
use std::net::IpAddr;

use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::TrafficSample;
use eventstream_metrics::{Traffic, TrafficShare};
use foldhash::HashMap;

/// Length of the sampling window. At 1,000 samples per second, the estimate for a topic with 10% of the traffic has a
/// relative error of about 7%.
const WINDOW_NS: Nanos = 2_000_000_000;
/// Maximum number of topics, and of senders, in a report.
const TOP_COUNT: usize = 20;

#[derive(Default)]
pub(crate) struct TrafficMeter {
    samples: Vec<spsc::Consumer<TrafficSample>>,
    events: u64,
    topics: HashMap<Vec<u8>, u64>,
    senders: HashMap<IpAddr, u64>,
    began: Nanos,
    /// The traffic of the last complete window.
    pub shown: Traffic,
}

impl TrafficMeter {
    pub fn new(samples: Vec<spsc::Consumer<TrafficSample>>) -> Self {
        Self { samples, ..Self::default() }
    }

    /// Collects the pending samples. Call this often, because the sample rings are small.
    pub fn look(&mut self, now: Nanos) {
        let Self { samples, events, topics, senders, .. } = self;
        for ring in samples {
            let count = ring.available(usize::MAX);
            ring.take_each(count, |sample| {
                *events += sample.events;
                match topics.get_mut(sample.topic()) {
                    Some(count) => *count += sample.events,
                    None => _ = topics.insert(sample.topic().to_vec(), sample.events),
                }
                let sender = sample.peer.socket_address();
                // Replayed dead letters and in-process events have no sender address.
                if sender.port() != 0 {
                    *senders.entry(sender.ip()).or_default() += sample.events;
                }
            });
            ring.release();
        }
        let elapsed = now.saturating_sub(self.began);
        if elapsed >= WINDOW_NS {
            let seconds = elapsed as f64 / 1e9;
            self.began = now;
            self.shown = Traffic {
                events_per_s: std::mem::take(&mut self.events) as f64 / seconds,
                topic_count: self.topics.len() as u64,
                sender_count: self.senders.len() as u64,
                topics: largest(&mut self.topics, seconds, |topic| String::from_utf8_lossy(&topic).into_owned()),
                senders: largest(&mut self.senders, seconds, |sender| sender.to_string()),
            };
        }
    }
}

/// Drains `counts` and returns the largest entries as rates, in descending order.
pub(crate) fn largest<K: Eq + Hash + Ord>(
    counts: &mut HashMap<K, u64>,
    seconds: f64,
    name: impl Fn(K) -> String,
) -> Vec<TrafficShare> {
    let mut all: Vec<(K, u64)> = counts.drain().collect();
    // Break ties by name, so that the order is stable between reports.
    all.sort_unstable_by(|(one, more), (other, less)| less.cmp(more).then_with(|| one.cmp(other)));
    all.truncate(TOP_COUNT);
    all.into_iter().map(|(key, count)| TrafficShare { name: name(key), events_per_s: count as f64 / seconds }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_come_first_and_a_window_begins_empty() {
        let mut counts: HashMap<u32, u64> = (0..100).map(|number| (number, u64::from(number / 2))).collect();
        let shares = largest(&mut counts, 2.0, |number| number.to_string());
        assert_eq!((shares.len(), counts.len()), (TOP_COUNT, 0));
        let first: Vec<_> = shares.iter().take(3).map(|share| (share.name.as_str(), share.events_per_s)).collect();
        assert_eq!(first, [("98", 24.5), ("99", 24.5), ("96", 24.0)]);
    }
}
