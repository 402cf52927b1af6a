//! Shared readers, which read a stream once for all consumers that are at the same offset.
//!
//! A consumer with its own reader checks every record against its filter, so 1,000 consumers would read each record
//! 1,000 times. A consumer that is attached to a shared reader costs nothing until a record matches it.
//!
//!
//! - **Overload**: a consumer that has no capacity detaches, and uses its own reader until it reaches a shared reader's
//!   offset again.
//! - **Invariant**: an attached consumer has no reader of its own, and has received all its records before the shared
//!   reader's offset. Its `pending.next()` may lag behind that offset until it detaches or [`Convoys::note_positions`]
//!   is called.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::agenda::Agenda;
use super::consumer::Consumer;
use super::delivery::{CYCLE_RECORDS, DeliveryContext, Stepped, give_new};
use crate::storage::StorageError;
use crate::storage::log::{Gap, Item, Reader, View};
use crate::subscribe::matcher::Matcher;

/// Minimum number of consumers for a shared reader. With fewer, separate readers are cheaper, because a filter is
/// faster than a matcher lookup and can skip whole segments.
const CONVOY_MIN: usize = 4;

#[derive(Default)]
pub(super) struct Convoys {
    pub all: Vec<Convoy>,
    /// The filters of all consumers that have members.
    pub matcher: Matcher,
    next_id: u64,
}

pub(super) struct Convoy {
    id: u64,
    stream: usize,
    reader: Reader,
    riders: HashSet<u32>,
}

/// The consumer state that a shared reader needs while it reads.
pub(super) struct Riders<'r> {
    pub consumers: &'r mut HashMap<u32, Consumer>,
    pub matcher: &'r mut Matcher,
    pub agenda: &'r mut Agenda,
}

impl Convoys {
    /// Attaches consumers to the shared reader at their offset, creating one if there are enough of them. Returns
    /// `false` if they must use their own readers.
    pub fn board(
        &mut self,
        place: (usize, u64),
        ids: impl ExactSizeIterator<Item = u32> + Clone,
        consumers: &mut HashMap<u32, Consumer>,
    ) -> bool {
        let found = self.all.iter().position(|convoy| convoy.place() == place);
        let Some(at) = found.or_else(|| {
            let first = consumers.get_mut(&ids.clone().next().filter(|_| ids.len() >= CONVOY_MIN)?)?;
            let (id, reader) = (self.next_id, first.reader.take()?.without_filter());
            self.next_id += 1;
            self.all.push(Convoy { id, stream: place.0, reader, riders: HashSet::new() });
            Some(self.all.len() - 1)
        }) else {
            return false;
        };
        self.all[at].take_on(ids, consumers);
        true
    }

    /// Detaches a consumer from its shared reader, if it has one, and gives it its own reader.
    pub fn alight(&mut self, id: u32, consumer: &mut Consumer) {
        if let Some(convoy) = self.all.iter_mut().find(|convoy| Some(convoy.id) == consumer.convoy) {
            convoy.set_down(id, consumer, convoy.reader.offset());
        }
    }

    /// Removes shared readers that have no consumers, and merges those that are at the same offset.
    pub fn tidy(&mut self, consumers: &mut HashMap<u32, Consumer>) {
        self.all.retain(|convoy| !convoy.riders.is_empty());
        self.all.sort_unstable_by_key(|convoy| (convoy.place(), std::cmp::Reverse(convoy.riders.len())));
        self.all.dedup_by(|smaller, larger| {
            let have_met = smaller.place() == larger.place();
            if have_met {
                larger.take_on(smaller.riders.drain(), consumers);
            }
            have_met
        });
    }

    /// Returns the offset that `consumer` reads next.
    pub fn next_of(&self, consumer: &Consumer) -> u64 {
        let convoy = self.all.iter().find(|convoy| Some(convoy.id) == consumer.convoy);
        convoy.map_or(consumer.pending.next(), |convoy| convoy.reader.offset())
    }

    /// Updates the positions of all attached consumers, so that they can be saved.
    pub fn note_positions(&self, consumers: &mut HashMap<u32, Consumer>) {
        for convoy in &self.all {
            for id in &convoy.riders {
                consumers.entry(*id).and_modify(|rider| rider.pass_to(convoy.reader.offset()));
            }
        }
    }
}

impl Convoy {
    /// Returns the reader's stream index and offset.
    pub fn place(&self) -> (usize, u64) {
        (self.stream, self.reader.offset())
    }

    fn take_on(&mut self, ids: impl Iterator<Item = u32>, consumers: &mut HashMap<u32, Consumer>) {
        for id in ids {
            let Some(consumer) = consumers.get_mut(&id) else { continue };
            (consumer.convoy, consumer.reader) = (Some(self.id), None);
            self.riders.insert(id);
        }
    }

    /// Detaches a consumer, and gives it its own reader that starts at `offset`.
    fn set_down(&mut self, id: u32, rider: &mut Consumer, offset: u64) {
        self.riders.remove(&id);
        (rider.convoy, rider.reader) = (None, Some(self.reader.fork(offset, rider.filter.clone())));
        rider.pass_to(offset);
    }

    /// Delivers the next records before offset `end` to the attached consumers, and wakes those that received one.
    pub fn read_on(
        &mut self,
        view: &Arc<View>,
        end: u64,
        riders: &mut Riders<'_>,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        let (start, mut records, mut without_room) = (self.reader.offset(), 0, Vec::new());
        while !self.riders.is_empty() {
            let record = match self.reader.read_before(end.min(start + CYCLE_RECORDS))? {
                Some(Item::Record(record)) => record,
                Some(Item::Gap(gap)) => {
                    self.break_up(view, gap, riders, context);
                    break;
                }
                None => break,
            };
            for &id in riders.matcher.find(record.event().topic_bytes()) {
                let is_for = |one: &&mut Consumer| one.convoy == Some(self.id) && one.classes[record.class as usize];
                let Some(rider) = riders.consumers.get_mut(&id).filter(is_for) else { continue };
                if riders.agenda.wake(id, rider) {
                    rider.look_at_sockets(context);
                    if !rider.pending.may_read() {
                        without_room.push((id, record.offset));
                        continue;
                    }
                }
                give_new(&mut rider.pending, &record, context);
                (records, rider.is_dirty) = (records + 1, true);
                without_room.extend((!rider.pending.may_read()).then_some((id, record.offset + 1)));
            }
            for (id, next) in without_room.drain(..) {
                riders.consumers.entry(id).and_modify(|rider| self.set_down(id, rider, next));
            }
        }
        Ok(Stepped { records, has_more: (start + 1..end).contains(&self.reader.offset()) })
    }

    /// Notifies all attached consumers of a gap and detaches them. Each continues after the gap with its own reader.
    #[cold]
    fn break_up(&mut self, view: &Arc<View>, gap: Gap, riders: &mut Riders<'_>, context: &mut DeliveryContext<'_>) {
        for id in std::mem::take(&mut self.riders) {
            let Some(rider) = riders.consumers.get_mut(&id) else { continue };
            riders.agenda.wake(id, rider);
            self.set_down(id, rider, gap.until);
            rider.lose(view, gap, context);
        }
    }
}
