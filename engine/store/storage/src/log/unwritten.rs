//! Access to the records that wait in memory while the disk fails.

use eventstream_core::clock::Nanos;

use super::super::format::{Prefix, RecordView};
use super::{EventLog, Item, Position, Start};

/// Returns the bytes of each whole record in a buffer, without verifying it.
pub fn encoded_records(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || bytes.split_off(..Prefix::parse(bytes)?.bytes))
}

/// Returns the records in a buffer that this process has encoded.
pub(crate) fn records_in(bytes: &[u8]) -> impl Iterator<Item = RecordView<'_>> {
    encoded_records(bytes).map_while(RecordView::parse)
}

impl EventLog {
    /// Returns the buffers of unwritten records. After a failure, these are all records that are not durable.
    pub(crate) fn unwritten(&self) -> impl Iterator<Item = &[u8]> {
        self.pending.unwritten()
    }

    /// Retries a failed write or sync at once. Returns whether it has failed again.
    pub(crate) fn fails_again(&mut self, now: Nanos) -> bool {
        self.retry_at = now;
        !self.writable() && self.write(now).and_then(|()| self.sync(now)).is_err()
    }

    /// Discards the records that are not durable after a failure, and returns their number.
    pub(crate) fn discard_unwritten(&mut self) -> u64 {
        let count = self.next_offset - self.durable_offset();
        self.pending.discard();
        (self.next_offset, self.rows_end) = (self.durable_offset(), 0);
        count
    }

    pub(crate) fn enlarge_buffer(&mut self, bytes: usize) {
        self.pending.enlarge(bytes);
    }

    /// Returns whether the log has this record at its position. A record whose sync failed stays in its segment if the
    /// truncation failed too, and the next run then recovers it.
    pub(crate) fn contains(&self, record: &RecordView<'_>) -> bool {
        let start = Start::At(Position { epoch: record.epoch, offset: record.offset });
        record.offset < self.durable_offset()
            && (self.view.reader(start, None))
                .is_ok_and(|mut reader| matches!(reader.read(), Ok(Some(Item::Record(found))) if found == *record))
    }
}
