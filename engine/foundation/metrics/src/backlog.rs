//! The report's section about waiting and shed datagram events.

use serde::{Deserialize, Serialize};

use super::TrafficShare;

/// The datagram events that are waiting for their workers, and those being shed because they do not fit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogReport {
    /// Number of waiting events.
    pub events: u64,
    /// Memory that the waiting events use.
    pub bytes: u64,
    /// Memory that the backlog may use.
    pub capacity_bytes: u64,
    /// Time for which the oldest event has waited, in nanoseconds.
    pub age_ns: u64,
    /// Events and records shed per second, over the last second. A state that an operator or a threshold has set does
    /// not count here.
    pub shed_events_per_s: f64,
    /// The senders that lose most of those events, in descending order.
    pub shed_senders: Vec<TrafficShare>,
    /// Whether events have recently waited for over half of the deduplication window, while ids were in use.
    pub distorts_dedup: bool,
}

impl BacklogReport {
    /// Lists the first `count` of the senders being shed, with their rates.
    pub fn describe_senders(&self, count: usize) -> String {
        let named = &self.shed_senders[..count.min(self.shed_senders.len())];
        let mut parts: Vec<_> = named.iter().map(|one| format!("{} ({:.0}/s)", one.name, one.events_per_s)).collect();
        let rest = self.shed_events_per_s - named.iter().map(|one| one.events_per_s).sum::<f64>();
        parts.extend((rest >= 1.0).then(|| format!("other senders ({rest:.0}/s)")));
        parts.join(", ")
    }
}
