//! Deduplicates the events in a burst by claiming their ids.

use eventstream_core::acks::{REPLAY, is_replay};
use eventstream_core::dedup::{Delivery, KeyBatch};
use eventstream_core::frame::{FLAG_ACK, FLAG_DEDUP, FLAG_ID};
use eventstream_core::memory::Event;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::topic_word;

use super::Worker;

impl Worker {
    /// Claims the ids of the burst's events in the deduplication table, in one batch. Events whose id is already
    /// claimed are marked as duplicates.
    pub(super) fn claim(&mut self, ring: usize, count: usize, now: Nanos) {
        let Some(claimer) = &self.outcomes.claimer else { return };
        let events = || self.rings[ring].peek(0..count);
        // This pass has no branch per event.
        if events().fold(0, |flags, event| flags | event.shape().head()) & FLAG_ID == 0 {
            return;
        }
        let frames = &self.frames;
        let mut batch = std::mem::take(&mut self.burst.ids);
        batch.fill(claimer, events(), frames, is_deduplicated);
        let KeyBatch { keys, indices } = &batch;
        let follows_boots = claimer.table.ids().config().tracks_gaps();
        let delivery_of = |at: usize| match self.rings[ring].peek(indices[at]..count).next() {
            Some(event) if event.connection() == REPLAY => Delivery::Replay(frames.view(event).payload()),
            Some(event) if is_replay(event.connection()) => Delivery::ShedReplay(frames.view(event).payload()),
            Some(event) if follows_boots && !event.shape().has(FLAG_ACK) => {
                Delivery::Datagram(frames.view(event).payload())
            }
            _ => Delivery::Other,
        };
        let burst = &mut *self.burst;
        claimer.table.claim_each(
            keys,
            delivery_of,
            now,
            #[inline(always)]
            |at, claim| burst.set_claim(indices[at], claim),
        );
        burst.ids = batch;
    }
}

#[inline(always)]
fn is_deduplicated(event: &Event) -> bool {
    event.topic() & topic_word::DEDUP != 0 || event.shape().has(FLAG_DEDUP)
}
