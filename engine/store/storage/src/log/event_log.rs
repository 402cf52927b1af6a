//! The writer's side of one stream's event log.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_core::clock::Nanos;
use eventstream_core::counters::Histogram;

use super::super::disk::{Disk, DiskFile};
use super::super::error::StorageError;
use super::super::format::{Contents, HEADER_BYTES, Prefix, SegmentHeader, SegmentName, topic_of};
use super::super::inventory::BoundsFile;
use super::encoding::Encoding;
use super::files::Files;
use super::index::Index;
use super::pending::Pending;
use super::presence::CreatedFile;
use super::recovery::PendingEpoch;
use super::repair::CopyState;
use super::retention::SegmentDates;
use super::survey::{Findings, Survey};
use super::syncer::Syncer;
use super::syncing::Written;
use super::times::LateMarks;
use super::unwritten::records_in;
use super::view::{Position, Segment, View};
use super::{Fsync, LogOptions};

const WRITE: &str = "write to its last segment";
/// Backoff after the second consecutive failure. The first failure is retried immediately.
const BACKOFF_FIRST: Nanos = 10_000_000;
const BACKOFF_MAX: Nanos = 1_000_000_000;

/// The result of opening and, if necessary, recovering a log.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Recovery {
    /// Whether the log is known to be complete, for example because it was closed cleanly. If `false`, records that
    /// readers have already seen may have been lost.
    pub clean: bool,
    pub epoch: u32,
    pub next_offset: u64,
    pub findings: Findings,
}

/// Counters for a log's activity since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogCounts {
    pub records_appended: u64,
    pub bytes_written: u64,
    pub syncs: u64,
    pub failures: u64,
    pub segments_begun: u64,
    pub segments_abandoned: u64,
    pub segments_removed: u64,
}

pub struct EventLog {
    pub(super) files: Files,
    pub(super) bounds: BoundsFile,
    pub(super) options: LogOptions,
    pub(super) view: Arc<View>,
    pub(super) counts: LogCounts,
    pub(super) pending: Pending,
    /// Optional fields of the records that are in the active segment or not yet written.
    pub(super) contents: Contents,
    /// Whether this run has appended a record with a user. Until then, earlier releases can read its segments.
    pub(super) has_users: bool,
    pub(super) active: Option<Active>,
    pub(super) salt: u32,
    pub(super) next_number: u64,
    pub(super) next_offset: u64,
    /// Offset of the first record that is unwritten or must be rewritten.
    pub(super) written_offset: u64,
    /// The time at which written records are due for a sync. `None` if there are none, or if the policy is `never`.
    pub(super) sync_due: Option<Nanos>,
    pub(super) sync_took_ns: Histogram,
    /// The background sync thread, used with the `every` policy.
    pub(super) syncer: Option<Syncer>,
    /// The written position at the start of the current background sync.
    pub(super) syncing: Option<Written>,
    pub(super) encoding: Encoding,
    /// The offset after the last record with a typed row, which can only be written in a block.
    pub(super) rows_end: u64,
    /// Number of failures since records last became durable.
    pub(super) failures: u32,
    /// The time of the next retry after a failure.
    pub(super) retry_at: Nanos,
    /// Segments that are no longer visible to readers, but whose files have not been deleted yet.
    pub(super) pending_removals: VecDeque<SegmentName>,
    pub(super) dates: SegmentDates,
    pub(super) late_marks: LateMarks,
    /// Set until the current epoch has been stored on disk. No records are written before then.
    pub(super) pending_epoch: Option<PendingEpoch>,
}

/// The segment that is currently being written.
pub(super) struct Active {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) created: CreatedFile,
    pub(super) segment: Arc<Segment>,
    pub(super) index: Index,
    /// The size that the segment would have without blocks. It decides whether closing it early pays.
    pub(super) plain_bytes: u64,
    /// The state of `index` at the last durable record. The segment is rolled back to it if it is abandoned.
    pub(super) confirmed: Confirmed,
    /// The same at the last sync of a [copy](super::copying), whose readers do not wait for one.
    pub(super) synced: Confirmed,
    /// The times of the first and the latest write.
    pub(super) write_times: Option<(Nanos, Nanos)>,
    /// Whether the segment's format can have records with a user.
    allows_users: bool,
}

impl Active {
    /// Writes at the end of the segment. The caller must then add the records to the index.
    pub(super) fn append(&self, bytes: &[u8], directory: &Path) -> Result<(), StorageError> {
        self.check_before_write(self.index.end + bytes.len() as u64)?;
        self.file.pwrite_all(bytes, self.index.end).map_err(StorageError::at(directory, WRITE))
    }
}

#[derive(Clone, Copy)]
pub(super) struct Confirmed {
    pub end: u64,
    pub next_offset: u64,
    records: u64,
    last_time_ns: u64,
}

impl Confirmed {
    pub fn of(index: &Index) -> Self {
        let Index { end, next_offset, records, last_time_ns, .. } = *index;
        Self { end, next_offset, records, last_time_ns }
    }
}

impl EventLog {
    /// Loads a stream's directory without modifying any segment. If the log was not closed cleanly, it gets a new
    /// epoch, which is not written to disk yet.
    pub(super) fn load(
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: LogOptions,
    ) -> Result<(Self, Recovery), StorageError> {
        let mut survey = Survey::with_catalog(&*disk, directory, &options.stream, false)?;
        if options.is_copy {
            survey.end_copy();
        }
        let clean = survey.ended_cleanly() && !options.after_crash;
        let epoch = survey.epoch().map_or(1, |last| last + u32::from(!clean && !options.is_copy));
        let (next_offset, next_number) = (survey.next_offset(), survey.bounds.number + 1);
        let files = Files::new(disk.clone(), directory, &options, &survey.listing);
        let pending_epoch = (!clean).then(|| PendingEpoch::of(&survey));
        let bounds = survey.bounds;
        // Sealing a segment rebuilds its index file only if there is none.
        for found in survey.segments.iter().filter(|found| !found.has_index_file && !survey.findings.is_damage()) {
            let _ = disk.remove(&directory.join(found.index.header.name.index_file()));
        }
        let (closed, findings) = survey.into_segments();
        let of = (disk, directory.to_owned(), options.stream.clone());
        let log = Self {
            files,
            view: Arc::new(View::new(of, epoch, closed, next_offset).surveyed(&bounds, &findings)),
            bounds: BoundsFile::open(directory, bounds),
            counts: LogCounts::default(),
            pending: Pending::new(options.buffer_bytes),
            contents: Contents::default(),
            has_users: false,
            options,
            active: None,
            salt: random_salt(),
            next_number,
            next_offset,
            written_offset: next_offset,
            sync_due: None,
            sync_took_ns: Histogram::default(),
            syncer: None,
            syncing: None,
            encoding: Encoding::default(),
            rows_end: 0,
            failures: 0,
            retry_at: 0,
            pending_removals: VecDeque::new(),
            dates: SegmentDates::default(),
            late_marks: LateMarks::default(),
            pending_epoch,
        };
        log.view.set_recovering(log.pending_epoch.is_some());
        Ok((log, Recovery { clean, epoch, next_offset, findings }))
    }

    /// Returns the readers' view of the log.
    pub fn view(&self) -> Arc<View> {
        self.view.clone()
    }

    pub fn stream(&self) -> &str {
        &self.view.stream
    }

    pub fn counts(&self) -> LogCounts {
        self.counts
    }

    pub fn epoch(&self) -> u32 {
        self.view.last_epoch()
    }

    pub(crate) fn copy_state(&self) -> Option<&CopyState> {
        self.view.copy()
    }

    /// Returns whether records are synced before they become visible to readers.
    pub fn is_synced(&self) -> bool {
        self.options.fsync != Fsync::Never
    }

    /// Returns the latest record timestamp in any closed segment.
    pub fn last_record_ns(&self) -> Option<u64> {
        let segments = self.view.segments();
        let with_records = segments.iter().filter_map(|segment| segment.index().filter(|index| index.records > 0));
        with_records.map(|index| index.last_time_ns).max()
    }

    /// Returns the offset that the next appended record will get.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// Returns the offset below which all records are durable, as defined by the fsync policy.
    pub fn durable_offset(&self) -> u64 {
        self.view.end_offset()
    }

    pub(crate) fn next_position(&self) -> Position {
        Position { epoch: self.view.epoch, offset: self.next_offset }
    }

    /// Frees the buffers that have not been used since the last call.
    pub(crate) fn trim(&mut self) {
        self.pending.trim();
    }

    /// Returns the size of the records that are not yet durable, in bytes.
    pub fn pending_bytes(&self) -> usize {
        self.pending.len()
    }

    /// Returns `false` after a write or sync failure, until records become durable again.
    pub fn writable(&self) -> bool {
        self.failures == 0
    }

    /// Returns whether the log needs a reserve segment but does not have enough free space to create one.
    pub(crate) fn lacks_reserve(&self) -> bool {
        self.files.lacks_reserve
    }

    /// Writes the appended records, with one system call unless a segment fills up. Does nothing while backing off
    /// after a failure.
    pub fn write(&mut self, now: Nanos) -> Result<(), StorageError> {
        if self.failures > 0 && now < self.retry_at {
            return Ok(());
        }
        self.write_all(now).inspect_err(|error| {
            // Keep the records that did fit. A whole interval's records may never fit at once.
            if error.doing == WRITE && error.is_disk_full() {
                let _ = self.sync_all();
            }
            self.abandon_segment(now);
        })
    }

    fn write_all(&mut self, now: Nanos) -> Result<(), StorageError> {
        if self.pending_epoch.is_some() {
            self.begin_epoch()?;
        }
        if self.has_users && self.active.as_ref().is_some_and(|active| !active.allows_users) {
            self.roll()?;
        }
        self.write_blocks(now)?;
        while self.pending.has_unwritten() {
            if self.active.is_none() {
                self.begin_segment(None)?;
            }
            let Some(active) = &self.active else { break };
            let mut room = self.options.segment_bytes.saturating_sub(active.index.end);
            if self.has_unwritten_rows() {
                // Only the record that could not be encoded may be written plain.
                room = room
                    .min(self.pending.unwritten().next().and_then(Prefix::parse).map_or(0, |first| first.bytes as u64));
            }
            match self.write_plain(room)? {
                0 => self.roll()?,
                bytes => self.note_write(bytes, now)?,
            }
            if self.has_unwritten_rows() {
                self.write_blocks(now)?;
            }
        }
        Ok(())
    }

    /// Applies the fsync policy after records of `plain_bytes` have been written and indexed.
    pub(super) fn note_write(&mut self, plain_bytes: usize, now: Nanos) -> Result<(), StorageError> {
        let Some(active) = &mut self.active else { return Ok(()) };
        active.plain_bytes += plain_bytes as u64;
        active.write_times = Some((active.write_times.map_or(now, |(first, _)| first), now));
        self.written_offset = active.index.next_offset;
        self.view.written_offset.store(self.written_offset, Ordering::Relaxed);
        if self.options.fsync == Fsync::Never {
            self.confirm_all()?;
        }
        self.schedule_sync(now);
        Ok(())
    }

    /// Writes leading unwritten records that together have at most `room` bytes, and returns their size.
    fn write_plain(&mut self, room: u64) -> Result<usize, StorageError> {
        let (Some(active), Some(part)) = (&mut self.active, self.pending.unwritten().next()) else { return Ok(0) };
        let bytes = whole_records(part, room);
        if bytes > 0 {
            active.append(&part[..bytes], &self.files.directory)?;
            let mut previous = None;
            for record in records_in(&part[..bytes]).filter(|record| !record.frame.is_empty()) {
                let topic = topic_of(record.frame);
                if previous.replace(topic) != Some(topic) {
                    active.index.topics.add(topic);
                }
            }
            self.pending.wrote(bytes, |range| active.index.add_range(range));
            self.counts.bytes_written += bytes as u64;
        }
        Ok(bytes)
    }

    /// `first_ns` is the time of the segment's first record, if that is not the first unwritten one.
    pub(super) fn begin_segment(&mut self, first_ns: Option<u64>) -> Result<(), StorageError> {
        let name = SegmentName { number: self.next_number, base_offset: self.written_offset, salt: self.salt };
        self.next_number += 1;
        let created_ns =
            first_ns.or(self.pending.unwritten_time_ns()).unwrap_or_else(eventstream_core::clock::unix_now);
        let stream = self.options.stream.clone();
        let header = SegmentHeader { name, epoch: self.epoch(), created_ns, stream };
        self.restore_directory()?;
        let allows_users = self.has_users;
        let file = Arc::from(self.files.begin(&name, &self.encoding.encode_header(&header, allows_users))?);
        let created = CreatedFile::at(self.files.path(&name))?;
        self.bounds.update(|bounds| (bounds.number, bounds.epoch) = (name.number, header.epoch));
        let index = Index::new(header, self.options.segment_bytes);
        let segment = Arc::new(Segment::indexed_by(&index));
        let mut segments = self.view.segments().to_vec();
        segments.push(segment.clone());
        self.view.replace_segments(segments);
        let (confirmed, plain_bytes) = (Confirmed::of(&index), HEADER_BYTES as u64);
        self.active = Some(Active {
            file,
            created,
            segment,
            index,
            plain_bytes,
            confirmed,
            synced: confirmed,
            write_times: None,
            allows_users,
        });
        self.counts.segments_begun += 1;
        Ok(())
    }

    /// Closes the active segment. Its records are then durable, unless the policy is `never`.
    pub(super) fn roll(&mut self) -> Result<(), StorageError> {
        if self.options.is_copy {
            self.sync_copy()?;
        } else if self.is_synced() {
            self.sync_all()?;
        }
        let is_present = self.check_presence().is_ok();
        let Some(Active { file, segment, mut index, .. }) = self.active.take() else { return Ok(()) };
        index.contents = std::mem::take(&mut self.contents);
        for record in self.pending.unwritten().flat_map(records_in).filter(|record| !record.frame.is_empty()) {
            self.contents.add(record.frame, record.reference.is_some());
        }
        if !is_present {
            segment.abandon(index);
            return Ok(());
        }
        // Release the unused preallocated space. A failure only wastes space.
        let _ = file.truncate(index.end);
        if self.is_synced() || self.options.is_copy {
            // If this fails, the next startup scans the whole segment instead.
            let _ = self.files.write_index(&index);
        }
        segment.close(index);
        Ok(())
    }

    /// Abandons the active segment, ending it at its last durable record. Later records will be written to a new
    /// segment. The file is never synced again, because after a failed sync the kernel may mark pages as clean even
    /// though they never reached the disk.
    pub(crate) fn abandon_segment(&mut self, now: Nanos) {
        // If the background sync also fails, the two errors count as one failure.
        let _ = self.await_sync();
        self.counts.failures += 1;
        self.pending.rewind();
        if self.options.is_copy {
            self.rewind_copy();
        } else {
            self.written_offset = self.view.end_offset();
        }
        self.view.written_offset.store(self.written_offset, Ordering::Relaxed);
        self.sync_due = None;
        let pause = (BACKOFF_FIRST << self.failures.saturating_sub(1).min(16)).min(BACKOFF_MAX);
        self.retry_at = now + if self.failures == 0 { 0 } else { pause };
        self.failures = self.failures.saturating_add(1);
        let is_present = self.check_presence().is_ok();
        let Some(Active { file, segment, mut index, confirmed, .. }) = self.active.take() else { return };
        self.counts.segments_abandoned += 1;
        if confirmed.records == 0 {
            let segments = self.view.segments();
            let kept: Vec<_> = segments.iter().filter(|kept| !Arc::ptr_eq(kept, &segment)).cloned().collect();
            if kept.last().is_some_and(|last| last.header.epoch < self.epoch()) {
                // This segment was the only evidence of the current epoch on disk.
                self.pending_epoch.get_or_insert_default();
            }
            // A failure to delete the file is harmless, because the next segment starts at the same offset.
            self.view.replace_segments(kept);
            let _ = self.files.remove(&index.header.name);
            return;
        }
        let _ = file.truncate(confirmed.end);
        index.entries.retain(|entry| entry.offset < confirmed.next_offset);
        index.end = confirmed.end;
        index.next_offset = confirmed.next_offset;
        index.records = confirmed.records;
        index.last_time_ns = confirmed.last_time_ns;
        index.contents = self.contents;
        // An index file would vouch for records that the segment may have lost.
        if (self.is_synced() || self.options.is_copy) && is_present {
            let _ = self.files.write_index(&index);
        }
        segment.abandon(index);
    }

    /// Makes a final attempt to write and sync all records after a failure. If it fails, discards the records that are
    /// not durable and returns their count, which the caller must report as lost. Their offsets are reused, since no
    /// reader has seen them.
    pub(crate) fn abandon_unsynced(&mut self, now: Nanos) -> u64 {
        if self.fails_again(now) { self.discard_unwritten() } else { 0 }
    }

    /// Closes the log cleanly: writes and syncs all records regardless of the policy, and closes the last segment.
    /// After an error, the caller may retry or leave recovery to the next startup.
    pub fn close(&mut self, now: Nanos) -> Result<(), StorageError> {
        if self.failures > 0 {
            self.retry_at = now;
        }
        self.bounds.repair();
        self.restore_directory()?;
        self.write(now)?;
        self.roll_or_abandon(now)?;
        for segment in &self.view.outline().changing {
            self.view.seal(segment, &false.into())?;
        }
        self.files.sync_directory()
    }

    pub(crate) fn roll_or_abandon(&mut self, now: Nanos) -> Result<(), StorageError> {
        self.roll().inspect_err(|_| self.abandon_segment(now))
    }
}

/// Returns the total size of the leading records that fit in `room` bytes.
fn whole_records(bytes: &[u8], room: u64) -> usize {
    if bytes.len() as u64 <= room {
        return bytes.len();
    }
    let mut end = 0;
    while let Some(prefix) = Prefix::parse(&bytes[end..]) {
        if (end + prefix.bytes) as u64 > room {
            break;
        }
        end += prefix.bytes;
    }
    end
}

/// Returns a random salt that publishers cannot guess.
fn random_salt() -> u32 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), std::process::id()) as u32
}
