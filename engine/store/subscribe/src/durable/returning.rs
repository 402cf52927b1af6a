//! Replays dead letters to their consumer groups. The original record is marked as unacknowledged again (*reopened*),
//! which causes it to be redelivered.
//!
//! A dead letter does not store the record's offset. The record is located by searching the group's stream for the same
//! timestamp and frame.

use std::sync::Arc;

use eventstream_core::frame::{LENGTH_BYTES, Shape};
use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::log::{Item, Query, Start, View};
use eventstream_storage::{ConsumerLetters, Returned, ReturnedLetter, StorageError, TopicFilter};

use super::{DurableConsumers, NameKind};
use crate::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable::returning";

/// Maximum number of dead letters replayed per cycle. Each needs a search of the event log.
const CYCLE_LETTERS: usize = 64;

impl DurableConsumers {
    /// Queues the records of replayed dead letters for redelivery. Each replay is confirmed once the group's new
    /// position has been saved.
    pub(super) fn take_returned(&mut self, streams: &Streams, now: Nanos) {
        for _ in 0..CYCLE_LETTERS {
            let Some(letter) = self.letters.as_mut().and_then(ConsumerLetters::take_returned) else { return };
            if self.reopen(&letter, streams) {
                self.returned.push(letter.number);
                self.save_due = Some(now);
            } else if let Some(view) = streams.replicated_view(topic(&letter)) {
                // Never replay this as a new event, because every group would then receive it.
                let offsets = find(&letter, (view, true), None, view.end_offset()).unwrap_or_else(|error| {
                    tracing::warn!(target: LOG_TARGET, %error, group = %letter.group, "cannot find a dead letter's log record");
                    Vec::new()
                });
                self.to_leader.push(letter, offsets, now);
            } else if let Some(letters) = &self.letters {
                letters.answer(Returned::Refused(letter));
            }
        }
        self.has_more = true;
    }

    fn reopen(&mut self, letter: &ReturnedLetter, streams: &Streams) -> bool {
        // Try groups first, because a durable subscription has dead letters only if it has rejected records.
        let kinds = [NameKind::Group, NameKind::Durable].into_iter();
        // A former leader keeps its replicated consumers until its next leadership check, but cannot save changes to
        // them.
        let leads = self.is_leader();
        let names = kinds.flat_map(|kind| [(kind, false), (kind, true)]).filter(|(_, is_shared)| leads || !is_shared);
        let ids = names.filter_map(|(kind, is_shared)| self.ids.get(&(kind, is_shared, letter.group.as_str().into())));
        let parts: Vec<u32> = ids.flat_map(|id| self.local_parts(*id)).collect();
        parts.into_iter().any(|id| {
            let Some(consumer) = self.consumers.get_mut(&id) else { return false };
            let Some(view) = streams.find(&consumer.stream).and_then(|index| streams.view(index)) else { return false };
            let end = consumer.pending.next().min(view.end_offset());
            let found = find(letter, (view, consumer.is_shared), (consumer.selections.boundary == 0).then(|| consumer.filter.clone()), end);
            match found.map(|offsets| offsets.into_iter().find(|offset| !consumer.pending.is_open(*offset))) {
                Ok(Some(offset)) => {
                    consumer.pending.reopen(offset);
                    consumer.is_dirty = true;
                    self.schedule.wake(id, consumer);
                    true
                }
                Ok(None) => false,
                Err(error) => {
                    tracing::warn!(target: LOG_TARGET, %error, group = %letter.group, "cannot find a dead letter's log record; the dead \
                        letter is not replayed to its group and stays in the queue");
                    false
                }
            }
        })
    }

    /// Confirms the replayed dead letters. Called once the updated positions of their groups have been saved.
    pub(super) fn confirm_returned(&mut self) {
        let Some(letters) = &self.letters else { return };
        self.returned.drain(..).for_each(|number| letters.answer(Returned::Taken(number)));
    }

    /// Cancels the pending replays, so that the dead letters stay in their queue. Called if the leader changes before
    /// the updated positions are saved.
    pub(super) fn keep_returned(&mut self) {
        let Some(letters) = &self.letters else { return };
        self.returned.drain(..).for_each(|number| letters.keep(number));
    }
}

fn topic(letter: &ReturnedLetter) -> &[u8] {
    let body = letter.frame.get(LENGTH_BYTES..).unwrap_or_default();
    let shape = body.first_chunk().map(|header| Shape::from_header(*header));
    shape.and_then(|shape| body.get(shape.topic_start()..shape.payload_start())).unwrap_or_default()
}

/// Returns the offsets before `end` of the records that match a dead letter. There can be several, because events
/// without ids can be identical.
fn find(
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
    let mut search = view.search_within(query, from.unwrap_or(0)..until.unwrap_or(end).min(end));
    let mut offsets = Vec::new();
    while search.advance()?.is_some() {
        let alike = search.records().filter(|record| record.class == letter.class && record.frame == letter.frame);
        offsets.extend(alike.map(|record| record.offset));
    }
    Ok(offsets)
}
