//! The duty cycle of the names. For each one that is awake, it redelivers records, reads new ones, and then sends the
//! output. A name's cursors take turns in using its members' capacity.

use eventstream_storage::StorageError;

use super::Names;
use super::delivery::{DeliveryContext, Stepped};
use super::name::Name;
use super::shared_reader::{AttachedNames, CursorId, SharedReaders};
use super::table::Table;
use crate::reader_budget::ReaderBudget;

/// The accumulated results of a duty cycle.
#[derive(Default)]
struct CycleResult {
    records: usize,
    has_more: bool,
    failed: Option<StorageError>,
}

impl CycleResult {
    /// Returns whether any record was delivered.
    fn add(&mut self, stepped: Result<Stepped, StorageError>) -> bool {
        let Stepped { records, has_more } = stepped.map_err(|error| self.failed = Some(error)).unwrap_or_default();
        self.records += records;
        self.has_more |= has_more;
        records > 0
    }
}

/// Returns the indexes of a name's cursors, starting with the one whose turn it is.
fn turns(name: &Name) -> impl Iterator<Item = usize> + use<> {
    let turn = name.turn.min(name.cursors.len());
    (turn..name.cursors.len()).chain(0..turn)
}

impl Names {
    /// Sends records to the members that have capacity. Returns the number of records read and the last error, if any.
    /// An error does not stop the other names.
    pub fn step(&mut self, context: &mut DeliveryContext<'_>) -> (usize, Option<StorageError>) {
        let mut result = CycleResult::default();
        let table = &mut self.table;
        self.replays.take_dead_lettered(table);
        table.schedule.ring(&mut table.names, context.now);
        table.redeliver(context, &mut result);
        table.read(context, &mut result);
        for id in &table.schedule.awake {
            let Some(name) = table.names.get_mut(id) else { continue };
            if let Some(letters) = &mut self.replays.letters {
                result.add(name.dead_letter(*id, letters, context));
            }
            let has_next_period = || name.count_delivered_periods(context.streams) > name.delivered_periods;
            result.has_more |= !name.members.is_empty() && has_next_period();
            result.has_more |= name.send(context);
            table.is_touched |= name.is_dirty || name.cursors.iter().any(|cursor| cursor.is_dirty);
        }
        table.schedule.settle(&mut table.names, context.now);
        self.has_more = result.has_more;
        (result.records, result.failed)
    }
}

impl Table {
    /// Moves all readers to a new budget.
    pub fn renew_reader_memory(&mut self, budget: &mut ReaderBudget) {
        for shared_reader in &mut self.shared_readers.all {
            budget.renew(&mut shared_reader.lease, [&mut shared_reader.reader]);
        }
        for cursor in self.names.values_mut().flat_map(|name| &mut name.cursors) {
            budget.renew(&mut cursor.reader_memory, cursor.reader.iter_mut().chain(&mut cursor.again));
        }
    }

    /// Delivers the records that are waiting, and attaches the cursors that have none to shared readers.
    fn redeliver(&mut self, context: &mut DeliveryContext<'_>, result: &mut CycleResult) {
        let mut candidates: Vec<((usize, u64), CursorId)> = Vec::new();
        for &id in &self.schedule.awake {
            let Some(name) = self.names.get_mut(&id).filter(|name| !name.members.is_empty()) else { continue };
            name.begin_cycle(context);
            for index in turns(name) {
                let Some(stream) = name.cursors[index].stream_index else { continue };
                let Some(view) = context.streams.view(stream) else { continue };
                let mut serving = name.serve(index, view);
                if !serving.may_share_reader() {
                    self.shared_readers.detach(id, serving.cursor, &serving.record.definition.filter);
                }
                result.add(serving.redeliver(context));
                let reader = serving.cursor.reader.as_ref().filter(|_| serving.may_share_reader());
                candidates.extend(reader.map(|reader| ((stream, reader.offset()), (id, index))));
            }
        }
        candidates.sort_unstable();
        for alike in candidates.chunk_by(|one, other| one.0 == other.0) {
            self.shared_readers.attach(alike[0].0, alike.iter().map(|(_, id)| *id), &mut self.names);
        }
    }

    /// Reads new records.
    fn read(&mut self, context: &mut DeliveryContext<'_>, result: &mut CycleResult) {
        // Use the same end offset for all readers of a stream, so that those that reach it can share a reader from the
        // next cycle on.
        let ends: Vec<u64> = context.streams.views().map(|view| view.end_offset()).collect();
        let Self { names, shared_readers, schedule, is_touched, .. } = self;
        for id in &schedule.awake {
            let Some(name) = names.get_mut(id) else { continue };
            let mut next_turn = None;
            for index in turns(name) {
                let cursor = &name.cursors[index];
                let Some(stream) = cursor.stream_index.filter(|_| cursor.reader.is_some()) else { continue };
                let Some(view) = context.streams.view(stream) else { continue };
                let before = cursor.pending.next();
                if result.add(name.serve(index, view).read_on(ends[stream], context)) {
                    next_turn.get_or_insert(index + 1);
                }
                *is_touched |= name.cursors[index].pending.next() != before;
            }
            name.turn = next_turn.unwrap_or(name.turn);
        }
        shared_readers.tidy(names);
        let SharedReaders { all, matcher, .. } = shared_readers;
        for shared_reader in all {
            let before @ (stream, _) = shared_reader.place();
            let Some(view) = context.streams.view(stream) else { continue };
            result.add(shared_reader.read_on(
                view,
                ends[stream],
                &mut AttachedNames { names, matcher, schedule },
                context,
            ));
            context.readers.charge(&mut shared_reader.lease, [&mut shared_reader.reader]);
            *is_touched |= shared_reader.place() != before;
        }
    }
}
