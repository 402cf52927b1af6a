//! What the traffic consists of, by the dispatchers' samples. Belongs to the control thread.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;

use crate::dispatch::TrafficSample;
use crate::metrics::{Traffic, TrafficShare};
use crate::queue::spsc;
use crate::runtime::clock::Nanos;

/// Samples are counted for this long, then shown. With a thousand a second a share of a tenth is off by a fifteenth of itself.
const WINDOW_NS: Nanos = 2_000_000_000;
/// Topics and senders that a report has.
const SHOWN: usize = 20;

#[derive(Default)]
pub(crate) struct TrafficMeter {
    samples: Vec<spsc::Consumer<TrafficSample>>,
    events: u64,
    topics: HashMap<Vec<u8>, u64>,
    senders: HashMap<IpAddr, u64>,
    began: Nanos,
    shown: Traffic,
}

impl TrafficMeter {
    pub fn new(samples: Vec<spsc::Consumer<TrafficSample>>) -> Self {
        Self { samples, ..Self::default() }
    }

    /// Takes in what has been sampled. Call it often: the rings are short.
    pub fn look(&mut self, now: Nanos) {
        let Self { samples, events, topics, senders, .. } = self;
        for ring in samples {
            let count = ring.available(usize::MAX);
            ring.take_each(count, |sample| {
                *events += sample.events;
                *topics.entry(sample.topic().to_vec()).or_default() += sample.events;
                let sender = sample.peer.socket_address();
                // Dead letters that are replayed, and events of this process, have none.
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

    /// The last whole window.
    pub fn shown(&self) -> &Traffic {
        &self.shown
    }
}

/// Empties `counts` into the largest shares, largest first.
fn largest<K: Eq + Hash + Ord>(
    counts: &mut HashMap<K, u64>,
    seconds: f64,
    name: impl Fn(K) -> String,
) -> Vec<TrafficShare> {
    let mut all: Vec<(K, u64)> = counts.drain().collect();
    // By name where counts are equal, so that they do not change places from one look to the next.
    all.sort_unstable_by(|(one, more), (other, less)| less.cmp(more).then_with(|| one.cmp(other)));
    all.truncate(SHOWN);
    all.into_iter().map(|(key, count)| TrafficShare { name: name(key), events_per_s: count as f64 / seconds }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_come_first_and_a_window_begins_empty() {
        let mut counts: HashMap<u32, u64> = (0..100).map(|number| (number, u64::from(number / 2))).collect();
        let shares = largest(&mut counts, 2.0, |number| number.to_string());
        assert_eq!((shares.len(), counts.len()), (SHOWN, 0));
        let first: Vec<_> = shares.iter().take(3).map(|share| (share.name.as_str(), share.events_per_s)).collect();
        assert_eq!(first, [("98", 24.5), ("99", 24.5), ("96", 24.0)]);
    }
}
