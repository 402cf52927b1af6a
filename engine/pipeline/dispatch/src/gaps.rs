//! Follows the numbers of frames as they arrive, before any is shed or waits in the backlog.

use eventstream_core::acks::{FORWARDED, is_replay};
use eventstream_core::dedup::{Arrival, KeyBatch};
use eventstream_core::frame::{FLAG_DEDUP, FLAG_SUMMARY};
use eventstream_core::memory::Event;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counter;

use super::dispatcher::Router;
use super::topic_table::TopicTable;

/// The ids that the engine makes are not sequential, and replayed or forwarded ones have been seen.
#[inline(always)]
fn is_numbered(event: &Event) -> bool {
    let shape = event.shape();
    let is_new = !is_replay(event.connection()) && event.connection() != FORWARDED;
    !shape.has(FLAG_DEDUP) && !shape.has(FLAG_SUMMARY) && is_new
}

impl Router {
    /// Follows the next `count` events of a lane.
    #[inline]
    pub(super) fn follow_numbers(
        &mut self,
        table: &TopicTable,
        lane: &spsc::Consumer<Event>,
        count: usize,
        now: Nanos,
    ) {
        let Some(claimer) = &self.gaps else { return };
        let frames = &self.frames;
        self.numbered.fill(claimer, lane.peek(0..count), frames, is_numbered);
        let KeyBatch { keys, indices } = &self.numbered;
        let arrival_of = |at: usize| {
            let event = lane.peek(indices[at]..count).next().expect("the index is that of an event");
            Arrival {
                key: keys[at],
                topic: frames.view(event).topic_bytes(),
                payload: Some(frames.view(event).payload()),
                may_be_reboot: frames.is_datagram(event),
                sender: frames.sender(event).address,
                is_replicated: self
                    .replicated
                    .as_ref()
                    .is_some_and(|route| route.link == self.routes.of(table, event).link as usize),
            }
        };
        let repeated_count = claimer.table.ids().follow_each(keys, arrival_of, now);
        self.counters.add(Counter::GAP_REPEATED, repeated_count);
    }
}
