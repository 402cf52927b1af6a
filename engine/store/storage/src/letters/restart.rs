//! Passes the unwritten records of a dead letter queue to the next run, and finds the replays that a crash interrupted.

use eventstream_core::clock::Nanos;

use super::Letters;
use super::summary::Summary;
use crate::error::StorageError;
use crate::format::{Kind, LetterQueue, RecordView, Reference, encoded_bytes};
use crate::log::{Position, records_in};
use crate::spool::Spool;

impl Letters {
    /// Like [`close`](Self::close), but moves the records that cannot be written to `spool`, where they still count as
    /// held. `returned` has the sorted offsets of the dead letters that their publishers send again.
    pub(crate) fn close_into(&mut self, spool: &mut Spool, returned: &[u64], now: Nanos) -> Result<(), StorageError> {
        self.close_log(now).inspect_err(|_| {
            spool.push(self.log.unwritten().flat_map(records_in).filter(|record| {
                // A consumer group keeps its record, and a replay its original, until the new dead letter is durable.
                let has_original = record.consumer.is_some() || record.reference.is_some();
                let is_copy = has_original || returned.binary_search(&record.offset).is_ok();
                let is_evicted = is_copy && self.held.live.remove(record.offset);
                self.counts.evicted += u64::from(is_evicted);
                !is_evicted
            }));
        })
    }

    /// Appends a record of the previous run, and counts it as if it had been on disk at startup. `last_record_ns` is
    /// the time of the newest record that was.
    pub(crate) fn inherit(&mut self, record: &RecordView<'_>, last_record_ns: Option<u64>) {
        // New dead letters need the whole buffer, so that their links never block.
        self.log.enlarge_buffer(encoded_bytes(&record.to_record()));
        if record.kind != Kind::DeadLetter {
            if let Some(removed) = record.reference.filter(|removed| self.holds(removed.position()))
                && self.append_record(&record.to_record()).is_ok()
            {
                self.counts.held_at_start -= u64::from(self.held.live.remove(removed.offset));
            }
        } else if Some(record.time_ns) > last_record_ns || !self.log.contains(record) {
            self.counts.held_at_start += 1;
            match self.append_record(&record.to_record()) {
                Ok(offset) => self.held.live.add(offset),
                Err(_) => self.counts.evicted += 1,
            }
        }
    }

    /// Returns the dead letters of the other queue that were replayed and stored again in this one. It does not matter
    /// whether the copy is still held: the queues are synced independently, so one may be ahead of the other.
    pub fn replaced_in_other_queue(&self) -> Result<Vec<Reference>, StorageError> {
        let queue = if self.queue == LetterQueue::Failed { LetterQueue::Shed } else { LetterQueue::Failed };
        let mut replaced = Vec::new();
        for segment in self.held.view.segments().iter() {
            let positions = Summary::of(&self.held.view, segment, self.queue, false)?.replaced_in_other_queue;
            replaced.extend(positions.into_iter().map(|Position { epoch, offset }| Reference { queue, epoch, offset }));
        }
        Ok(replaced)
    }

    /// Returns a lower bound for the times of the dead letters that were held at startup, if there are any.
    pub fn oldest_held_ns(&self) -> Option<u64> {
        let segments = self.held.view.segments();
        let from_oldest = segments.iter().skip_while(|segment| !self.held.live.has_before(segment.next_offset()));
        let indexes = from_oldest.filter_map(|segment| segment.index().filter(|index| index.records > 0));
        indexes.map(|index| index.first_time_ns.saturating_sub(index.step_back_ns)).min()
    }
}
