//! The ids of the events that this node has dead-lettered as the leader.

use eventstream_cluster::transport::Arrival;
use eventstream_core::dedup::{DedupConfig, IdKey, IdTable};
use eventstream_core::runtime::clock::Nanos;

/// Keeps these ids on this node's clock.
pub(super) struct FailedIds(IdTable);

impl FailedIds {
    pub fn new(config: &DedupConfig) -> Self {
        Self(IdTable::new(DedupConfig { kept_windows: 1, producers: 0, stripes: 1, ..*config }))
    }

    pub fn insert(&self, id: &IdKey, now: Nanos) {
        self.0.insert(id, None, now);
    }

    /// Returns whether an event is a duplicate of a failed one. One that may be its replay is not.
    pub fn has_original(&self, id: &IdKey, arrival: Option<Arrival>, now: Nanos) -> bool {
        let is_first_delivery = arrival.is_some_and(|arrival| arrival.is_first_delivery);
        is_first_delivery && self.0.contains(id, now.saturating_sub(self.0.config().window_ns))
    }

    pub fn maintain(&self, now: Nanos) {
        self.0.maintain(now, 1);
    }
}
