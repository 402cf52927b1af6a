//! Presents the replicated stream as an event log that subscribers can read.
//!
//! `eventstream-cluster` stores the log and treats the records as opaque bytes. They have the same format as in any
//! other stream and are packed consecutively into raft entries, so subscribers use the same reader for all streams.
//!
//! - **Thread**: the raft thread publishes the readable range. Readers run on their own threads.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_core::clock::unix_now;
use eventstream_replica::Directory;
use eventstream_replica::format::{FIRST_EPOCH, HEAD_BYTES, Head, Kind, Mark, Tip, epoch_of};
use eventstream_replica::log::Archive;
use eventstream_replica::maintenance::Maintenance;
use eventstream_replica::{Extent, Log, LoggedId, Records};

use super::super::disk::{Disk, DiskFile};
use super::super::error::StorageError;
use super::super::format::{Contents, Place, Prefix, RecordView, SegmentHeader, SegmentName, place};
use super::super::log_readers::LogReaders;
use super::index::{Entry, Index};
use super::reader::{CLOCK_STEP_NS, Item, Start};
use super::scan::Window;
use super::unwritten::encoded_records;
use super::view::{Entries, Position, Segment, View};

/// The salt for replicated records. It is zero because the entry headers are already salted per segment.
const SALT: u32 = 0;
/// Size of the start of a segment that usually contains its first record.
const FIRST_READ_BYTES: u64 = 4096;

/// Splits records into entries of at most `bytes_max` bytes, and returns each with its record count. A single record
/// may exceed the limit.
pub fn entries_of(records: &[u8], bytes_max: usize) -> Vec<(&[u8], u32)> {
    let (mut entries, mut start, mut end, mut count) = (Vec::new(), 0, 0, 0);
    while let Some(prefix) = Prefix::parse(&records[end..]) {
        if count > 0 && end + prefix.bytes - start > bytes_max {
            entries.push((&records[start..end], count));
            (start, count) = (end, 0);
        }
        (end, count) = (end + prefix.bytes, count + 1);
    }
    if count > 0 {
        entries.push((&records[start..end], count));
    }
    entries
}

/// The [`Records`] implementation for records encoded by workers.
#[derive(Clone)]
pub struct EventRecords {
    pub epoch: u32,
}

fn for_each_record(records: &mut [u8], mut each: impl FnMut(&mut [u8])) {
    let mut rest = records;
    while let Some(prefix) = Prefix::parse(rest).filter(|prefix| prefix.bytes <= rest.len()) {
        let (record, behind) = rest.split_at_mut(prefix.bytes);
        each(record);
        rest = behind;
    }
}

impl Records for EventRecords {
    /// Stamps records with the leader's wall clock time. Log time is unsuitable because it stops while there is no
    /// leader.
    fn place(&self, records: &mut [u8], first: u64, _log_time_ns: u64) {
        let mut to = Place { offset: first, epoch: self.epoch, time_ns: unix_now(), salt: SALT };
        for_each_record(records, |record| {
            place(record, &to);
            to.offset += 1;
        });
    }

    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(LoggedId<'_>)) {
        for record in encoded_records(records).filter_map(RecordView::parse) {
            let event = record.event();
            if let Some(id) = event.id() {
                each(LoggedId { id, topic: event.topic_bytes(), user: record.user, payload: Some(event.payload()) });
            }
        }
    }
}

impl Entries {
    /// Skips entry headers and entries without events. Returns the position of the next record and the end of its
    /// entry.
    pub fn enter(&self, file: &dyn DiskFile, window: &mut Window, from: u64, end: u64) -> io::Result<(u64, u64)> {
        let mut position = from;
        while position < end {
            let Some(head) = Head::decode(window.get(file, position, HEAD_BYTES, end)?, self.salt) else {
                // The entry header is corrupt. The scan for the next intact record also skips entry headers.
                return Ok((position, u64::MAX));
            };
            let entry_end = position + head.entry_bytes() as u64;
            if head.kind == Kind::Events {
                return Ok((position + HEAD_BYTES as u64, entry_end));
            }
            position = entry_end;
        }
        Ok((position, position))
    }
}

/// Scans a node's log without modifying it. The scan is repeated if it fails, because a running node may have deleted a
/// file in the meantime.
pub fn survey_replicated(directory: &Path) -> Result<Archive, StorageError> {
    const ATTEMPTS: usize = 5;
    let disk = Directory::new(directory).map_err(StorageError::at(directory, "open"))?;
    let surveyed = (1..ATTEMPTS).fold(Archive::survey(&disk), |result, _| result.or_else(|_| Archive::survey(&disk)));
    surveyed.map_err(|error| StorageError::invalid(directory, "read", error.to_string()))
}

/// Keeps a [`View`] up to date with the applied part of the cluster's log.
pub struct ReplicatedView {
    view: Arc<View>,
    readers: Option<LogReaders>,
    maintenance: Option<Arc<Maintenance>>,
    /// The segments, each with its number in the cluster's log.
    segments: Vec<(u64, Arc<Segment>)>,
    /// The log's change counter at the time `segments` was last rebuilt.
    changes: u64,
}

impl ReplicatedView {
    /// Creates an empty view.
    pub fn new(disk: Arc<dyn Disk>, directory: PathBuf, stream: &str, epoch: u32) -> Self {
        let view = Arc::new(View::new((disk, directory, stream.to_owned()), epoch, Vec::new(), 0));
        Self { view, readers: None, maintenance: None, segments: Vec::new(), changes: 0 }
    }

    /// Returns a view of the segments of a log that is not open. Corrupt records are reported to readers as gaps.
    pub fn of_extents(disk: Arc<dyn Disk>, directory: PathBuf, stream: &str, extents: &[Extent<'_>]) -> Arc<View> {
        let mut this = Self::new(disk, directory, stream, extents.last().map_or(FIRST_EPOCH, |last| last.epoch));
        Arc::get_mut(&mut this.view).into_iter().for_each(|view| view.is_detached = true);
        this.take_segments(extents);
        this.view.publish_end(extents.last().map_or(0, |last| last.next_offset));
        this.view
    }

    /// Makes readers request a repair of corrupt records and wait for it.
    pub fn with_repairs(self, maintenance: Arc<Maintenance>) -> Self {
        Self { maintenance: Some(maintenance), ..self }
    }

    pub fn view(&self) -> Arc<View> {
        self.view.clone()
    }

    /// Sets the readers to wake up whenever new records are available.
    pub fn with_readers(self, readers: Option<LogReaders>) -> Self {
        Self { readers, ..self }
    }

    /// Makes the records up to `applied` visible to readers.
    pub fn follow(&mut self, log: &Log, applied: &Tip) {
        let last = log.last_extent(applied);
        match (&last, self.segments.last()) {
            (Some(extent), Some((number, segment))) if extent.number == *number && self.changes == log.changes() => {
                publish(segment, extent);
            }
            _ => {
                self.view.publish_epoch(epoch_of(applied.term));
                self.take_segments(&log.extents(applied));
                self.changes = log.changes();
            }
        }
        self.view.publish_end(applied.next_offset);
        if let Some(readers) = &self.readers {
            readers.wake();
        }
    }

    fn take_segments(&mut self, extents: &[Extent<'_>]) {
        let known = std::mem::take(&mut self.segments);
        for extent in extents {
            let known = known.iter().find(|(number, segment)| {
                // A deleted segment can be restored with another salt.
                *number == extent.number && segment.entries.as_ref().is_some_and(|old| old.salt == extent.salt)
            });
            let segment = known.map_or_else(|| Arc::new(self.segment_of(extent)), |(_, segment)| segment.clone());
            self.segments.push((extent.number, segment));
        }
        self.view.replace_segments(self.segments.iter().map(|(_, segment)| segment.clone()).collect());
        // The creation time of the following segment, which bounds the timestamps in the current one.
        let mut next_ns = unix_now();
        for (at, extent) in extents.iter().enumerate().rev() {
            let segment = &self.segments[at].1;
            if at + 1 == extents.len() {
                publish(segment, extent);
            } else if segment.index().is_none() {
                segment.close(index_of(&segment.header, extent, next_ns));
            }
            next_ns = segment.header.created_ns;
        }
    }

    fn segment_of(&self, extent: &Extent<'_>) -> Segment {
        let epoch = extent.epoch;
        let name = SegmentName { number: extent.number, base_offset: extent.first_offset, salt: SALT };
        let stream = self.view.stream.clone();
        let header = |created_ns| SegmentHeader { name, epoch, created_ns, stream: stream.clone() };
        let entries = Entries { file: extent.file.clone(), salt: extent.salt, maintenance: self.maintenance.clone() };
        // Subscribers seek by wall clock time, not log time, so date the segment by its first record.
        let first_ns = |end: u64| {
            let segment = Arc::new(Segment::of_entries(header(0), Entries { maintenance: None, ..entries.clone() }));
            segment.publish(end, extent.next_offset);
            let alone = Arc::new(self.view.of_segments(vec![segment]));
            let mut reader = alone.reader(Start::At(Position { epoch, offset: extent.first_offset }), None).ok()?;
            let Ok(Some(Item::Record(record))) = reader.read() else { return None };
            Some(record.time_ns)
        };
        let created_ns = first_ns(extent.end.min(FIRST_READ_BYTES)).or_else(|| first_ns(extent.end));
        Segment::of_entries(header(created_ns.unwrap_or_else(unix_now)), entries)
    }
}

/// Makes the new records in the last segment visible to readers.
fn publish(segment: &Segment, extent: &Extent<'_>) {
    segment.publish(extent.end, extent.next_offset);
    segment.publish_index(extent.marks, entry_of);
}

/// Converts a mark to an index entry. Marks have no timestamps, so a seek by time scans from the start of the segment.
fn entry_of(mark: &Mark) -> Entry {
    Entry { offset: mark.offset, position: mark.position, time_before_ns: u64::MAX }
}

fn index_of(header: &SegmentHeader, extent: &Extent<'_>, next_ns: u64) -> Index {
    Index {
        end: extent.end,
        next_offset: extent.next_offset,
        records: extent.next_offset - extent.first_offset,
        first_time_ns: header.created_ns,
        // Allow for clock differences between leaders.
        last_time_ns: next_ns.saturating_add(CLOCK_STEP_NS),
        entries: extent.marks.iter().map(entry_of).collect(),
        step_back_ns: CLOCK_STEP_NS,
        contents: Contents::UNKNOWN,
        ..Index::without_topics(header.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::disk::RealDisk;
    use super::super::super::format::{checksum_body, encode_unplaced};
    use super::super::super::testing::frame;
    use super::super::index::Wanted;
    use super::*;
    use eventstream_cluster::{CommittedIds, LogOptions, Node, NodeOptions, create};
    use eventstream_core::dedup::DedupConfig;
    use eventstream_core::frame::{Class, LENGTH_BYTES};
    use eventstream_core::user::UserTag;
    use eventstream_replica::format::{Identity, Member, State};
    use tempfile::TempDir;

    const TICK_NS: u64 = 1_000_000;

    fn options() -> NodeOptions {
        NodeOptions {
            log: LogOptions { segment_bytes: 4096, retention_bytes: 40_000, window_ns: 0, tail_bytes: 2000 },
            election_ticks: 10,
            heartbeat_ticks: 2,
            uncommitted_bytes: 1 << 20,
            message_bytes: 1 << 20,
            entry_bytes_max: 1 << 20,
            messages_in_flight: 8,
            seed: 1,
        }
    }

    /// A single-node cluster that commits synchronously.
    struct Cluster {
        node: Node<EventRecords>,
        disk: Directory,
        ticks: u64,
    }

    impl Cluster {
        fn found(scratch: &TempDir, options: NodeOptions) -> Self {
            let member = Member { votes: true, address: "a:1".into(), directory: 1 };
            let tip = Tip { index: 1, term: 1, ..Tip::default() };
            let state = State { tip, members: [(1, member)].into(), ..State::default() };
            let identity = Identity { cluster: 1, node: 1, epoch: 1, directory: 1 };
            create(&mut Directory::new(scratch.path()).unwrap(), &identity, &state).unwrap();
            Self::open(scratch, options)
        }

        fn open(scratch: &TempDir, options: NodeOptions) -> Self {
            let mut disk = Directory::new(scratch.path()).unwrap();
            let ids = CommittedIds::new(DedupConfig::unlimited(options.log.window_ns));
            let node = Node::open(&mut disk, EventRecords { epoch: 1 }, ids, options).unwrap();
            let mut this = Self { node, disk, ticks: 0 };
            while !this.node.is_leader() {
                this.tick();
            }
            this
        }

        fn tick(&mut self) {
            self.ticks += 1;
            self.node.tick(self.ticks * TICK_NS).unwrap();
            self.work();
        }

        fn work(&mut self) {
            while let Some(job) = self.node.take_output().job {
                let done = job.perform(&mut self.disk);
                self.node.job_done(job.number, done).unwrap();
            }
        }

        /// Appends one entry of events, each with its own offset as the payload.
        fn log(&mut self, offsets: std::ops::Range<u64>) {
            self.tick();
            let (mut records, count) = (Vec::new(), offsets.end - offsets.start);
            for offset in offsets {
                let start = records.len();
                encode_unplaced(
                    &mut records,
                    Class::Transactional,
                    &frame("a", &offset.to_be_bytes())[LENGTH_BYTES..],
                    UserTag::NONE,
                    0,
                );
                checksum_body(&mut records[start..]);
            }
            self.node.propose(self.ticks * TICK_NS, self.node.term(), records, count as u32).unwrap();
            self.work();
        }
    }

    /// Reads from `start`, checks the payloads and returns the offsets.
    fn read(view: &Arc<View>, start: Start) -> Vec<u64> {
        let mut reader = view.reader(start, None).unwrap();
        let mut offsets = Vec::new();
        while let Some(item) = reader.read().unwrap() {
            let Item::Record(record) = item else { panic!("{item:?}") };
            assert_eq!(record.event().payload(), record.offset.to_be_bytes());
            offsets.push(record.offset);
        }
        offsets
    }

    #[test]
    fn readers_begin_near_their_offset_in_the_last_segment() {
        let scratch = TempDir::new().unwrap();
        let log = LogOptions { segment_bytes: 1 << 20, retention_bytes: u64::MAX, ..options().log };
        let mut cluster = Cluster::found(&scratch, NodeOptions { log, ..options() });
        let mut views = ReplicatedView::new(Arc::new(RealDisk), scratch.path().to_owned(), "replicated", 1);
        for first in (0..10_000).step_by(500) {
            cluster.log(first..first + 500);
            views.follow(cluster.node.log(), &cluster.node.state().tip);
        }
        let view = views.view();
        let segment = view.segments().last().cloned().unwrap();
        assert_eq!((segment.base_offset(), segment.index()), (0, None));
        for offset in [0, 1499, 1500, 5000, 9999] {
            assert!(offset - segment.before(Wanted::Offset(offset)).1 < 2000, "{offset}");
            assert_eq!(read(&view, Start::At(view.position(offset))), (offset..10_000).collect::<Vec<_>>());
        }
    }

    #[test]
    fn readers_find_every_offset_across_entries_and_segments() {
        let scratch = TempDir::new().unwrap();
        let mut cluster = Cluster::found(&scratch, options());
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let mut views = ReplicatedView::new(disk.clone(), scratch.path().to_owned(), "replicated", 1);
        let (mut next, mut tail) = (0, views.view().reader(Start::Latest, None).unwrap());
        for round in 0..60u64 {
            let count = 1 + round % 7;
            cluster.log(next..next + count);
            views.follow(cluster.node.log(), &cluster.node.state().tip);
            for offset in next..next + count {
                let Some(Item::Record(record)) = tail.read().unwrap() else { panic!("offset {offset} is missing") };
                assert_eq!(record.offset, offset);
            }
            next += count;
        }
        assert!(views.view().segments().len() > 2, "expected several segments");
        assert_eq!(read(&views.view(), Start::Earliest), (0..next).collect::<Vec<_>>());
        for offset in [0, 1, 50, next - 1] {
            let from = read(&views.view(), Start::At(Position { epoch: 1, offset }));
            assert_eq!(from, (offset..next).collect::<Vec<_>>());
        }
        assert_eq!(read(&views.view(), Start::Time(0)).len() as u64, next);
        drop(cluster);

        // The same records are readable after a restart, and reading still works after retention.
        let mut cluster = Cluster::open(&scratch, options());
        let mut views = ReplicatedView::new(disk, scratch.path().to_owned(), "replicated", 1);
        views.follow(cluster.node.log(), &cluster.node.state().tip);
        assert_eq!(read(&views.view(), Start::Earliest), (0..next).collect::<Vec<_>>());
        for _ in 0..200 {
            cluster.log(next..next + 5);
            next += 5;
        }
        views.follow(cluster.node.log(), &cluster.node.state().tip);
        let kept = read(&views.view(), Start::Earliest);
        assert!(kept[0] > 0 && kept.iter().copied().eq(kept[0]..next), "{} from {}", kept.len(), kept[0]);
    }
}
