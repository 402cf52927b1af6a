//! Derives the keys under which the leader claims events, and follows their numbers if gaps are tracked.

use eventstream_cluster::admission::Stage;
use eventstream_cluster::payload_digest;
use eventstream_core::acks::AckStatus;
use eventstream_core::dedup::{Arrival, IdKey};
use eventstream_core::frame::FrameView;
use eventstream_metrics::Counter;

use super::late_copies::Reception;
use super::{Admission, OpenBatch};
use crate::batch::body_of;
use crate::sources::EventSource;

impl Admission {
    /// Gives a new batch the keys of its ids, and ends its late copies. Call this in the order of the batches' arrival.
    pub(super) fn receive_ids(&mut self, batch: &mut OpenBatch) {
        let Some(forwarded) = &batch.forwarded else { return };
        let events = forwarded.events.clone();
        let waited_ns = forwarded.arrival.at.elapsed().as_nanos() as u64;
        let time_ms = (self.now.saturating_sub(waited_ns) / 1_000_000) as u32;
        for event in Vec::from_iter(batch.progress.at(Stage::Unclaimed)) {
            let view = FrameView::new(body_of(&events, &batch.frames[event]), batch.frames[event].shape);
            let (Some(id), source) = (view.id(), batch.sources.get(event)) else { continue };
            let key = self.spec.scope.key(id, source.user, view.topic_bytes());
            let is_followed =
                self.spec.ids.table.config().tracks_gaps() && self.spec.scope.input_of(view.topic_bytes()).is_none();
            batch.ids[event] = if is_followed { self.follow(key, view, source, time_ms) } else { Some(key) };
            if batch.ids[event].is_none() {
                batch.end(event, AckStatus::REPLICATED.of_duplicate());
                self.waiting_events -= 1;
                self.counters.add(Counter::DUPLICATE, 1);
                self.counters.add(Counter::NODE_EVENTS_ENDED, 1);
            }
        }
    }

    /// Follows an event's number. Returns the key to claim, or `None` for a late copy.
    fn follow(&mut self, key: IdKey, event: FrameView<'_>, source: EventSource, time_ms: u32) -> Option<IdKey> {
        let (ids, payload) = (&self.spec.ids, &payload_digest(event.payload()));
        let with_payload = key.with_payload(payload);
        // Only the node that receives all of a counter's events knows its gaps.
        if source.has_unreplicated {
            ids.table.ignore_gaps_of(key.producer());
        }
        if source.is_replayed && ids.needs_payload(&key, true) {
            return Some(with_payload);
        }
        let reception = source.receiver.map(|node| Reception { node, time_ms });
        if reception.is_some_and(|reception| self.late_copies.has(&with_payload, reception, ids.table.boot_count(&key)))
        {
            return None;
        }
        let (topic, may_be_reboot) = (event.topic_bytes(), source.receiver.is_some());
        ids.follow(Arrival {
            key,
            topic,
            payload: Some(payload),
            may_be_reboot,
            sender: [0; 16],
            is_replicated: false,
        });
        let Some(reception) = reception else { return Some(key) };
        self.late_copies.note(&with_payload, reception, ids.table.boot_count(&key));
        Some(if ids.needs_payload(&key, false) { with_payload } else { key })
    }
}
