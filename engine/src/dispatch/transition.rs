//! Preserves per-topic ordering while the dispatcher switches to a new topic table.

use std::sync::Arc;

use super::link::Link;
use super::topic_table::TopicTable;

/// Keeps the previous table's routes in effect until the events queued under it have completed.
pub(super) struct Transition {
    pub(super) previous: Arc<TopicTable>,
    /// For each link, the sequence number up to which events were queued under the old table.
    pub(super) barriers: Box<[u64]>,
    /// Whether the current event uses the old route. The barrier only advances once the event is queued, because the
    /// transition must not wait for an event that was shed or did not fit.
    pub(super) follows_old: bool,
}

impl Transition {
    /// Returns whether all events queued on a link under the old table have completed. This stays true, because no
    /// later event uses the old route to that link.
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
