//! Replays dead letters to their names. The original record is marked as unacknowledged again (*reopened*), which causes
//! it to be redelivered. The leader does that for a record in a replicated stream, whichever node has the lease.
//!
//! A dead letter has its record's offset. One from 0.5.0 or earlier does not, so its record is located by searching the
//! name's streams for the same timestamp and frame.
//!
//! - **Invariant**: a dead letter leaves its queue only after the disk, or a majority of the nodes, has its record as
//!   unacknowledged.

use std::collections::VecDeque;
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_names::NameKind;
use eventstream_names::calls::{Call, Letter, Reply};
use eventstream_names::registry::REPLAYS_MAX;
use eventstream_storage::format::{RecordView, topic_of};
use eventstream_storage::log::{Item, Query, Reader, Start, View};
use eventstream_storage::{ConsumerLetters, Origin, Receipt, Returned, ReturnedLetter, StorageError, TopicFilter};

use super::Outstanding;
use super::delivery::{Fetched, fetch};
use super::leader::Leader;
use super::saver::{Saver, Ticket};
use super::table::Table;
use crate::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable::returning";

/// Maximum number of dead letters replayed per cycle, and the number that a search of the log counts as.
const CYCLE_LETTERS: usize = 256;
const SEARCH_LETTERS: usize = 32;
/// How long to keep trying to reach a leader before the dead letters are left in the queue.
const LEADER_TIMEOUT_NS: Nanos = 10_000_000_000;
const CALL_TIMEOUT_NS: Nanos = 3_000_000_000;
const RETRY_NS: Nanos = 100_000_000;
/// Maximum size of the topics in one call, which keeps it below the limit for messages between nodes.
const CALL_TOPIC_BYTES: usize = 128 << 10;

/// Finds the records of dead letters. Consecutive ones are usually close to each other.
#[derive(Default)]
struct Locator {
    stream: String,
    reader: Option<Reader>,
    /// The time and the frame of the last search, and the offsets that it has found.
    last_search: (u64, Vec<u8>, Vec<u64>),
}

#[derive(Default)]
pub(super) struct Replays {
    pub letters: Option<ConsumerLetters>,
    locator: Locator,
    /// The dead letters whose records are reopened, each with the save that must succeed first.
    saving: VecDeque<(Ticket, Receipt)>,
    /// The dead letters that wait for the leader, and the call for this many of the oldest.
    waiting: Vec<(Receipt, Letter)>,
    call: Option<(Outstanding<Reply>, usize)>,
    retry_at: Nanos,
    deadline: Nanos,
}

impl Replays {
    pub fn new(letters: Option<ConsumerLetters>) -> Self {
        Self { letters, ..Self::default() }
    }

    fn answer(&self, returned: Returned) {
        if let Some(letters) = &self.letters {
            letters.answer(returned);
        }
    }

    /// Removes records from their cursors once they are durable in the dead letter queue.
    pub fn take_dead_lettered(&mut self, table: &mut Table) {
        while let Some((ticket, offset)) = self.letters.as_mut().and_then(ConsumerLetters::take_ended) {
            if let Some(cursor) = table.wake(ticket >> 8).and_then(|name| name.cursors.get_mut(ticket as usize & 0xff))
            {
                cursor.is_dirty |= cursor.pending.end_dead_lettered(offset);
            }
        }
    }

    /// Advances the replays. Returns whether more dead letters may be waiting.
    pub fn step(
        &mut self,
        table: &mut Table,
        saver: &mut Saver,
        leader: Option<&mut Leader>,
        streams: &Streams,
        now: Nanos,
    ) -> bool {
        while let Some((ticket, receipt)) =
            self.saving.pop_front_if(|(ticket, _)| saver.has_saved(*ticket) || saver.is_failing())
        {
            self.answer(if saver.has_saved(ticket) { Returned::Taken(receipt) } else { Returned::Kept(receipt) });
        }
        let mut budget = CYCLE_LETTERS;
        while budget > 0 {
            let Some(letter) = self.letters.as_mut().and_then(ConsumerLetters::take_returned) else {
                self.locator = Locator::default();
                break;
            };
            // The letter may be replayed before its own arrival in the queue has been noticed.
            self.take_dead_lettered(table);
            budget = budget.saturating_sub(if matches!(letter.origin, Origin::Offset(_)) { 1 } else { SEARCH_LETTERS });
            match self.take_letter(&letter, table, saver, streams, now) {
                Ok(true) => {}
                Ok(false) => self.answer(Returned::Refused(letter)),
                Err(error) => {
                    tracing::warn!(
                        target: LOG_TARGET, %error, group = %letter.group,
                        "cannot read a dead letter's log record; the dead letter is not replayed to its group and stays \
                         in the queue"
                    );
                    self.answer(Returned::Kept(letter.receipt));
                }
            }
        }
        leader.into_iter().for_each(|leader| self.call_leader(leader, streams, now));
        budget == 0
    }

    /// Returns `false` if the dead letter should be replayed as a new event instead.
    fn take_letter(
        &mut self,
        letter: &ReturnedLetter,
        table: &mut Table,
        saver: &mut Saver,
        streams: &Streams,
        now: Nanos,
    ) -> Result<bool, StorageError> {
        let kind = if letter.is_of_group { NameKind::Group } else { NameKind::Durable };
        let topic = topic_of(&letter.frame);
        // A bridge can change its kind.
        let id = kind.then_other().into_iter().find_map(|kind| table.find(kind, &letter.group));
        if let Some(name) = id.and_then(|id| table.change(id)) {
            for cursor in name.cursors.iter_mut().filter(|cursor| cursor.is_local()) {
                let filter = (cursor.selections.boundary == 0).then(|| name.record.definition.filter.clone());
                let may_match = filter.as_ref().is_none_or(|filter| filter.matches(topic));
                let Some(view) = cursor.view(streams).filter(|_| may_match) else { continue };
                let mut offsets = self.locator.locate(letter, (view, false), filter, cursor.pending.next())?.peekable();
                if offsets.peek().is_some() && saver.is_failing() {
                    self.answer(Returned::Kept(letter.receipt));
                    return Ok(true);
                } else if offsets.peek().is_some() {
                    // If all are open, as after a crash or a move, the name will receive the record anyway.
                    offsets
                        .find(|offset| !cursor.pending.is_open(*offset))
                        .into_iter()
                        .for_each(|it| cursor.pending.reopen(it));
                    self.saving.push_back((saver.request(), letter.receipt));
                    return Ok(true);
                }
            }
        }
        for view in streams.replicated_names().filter_map(|stream| streams.named(stream)) {
            let Some(offset) = self.locator.locate(letter, (view, true), None, view.end_offset())?.next() else {
                continue;
            };
            if self.waiting.is_empty() {
                self.deadline = now + LEADER_TIMEOUT_NS;
            }
            let topic = String::from_utf8_lossy(topic).into_owned();
            self.waiting.push((
                letter.receipt,
                Letter { kind, name: letter.group.clone(), stream: view.stream.clone(), offset, topic },
            ));
            return Ok(true);
        }
        // Never replay a replicated event, because every group would then receive it.
        let is_replicated = streams.replicates(topic);
        is_replicated.then(|| self.keep(letter.receipt, &letter.group));
        Ok(is_replicated)
    }

    fn keep(&self, receipt: Receipt, group: &str) {
        tracing::warn!(
            target: LOG_TARGET, %group,
            "cannot replay a dead letter because its group or its log record no longer exists, or this node has yet to \
             catch up with the cluster; the dead letter stays in the queue"
        );
        self.answer(Returned::Kept(receipt));
    }

    /// Sends waiting dead letters to the leader, and handles its reply.
    fn call_leader(&mut self, leader: &mut Leader, streams: &Streams, now: Nanos) {
        if let Some((reply, count)) = self.call.as_mut().and_then(|(reply, count)| Some((reply.poll(now)?, *count))) {
            self.call = None;
            match reply {
                Ok(Reply::Replayed(outcomes)) if outcomes.len() == count => {
                    self.deadline = now + LEADER_TIMEOUT_NS;
                    for ((receipt, letter), is_taken) in
                        Vec::from_iter(self.waiting.drain(..count)).into_iter().zip(outcomes)
                    {
                        if is_taken { self.answer(Returned::Taken(receipt)) } else { self.keep(receipt, &letter.name) }
                    }
                }
                _ if now < self.deadline => self.retry_at = now + RETRY_NS,
                reply => {
                    tracing::warn!(
                        target: LOG_TARGET, error = reply.err(),
                        "cannot replay dead letters to their groups through the cluster's leader; the dead letters stay \
                         in the queue"
                    );
                    std::mem::take(&mut self.waiting)
                        .into_iter()
                        .for_each(|(receipt, _)| self.answer(Returned::Kept(receipt)));
                }
            }
        }
        if self.call.is_none() && !self.waiting.is_empty() && now >= self.retry_at {
            let mut letters = Vec::new();
            let mut topic_bytes = 0;
            for (_, letter) in self.waiting.iter().take(REPLAYS_MAX) {
                letters.push(letter.clone());
                topic_bytes += letter.topic.len();
                if topic_bytes > CALL_TOPIC_BYTES {
                    break;
                }
            }
            let count = letters.len();
            self.call = Some((leader.call(Call::Replay(letters), now + CALL_TIMEOUT_NS, streams, now), count));
        }
    }
}

impl Locator {
    /// Returns the offsets of the records that can be a dead letter's, starting with the one that no equal dead letter
    /// gets. A search covers the offsets before `end`.
    fn locate(
        &mut self,
        letter: &ReturnedLetter,
        (view, is_replicated): (&Arc<View>, bool),
        filter: Option<TopicFilter>,
        end: u64,
    ) -> Result<impl Iterator<Item = u64> + use<>, StorageError> {
        if self.stream != view.stream {
            *self = Self { stream: view.stream.clone(), ..Self::default() };
        }
        let offsets = match letter.origin {
            Origin::Offset(offset) => match fetch(&mut self.reader, view, offset)? {
                Fetched::Record(record) if is_record_of(letter, &record) => vec![offset],
                _ => Vec::new(),
            },
            Origin::Unknown { later_equal_count } => {
                if (self.last_search.0, &self.last_search.1) != (letter.arrival_ns, &letter.frame) {
                    let found = search(letter, (view, is_replicated), filter, end)?;
                    self.last_search = (letter.arrival_ns, letter.frame.clone(), found);
                }
                let mut offsets = Vec::from_iter(self.last_search.2.iter().rev().copied());
                let own = later_equal_count.checked_rem(offsets.len()).unwrap_or(0);
                offsets.rotate_left(own);
                offsets
            }
        };
        Ok(offsets.into_iter())
    }
}

fn is_record_of(letter: &ReturnedLetter, record: &RecordView<'_>) -> bool {
    (record.class, record.arrival_ns.unwrap_or(record.time_ns), record.frame)
        == (letter.class, letter.arrival_ns, &letter.frame[..])
}

/// Returns the offsets before `end` of the records that match a dead letter. There can be several, because events
/// without ids can be identical.
fn search(
    letter: &ReturnedLetter,
    (view, is_replicated): (&Arc<View>, bool),
    filter: Option<TopicFilter>,
    end: u64,
) -> Result<Vec<u64>, StorageError> {
    // The replicated stream's times are in order, but its index has none.
    let offset_at = |time_ns| {
        let mut reader = view.reader(Start::Time(time_ns), None).ok()?;
        if let Ok(Some(Item::Record(record))) = reader.read() { Some(record.offset) } else { None }
    };
    let times = letter.arrival_ns..letter.arrival_ns + 1;
    let [from, until] = [times.start, times.end].map(|time_ns| is_replicated.then(|| offset_at(time_ns)).flatten());
    let query = Query { times, topics: Vec::from_iter(filter), ..Query::default() };
    let mut search = view.search_within(query, from.unwrap_or(0)..until.unwrap_or(end).min(end).min(view.end_offset()));
    let mut offsets = Vec::new();
    while search.advance()?.is_some() {
        offsets.extend(search.records().filter(|record| is_record_of(letter, record)).map(|record| record.offset));
    }
    Ok(offsets)
}
