//! Delivers the records of one consumer to its members: redeliveries first, then new records.
//!
//! Records are never kept in memory. A redelivery reads the record from the log again.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::format::{LetterOrigin, RecordView};
use eventstream_storage::log::{Gap, Item, Reader, Start, View};
use eventstream_storage::{ConsumerLetter, ConsumerLetters, StorageError};

use super::NameKind;
use super::consumer::Consumer;
use super::pending::{Given, PendingDeliveries};
use crate::client::Client;
use crate::filter::MeteredFilter;
use crate::frames;
use crate::link::ConnectionKey;
use crate::reader_budget::ReaderBudget;
use crate::reading::{Streams, body, is_selected, origin};

/// Maximum number of records scanned per cycle, whether or not they match the consumer.
pub(super) const CYCLE_RECORDS: u64 = 4_096;
/// Maximum number of redeliveries per cycle. Each may need a separate read.
const CYCLE_REDELIVERIES: usize = 256;
/// Maximum distance, in records, that a reader scans forward instead of seeking.
const NEAR_RECORDS: u64 = 256;

/// The delivery agent's state that durable consumers use during a cycle.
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

impl Consumer {
    /// Reports a truncation to the members, and checks their timeouts and sockets.
    pub fn begin_cycle(&mut self, context: &mut DeliveryContext<'_>) {
        if let Some((epoch, gap)) = self.cut.take_if(|_| !self.pending.members().is_empty()) {
            self.push_gap_notice(epoch, gap, context);
        }
        self.is_dirty |= self.pending.expire(context.now);
        self.check_sockets(context);
    }

    /// Refreshes the writable state of each member's socket.
    pub fn check_sockets(&mut self, context: &DeliveryContext<'_>) {
        for member in self.pending.members_mut() {
            let client = context.clients.get(&member.key.0);
            member.is_open = client.is_some_and(|client| client.waiting_bytes() == 0 && !client.is_gone());
        }
    }

    /// Charges the readers' buffers to the budget. Call this after each use of a reader.
    pub fn charge_readers(&mut self, context: &mut DeliveryContext<'_>) {
        context.readers.charge(&mut self.lease, self.reader.iter_mut().chain(&mut self.again));
    }

    /// Records that all records before `offset` have been read.
    pub fn pass_to(&mut self, offset: u64) {
        self.is_dirty |= offset > self.pending.next();
        self.pending.set_next(offset);
    }

    /// Returns the next offset to read, or `None` if the consumer has no dedicated reader or no capacity.
    pub fn wanted_offset(&self) -> Option<u64> {
        self.reader.as_ref().filter(|_| self.pending.may_read()).map(Reader::offset)
    }

    /// Returns whether the consumer can use a shared reader. It must have capacity for new records, and no records
    /// waiting to be delivered or dead-lettered. A consumer with a `where` filter keeps its own reader, which can
    /// pause.
    pub fn may_share_reader(&self) -> bool {
        self.payload_filter.is_none()
            && self.paused_at.is_none()
            && !self.is_before_boundary()
            && self.pending.may_read()
            && !self.pending.has_ready()
            && self.pending.next_to_dead_letter().is_none()
    }

    /// Delivers the records before `end` that were read earlier and are waiting for delivery or redelivery.
    pub fn redeliver(
        &mut self,
        view: &Arc<View>,
        end: u64,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        let (mut from, mut records) = (0, 0);
        let unread = |pending: &PendingDeliveries| pending.next_unread().filter(|offset| *offset < end);
        while let Some(offset) = unread(&self.pending).or_else(|| self.pending.next_ready(from).filter(|it| *it < end))
        {
            if records == CYCLE_REDELIVERIES {
                return Ok(Stepped { records, has_more: true });
            }
            from = if unread(&self.pending).is_some() { 0 } else { offset + 1 };
            records += 1;
            self.is_dirty = true;
            match fetch(&mut self.again, view, offset)? {
                // A bridge's filters can change while its records wait.
                Fetched::Record(record)
                    if !self.selections.has_topic(&record, &self.filter, &self.name, self.is_shared)
                        || !self.selections.is_wanted(&record, self.classes, &mut self.compiled_filter) =>
                {
                    self.pending.end(offset);
                }
                Fetched::Record(record) => {
                    let topic = self.pending.number_of(record.event().topic_bytes());
                    if let Some(given) = self.pending.give(offset, topic, context.now) {
                        render(&mut self.pending, given, &record, context);
                    }
                }
                Fetched::Gap(gap) => self.lose(view, gap, context),
            }
        }
        Ok(Stepped { records, has_more: false })
    }

    /// Reads and delivers new records before offset `end`.
    pub fn read_on(
        &mut self,
        view: &Arc<View>,
        end: u64,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        let (mut passed, mut records) = (0, 0);
        let end = end.min(self.paused_at.unwrap_or(u64::MAX));
        while self.pending.may_read() {
            let Some(reader) = self.reader.as_mut().filter(|reader| reader.offset() < end) else { break };
            if passed >= CYCLE_RECORDS {
                return Ok(Stepped { records, has_more: true });
            }
            if !self.compiled_filter.as_mut().is_none_or(MeteredFilter::may_read) {
                break;
            }
            let before = reader.offset();
            let is_unfiltered = before < self.selections.boundary;
            let (mut gap, mut found) = (None, true);
            // Also bound the number of non-matching records that one call skips.
            match reader.read_before(end.min(before + CYCLE_RECORDS - passed))? {
                Some(Item::Record(record)) if !is_selected(&record, self.moved.as_ref()) => {}
                Some(Item::Record(record))
                    if is_unfiltered
                        && !self.selections.has_topic(&record, &self.filter, &self.name, self.is_shared) => {}
                Some(Item::Record(record))
                    if self.selections.is_wanted(&record, self.classes, &mut self.compiled_filter) =>
                {
                    records += 1;
                    deliver_new(&mut self.pending, &record, context);
                }
                Some(Item::Record(_)) => {}
                Some(Item::Gap(missing)) => gap = Some(missing),
                None => found = false,
            }
            let after = reader.offset();
            if !found && after == before {
                break;
            }
            if is_unfiltered && after >= self.selections.boundary {
                *reader = reader.fork(after, self.filter.clone());
            }
            self.pending.set_next(after);
            self.is_dirty |= after > before;
            passed += (after - before).max(1);
            if let Some(gap) = gap {
                self.lose(view, gap, context);
            }
        }
        Ok(Stepped { records, has_more: false })
    }

    /// Sends the records that were rejected or reached their delivery limit to the dead letter queue.
    pub fn dead_letter(
        &mut self,
        id: u32,
        view: &Arc<View>,
        context: &mut DeliveryContext<'_>,
        letters: &mut ConsumerLetters,
    ) -> Result<(), StorageError> {
        while let Some(offset) = self.pending.next_to_dead_letter().filter(|_| letters.has_room()) {
            match fetch(&mut self.again, view, offset)? {
                Fetched::Record(record) => {
                    let letter = ConsumerLetter {
                        class: record.class,
                        group: self.name.clone(),
                        arrival_ns: record.arrival_ns.unwrap_or(record.time_ns),
                        origin: LetterOrigin { offset, is_of_group: self.kind == NameKind::Group },
                        is_replayed: self.pending.is_replayed(offset),
                        user: record.user,
                        frame: record.frame.to_vec(),
                        rejection: self.rejections.get(&offset).filter(|reason| !reason.is_empty()).cloned(),
                        consumer: id,
                    };
                    if !letters.send(letter) {
                        return Ok(());
                    }
                    self.pending.mark_dead_lettering(offset);
                    self.rejections.remove(&offset);
                    context.counters.add(Counter::SUBSCRIPTION_DEAD_LETTERED, 1);
                }
                Fetched::Gap(gap) => self.lose(view, gap, context),
            }
        }
        Ok(())
    }

    /// Handles a gap, which is a range of records that the log no longer has, and notifies the members.
    #[cold]
    pub fn lose(&mut self, view: &Arc<View>, gap: Gap, context: &mut DeliveryContext<'_>) {
        self.pending.lose(gap.from, gap.until);
        self.is_dirty = true;
        if gap.until > self.pending.next() {
            // The gap also covers the next new records, so skip past it and report it only once.
            self.pending.set_next(gap.until);
            self.reader = self.reader.take().and_then(|_| self.open_reader(view).ok());
        }
        self.send(context);
        self.push_gap_notice(view.last_epoch(), gap, context);
    }

    /// Sends a gap notice to every member.
    pub fn push_gap_notice(&self, epoch: u32, gap: Gap, context: &mut DeliveryContext<'_>) {
        for member in self.pending.members() {
            let (connection, sub) = member.key;
            let Some(client) = context.clients.get_mut(&connection) else { continue };
            client.push_control(|out| frames::gap(out, sub, &self.stream, epoch, gap));
            context.touched.push(connection);
        }
    }

    /// Sends the encoded frames. Returns whether any member hit the per-cycle size limit but can accept more.
    pub fn send(&mut self, context: &mut DeliveryContext<'_>) -> bool {
        if let Some(filter) = &mut self.compiled_filter {
            context.counters.add(Counter::SUBSCRIPTION_FILTERED, std::mem::take(&mut filter.withheld).filtered);
        }
        let mut takes_more = false;
        for member in self.pending.members_mut().iter_mut().filter(|member| member.out.frames > 0) {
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
}

/// Delivers a newly read record to a member, or queues it until one has capacity.
pub(super) fn deliver_new(pending: &mut PendingDeliveries, record: &RecordView<'_>, context: &mut DeliveryContext<'_>) {
    let topic = pending.number_of(record.event().topic_bytes());
    if let Some(given) = pending.add_record(record.offset, topic, context.now) {
        render(pending, given, record, context);
    }
}

fn render(pending: &mut PendingDeliveries, given: Given, record: &RecordView<'_>, context: &mut DeliveryContext<'_>) {
    let Given { member, delivery } = given;
    let member = &mut pending.members_mut()[member];
    frames::event(&mut member.out.bytes, member.key.1, delivery, &member.tag.apply(origin(record)), body(record));
    member.out.frames += 1;
    member.is_open &= member.out.bytes.len() < context.room;
    let counter = if delivery == 1 { Counter::SUBSCRIPTION_MATCHED } else { Counter::SUBSCRIPTION_REDELIVERED };
    context.counters.add(counter, 1);
}
