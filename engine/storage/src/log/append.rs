//! Appends records to the in-memory buffer and assigns their offsets.

use super::super::format::{
    HEADER_BYTES, Place, Prefix, RECORD_BYTES_MAX, RECORD_BYTES_MIN, Record, encode, encoded_bytes, place, topic_of,
};
use super::event_log::EventLog;
use super::index::RecordRange;

/// The reason why a record could not be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The buffer for records that are not durable is full.
    Full,
    /// The record is larger than a segment or the buffer.
    TooLarge,
}

/// Describes a run of appended records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the first record.
    pub offset: u64,
    pub records: u32,
    pub bytes: usize,
}

impl EventLog {
    /// Returns the size of the largest record that fits in both a segment and the buffer.
    fn largest(&self) -> usize {
        let segment = usize::try_from(self.options.segment_bytes).unwrap_or(usize::MAX).saturating_sub(HEADER_BYTES);
        RECORD_BYTES_MAX.min(self.options.buffer_bytes).min(segment)
    }

    /// Appends a record in memory and returns its offset.
    pub fn append(&mut self, record: &Record<'_>) -> Result<u64, Refused> {
        let bytes = encoded_bytes(record);
        if bytes > self.largest() {
            return Err(Refused::TooLarge);
        }
        let (offset, epoch, salt) = (self.next_offset, self.view.epoch, self.salt);
        let appended = self.pending.append(bytes, record.time_ns, |out| {
            encode(out, record, offset, epoch, salt);
            1
        });
        appended.ok_or(Refused::Full)?;
        self.contents.add(record.frame, record.reference.is_some());
        if !record.frame.is_empty() {
            self.topics.add(topic_of(record.frame));
        }
        self.next_offset += 1;
        self.counts.records_appended += 1;
        Ok(offset)
    }

    /// Appends as many of `records` as fit in the buffer, and assigns their offsets. Their bodies must already be
    /// checksummed.
    pub(crate) fn append_unplaced(&mut self, records: &[u8], time_ns: u64) -> Result<Appended, Refused> {
        let largest = self.largest();
        let mut taken = Appended { offset: self.next_offset, records: 0, bytes: 0 };
        while let Some(first) = Prefix::parse(&records[taken.bytes..]).filter(|first| first.bytes <= largest) {
            let rest = &records[taken.bytes..];
            let most = self.pending.free().min(RecordRange::BYTES_MAX.max(first.bytes));
            let mut to = Place { offset: self.next_offset, epoch: self.view.epoch, time_ns, salt: self.salt };
            let (topics, contents) = (&mut self.topics, &mut self.contents);
            // Copy before parsing. Each record's position depends on the previous record, so parsing first would
            // serialize the cache misses.
            let appended = self.pending.append(first.bytes, time_ns, |out| {
                let mut at = out.len();
                let part = most.min(out.capacity() - at).min(rest.len());
                out.extend_from_slice(&rest[..part]);
                while let Some(prefix) = Prefix::parse(&out[at..]).filter(|prefix| prefix.bytes <= largest) {
                    let Some(record) = out.get_mut(at..at + prefix.bytes) else { break };
                    place(record, &to);
                    topics.add(topic_of(&record[RECORD_BYTES_MIN..]));
                    contents.add(&record[RECORD_BYTES_MIN..], false);
                    at += prefix.bytes;
                    to.offset += 1;
                }
                out.truncate(at);
                (to.offset - self.next_offset) as u32
            });
            let Some(range) = appended else { break };
            self.next_offset += u64::from(range.records);
            taken.records += range.records;
            taken.bytes += range.bytes;
        }
        self.counts.records_appended += u64::from(taken.records);
        match Prefix::parse(records) {
            Some(prefix) if taken.records == 0 && prefix.bytes <= largest => Err(Refused::Full),
            _ if taken.records == 0 => Err(Refused::TooLarge),
            _ => Ok(taken),
        }
    }
}
