//! Dead letters of groups that are replayed: their records are open again, and go to members like others that were not done.
//!
//! A letter does not say which record it was. It has the record's time and frame, by which the record is found in its group's stream.

use std::sync::Arc;

use super::{DurableConsumers, NameKind};
use crate::frame::{LENGTH_BYTES, Shape};
use crate::runtime::clock::Nanos;
use crate::storage::log::{Item, Start, View};
use crate::storage::{ConsumerLetters, Returned, ReturnedLetter, StorageError, TopicFilter};
use crate::subscribe::reading::Streams;

/// Letters taken back in one cycle: each is looked for in the event log.
const CYCLE_LETTERS: usize = 64;

impl DurableConsumers {
    /// Opens the records of letters that come back. What has become of a letter is answered when that is on disk.
    pub(super) fn take_returned(&mut self, streams: &Streams, now: Nanos) {
        for _ in 0..CYCLE_LETTERS {
            let Some(letter) = self.letters.as_mut().and_then(ConsumerLetters::take_returned) else { return };
            if self.reopen(&letter, streams) {
                self.returned.push(letter.number);
                self.save_due = Some(now);
            } else if let Some(view) = streams.replicated_view(topic(&letter)) {
                // Never as a new event, which every group would get.
                let offsets = find(&letter, view, None, view.end_offset()).unwrap_or_else(|error| {
                    tracing::warn!(%error, group = %letter.group, "cannot find the record of a dead letter");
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
        // A durable subscription has letters only if it has rejected records.
        let kinds = [NameKind::Group, NameKind::Durable].into_iter();
        // A former leader keeps its shared names until its next look, and could not save a change to them.
        let leads = self.is_leader();
        let mut names =
            kinds.flat_map(|kind| [(kind, false), (kind, true)]).filter(|(_, is_shared)| leads || !is_shared);
        names.any(|(kind, is_shared)| {
            let id = self.ids.get(&(kind, is_shared, letter.group.as_str().into()));
            let Some((id, consumer)) = id.and_then(|id| Some((*id, self.consumers.get_mut(id)?))) else { return false };
            let Some(view) = streams.find(&consumer.stream).and_then(|index| streams.view(index)) else { return false };
            let end = consumer.pending.next().min(view.end_offset());
            let found = find(letter, view, Some(consumer.filter.clone()), end);
            match found.map(|offsets| offsets.into_iter().find(|offset| !consumer.pending.is_open(*offset))) {
                Ok(Some(offset)) => {
                    consumer.pending.reopen(offset);
                    consumer.is_dirty = true;
                    self.agenda.wake(id, consumer);
                    true
                }
                Ok(None) => false,
                Err(error) => {
                    tracing::warn!(%error, group = %letter.group, "cannot find the record of a dead letter; it is not replayed to its group and stays in the queue");
                    false
                }
            }
        })
    }

    /// The positions on disk have the records as undone: their letters may go.
    pub(super) fn confirm_returned(&mut self) {
        let Some(letters) = &self.letters else { return };
        self.returned.drain(..).for_each(|number| letters.answer(Returned::Taken(number)));
    }

    /// Leaves dead letters in the queue whose reopened records were not saved before the leader changed.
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

/// Returns the offsets before `end` whose records equal a dead letter. Events without ids can be identical.
fn find(
    letter: &ReturnedLetter,
    view: &Arc<View>,
    filter: Option<TopicFilter>,
    end: u64,
) -> Result<Vec<u64>, StorageError> {
    let mut offsets = Vec::new();
    let Ok(mut reader) = view.reader(Start::Time(letter.arrival_ns), filter) else { return Ok(offsets) };
    while let Some(item) = reader.read_before(end)? {
        let Item::Record(record) = item else { continue };
        if record.time_ns > letter.arrival_ns {
            break;
        }
        if record.time_ns == letter.arrival_ns && record.class == letter.class && record.frame == letter.frame {
            offsets.push(record.offset);
        }
    }
    Ok(offsets)
}
