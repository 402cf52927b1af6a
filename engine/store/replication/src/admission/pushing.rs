//! Passes the admitted events to the worker.

use eventstream_cluster::admission::Stage;
use eventstream_core::acks::FORWARDED;
use eventstream_core::frame::{FLAG_ACK, Shape, UNNAMED_TOPICS};
use eventstream_core::memory::{BYTES_BEFORE_COPY, CopyPrefix, Peer, Route};
use eventstream_metrics::Counter;

use super::Admission;
use super::resent::ReceiptCheck;
use crate::batch::body_of;
use crate::link::AdmittedEvent;
use crate::sources::EventSource;

impl Admission {
    /// Passes admitted events to the worker, one batch at a time.
    pub(super) fn push(&mut self) -> usize {
        let mut count = 0;
        for at in 0..self.open.len() {
            let batch = &self.open[at];
            let Some(forwarded) = &batch.forwarded else { continue };
            if !forwarded.is_wanted() {
                self.return_batch(at);
                continue;
            }
            let admitted: Vec<usize> = batch.progress.at(Stage::Admitted).collect();
            // Later batches from the same node must not overtake a batch that is still being checked.
            if batch.is_claiming || batch.receipt_check != ReceiptCheck::Done {
                break;
            }
            let mut rest = &admitted[..];
            while !rest.is_empty() {
                let pushed = self.push_events(at, rest);
                if pushed == 0 {
                    return count;
                }
                (rest, count) = (&rest[pushed..], count + pushed);
            }
        }
        count
    }

    /// Passes as many of a batch's events to the worker as fit in a slot. Returns their number, which is zero if there
    /// is no capacity for them yet.
    fn push_events(&mut self, at: usize, admitted: &[usize]) -> usize {
        let Self { spec, open, places, free, .. } = self;
        let (batch, mut size) = (&mut open[at], 0);
        let fitting = admitted.iter().take_while(|event| {
            size += BYTES_BEFORE_COPY + batch.frames[**event].length as usize;
            size <= spec.pool.slot_bytes()
        });
        let count = fitting.count();
        let admitted = &admitted[..count];
        let is_other_term = spec.pipeline.term() != batch.progress.term() && free.len() < places.len();
        if is_other_term || free.len() < count || spec.ring.room(count) < count {
            return 0;
        }
        let (Some(forwarded), Some(mut slot)) = (&batch.forwarded, spec.pool.acquire()) else { return 0 };
        spec.pipeline.set_term(batch.progress.term());
        let bytes = spec.pool.bytes_mut(&mut slot);
        let mut position = 0;
        let mut offsets = Vec::with_capacity(count);
        let ordinals = free.split_off(free.len() - count);
        let (without_ids, mut table) = (batch.without_ids(), spec.pipeline.admitted());
        // The lowest ordinals are used first, so the table grows only with the number of events in flight.
        let length = table.len().max(places.len() - free.len());
        table.resize(length, AdmittedEvent::default());
        for (event, ordinal) in admitted.iter().zip(&ordinals) {
            let numbered = batch.sequence.zip(without_ids.binary_search(event).ok());
            let sequence = numbered.map(|(sequence, index)| sequence.event(index as u32));
            let EventSource { user, sender, .. } = batch.sources.get(*event);
            let is_awaited = batch.frames[*event].shape.has(FLAG_ACK)
                || sender == Peer::HANDLER
                || !forwarded.arrival.is_first_delivery;
            table[*ordinal as usize] = AdmittedEvent { sequence, is_awaited };
            places[*ordinal as usize] = (batch.number, *event as u32);
            let body = body_of(&forwarded.events, &batch.frames[*event]);
            let prefix = CopyPrefix { sender, user, ordinal: *ordinal, ..CopyPrefix::NONE };
            let offset = position + BYTES_BEFORE_COPY;
            bytes[position..offset].copy_from_slice(&prefix.to_bytes());
            position = offset + body.len();
            bytes[offset..position].copy_from_slice(body);
            offsets.push(offset as u32);
            batch.progress.set(*event, Stage::AtWorker);
        }
        let mut maker = spec.pool.seal(slot, count as u32, self.now, Peer::NONE);
        for (event, offset) in admitted.iter().zip(offsets) {
            let frame = &batch.frames[*event];
            let shape = Shape::new(frame.shape.head() | FLAG_ACK, frame.shape.topic_length());
            let topic = frame.topic_hash & (UNNAMED_TOPICS - 1);
            let route = Route { shape, topic, connection: FORWARDED, arrival_delta_ns: 0 };
            let pushed = spec.ring.push(maker.make(offset, frame.length, route));
            debug_assert!(pushed.is_ok(), "capacity was checked for all events");
        }
        drop(maker);
        spec.ring.publish();
        self.waiting_events -= count as u64;
        self.counters.add(Counter::NODE_EVENTS_ADMITTED, count as u64);
        count
    }
}
