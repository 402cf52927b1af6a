//! Shared readers, which read a stream once for all consumers that are at the same offset.
//!
//! A consumer with its own reader checks every record against its filter, so 1,000 consumers would read each record
//! 1,000 times. A consumer that is attached to a shared reader costs nothing until a record matches it.
//!
//! - **Overload**: a consumer that has no capacity detaches, and uses its own reader until it reaches a shared reader's
//!   offset again.
//! - **Invariant**: an attached consumer has no reader of its own, and has received all its records before the shared
//!   reader's offset. Its `pending.next()` may lag behind that offset until it detaches or [`SharedReaders::note_positions`]
//!   is called.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use eventstream_storage::StorageError;
use eventstream_storage::log::{Gap, Item, Reader, View};

use super::consumer::Consumer;
use super::delivery::{CYCLE_RECORDS, DeliveryContext, Stepped, deliver_new};
use super::schedule::Schedule;
use crate::matcher::Matcher;
use crate::reader_budget::Lease;

/// Minimum number of consumers for a shared reader. For fewer consumers, separate readers are cheaper. Checking one
/// filter is faster than a matcher lookup, and lets a reader skip whole segments.
const SHARED_READER_MIN: usize = 4;

#[derive(Default)]
pub(super) struct SharedReaders {
    pub all: Vec<SharedReader>,
    /// The filters of all consumers that have members.
    pub matcher: Matcher,
    next_id: u64,
}

pub(super) struct SharedReader {
    id: u64,
    stream: usize,
    pub reader: Reader,
    pub lease: Lease,
    attached: HashSet<u32>,
}

/// The consumer state that a shared reader needs while it reads.
pub(super) struct AttachedConsumers<'r> {
    pub consumers: &'r mut HashMap<u32, Consumer>,
    pub matcher: &'r mut Matcher,
    pub schedule: &'r mut Schedule,
}

impl SharedReaders {
    /// Attaches consumers to the shared reader at their offset, creating one if there are enough of them. Returns
    /// `false` if they must use their own readers.
    pub fn attach(
        &mut self,
        place: (usize, u64),
        ids: impl ExactSizeIterator<Item = u32> + Clone,
        consumers: &mut HashMap<u32, Consumer>,
    ) -> bool {
        let found = self.all.iter().position(|shared_reader| shared_reader.place() == place);
        let Some(at) = found.or_else(|| {
            let first = consumers.get_mut(&ids.clone().next().filter(|_| ids.len() >= SHARED_READER_MIN)?)?;
            let (id, reader) = (self.next_id, first.reader.take()?.without_filter());
            self.next_id += 1;
            self.all.push(SharedReader {
                id,
                stream: place.0,
                reader,
                lease: Lease::default(),
                attached: HashSet::new(),
            });
            Some(self.all.len() - 1)
        }) else {
            return false;
        };
        self.all[at].add_consumers(ids, consumers);
        true
    }

    /// Detaches a consumer from its shared reader, if it has one, and gives it its own reader.
    pub fn detach(&mut self, id: u32, consumer: &mut Consumer) {
        if let Some(shared_reader) =
            self.all.iter_mut().find(|shared_reader| Some(shared_reader.id) == consumer.shared_reader)
        {
            shared_reader.detach_at(id, consumer, shared_reader.reader.offset());
        }
    }

    /// Removes shared readers that have no consumers, and merges those that are at the same offset.
    pub fn tidy(&mut self, consumers: &mut HashMap<u32, Consumer>) {
        self.all.retain(|shared_reader| !shared_reader.attached.is_empty());
        self.all.sort_unstable_by_key(|shared_reader| {
            (shared_reader.place(), std::cmp::Reverse(shared_reader.attached.len()))
        });
        self.all.dedup_by(|smaller, larger| {
            let have_met = smaller.place() == larger.place();
            if have_met {
                larger.add_consumers(smaller.attached.drain(), consumers);
            }
            have_met
        });
    }

    /// Returns the offset that `consumer` reads next.
    pub fn next_of(&self, consumer: &Consumer) -> u64 {
        let shared_reader = self.all.iter().find(|shared_reader| Some(shared_reader.id) == consumer.shared_reader);
        shared_reader.map_or(consumer.pending.next(), |shared_reader| shared_reader.reader.offset())
    }

    /// Updates the positions of all attached consumers, so that they can be saved.
    pub fn note_positions(&self, consumers: &mut HashMap<u32, Consumer>) {
        for shared_reader in &self.all {
            for id in &shared_reader.attached {
                consumers
                    .entry(*id)
                    .and_modify(|attached_consumer| attached_consumer.pass_to(shared_reader.reader.offset()));
            }
        }
    }
}

impl SharedReader {
    /// Returns the reader's stream index and offset.
    pub fn place(&self) -> (usize, u64) {
        (self.stream, self.reader.offset())
    }

    fn add_consumers(&mut self, ids: impl Iterator<Item = u32>, consumers: &mut HashMap<u32, Consumer>) {
        for id in ids {
            let Some(consumer) = consumers.get_mut(&id) else { continue };
            (consumer.shared_reader, consumer.reader) = (Some(self.id), None);
            self.attached.insert(id);
        }
    }

    /// Detaches a consumer, and gives it its own reader that starts at `offset`.
    fn detach_at(&mut self, id: u32, attached_consumer: &mut Consumer, offset: u64) {
        self.attached.remove(&id);
        (attached_consumer.shared_reader, attached_consumer.reader) =
            (None, Some(self.reader.fork(offset, attached_consumer.filter.clone())));
        attached_consumer.pass_to(offset);
    }

    /// Delivers the next records before offset `end` to the attached consumers, and wakes those that received one.
    pub fn read_on(
        &mut self,
        view: &Arc<View>,
        end: u64,
        attached: &mut AttachedConsumers<'_>,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        let (start, mut records, mut without_room) = (self.reader.offset(), 0, Vec::new());
        while !self.attached.is_empty() {
            let record = match self.reader.read_before(end.min(start + CYCLE_RECORDS))? {
                Some(Item::Record(record)) => record,
                Some(Item::Gap(gap)) => {
                    self.detach_all(view, gap, attached, context);
                    break;
                }
                None => break,
            };
            for &id in attached.matcher.find(record.event().topic_bytes()) {
                let is_for =
                    |one: &&mut Consumer| one.shared_reader == Some(self.id) && one.classes[record.class as usize];
                let Some(attached_consumer) = attached.consumers.get_mut(&id).filter(is_for) else { continue };
                if attached.schedule.wake(id, attached_consumer) {
                    attached_consumer.check_sockets(context);
                    if !attached_consumer.pending.may_read() {
                        without_room.push((id, record.offset));
                        continue;
                    }
                }
                deliver_new(&mut attached_consumer.pending, &record, context);
                (records, attached_consumer.is_dirty) = (records + 1, true);
                without_room.extend((!attached_consumer.pending.may_read()).then_some((id, record.offset + 1)));
            }
            for (id, next) in without_room.drain(..) {
                attached
                    .consumers
                    .entry(id)
                    .and_modify(|attached_consumer| self.detach_at(id, attached_consumer, next));
            }
        }
        Ok(Stepped { records, has_more: (start + 1..end).contains(&self.reader.offset()) })
    }

    /// Notifies all attached consumers of a gap and detaches them. Each continues after the gap with its own reader.
    #[cold]
    fn detach_all(
        &mut self,
        view: &Arc<View>,
        gap: Gap,
        attached: &mut AttachedConsumers<'_>,
        context: &mut DeliveryContext<'_>,
    ) {
        for id in std::mem::take(&mut self.attached) {
            let Some(attached_consumer) = attached.consumers.get_mut(&id) else { continue };
            attached.schedule.wake(id, attached_consumer);
            self.detach_at(id, attached_consumer, gap.until);
            attached_consumer.lose(view, gap, context);
        }
    }
}
