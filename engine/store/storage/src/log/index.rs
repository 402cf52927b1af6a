//! The segment index: the positions of offsets and timestamps, the set of topics, and any corrupt ranges.
//!
//! The index is kept in memory while a segment is written, and saved next to it when the segment is closed. The file is
//! written only after the records are synced, so a segment with an index file does not need to be scanned at startup. A
//! missing or corrupt index is rebuilt. A compressed segment has no index file.

use eventstream_replica::format::{Fields, put_u32, put_u64s, seal, unseal};

use super::super::format::{BlockHeader, Contents, HEADER_BYTES, RecordView, SegmentHeader};
use super::super::topics::TopicSet;

/// Distance between index entries, in bytes. It is about the size of one read, so a denser index would not save any
/// I/O.
pub(crate) const INDEX_INTERVAL_BYTES: u64 = 64 << 10;

const INTERVAL_RECORDS: u64 = 256;
const MAGIC: [u8; 8] = *b"esc-idx\n";
/// Version 1 lacks `step_back_ns` and `contents`. An engine that knows only that version rebuilds the index.
const VERSION: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub offset: u64,
    pub position: u64,
    /// The latest timestamp of any earlier record.
    pub time_before_ns: u64,
}

/// The record that a reader seeks to.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    Offset(u64),
    /// The first record with a timestamp at or after this time.
    Time(u64),
}

impl Wanted {
    /// Returns the byte position at which to start scanning, and the offset of the record there.
    pub fn among(self, entries: &[Entry], header: &SegmentHeader) -> (u64, u64) {
        let after = entries.partition_point(|entry| match self {
            Self::Offset(offset) => entry.offset <= offset,
            Self::Time(time_ns) => entry.time_before_ns < time_ns,
        });
        // Start at the header instead of the first entry, because corruption before that entry must be reported to the
        // reader.
        let entry = after.checked_sub(1).filter(|index| *index > 0).and_then(|index| entries.get(index));
        entry.map_or((HEADER_BYTES as u64, header.name.base_offset), |entry| (entry.position, entry.offset))
    }
}

/// A corrupt byte range in a segment. `from..until` is the range of offsets that were lost. The offset range is empty
/// if the records before and after the corruption are consecutive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Quarantined {
    pub position: u64,
    pub bytes: u64,
    pub from: u64,
    pub until: u64,
}

/// A range of consecutive records with the same timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordRange {
    pub bytes: usize,
    pub records: u32,
    pub time_ns: u64,
}

impl RecordRange {
    /// Maximum size of a range, in bytes. The limit keeps index entries about [`INDEX_INTERVAL_BYTES`] apart.
    pub const BYTES_MAX: usize = INDEX_INTERVAL_BYTES as usize / 4;
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    pub header: SegmentHeader,
    /// Byte position of the end of the last record, or the size of a compressed segment.
    pub end: u64,
    pub next_offset: u64,
    pub records: u64,
    pub first_time_ns: u64,
    /// The latest timestamp of any record, which is not necessarily that of the last record.
    pub last_time_ns: u64,
    pub entries: Vec<Entry>,
    pub quarantined: Vec<Quarantined>,
    pub topics: TopicSet,
    /// The largest amount by which a record's timestamp is earlier than that of a preceding record. Of the
    /// records in the same block, only the first counts.
    pub step_back_ns: u64,
    pub contents: Contents,
    /// Whether the segment is compressed. Its entries and topics are then in the file's table of blocks instead.
    pub is_compressed: bool,
}

impl Index {
    /// Creates an empty index for adding records, with capacity for a segment of `bytes` bytes.
    pub fn new(header: SegmentHeader, bytes: u64) -> Self {
        let entries = Vec::with_capacity((bytes / INDEX_INTERVAL_BYTES) as usize + 2);
        Self { entries, topics: TopicSet::empty(), ..Self::without_topics(header) }
    }

    /// Creates an empty index that matches every topic.
    pub(super) fn without_topics(header: SegmentHeader) -> Self {
        Self { end: HEADER_BYTES as u64, next_offset: header.name.base_offset, header, ..Self::default() }
    }

    /// Creates the index of a compressed segment of `bytes` bytes. `summary` is `None` if no block is readable.
    pub(super) fn of_compressed(header: SegmentHeader, summary: Option<&BlockHeader>, bytes: u64) -> Self {
        let empty = Self { end: bytes, is_compressed: true, ..Self::without_topics(header) };
        let Some(summary) = summary else { return empty };
        Self {
            next_offset: summary.next_offset,
            records: summary.next_offset.saturating_sub(empty.header.name.base_offset),
            first_time_ns: summary.first_time_ns,
            last_time_ns: summary.latest_ns,
            step_back_ns: summary.first_time_ns.saturating_sub(summary.earliest_ns),
            contents: summary.contents,
            ..empty
        }
    }

    /// Returns a lower and an upper bound for the timestamps of the records.
    pub(super) const fn time_bounds(&self) -> (u64, u64) {
        (self.first_time_ns.saturating_sub(self.step_back_ns), self.last_time_ns)
    }

    /// Adds a record and its topic to the index.
    pub fn add(&mut self, record: &RecordView<'_>, position: u64, bytes: usize) {
        self.end = position;
        self.next_offset = record.offset;
        self.add_range(&RecordRange { bytes, records: 1, time_ns: record.time_ns });
        self.contents.add(record.frame, record.reference.is_some());
        if !record.frame.is_empty() {
            self.topics.add(record.event().topic_bytes());
        }
    }

    /// Adds a block of `bytes` bytes to the end of the index. Does not add its topics.
    pub(super) fn add_block(&mut self, block: &BlockHeader, bytes: usize) {
        // A block can hold many more records than its size suggests, so their number counts too.
        if self.entries.last().is_some_and(|last| block.first_offset >= last.offset + INTERVAL_RECORDS) {
            let time_before_ns = self.last_time_ns;
            self.entries.push(Entry { offset: block.first_offset, position: self.end, time_before_ns });
        }
        self.next_offset = block.first_offset;
        self.add_range(&RecordRange { bytes: 0, records: block.record_count() as u32, time_ns: block.first_time_ns });
        // Readers seek to the start of a block, so the order within it does not matter.
        self.step_back_ns = self.step_back_ns.max(self.last_time_ns.saturating_sub(block.earliest_ns));
        self.last_time_ns = self.last_time_ns.max(block.latest_ns);
        self.contents.0 |= block.contents.0;
        self.end += bytes as u64;
    }

    /// Adds a range of records to the end of the index. Does not add their topics.
    pub(super) fn add_range(&mut self, range: &RecordRange) {
        let RecordRange { bytes, records, time_ns } = *range;
        if self.entries.last().is_none_or(|entry| self.end >= entry.position + INDEX_INTERVAL_BYTES) {
            let (offset, position) = (self.next_offset, self.end);
            self.entries.push(Entry { offset, position, time_before_ns: self.last_time_ns });
        }
        if self.records == 0 {
            self.first_time_ns = time_ns;
        }
        self.records += u64::from(records);
        self.last_time_ns = self.last_time_ns.max(time_ns);
        self.step_back_ns = self.step_back_ns.max(self.last_time_ns - time_ns);
        self.next_offset += u64::from(records);
        self.end += bytes as u64;
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        put_u32(&mut bytes, VERSION);
        bytes.extend_from_slice(&self.header.encode());
        put_u64s(&mut bytes, [self.end, self.next_offset, self.records, self.first_time_ns, self.last_time_ns]);
        put_u64s(&mut bytes, [self.step_back_ns, self.contents.0.into()]);
        put_u64s(&mut bytes, [self.entries.len() as u64, self.quarantined.len() as u64]);
        put_u64s(&mut bytes, self.entries.iter().flat_map(|it| [it.offset, it.position, it.time_before_ns]));
        put_u64s(&mut bytes, self.quarantined.iter().flat_map(|it| [it.position, it.bytes, it.from, it.until]));
        bytes.extend_from_slice(self.topics.as_bytes());
        seal(bytes)
    }

    /// Decodes an index. Returns `None` if it is corrupt or of an unsupported version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Fields(unseal(bytes)?.0.strip_prefix(&MAGIC)?);
        let version = fields.u32().filter(|version| (1..=VERSION).contains(version))?;
        let mut this = Self::without_topics(SegmentHeader::decode(fields.bytes(HEADER_BYTES)?)?);
        [this.end, this.next_offset, this.records, this.first_time_ns, this.last_time_ns] = fields.u64s()?;
        this.step_back_ns = if version == 1 { u64::MAX } else { fields.u64()? };
        this.contents = if version == 1 { Contents::UNKNOWN } else { Contents(fields.u64()? as u32) };
        let [entry_count, quarantined_count] = fields.u64s()?;
        for _ in 0..entry_count {
            let [offset, position, time_before_ns] = fields.u64s()?;
            this.entries.push(Entry { offset, position, time_before_ns });
        }
        for _ in 0..quarantined_count {
            let [position, bytes, from, until] = fields.u64s()?;
            this.quarantined.push(Quarantined { position, bytes, from, until });
        }
        this.topics = TopicSet::from_bytes(fields.0)?;
        Some(this)
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::format::{self, Record, SegmentName};
    use super::super::super::testing::frame;
    use super::*;
    use eventstream_core::frame::Class;

    fn filled() -> Index {
        let name = SegmentName { number: 1, base_offset: 100, salt: 5 };
        let header = SegmentHeader { name, epoch: 2, created_ns: 3, stream: "s".into() };
        let mut index = Index::new(header, 1 << 20);
        let mut position = HEADER_BYTES as u64;
        for number in 0..100u64 {
            let frame = frame("t", &[0; 8000]);
            let mut bytes = Vec::new();
            // Simulate the clock being set back once.
            let time_ns = if number == 50 { 10 } else { 1000 + number };
            format::encode(&mut bytes, &Record::event(time_ns, Class::Batch, &frame), 100 + number, 2, 5);
            index.add(&RecordView::decode(&bytes, 5).unwrap(), position, bytes.len());
            position += bytes.len() as u64;
        }
        index.quarantined.push(Quarantined { position: 1, bytes: 2, from: 3, until: 4 });
        index
    }

    #[test]
    fn index_round_trips_and_detects_corruption() {
        let index = filled();
        let bytes = index.encode();
        let read = Index::decode(&bytes).unwrap();
        assert_eq!((&read.entries, &read.quarantined), (&index.entries, &index.quarantined));
        assert_eq!((read.end, read.next_offset, read.records), (index.end, 200, 100));
        for at in (0..bytes.len()).step_by(97) {
            let mut wrong = bytes.clone();
            wrong[at] ^= 4;
            assert!(Index::decode(&wrong).is_none(), "byte {at}");
        }
        assert!(Index::decode(&bytes[..bytes.len() - 1]).is_none() && Index::decode(&[]).is_none());
    }

    #[test]
    fn an_index_of_version_1_makes_no_claims_about_times_or_contents() {
        let mut bytes = filled().encode();
        assert_eq!(Index::decode(&bytes).unwrap().step_back_ns, 1039);
        let added = 12 + HEADER_BYTES + 5 * 8;
        bytes.drain(added..added + 2 * 8);
        bytes[11] = 1;
        bytes.truncate(bytes.len() - 4);
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        let index = Index::decode(&bytes).unwrap();
        assert_eq!(
            (index.time_bounds(), index.contents, index.entries),
            ((0, 1099), Contents::UNKNOWN, filled().entries)
        );
    }

    #[test]
    fn seek_position_never_passes_the_target() {
        let index = filled();
        assert!(index.entries.len() > 5, "{}", index.entries.len());
        for offset in 100..200 {
            let (_, at) = Wanted::Offset(offset).among(&index.entries, &index.header);
            assert!(at <= offset && offset - at <= 20, "{offset}: {at}");
        }
        for (time, offset) in [(0, 100), (1000, 100), (1049, 149), (1050, 151), (1099, 199)] {
            let (_, at) = Wanted::Time(time).among(&index.entries, &index.header);
            assert!(at <= offset && offset - at <= 20, "{time}: {at}");
        }
    }
}
