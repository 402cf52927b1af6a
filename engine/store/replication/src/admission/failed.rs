//! The ids of the events that this node has dead-lettered as the leader.

use eventstream_cluster::format::Tip;
use eventstream_cluster::transport::Arrival;
use eventstream_cluster::{Age, CommittedIds, EventId, Lookup};
use eventstream_config::Dedup;
use eventstream_core::runtime::clock::Nanos;

/// Keeps these ids by the same rules as those of committed events, but on this node's clock.
pub struct FailedIds(CommittedIds);

impl FailedIds {
    pub fn new(dedup: &Dedup) -> Self {
        Self(CommittedIds::new(dedup.window.as_nanos() as u64, dedup.capacity as usize, &Tip::default()))
    }

    pub(super) fn insert(&mut self, id: EventId, now: Nanos) {
        self.0.insert(id, now);
    }

    /// Returns whether an event is a duplicate of a failed one. One that may be its replay is not.
    pub(super) fn has_original(&self, id: &EventId, arrival: Option<Arrival>, now: Nanos) -> bool {
        arrival.is_some_and(|arrival| arrival.is_first_delivery)
            && self.0.look_up(id, now, Age::default()) == Lookup::Committed
    }
}
