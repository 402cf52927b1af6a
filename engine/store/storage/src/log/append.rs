//! Appends records to the in-memory buffer and assigns their offsets.

use eventstream_record::prefetch::prefetch_start;

use super::super::format::{
    Contents, HEADER_BYTES, Place, Prefix, RECORD_BYTES_MAX, Record, encode, encoded_bytes, has_user, place,
    unplaced_frame, unplaced_time,
};
use super::event_log::EventLog;
use super::index::RecordRange;
use super::pending::Pending;
use super::times::AppendClock;
use crate::format::rows::{has_row, record_count};

/// Distance at which the records of a batch are prefetched. Another core has written them.
const PREFETCH_BYTES: usize = 2048;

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
        let (offset, epoch, salt) = (self.next_offset, self.epoch(), self.salt);
        let mut range = Some(RecordRange { bytes, records: 1, time_ns: record.time_ns });
        let appended = self.pending.append(bytes, |out| encode(out, record, offset, epoch, salt), |_| range.take());
        appended.ok_or(Refused::Full)?;
        self.contents.add(record.frame, record.reference.is_some());
        self.has_users |= !record.user.is_none();
        self.next_offset += 1;
        self.counts.records_appended += 1;
        Ok(offset)
    }

    /// Appends as many of `records` as fit in the buffer, and assigns their offsets. Their bodies must already be
    /// checksummed.
    pub(crate) fn append_unplaced(&mut self, records: &[u8], clock: &AppendClock) -> Result<Appended, Refused> {
        let (offset, mut bytes) = (self.next_offset, 0);
        let (pending, mut placer) = self.placer(clock);
        let largest = placer.largest;
        while let Some(first) = Prefix::parse(&records[bytes..]).filter(|first| first.bytes <= largest) {
            let rest = &records[bytes..];
            let most = pending.free().min(RecordRange::BYTES_MAX.max(first.bytes)).min(rest.len());
            // Copy before parsing. Each record's position depends on the previous record, so parsing first would
            // serialize the cache misses.
            let copy = |out: &mut Vec<u8>| out.extend_from_slice(&rest[..most.min(out.capacity() - out.len())]);
            let Some(count) = pending.append(first.bytes, copy, |copied| placer.place(copied)) else { break };
            bytes += count;
        }
        let earliest_ns = placer.earliest_ns;
        match Prefix::parse(records) {
            _ if bytes > 0 => Ok(self.count_placed(offset, bytes, earliest_ns, clock)),
            Some(prefix) if prefix.bytes <= largest => Err(Refused::Full),
            _ => Err(Refused::TooLarge),
        }
    }

    /// Appends all of `records` like [`append_unplaced`](Self::append_unplaced), but takes the buffer and leaves an
    /// empty one in its place. Returns `None` and does nothing if the records must be copied instead.
    pub(crate) fn adopt_unplaced(&mut self, records: &mut Vec<u8>, clock: &AppendClock) -> Option<Appended> {
        let (offset, bytes) = (self.next_offset, records.len());
        if bytes > self.largest() || !self.pending.should_adopt(records) {
            return None;
        }
        let (pending, mut placer) = self.placer(clock);
        pending.adopt(records, |rest| {
            let end = RecordRange::BYTES_MAX.max(Prefix::parse(rest)?.bytes).min(rest.len());
            placer.place(&mut rest[..end])
        });
        let earliest_ns = placer.earliest_ns;
        Some(self.count_placed(offset, bytes, earliest_ns, clock))
    }

    /// Accounts for the `bytes` of records from `offset` on, the oldest of which has the time `earliest_ns`.
    fn count_placed(&mut self, offset: u64, bytes: usize, earliest_ns: u64, clock: &AppendClock) -> Appended {
        if clock.is_late(earliest_ns) && self.contents.0 & Contents::IDS.0 != 0 {
            self.mark_late(offset, clock);
        }
        self.counts.records_appended += self.next_offset - offset;
        Appended { offset, records: (self.next_offset - offset) as u32, bytes }
    }

    fn placer<'a>(&'a mut self, clock: &'a AppendClock) -> (&'a mut Pending, Placer<'a>) {
        let (largest, to) = (self.largest(), Place { offset: 0, epoch: self.view.epoch, time_ns: 0, salt: self.salt });
        let Self { pending, next_offset, contents, has_users, rows_end, .. } = self;
        (pending, Placer { to, clock, largest, earliest_ns: clock.now_ns, next_offset, contents, has_users, rows_end })
    }
}

/// Assigns offsets and times to the records of a batch, and adds them to the summary of the segment.
struct Placer<'a> {
    to: Place,
    clock: &'a AppendClock,
    largest: usize,
    /// The time of the oldest record so far.
    earliest_ns: u64,
    next_offset: &'a mut u64,
    contents: &'a mut Contents,
    has_users: &'a mut bool,
    rows_end: &'a mut u64,
}

impl Placer<'_> {
    /// Places the leading records of `bytes`, up to the first that is incomplete, is too large or has another time.
    /// Returns `None` if there are none.
    fn place(&mut self, bytes: &mut [u8]) -> Option<RecordRange> {
        let mut range = RecordRange { bytes: 0, records: 0, time_ns: 0 };
        while let Some(prefix) = Prefix::parse(&bytes[range.bytes..]).filter(|prefix| prefix.bytes <= self.largest) {
            // Each record's position depends on the previous one, so the CPU cannot overlap their cache misses by itself.
            let ahead = bytes.get(range.bytes + PREFETCH_BYTES..).unwrap_or_default();
            prefetch_start(ahead, prefix.bytes.min(PREFETCH_BYTES));
            let Some(record) = bytes.get_mut(range.bytes..range.bytes + prefix.bytes) else { break };
            let time_ns = self.clock.time_of(unplaced_time(record));
            if range.records > 0 && time_ns != range.time_ns {
                break;
            }
            place(record, &Place { offset: *self.next_offset + u64::from(range.records), time_ns, ..self.to });
            self.contents.add(unplaced_frame(record), false);
            *self.has_users |= has_user(record);
            range = RecordRange { bytes: range.bytes + prefix.bytes, records: range.records + 1, time_ns };
            if has_row(record) {
                range.records += record_count(record) as u32 - 1;
                *self.rows_end = *self.next_offset + u64::from(range.records);
            }
        }
        (range.records > 0).then(|| {
            *self.next_offset += u64::from(range.records);
            self.earliest_ns = self.earliest_ns.min(range.time_ns);
            range
        })
    }
}
