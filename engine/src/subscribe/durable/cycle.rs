//! One cycle over the active consumers: redeliveries, then new records, then sending.

use super::consumer::Consumer;
use super::convoy::{CONVOY_MIN, Convoy};
use super::delivery::{DeliveryContext, Stepped};
use super::{DurableConsumers, SAVE_AFTER_NS};
use crate::runtime::clock::Nanos;
use crate::storage::{ConsumerLetters, StorageError};
use crate::subscribe::matcher::Matcher;
use crate::subscribe::reading::Streams;

/// A consumer that has room for new records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Wish {
    stream: usize,
    offset: u64,
    id: u32,
}

/// What has come of a cycle so far.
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
    /// Sends members the records that they have room for. Returns the number of records read. After an error the other consumers are
    /// still served.
    pub(in crate::subscribe) fn step(
        &mut self,
        streams: &Streams,
        context: &mut DeliveryContext<'_>,
    ) -> (usize, Option<StorageError>) {
        let mut tally = Tally::default();
        self.has_more = false;
        self.take_buried(context.now);
        self.take_returned(streams, context.now);
        let mut wishes = self.redeliver(streams, context, &mut tally);
        wishes.sort_unstable();
        for of_stream in wishes.chunk_by(|one, other| one.stream == other.stream) {
            self.read(of_stream, streams, context, &mut tally);
        }
        self.send(streams, context, &mut tally);
        let is_active =
            |consumer: &Consumer| !consumer.pending.members().is_empty() || consumer.pending.next_condemned().is_some();
        self.active.retain(|id| self.consumers.get(id).is_some_and(is_active));
        self.has_more |= tally.has_more;
        (tally.records, tally.failed)
    }

    fn redeliver(&mut self, streams: &Streams, context: &mut DeliveryContext<'_>, tally: &mut Tally) -> Vec<Wish> {
        let mut wishes = Vec::new();
        for &id in &self.active {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            let Some(stream) = streams.find(&consumer.stream) else { continue };
            let Some(view) = streams.view(stream) else { continue };
            if let Some((epoch, gap)) = consumer.cut.take_if(|_| !consumer.pending.members().is_empty()) {
                consumer.say_gap(epoch, gap, context);
            }
            let begun = consumer.begin_cycle(view, context);
            let wanted = consumer.wanted_offset().filter(|_| begun.is_ok());
            wishes.extend(wanted.map(|offset| Wish { stream, offset, id }));
            tally.add(begun);
        }
        wishes
    }

    /// Reads new records of one stream.
    fn read(&mut self, wishes: &[Wish], streams: &Streams, context: &mut DeliveryContext<'_>, tally: &mut Tally) {
        let Some(view) = wishes.first().and_then(|wish| streams.view(wish.stream)) else { return };
        let Self { consumers, active, matcher, .. } = self;
        // The same for all, so that consumers which reach it read together in the next cycle.
        let end = view.end_offset();
        for together in wishes.chunk_by(|one, other| one.offset == other.offset).filter(|all| all[0].offset < end) {
            let ids: Vec<u32> = together.iter().map(|wish| wish.id).collect();
            if ids.len() < CONVOY_MIN {
                for id in &ids {
                    let Some(consumer) = consumers.get_mut(id) else { continue };
                    tally.add(consumer.read_on(view, end, context));
                }
                continue;
            }
            let matcher = matcher.get_or_insert_with(|| {
                let mut matcher = Matcher::default();
                let known = active.iter().filter_map(|id| consumers.get_key_value(id));
                known.for_each(|(id, consumer)| matcher.add(&consumer.filter, *id));
                matcher
            });
            tally.add(Convoy { ids: &ids, consumers, matcher }.read_on(view, end, context));
        }
    }

    fn send(&mut self, streams: &Streams, context: &mut DeliveryContext<'_>, tally: &mut Tally) {
        for id in &self.active {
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

    /// Records that are in the dead letter queue now are with their groups no more.
    fn take_buried(&mut self, now: Nanos) {
        while let Some((id, offset)) = self.letters.as_mut().and_then(ConsumerLetters::take_ended) {
            let Some(consumer) = self.consumers.get_mut(&id) else { continue };
            consumer.is_dirty |= consumer.pending.end(offset);
            self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        }
    }
}
