//! Preserves per-topic ordering while the dispatcher switches to a new topic table.

use std::sync::Arc;

use super::link::Link;
use super::topic_table::TopicTable;

/// Keeps the previous table's routes in effect until the events queued under it have completed.
pub(super) struct Transition {
    pub(super) previous: Arc<TopicTable>,
    /// For each link, the sequence number up to which events were queued under the old table.
    pub(super) barriers: Box<[u64]>,
    /// Whether the event being dispatched uses its old route.
    ///
    /// If so, the link's barrier is advanced once the event has been queued. Advancing it earlier would make the
    /// transition wait for an event that may be shed or may not fit.
    pub(super) follows_old: bool,
}

impl Transition {
    /// Returns whether all events queued on a link under the old table have completed. Once true, the result never
    /// changes, because later events use their new routes.
    pub(super) fn has_ended(&self, index: usize, link: &Link) -> bool {
        link.consumed() >= self.barriers[index]
    }

    #[cold]
    pub(super) fn queued(&mut self, index: usize, link: &Link) {
        if self.follows_old {
            self.barriers[index] = link.sequence();
        }
    }
}
