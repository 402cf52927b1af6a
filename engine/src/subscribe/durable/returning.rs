//! Dead letters of groups that are replayed: their records are open again, and go to members like others that were not done.
//!
//! A letter does not say which record it was. It has the record's time and frame, by which the record is found in its group's stream.

use std::sync::Arc;

use super::consumer::Consumer;
use super::{DurableConsumers, NameKind};
use crate::runtime::clock::Nanos;
use crate::storage::log::{Item, Start, View};
use crate::storage::{ConsumerLetters, Returned, ReturnedLetter, StorageError};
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
            } else if let Some(letters) = &self.letters {
                letters.answer(Returned::Refused(letter));
            }
        }
        self.has_more = true;
    }

    fn reopen(&mut self, letter: &ReturnedLetter, streams: &Streams) -> bool {
        // A durable subscription has letters only if it has rejected records.
        let kinds = [NameKind::Group, NameKind::Durable].into_iter();
        kinds.flat_map(|kind| [(kind, false), (kind, true)]).any(|(kind, is_shared)| {
            let id = self.ids.get(&(kind, is_shared, letter.group.as_str().into()));
            let Some((id, consumer)) = id.and_then(|id| Some((*id, self.consumers.get_mut(id)?))) else { return false };
            let Some(view) = streams.find(&consumer.stream).and_then(|index| streams.view(index)) else { return false };
            match find(consumer, letter, view) {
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
}

/// The offset of a letter's record, which is none that is open.
fn find(consumer: &Consumer, letter: &ReturnedLetter, view: &Arc<View>) -> Result<Option<u64>, StorageError> {
    let Ok(mut reader) = view.reader(Start::Time(letter.arrival_ns), Some(consumer.filter.clone())) else {
        return Ok(None);
    };
    let end = consumer.pending.next().min(view.end_offset());
    while let Some(item) = reader.read_before(end)? {
        let Item::Record(record) = item else { continue };
        if record.time_ns > letter.arrival_ns {
            break;
        }
        if record.time_ns == letter.arrival_ns
            && record.class == letter.class
            && record.frame == letter.frame
            && !consumer.pending.is_open(record.offset)
        {
            return Ok(Some(record.offset));
        }
    }
    Ok(None)
}
