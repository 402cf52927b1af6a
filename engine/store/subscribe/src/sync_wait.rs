//! Waits briefly, without blocking, until the records that streams have written are readable. A new reader would otherwise
//! find the end of a stream up to a whole sync interval in the past.

use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::Follower;
use eventstream_storage::log::{SYNC_WAIT, View};

/// Interval at which the delivery agent polls a request that no wakeup may announce.
pub(crate) const POLL_NS: Nanos = 1_000_000;

pub(crate) struct SyncWait {
    /// Each stream that is behind, with its claim to a prompt sync and the offset that it must reach.
    streams: Vec<(Arc<View>, (Follower, u64))>,
    deadline: Nanos,
}

impl SyncWait {
    pub fn of<'v>(views: impl Iterator<Item = &'v Arc<View>>, now: Nanos) -> Self {
        let streams = views.filter_map(|view| Some((view.clone(), view.follow_written()?))).collect();
        Self { streams, deadline: now + SYNC_WAIT.as_nanos() as Nanos }
    }

    pub fn is_over(&self, now: Nanos) -> bool {
        now >= self.deadline || self.streams.iter().all(|(view, (_, offset))| view.end_offset() >= *offset)
    }
}
