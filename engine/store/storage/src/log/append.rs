//! Appends records to the in-memory buffer and assigns their offsets.

use eventstream_core::memory::{CACHE_LINE_BYTES, prefetch};

use super::super::format::{
    Contents, HEADER_BYTES, Place, Prefix, RECORD_BYTES_MAX, RECORD_BYTES_MIN, Record, encode, encoded_bytes, place,
    topic_of,
};
use super::super::topics::TopicSet;
use super::event_log::EventLog;
use super::index::RecordRange;
use super::pending::Pending;
use crate::format::rows::{has_row, record_count};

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
            let (pending, mut placer) = self.placer(time_ns);
            // Copy before parsing. Each record's position depends on the previous record, so parsing first would
            // serialize the cache misses.
            let appended = pending.append(first.bytes, time_ns, |out| {
                let at = out.len();
                out.extend_from_slice(&rest[..most.min(out.capacity() - at).min(rest.len())]);
                let range = placer.place(&mut out[at..]);
                out.truncate(at + range.bytes);
                range.records
            });
            let Some(range) = appended else { break };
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

    /// Appends all of `records` like [`append_unplaced`](Self::append_unplaced), but takes the buffer and leaves an
    /// empty one in its place. Returns `None` and does nothing if the records must be copied instead.
    pub(crate) fn adopt_unplaced(&mut self, records: &mut Vec<u8>, time_ns: u64) -> Option<Appended> {
        let (offset, bytes) = (self.next_offset, records.len());
        if bytes > self.largest() || !self.pending.should_adopt(records) {
            return None;
        }
        let (pending, mut placer) = self.placer(time_ns);
        pending.adopt(records, |rest| {
            let first_bytes = Prefix::parse(rest).expect("a batch consists of whole records").bytes;
            let end = RecordRange::BYTES_MAX.max(first_bytes).min(rest.len());
            rest[..end].iter().step_by(CACHE_LINE_BYTES).for_each(prefetch);
            placer.place(&mut rest[..end])
        });
        self.counts.records_appended += self.next_offset - offset;
        Some(Appended { offset, records: (self.next_offset - offset) as u32, bytes })
    }

    fn placer(&mut self, time_ns: u64) -> (&mut Pending, Placer<'_>) {
        let (largest, to) = (self.largest(), Place { offset: 0, epoch: self.view.epoch, time_ns, salt: self.salt });
        let Self { pending, next_offset, topics, contents, rows_end, .. } = self;
        (pending, Placer { to, largest, next_offset, topics, contents, rows_end })
    }
}

/// Assigns offsets to the records of a batch, and adds them to the summaries of the segment.
struct Placer<'a> {
    to: Place,
    largest: usize,
    next_offset: &'a mut u64,
    topics: &'a mut TopicSet,
    contents: &'a mut Contents,
    rows_end: &'a mut u64,
}

impl Placer<'_> {
    /// Places the leading records of `bytes`, up to the first that is incomplete or too large.
    fn place(&mut self, bytes: &mut [u8]) -> RecordRange {
        let mut range = RecordRange { bytes: 0, records: 0, time_ns: self.to.time_ns };
        while let Some(prefix) = Prefix::parse(&bytes[range.bytes..]).filter(|prefix| prefix.bytes <= self.largest) {
            let Some(record) = bytes.get_mut(range.bytes..range.bytes + prefix.bytes) else { break };
            place(record, &Place { offset: *self.next_offset + u64::from(range.records), ..self.to });
            self.topics.add(topic_of(&record[RECORD_BYTES_MIN..]));
            self.contents.add(&record[RECORD_BYTES_MIN..], false);
            range.bytes += prefix.bytes;
            range.records += 1;
            if has_row(record) {
                range.records += record_count(record) as u32 - 1;
                *self.rows_end = *self.next_offset + u64::from(range.records);
            }
        }
        *self.next_offset += u64::from(range.records);
        range
    }
}
