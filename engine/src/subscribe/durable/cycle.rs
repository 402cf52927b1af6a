//! The duty cycle of the durable consumers. For each consumer that is awake, it redelivers records, reads new ones, and
//! then sends the output.

use super::convoy::{Convoys, Riders};
use super::delivery::{DeliveryContext, Stepped};
use super::{DurableConsumers, SAVE_AFTER_NS};
use crate::runtime::clock::Nanos;
use crate::storage::{ConsumerLetters, StorageError};
use crate::subscribe::reading::Streams;

/// A request to read for a consumer that has capacity for new records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Wish {
    stream: usize,
    offset: u64,
    may_ride: bool,
    id: u32,
}

/// The accumulated results of a duty cycle.
#[derive(Default)]
struct Tally {
    records: usize,
    has_more: bool,
    failed: Option<StorageError>,
}

impl Tally {
    fn add(&mut self, stepped: Result<Stepped, StorageError>) {
        match stepped {
            Ok(Stepped { records, has_more }) => {
                self.records += records;
                self.has_more |= has_more;
            }
            Err(error) => self.failed = Some(error),
        }
    }
}

impl DurableConsumers {
    /// Sends records to the members that have capacity. Returns the number of records read and the last error, if any.
    /// An error does not stop the other consumers.
    pub(in crate::subscribe) fn step(
        &mut self,
        streams: &Streams,
        context: &mut DeliveryContext<'_>,
    ) -> (usize, Option<StorageError>) {
        let mut tally = Tally::default();
        self.has_more = false;
        self.take_buried(context.now);
        self.take_returned(streams, context.now);
        self.return_to_leader(context.now);
        self.serve_other_nodes();
        self.agenda.ring(&mut self.consumers, context.now);
        let wishes = self.redeliver(streams, context, &mut tally);
        self.read(wishes, streams, context, &mut tally);
        self.send(streams, context, &mut tally);
        self.agenda.settle(&mut self.consumers);
        self.has_more |= tally.has_more;
        (tally.records, tally.failed)
    }

    fn redeliver(&mut self, streams: &Streams, context: &mut DeliveryContext<'_>, tally: &mut Tally) -> Vec<Wish> {
        let mut wishes = Vec::new();
        for &id in &self.agenda.awake {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            let Some(stream) = streams.find(&consumer.stream) else { continue };
            let Some(view) = streams.view(stream) else { continue };
            if let Some((epoch, gap)) = consumer.cut.take_if(|_| !consumer.pending.members().is_empty()) {
                consumer.say_gap(epoch, gap, context);
            }
            consumer.is_dirty |= consumer.pending.expire(context.now);
            consumer.look_at_sockets(context);
            if !consumer.may_ride() {
                self.convoys.alight(id, consumer);
            }
            let given = consumer.give_again(view, context);
            let wanted = consumer.wanted_offset().filter(|_| given.is_ok());
            wishes.extend(wanted.map(|offset| Wish { stream, offset, may_ride: consumer.may_ride(), id }));
            tally.add(given);
        }
        wishes
    }

    /// Reads new records.
    fn read(&mut self, mut wishes: Vec<Wish>, streams: &Streams, context: &mut DeliveryContext<'_>, tally: &mut Tally) {
        // Use the same end offset for all readers of a stream, so that those that reach it can share a reader from the
        // next cycle on.
        let ends: Vec<u64> = (0..streams.len()).filter_map(|index| Some(streams.view(index)?.end_offset())).collect();
        let Self { consumers, convoys, agenda, save_due, .. } = self;
        wishes.sort_unstable();
        for alike in wishes.chunk_by(|one, other| Wish { id: other.id, ..*one } == *other) {
            let (Wish { stream, offset, may_ride, .. }, ids) = (alike[0], alike.iter().map(|wish| wish.id));
            if may_ride && convoys.board((stream, offset), ids.clone(), consumers) {
                continue;
            }
            for id in ids {
                let (Some(consumer), Some(view)) = (consumers.get_mut(&id), streams.view(stream)) else { continue };
                tally.add(consumer.read_on(view, ends[stream], context));
            }
        }
        convoys.tidy(consumers);
        let Convoys { all, matcher, .. } = convoys;
        for convoy in all {
            let before @ (stream, _) = convoy.place();
            let Some(view) = streams.view(stream) else { continue };
            tally.add(convoy.read_on(view, ends[stream], &mut Riders { consumers, matcher, agenda }, context));
            if convoy.place() != before {
                save_due.get_or_insert(context.now + SAVE_AFTER_NS);
            }
        }
    }

    fn send(&mut self, streams: &Streams, context: &mut DeliveryContext<'_>, tally: &mut Tally) {
        for id in &self.agenda.awake {
            let Some(consumer) = self.consumers.get_mut(id) else { continue };
            let Some(view) = streams.find(&consumer.stream).and_then(|index| streams.view(index)) else { continue };
            tally.has_more |= consumer.send(context);
            if let Some(letters) = &mut self.letters
                && let Err(error) = consumer.bury(*id, view, context, letters)
            {
                tally.failed = Some(error);
            }
            if consumer.is_dirty {
                self.save_due.get_or_insert(context.now + SAVE_AFTER_NS);
            }
        }
    }

    /// Removes records from their groups once they are durable in the dead letter queue.
    fn take_buried(&mut self, now: Nanos) {
        while let Some((id, offset)) = self.letters.as_mut().and_then(ConsumerLetters::take_ended) {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            consumer.is_dirty |= consumer.pending.end(offset);
            self.agenda.wake(id, consumer);
            self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        }
    }
}
