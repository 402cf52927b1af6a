//! Delivers the records of one cursor to its members: redeliveries first, then new records.
//!
//! Records are never kept in memory. A redelivery reads the record from the log again.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, Counters};
use eventstream_names::NameKind;
use eventstream_names::pending::{Given, Key};
use eventstream_storage::format::{LetterOrigin, RecordView};
use eventstream_storage::log::{Gap, Item, Reader, Start, View};
use eventstream_storage::{ConsumerLetter, ConsumerLetters, StorageError};

use super::cursor::Cursor;
use super::member::Member;
use super::name::{Name, Record};
use super::table::NameId;
use crate::client::Client;
use crate::filter::MeteredFilter;
use crate::frames;
use crate::link::ConnectionKey;
use crate::reader_budget::ReaderBudget;
use crate::reading::{Streams, body, origin};

/// Number of records by which a saved position advances between two notices. Each notice wakes the member.
const SAVED_NOTICE_STEP: u64 = 1 << 16;
/// Maximum number of records scanned per cycle, whether or not they match the name.
pub(super) const CYCLE_RECORDS: u64 = 4_096;
/// Maximum number of redeliveries per cycle. Each may need a separate read.
const CYCLE_REDELIVERIES: usize = 256;
/// Maximum distance, in records, that a reader scans forward instead of seeking.
const NEAR_RECORDS: u64 = 256;

/// The delivery agent's state that the names use during a cycle.
pub(crate) struct DeliveryContext<'a> {
    pub streams: &'a Streams,
    pub clients: &'a mut HashMap<ConnectionKey, Client>,
    pub counters: &'a mut Counters,
    /// Maximum number of bytes encoded for one member at a time.
    pub room: usize,
    pub readers: &'a mut ReaderBudget,
    pub now: Nanos,
    /// Collects the connections that have buffered output.
    pub touched: &'a mut Vec<ConnectionKey>,
}

/// The result of one read step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stepped {
    pub records: usize,
    /// Whether more work is available immediately.
    pub has_more: bool,
}

pub(super) enum Fetched<'r> {
    Record(RecordView<'r>),
    Gap(Gap),
}

/// Reads one record by its offset.
pub(super) fn fetch<'r>(
    again: &'r mut Option<Reader>,
    view: &Arc<View>,
    offset: u64,
) -> Result<Fetched<'r>, StorageError> {
    let gone = Gap { from: offset, until: offset + 1 };
    let is_near = |reader: &Reader| reader.offset() <= offset && offset - reader.offset() <= NEAR_RECORDS;
    if !again.as_ref().is_some_and(is_near) {
        *again = view.reader(Start::At(view.position(offset)), None).ok();
    }
    let Some(reader) = again else { return Ok(Fetched::Gap(gone)) };
    while reader.offset() < offset {
        if reader.read_before(offset)?.is_none() {
            break;
        }
    }
    if reader.offset() > offset {
        return Ok(Fetched::Gap(Gap { from: offset, until: reader.offset() }));
    }
    Ok(match reader.read_before(offset + 1)? {
        Some(Item::Record(record)) if record.offset == offset => Fetched::Record(record),
        Some(Item::Gap(Gap { until, .. })) => Fetched::Gap(Gap { from: offset, until }),
        _ => Fetched::Gap(gone),
    })
}

impl DeliveryContext<'_> {
    /// Queues a notice for a member. `write` gets the subscription's number.
    fn notify(&mut self, (connection, sub): Key, write: impl FnOnce(&mut Vec<u8>, u32)) {
        if let Some(client) = self.clients.get_mut(&connection) {
            client.push_control(|out| write(out, sub));
            self.touched.push(connection);
        }
    }
}

impl Name {
    /// Sends the notices that are due, and checks the members' timeouts and sockets.
    pub fn begin_cycle(&mut self, context: &mut DeliveryContext<'_>) {
        for index in 0..self.members.len() {
            let Member { key, scope, .. } = self.members[index];
            if std::mem::take(&mut self.members[index].is_moved) {
                context.notify(key, |out, sub| frames::moved(out, sub, self.moved_ns(scope)));
            }
            if let Some(offsets) = self.due_saved_notice(&self.members[index]) {
                context.notify(key, |out, sub| frames::saved(out, sub, &offsets));
                self.members[index].announced_offsets = Some(offsets);
            }
        }
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.has_members()) {
            if let Some((epoch, gap)) = cursor.cut.take() {
                notify_gap(cursor, epoch, gap, context);
            }
            cursor.is_dirty |= cursor.pending.expire(context.now);
        }
        self.limit_cursors(context.streams, context.now);
        self.check_sockets(context);
    }

    /// Returns the saved offsets that a bridge with a journal should learn, so that it can forget the events that no crash
    /// will repeat. Its first notice has no offsets, and only shows that others will follow.
    pub fn due_saved_notice(&self, member: &Member) -> Option<Vec<u64>> {
        member.options.bridge.as_ref().filter(|claim| claim.has_journal)?;
        let Some(announced) = &member.announced_offsets else { return Some(Vec::new()) };
        let saved = |it: &Cursor| member.tag(it).offset(it.lease().map_or(it.saved_offset, |lease| lease.saved_offset));
        let offsets = || self.cursors_in(member.scope).map(saved);
        let step = |offset| offset / SAVED_NOTICE_STEP;
        (!offsets().map(step).eq(announced.iter().copied().map(step))).then(|| offsets().collect())
    }

    /// Refreshes the writable state of each member's socket.
    pub fn check_sockets(&mut self, context: &DeliveryContext<'_>) {
        for member in &mut self.members {
            let client = context.clients.get(&member.key.0);
            member.is_open = client.is_some_and(|client| client.waiting_bytes() == 0 && !client.is_gone());
        }
        self.focus = None;
    }

    pub fn serve<'n>(&'n mut self, index: usize, view: &'n Arc<View>) -> Serving<'n> {
        self.focus_on(index);
        let Self { record, cursors, members, compiled_filter, .. } = self;
        Serving { record, cursor: &mut cursors[index], view, members, compiled_filter }
    }

    /// Sends the records that were rejected or reached their delivery limit to the dead letter queue.
    pub fn dead_letter(
        &mut self,
        id: NameId,
        letters: &mut ConsumerLetters,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        for index in 0..self.cursors.len() {
            let cursor = &self.cursors[index];
            if let Some(view) = cursor.pending.next_to_dead_letter().and(cursor.view(context.streams)) {
                self.serve(index, view).dead_letter(id << 8 | index as u32, letters, context)?;
            }
        }
        Ok(Stepped::default())
    }

    /// Sends the encoded frames. Returns whether any member hit the per-cycle size limit but can accept more.
    pub fn send(&mut self, context: &mut DeliveryContext<'_>) -> bool {
        if let Some(filter) = &mut self.compiled_filter {
            context.counters.add(Counter::SUBSCRIPTION_FILTERED, std::mem::take(&mut filter.withheld).filtered);
        }
        send(&mut self.members, context)
    }
}

/// One cursor of a name, ready for deliveries.
pub(super) struct Serving<'n> {
    pub record: &'n Record,
    pub cursor: &'n mut Cursor,
    view: &'n Arc<View>,
    members: &'n mut [Member],
    compiled_filter: &'n mut Option<MeteredFilter>,
}

impl Serving<'_> {
    /// Returns whether the cursor can take a new record.
    pub fn may_read(&self, now: Nanos) -> bool {
        self.cursor.pending.may_read() && self.cursor.lease().is_none_or(|lease| lease.may_deliver(now))
    }

    /// Returns whether the cursor can use a shared reader. It must have capacity for new records, no limit, and no records
    /// waiting to be delivered or dead-lettered. A name with a `where` filter keeps its own readers, which can pause.
    pub fn may_share_reader(&self) -> bool {
        let cursor = &*self.cursor;
        self.record.definition.payload_filter.is_none()
            && cursor.end == u64::MAX
            && cursor.paused_at.is_none()
            && !cursor.is_before_boundary()
            && cursor.pending.may_read()
            && !cursor.pending.has_ready()
            && cursor.pending.next_to_dead_letter().is_none()
    }

    /// Delivers a new record that matches the filter, or queues it until a member has capacity. Returns `false` if the name
    /// does not want it.
    pub fn offer(&mut self, record: &RecordView<'_>, context: &mut DeliveryContext<'_>) -> bool {
        let topic = record.event().topic_bytes();
        let cursor = &mut *self.cursor;
        let topics =
            self.record.topics.as_ref().filter(|_| cursor.follows_periods && record.offset >= cursor.selects_from);
        let is_wanted = topics.is_none_or(|topics| topics.contains(topic))
            && (record.offset >= cursor.selections.boundary || cursor.selections.has_topic(record, self.record))
            && cursor.selections.is_wanted(record, self.record.definition.classes, self.compiled_filter);
        if is_wanted {
            cursor.is_dirty = true;
            if let Some(given) = cursor.pending.add_record(record.offset, cursor.pending.number_of(topic), context.now)
            {
                self.render(given, record, context);
            }
        }
        is_wanted
    }

    /// Delivers the records that were read earlier and are waiting for delivery or redelivery.
    pub fn redeliver(&mut self, context: &mut DeliveryContext<'_>) -> Result<Stepped, StorageError> {
        if self.cursor.pending.next() < self.cursor.end {
            self.cursor.open_reader(self.view, &self.record.definition.filter);
        }
        let mut again = self.cursor.again.take();
        let stepped = self.redeliver_with(&mut again, context);
        self.cursor.again = again;
        self.charge_readers(context);
        stepped
    }

    fn redeliver_with(
        &mut self,
        again: &mut Option<Reader>,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        let end = self.cursor.end.min(self.view.end_offset());
        let mut from = 0;
        for records in 0..CYCLE_REDELIVERIES {
            let cursor = &mut *self.cursor;
            let unread = cursor.pending.next_unread().filter(|offset| *offset < end);
            let Some(offset) = unread.or_else(|| cursor.pending.next_ready(from).filter(|offset| *offset < end)) else {
                return Ok(Stepped { records, has_more: false });
            };
            from = if unread.is_some() { 0 } else { offset + 1 };
            cursor.is_dirty = true;
            match fetch(again, self.view, offset)? {
                // A bridge's filters can change while its records wait.
                Fetched::Record(record)
                    if !cursor.selections.has_topic(&record, self.record)
                        || !cursor.selections.is_wanted(
                            &record,
                            self.record.definition.classes,
                            self.compiled_filter,
                        ) =>
                {
                    cursor.pending.end(offset);
                }
                Fetched::Record(record) => {
                    let topic = cursor.pending.number_of(record.event().topic_bytes());
                    if let Some(given) = cursor.pending.give(offset, topic, context.now) {
                        self.render(given, &record, context);
                    }
                }
                Fetched::Gap(gap) => self.lose(gap, context),
            }
        }
        Ok(Stepped { records: CYCLE_REDELIVERIES, has_more: true })
    }

    /// Reads and delivers new records before offset `end`, with the cursor's own reader.
    pub fn read_on(&mut self, end: u64, context: &mut DeliveryContext<'_>) -> Result<Stepped, StorageError> {
        let Some(mut reader) = self.cursor.reader.take() else { return Ok(Stepped::default()) };
        let stepped = self.read_with(&mut reader, end, context);
        self.cursor.reader = Some(reader);
        self.charge_readers(context);
        stepped
    }

    fn read_with(
        &mut self,
        reader: &mut Reader,
        end: u64,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        let end = end.min(self.cursor.end).min(self.cursor.paused_at.unwrap_or(u64::MAX));
        let mut passed = 0;
        let mut records = 0;
        while self.cursor.pending.may_read() && reader.offset() < end {
            if passed >= CYCLE_RECORDS {
                return Ok(Stepped { records, has_more: true });
            }
            if !self.compiled_filter.as_mut().is_none_or(MeteredFilter::may_read) {
                break;
            }
            let before = reader.offset();
            let boundary = self.cursor.selections.boundary;
            // A reader has no filter before the boundary. Also bound the non-matching records that one call skips.
            let limit = if before < boundary { boundary.min(end) } else { end }.min(before + CYCLE_RECORDS - passed);
            match reader.read_before(limit)? {
                Some(Item::Record(record)) => records += usize::from(self.offer(&record, context)),
                Some(Item::Gap(gap)) => self.lose(gap, context),
                None => {}
            }
            let after = reader.offset();
            if after == before {
                break;
            }
            if before < boundary && after >= boundary {
                *reader = reader.fork(after, self.record.definition.filter.clone());
            }
            self.cursor.pending.set_next(after);
            passed += (after - before).max(1);
        }
        Ok(Stepped { records, has_more: false })
    }

    fn dead_letter(
        &mut self,
        ticket: u32,
        letters: &mut ConsumerLetters,
        context: &mut DeliveryContext<'_>,
    ) -> Result<(), StorageError> {
        while let Some(offset) = self.cursor.pending.next_to_dead_letter().filter(|_| letters.has_room()) {
            let cursor = &mut *self.cursor;
            match fetch(&mut cursor.again, self.view, offset)? {
                Fetched::Record(record) => {
                    let letter = ConsumerLetter {
                        class: record.class,
                        group: self.record.name.as_str().into(),
                        arrival_ns: record.arrival_ns.unwrap_or(record.time_ns),
                        origin: LetterOrigin { offset, is_of_group: self.record.kind == NameKind::Group },
                        is_replayed: cursor.pending.is_replayed(offset),
                        user: record.user,
                        frame: record.frame.to_vec(),
                        rejection: cursor.rejections.get(&offset).filter(|reason| !reason.is_empty()).cloned(),
                        consumer: ticket,
                    };
                    if !letters.send(letter) {
                        break;
                    }
                    cursor.pending.mark_dead_lettering(offset);
                    cursor.rejections.remove(&offset);
                    context.counters.add(Counter::SUBSCRIPTION_DEAD_LETTERED, 1);
                }
                Fetched::Gap(gap) => self.lose(gap, context),
            }
        }
        self.charge_readers(context);
        Ok(())
    }

    /// Handles a gap, which is a range of records that the log no longer has, and notifies the members.
    #[cold]
    pub fn lose(&mut self, gap: Gap, context: &mut DeliveryContext<'_>) {
        let cursor = &mut *self.cursor;
        cursor.pending.lose(gap.from, gap.until);
        cursor.is_dirty = true;
        if gap.until > cursor.pending.next() {
            // The gap also covers the next new records, so skip past it and report it only once.
            cursor.pending.set_next(gap.until);
            if cursor.reader.take().is_some() {
                cursor.open_reader(self.view, &self.record.definition.filter);
            }
        }
        send(self.members, context);
        notify_gap(cursor, self.view.last_epoch(), gap, context);
    }

    /// Charges the readers' buffers to the budget.
    fn charge_readers(&mut self, context: &mut DeliveryContext<'_>) {
        let Cursor { reader, again, reader_memory, .. } = self.cursor;
        context.readers.charge(reader_memory, reader.iter_mut().chain(again));
    }

    fn render(
        &mut self,
        Given { member: seat, delivery }: Given,
        record: &RecordView<'_>,
        context: &mut DeliveryContext<'_>,
    ) {
        let member = &mut self.members[self.cursor.pending.members()[seat].slot];
        let origin = member.tag(self.cursor).apply(origin(record));
        frames::event(&mut member.out.bytes, member.key.1, delivery, &origin, body(record));
        member.out.frames += 1;
        member.is_open &= member.out.bytes.len() < context.room;
        self.cursor.pending.members_mut()[seat].is_open = member.is_open;
        let counter = if delivery == 1 { Counter::SUBSCRIPTION_MATCHED } else { Counter::SUBSCRIPTION_REDELIVERED };
        context.counters.add(counter, 1);
    }
}

fn notify_gap(cursor: &Cursor, epoch: u32, gap: Gap, context: &mut DeliveryContext<'_>) {
    for seat in cursor.pending.members().iter() {
        context.notify(seat.key, |out, sub| frames::gap(out, sub, &cursor.stream, epoch, gap));
    }
}

fn send(members: &mut [Member], context: &mut DeliveryContext<'_>) -> bool {
    let mut takes_more = false;
    for member in members.iter_mut().filter(|member| member.out.frames > 0) {
        let (connection, sub) = member.key;
        if let Some(client) = context.clients.get_mut(&connection) {
            client.restrict_socket(true);
            client.send(sub, member.out.frames, &member.out.bytes);
            context.counters.add(Counter::SUBSCRIPTION_DELIVERED, client.take_delivered());
            if client.waiting_bytes() > 0 {
                context.touched.push(connection);
            } else {
                takes_more |= !member.is_open;
            }
        }
        member.out.clear_keeping(if context.readers.is_limited() { 0 } else { usize::MAX });
    }
    takes_more
}
