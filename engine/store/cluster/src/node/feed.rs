//! Passes the events of applied entries to the node's streams.
//!
//! The same step fills the streams after a crash, after a write error and in the upgrade from 0.6.0: it starts at an
//! entry that they have, and the queue ignores the events that they do not need.
//!
//! - **Overload**: while the queue is full, or a stream fetches older events from another node, the entries wait in the
//!   log.

use super::{Node, Records, Stopped};
use crate::StreamQueue;
use crate::format::{Run, Stamp, State, epoch_of};

/// Size of the entries that one call may read.
const STEP_BYTES: u64 = 8 << 20;
const READ_BYTES: u64 = 1 << 20;

/// The last entry whose events are in the streams or in their queue.
#[derive(Clone, Copy)]
pub(super) struct Fed {
    index: u64,
    event_count: u64,
}

impl Fed {
    fn at(state: &State) -> Self {
        Self { index: state.tip.index, event_count: state.tip.next_offset }
    }
}

impl<R: Records> Node<R> {
    /// Queues the events that have been applied since the last call, as far as they fit.
    pub fn feed_streams(&mut self) -> Result<(), Stopped> {
        let Some(queue) = self.options.log.streams.clone() else { return Ok(()) };
        if queue.take_reset() {
            self.fed = None;
        }
        if self.has_fed_streams() {
            return Ok(());
        }
        self.fed = self.fed.filter(|fed| fed.index >= self.log().base().tip.index).or_else(|| self.rewind(&queue));
        let mut bytes = 0;
        while bytes < STEP_BYTES && queue.has_room() && queue.missing().is_none() {
            let Some(fed) = self.fed.filter(|fed| fed.index < self.state.tip.index) else { break };
            bytes += self.feed_after(fed, &queue)?;
        }
        let (ends, has_fed) = (self.state.stream_ends(), self.has_fed_streams());
        queue.set_committed(&ends, !has_fed);
        // A recovery starts an epoch in each stream, also in one that gets no events.
        for (stream, end) in ends.into_iter().filter(|_| has_fed) {
            queue.push(Run { stream, epoch: epoch_of(self.state.tip.term), offsets: end..end, ..Run::default() });
        }
        Ok(())
    }

    /// Returns whether all applied events are in the streams or in their queue.
    pub fn has_fed_streams(&self) -> bool {
        self.options.log.streams.is_none() || self.fed.is_some_and(|fed| fed.index == self.state.tip.index)
    }

    /// Returns whether readers see the events, and each is on this node's disk, either in the log or in a stream.
    pub fn has_all_events(&self) -> bool {
        let ends = self.log().base().stream_ends();
        let has_all = |queue: &StreamQueue| !queue.is_behind() && queue.has_reached(&ends, |stream| stream.synced);
        self.has_fed_streams() && self.options.log.streams.as_deref().is_none_or(has_all)
    }

    /// Returns a recent entry that the streams have. If the log has none, they must first catch up with its base.
    fn rewind(&self, queue: &StreamQueue) -> Option<Fed> {
        let is_queued = |state: &State| queue.has_reached(&state.stream_ends(), |stream| stream.queued);
        let is_restored = self.state.tip.index >= self.log().base().tip.index;
        let state =
            if is_restored && is_queued(&self.state) { &self.state } else { self.log().last_state_where(is_queued) };
        queue.require(state.stream_ends());
        is_queued(state).then(|| Fed::at(state))
    }

    /// Queues one batch of entries, and returns its size.
    fn feed_after(&mut self, mut fed: Fed, queue: &StreamQueue) -> Result<u64, Stopped> {
        let entries = self.log().entries(fed.index + 1, self.state.tip.index + 1, READ_BYTES);
        if let Some(error) = self.log().take_unreadable() {
            return Err(error.into());
        }
        for entry in entries.into_iter().flatten() {
            let Stamp { kind, events, .. } = Stamp::of(&entry);
            let event_count = fed.event_count + u64::from(events);
            let runs = Run::all_of(kind, entry.term, fed.event_count..event_count, &entry.data);
            if !runs.into_iter().all(|run| queue.push(run)) {
                return Ok(STEP_BYTES);
            }
            fed = Fed { index: entry.index, event_count };
            self.fed = Some(fed);
        }
        Ok(READ_BYTES)
    }
}
