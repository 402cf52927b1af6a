//! Shared readers, which read a stream once for all cursors that are at the same offset.
//!
//! A cursor with its own reader checks every record against its filter, so 1,000 names would read each record 1,000
//! times. A cursor that is attached to a shared reader costs nothing until a record matches it.
//!
//! - **Overload**: a cursor that has no capacity detaches, and uses its own reader until it reaches a shared reader's
//!   offset again.
//! - **Invariant**: an attached cursor has no reader of its own, and has received all its records before the shared
//!   reader's offset. Its `pending.next()` may lag behind that offset until it detaches or
//!   [`SharedReaders::note_positions`] is called.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_storage::log::{Gap, Item, Reader, View};
use eventstream_storage::{StorageError, TopicFilter};

use super::cursor::Cursor;
use super::delivery::{CYCLE_RECORDS, DeliveryContext, Stepped};
use super::name::Name;
use super::schedule::Schedule;
use super::table::NameId;
use crate::matcher::Matcher;
use crate::reader_budget::Lease;

/// Minimum number of cursors for a shared reader. For fewer, separate readers are cheaper. Checking one filter is faster
/// than a matcher lookup, and lets a reader skip whole segments.
const SHARED_READER_MIN: usize = 4;

/// A name, and the index of one of its cursors.
pub(super) type CursorId = (NameId, usize);
type ByName = HashMap<NameId, Name>;

#[derive(Default)]
pub(super) struct SharedReaders {
    pub all: Vec<SharedReader>,
    /// The filters of all names that have members.
    pub matcher: Matcher,
    next_id: u64,
}

pub(super) struct SharedReader {
    id: u64,
    stream: usize,
    pub reader: Reader,
    pub lease: Lease,
    /// The index of each name's attached cursor.
    attached: HashMap<NameId, usize>,
}

/// The state that a shared reader needs while it reads.
pub(super) struct AttachedNames<'r> {
    pub names: &'r mut ByName,
    pub matcher: &'r mut Matcher,
    pub schedule: &'r mut Schedule,
}

impl SharedReaders {
    /// Attaches cursors to the shared reader at their offset, or to a new one if there are enough of them.
    pub fn attach(
        &mut self,
        place: (usize, u64),
        ids: impl ExactSizeIterator<Item = CursorId> + Clone,
        names: &mut ByName,
    ) {
        let found = self.all.iter().position(|shared_reader| shared_reader.place() == place);
        let index = found.or_else(|| {
            let (name, cursor) = ids.clone().next().filter(|_| ids.len() >= SHARED_READER_MIN)?;
            let reader = names.get_mut(&name)?.cursors[cursor].reader.take()?.without_filter();
            self.next_id += 1;
            let (lease, attached) = Default::default();
            self.all.push(SharedReader { id: self.next_id, stream: place.0, reader, lease, attached });
            Some(self.all.len() - 1)
        });
        if let Some(index) = index {
            self.all[index].add_cursors(ids, names);
        }
    }

    fn of(&mut self, cursor: &Cursor) -> Option<&mut SharedReader> {
        let id = cursor.shared_reader?;
        self.all.iter_mut().find(|shared_reader| shared_reader.id == id)
    }

    /// Detaches a cursor from its shared reader, if it has one, and gives it its own reader.
    pub fn detach(&mut self, id: NameId, cursor: &mut Cursor, filter: &TopicFilter) {
        if let Some(shared_reader) = self.of(cursor) {
            shared_reader.detach_at(id, cursor, filter, shared_reader.reader.offset());
        }
    }

    /// Detaches a cursor that has got another position.
    pub fn forget(&mut self, id: NameId, cursor: &mut Cursor) {
        self.of(cursor).into_iter().for_each(|shared_reader| _ = shared_reader.attached.remove(&id));
        cursor.shared_reader = None;
    }

    /// Removes shared readers that have no cursors, and merges those that are at the same offset.
    pub fn tidy(&mut self, names: &mut ByName) {
        self.all.retain(|shared_reader| !shared_reader.attached.is_empty());
        self.all.sort_unstable_by_key(|it| (it.place(), std::cmp::Reverse(it.attached.len())));
        self.all.dedup_by(|smaller, larger| {
            let have_met = smaller.place() == larger.place();
            if have_met {
                larger.add_cursors(smaller.attached.drain(), names);
            }
            have_met
        });
    }

    pub fn note_positions(&self, names: &mut ByName) {
        for shared_reader in &self.all {
            for (id, index) in &shared_reader.attached {
                names
                    .entry(*id)
                    .and_modify(|name| name.cursors[*index].pending.set_next(shared_reader.reader.offset()));
            }
        }
    }
}

impl SharedReader {
    /// Returns the reader's stream index and offset.
    pub fn place(&self) -> (usize, u64) {
        (self.stream, self.reader.offset())
    }

    fn add_cursors(&mut self, ids: impl Iterator<Item = CursorId>, names: &mut ByName) {
        for (id, index) in ids {
            let Some(name) = names.get_mut(&id) else { continue };
            name.cursors[index].shared_reader = Some(self.id);
            name.cursors[index].reader = None;
            self.attached.insert(id, index);
        }
    }

    /// Detaches a cursor, and gives it its own reader that starts at `offset`.
    fn detach_at(&mut self, id: NameId, cursor: &mut Cursor, filter: &TopicFilter, offset: u64) {
        self.attached.remove(&id);
        cursor.shared_reader = None;
        cursor.reader = Some(self.reader.fork(offset, filter.clone()));
        cursor.pending.set_next(offset);
    }

    /// Delivers the next records before offset `end` to the attached cursors, and wakes the names that received one.
    pub fn read_on(
        &mut self,
        view: &Arc<View>,
        end: u64,
        attached: &mut AttachedNames<'_>,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        let start = self.reader.offset();
        let mut records = 0;
        let mut without_room = Vec::new();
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
                let Some(name) = attached.names.get_mut(&id) else { continue };
                let Some(index) = name.cursors.iter().position(|it| it.shared_reader == Some(self.id)) else {
                    continue;
                };
                if attached.schedule.wake(id, name) {
                    name.check_sockets(context);
                }
                let mut serving = name.serve(index, view);
                if !serving.may_read(context.now) {
                    without_room.push((id, index, record.offset));
                } else if serving.offer(&record, context) {
                    records += 1;
                }
            }
            for (id, index, next) in without_room.drain(..) {
                let Some(name) = attached.names.get_mut(&id) else { continue };
                self.detach_at(id, &mut name.cursors[index], &name.record.definition.filter, next);
            }
        }
        Ok(Stepped { records, has_more: (start + 1..end).contains(&self.reader.offset()) })
    }

    /// Notifies all attached cursors of a gap and detaches them. Each continues after the gap with its own reader.
    #[cold]
    fn detach_all(
        &mut self,
        view: &Arc<View>,
        gap: Gap,
        attached: &mut AttachedNames<'_>,
        context: &mut DeliveryContext<'_>,
    ) {
        for (id, index) in std::mem::take(&mut self.attached) {
            let Some(name) = attached.names.get_mut(&id) else { continue };
            attached.schedule.wake(id, name);
            self.detach_at(id, &mut name.cursors[index], &name.record.definition.filter, gap.until);
            name.serve(index, view).lose(gap, context);
        }
    }
}
