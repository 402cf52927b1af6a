//! Replays dead letters to their consumer groups. The original record is marked as unacknowledged again (*reopened*),
//! which causes it to be redelivered.
//!
//! A dead letter has its record's offset. One from 0.5.0 or earlier does not, so its record is located by searching the
//! group's stream for the same timestamp and frame.

use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::format::{RecordView, topic_of};
use eventstream_storage::log::{Item, Query, Reader, Start, View};
use eventstream_storage::{ConsumerLetters, Origin, Returned, ReturnedLetter, StorageError, TopicFilter};

use super::delivery::{Fetched, fetch};
use super::{DurableConsumers, NameKind, SAVE_AFTER_NS};
use crate::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable::returning";

/// Maximum number of dead letters replayed per cycle, and the number that a search of the log counts as.
const CYCLE_LETTERS: usize = 256;
const SEARCH_LETTERS: usize = 32;

/// Finds the records of dead letters. Consecutive ones are usually close to each other.
#[derive(Default)]
pub(super) struct Locator {
    stream: String,
    reader: Option<Reader>,
    /// The time and the frame of the last search, and the offsets that it has found.
    last_search: (u64, Vec<u8>, Vec<u64>),
}

impl DurableConsumers {
    /// Queues the records of replayed dead letters for redelivery. Each replay is confirmed once the group's new
    /// position has been saved.
    pub(super) fn take_returned(&mut self, streams: &Streams, now: Nanos) {
        let mut budget = CYCLE_LETTERS;
        while budget > 0 {
            let Some(letter) = self.letters.as_mut().and_then(ConsumerLetters::take_returned) else {
                // The replay may be waiting for confirmations. Further dead letters share the save after this one.
                if !std::mem::take(&mut self.locator).stream.is_empty() && !self.returned.is_empty() {
                    self.save_due = Some(now);
                }
                return;
            };
            budget = budget.saturating_sub(if matches!(letter.origin, Origin::Offset(_)) { 1 } else { SEARCH_LETTERS });
            match self.take_letter(&letter, streams, now) {
                Ok(true) => {}
                Ok(false) => self.answer(Returned::Refused(letter)),
                Err(error) => {
                    tracing::warn!(target: LOG_TARGET, %error, group = %letter.group, "cannot read a dead letter's log record; the dead \
                        letter is not replayed to its group and stays in the queue");
                    self.answer(Returned::Kept(letter.receipt));
                }
            }
        }
        self.has_more = true;
    }

    /// Returns `false` if the dead letter should be replayed as a new event instead.
    fn take_letter(&mut self, letter: &ReturnedLetter, streams: &Streams, now: Nanos) -> Result<bool, StorageError> {
        if self.reopen(letter, streams, now)? {
            self.returned.push(letter.receipt);
            self.save_due.get_or_insert(now + SAVE_AFTER_NS);
            return Ok(true);
        }
        // Never replay a replicated event, because every group would then receive it.
        let Some(view) = streams.replicated_view(topic_of(&letter.frame)) else { return Ok(false) };
        let offset = self.locator.locate(letter, (view, true), None, view.end_offset())?.next();
        self.to_leader.push(letter, offset, now);
        Ok(true)
    }

    fn reopen(&mut self, letter: &ReturnedLetter, streams: &Streams, now: Nanos) -> Result<bool, StorageError> {
        // A former leader keeps its replicated consumers until its next leadership check, but cannot save changes to
        // them.
        let homes: &[bool] = if self.is_leader() { &[false, true] } else { &[false] };
        let ids_of =
            |kind| Vec::from_iter(homes.iter().filter_map(|is_shared| self.id_of(kind, *is_shared, &letter.group)));
        let ids = kinds(letter.is_of_group).into_iter().map(ids_of).find(|ids| !ids.is_empty()).unwrap_or_default();
        let parts =
            ids.into_iter().flat_map(|first| self.local_parts(first).into_iter().map(move |part| (first, part)));
        for (first, id) in Vec::from_iter(parts) {
            let Some(part) = self.consumers.get_mut(&id) else { continue };
            let filter = (part.selections.boundary == 0).then(|| part.filter.clone());
            let may_match = filter.as_ref().is_none_or(|filter| filter.matches(topic_of(&letter.frame)));
            let Some(view) = streams.named(&part.stream).filter(|_| may_match) else { continue };
            self.shared_readers.detach(id, part);
            let is_replicated = streams.replicated_name() == Some(&part.stream);
            let mut offsets =
                self.locator.locate(letter, (view, is_replicated), filter, part.pending.next())?.peekable();
            if offsets.peek().is_none() {
                continue;
            }
            // If all are open, as after a crash or a move, the group will receive the record anyway.
            if let Some(offset) = offsets.find(|offset| !part.pending.is_open(*offset)) {
                part.pending.reopen(offset);
                part.is_dirty = true;
            }
            self.schedule.wake(id, part);
            self.return_to_backlog(first, streams, now);
            return Ok(true);
        }
        Ok(false)
    }

    pub(super) fn answer(&self, returned: Returned) {
        if let Some(letters) = &self.letters {
            letters.answer(returned);
        }
    }

    /// Confirms the replayed dead letters. Called once the updated positions of their groups have been saved.
    pub(super) fn confirm_returned(&mut self) {
        std::mem::take(&mut self.returned).into_iter().for_each(|receipt| self.answer(Returned::Taken(receipt)));
    }

    /// Cancels the pending replays, so that the dead letters stay in their queue. Called if the leader changes before
    /// the updated positions are saved.
    pub(super) fn keep_returned(&mut self) {
        std::mem::take(&mut self.returned).into_iter().for_each(|receipt| self.answer(Returned::Kept(receipt)));
    }
}

/// Returns the kinds of consumer that may take a dead letter, the best one first. A bridge can change its kind.
pub(super) const fn kinds(is_of_group: bool) -> [NameKind; 2] {
    if is_of_group { [NameKind::Group, NameKind::Durable] } else { [NameKind::Durable, NameKind::Group] }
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
