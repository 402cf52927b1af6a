//! The duty cycle of the durable consumers. For each consumer that is awake, it redelivers records, reads new ones, and
//! then sends the output.

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::{ConsumerLetters, StorageError};

use super::delivery::{DeliveryContext, Stepped};
use super::shared_reader::{AttachedConsumers, SharedReaders};
use super::{DurableConsumers, SAVE_AFTER_NS};
use crate::reader_budget::ReaderBudget;

/// A read request for a consumer that has capacity for new records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReadRequest {
    stream: usize,
    offset: u64,
    may_share_reader: bool,
    id: u32,
}

/// The accumulated results of a duty cycle.
#[derive(Default)]
pub(super) struct CycleResult {
    records: usize,
    pub has_more: bool,
    failed: Option<StorageError>,
}

impl CycleResult {
    pub fn add(&mut self, stepped: Result<Stepped, StorageError>) {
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
    pub(crate) fn step(&mut self, context: &mut DeliveryContext<'_>) -> (usize, Option<StorageError>) {
        let mut tally = CycleResult::default();
        self.has_more = false;
        self.take_dead_lettered(context.now);
        self.take_returned(context.streams, context.now);
        self.return_to_leader(context.now);
        self.serve_other_nodes(context.streams, context.now);
        self.send_move_notices(context);
        self.send_save_notices(context);
        self.schedule.ring(&mut self.consumers, context.now);
        let requests = self.redeliver(context, &mut tally);
        self.read(requests, context, &mut tally);
        self.serve_followers(context, &mut tally);
        self.send(context, &mut tally);
        self.schedule.settle(&mut self.consumers, context.now);
        self.has_more |= tally.has_more;
        (tally.records, tally.failed)
    }

    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Moves all readers to a new budget.
    pub(crate) fn renew_leases(&mut self, budget: &mut ReaderBudget) {
        for shared_reader in &mut self.shared_readers.all {
            budget.renew(&mut shared_reader.lease, [&mut shared_reader.reader]);
        }
        for consumer in self.consumers.values_mut() {
            budget.renew(&mut consumer.lease, consumer.reader.iter_mut().chain(&mut consumer.again));
        }
    }

    fn redeliver(&mut self, context: &mut DeliveryContext<'_>, tally: &mut CycleResult) -> Vec<ReadRequest> {
        let mut requests = Vec::new();
        for &id in &self.schedule.awake {
            let Some(consumer) = self.consumers.get_mut(&id).filter(|one| one.moved.is_none()) else { continue };
            let Some(stream) = context.streams.find(&consumer.stream) else { continue };
            let Some(view) = context.streams.view(stream) else { continue };
            consumer.begin_cycle(context);
            if !consumer.may_share_reader() {
                self.shared_readers.detach(id, consumer);
            }
            let given = consumer.redeliver(view, u64::MAX, context);
            consumer.charge_readers(context);
            let wanted = consumer.wanted_offset().filter(|_| given.is_ok());
            requests.extend(wanted.map(|offset| ReadRequest {
                stream,
                offset,
                may_share_reader: consumer.may_share_reader(),
                id,
            }));
            tally.add(given);
        }
        requests
    }

    /// Reads new records.
    fn read(&mut self, mut requests: Vec<ReadRequest>, context: &mut DeliveryContext<'_>, tally: &mut CycleResult) {
        // Use the same end offset for all readers of a stream, so that those that reach it can share a reader from the
        // next cycle on.
        let ends: Vec<u64> = context.streams.views().map(|view| view.end_offset()).collect();
        let Self { consumers, shared_readers, schedule, save_due, .. } = self;
        requests.sort_unstable();
        for alike in requests.chunk_by(|one, other| ReadRequest { id: other.id, ..*one } == *other) {
            let (ReadRequest { stream, offset, may_share_reader, .. }, ids) =
                (alike[0], alike.iter().map(|request| request.id));
            if may_share_reader && shared_readers.attach((stream, offset), ids.clone(), consumers) {
                continue;
            }
            for id in ids {
                let (Some(consumer), Some(view)) = (consumers.get_mut(&id), context.streams.view(stream)) else {
                    continue;
                };
                tally.add(consumer.read_on(view, ends[stream], context));
                consumer.charge_readers(context);
            }
        }
        shared_readers.tidy(consumers);
        let SharedReaders { all, matcher, .. } = shared_readers;
        for shared_reader in all {
            let before @ (stream, _) = shared_reader.place();
            let Some(view) = context.streams.view(stream) else { continue };
            tally.add(shared_reader.read_on(
                view,
                ends[stream],
                &mut AttachedConsumers { consumers, matcher, schedule },
                context,
            ));
            context.readers.charge(&mut shared_reader.lease, [&mut shared_reader.reader]);
            if shared_reader.place() != before {
                save_due.get_or_insert(context.now + SAVE_AFTER_NS);
            }
        }
    }

    fn send(&mut self, context: &mut DeliveryContext<'_>, tally: &mut CycleResult) {
        for id in &self.schedule.awake {
            let Some(consumer) = self.consumers.get_mut(id) else { continue };
            let Some(view) = context.streams.named(&consumer.stream) else { continue };
            tally.has_more |= consumer.send(context);
            if let Some(letters) = &mut self.letters
                && let Err(error) = consumer.dead_letter(*id, view, context, letters)
            {
                tally.failed = Some(error);
            }
            consumer.charge_readers(context);
            if consumer.is_dirty {
                self.save_due.get_or_insert(context.now + SAVE_AFTER_NS);
            }
        }
    }

    /// Removes records from their groups once they are durable in the dead letter queue.
    fn take_dead_lettered(&mut self, now: Nanos) {
        while let Some((id, offset)) = self.letters.as_mut().and_then(ConsumerLetters::take_ended) {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            consumer.is_dirty |= consumer.pending.end_dead_lettered(offset);
            self.schedule.wake(id, consumer);
            self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        }
    }
}
