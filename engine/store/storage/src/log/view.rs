//! State shared between a log's writer and its readers: the list of segments and the readable range of each.
//!
//! Only the writer modifies it. Records become visible to readers on other threads once they are durable as defined by
//! the fsync policy, so a reader never sees a record that may still be rewritten to another segment.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;

use super::super::disk::{Disk, DiskFile};
use super::super::format::{Form, HEADER_BYTES, SegmentHeader};
use super::super::inventory::Bounds;
use super::compressed::form_of;
use super::expected::expected_start;
use super::index::{Entry, Index, Wanted};
use super::outline::Outline;
use super::recent::RecentBlocks;
use super::repair::CopyState;
use super::survey::{Findings, Missing};
pub(super) use crate::format::Position;
use crate::log_readers::{Follower, LogReaders};

/// The readers' view of a segment.
#[derive(Debug, Default)]
pub struct Segment {
    pub header: SegmentHeader,
    /// Byte position of the end of the last readable record, or the size of a compressed segment.
    end: AtomicU64,
    next_offset: AtomicU64,
    /// The segment's index, set when the segment is closed. `end` does not change after that.
    index: OnceLock<Arc<Index>>,
    /// The index entries before `end`, while the segment is open.
    open_index: Mutex<Vec<Entry>>,
    /// The index's `step_back_ns`, while the segment is open.
    step_back_ns: AtomicU64,
    /// The compressed segment that has replaced this one on disk. The writer moves it into the list of segments.
    pub(super) replacement: OnceLock<Arc<Segment>>,
    /// Whether a write or sync has failed, in which case the file must not be synced again.
    abandoned: AtomicBool,
    /// Whether the index comes from the [catalog](super::catalog), and so lacks entries and topics.
    pub(super) is_listed: bool,
    /// Cloned by each reader that has the file open.
    pub(super) readers: Arc<()>,
}

impl Segment {
    fn begun(header: SegmentHeader) -> Self {
        let next_offset = AtomicU64::new(header.name.base_offset);
        Self { header, end: AtomicU64::new(HEADER_BYTES as u64), next_offset, ..Self::default() }
    }

    /// Creates a segment that can hold as many index entries as `index`, so that publishing entries never allocates.
    pub(super) fn indexed_by(index: &Index) -> Self {
        let open_index = Mutex::new(Vec::with_capacity(index.entries.capacity()));
        Self { open_index, ..Self::begun(index.header.clone()) }
    }

    pub(crate) fn file(&self) -> String {
        self.header.name.segment_file()
    }

    pub(super) fn closed(index: Index) -> Self {
        let this = Self::begun(index.header.clone());
        this.close(index);
        this
    }

    pub(super) fn publish(&self, end: u64, next_offset: u64) {
        self.next_offset.store(next_offset, Ordering::Relaxed);
        // Release: pairs with the Acquire in `end`. A reader that sees this end also sees the offset and can read the
        // bytes.
        self.end.store(end, Ordering::Release);
    }

    /// Returns the time of the first record, and a lower bound for all times.
    pub(super) fn first_and_earliest_ns(&self) -> (u64, u64) {
        let open = || (self.header.created_ns, self.step_back_ns.load(Ordering::Relaxed));
        let (first_ns, step_back_ns) =
            self.index().map_or_else(open, |index| (index.first_time_ns, index.step_back_ns));
        (first_ns, first_ns.saturating_sub(step_back_ns))
    }

    /// Publishes the largest backward step of the timestamps. Call this before publishing the records.
    pub(super) fn publish_step_back(&self, step_back_ns: u64) {
        // Relaxed: the Release store that publishes the records orders this store too.
        self.step_back_ns.store(step_back_ns, Ordering::Relaxed);
    }

    /// Returns the index entries, and the largest backward step of the timestamps.
    pub(super) fn index_entries(&self) -> (Vec<Entry>, u64) {
        let shown = self.open_index.lock().unwrap_or_else(PoisonError::into_inner);
        match self.index() {
            Some(index) => (index.entries.clone(), index.step_back_ns),
            None => (shown.clone(), self.step_back_ns.load(Ordering::Relaxed)),
        }
    }

    /// Publishes the index entries for all published records. Never blocks: if a reader holds the lock, the next call
    /// catches up.
    pub(super) fn publish_index(&self, all: &[Entry]) {
        let Ok(mut shown) = self.open_index.try_lock() else { return };
        let (new, end) = (all.get(shown.len()..).unwrap_or_default(), self.end());
        shown.extend(new.iter().take_while(|entry| entry.position < end));
    }

    /// Returns the byte position from which to scan for a record, and the offset of the record at that position.
    pub(super) fn before(&self, wanted: Wanted) -> (u64, u64) {
        let shown = self.open_index.lock().unwrap_or_else(PoisonError::into_inner);
        wanted.among(self.index().map_or(&shown[..], |index| &index.entries), &self.header)
    }

    pub(super) fn close(&self, index: Index) {
        self.publish(index.end, index.next_offset);
        let _ = self.index.set(Arc::new(index));
        // This only frees memory, so skip it if a reader holds the lock.
        let _ = self.open_index.try_lock().map(|mut shown| *shown = Vec::new());
    }

    pub(super) fn abandon(&self, index: Index) {
        self.mark_abandoned();
        self.close(index);
    }

    pub(super) fn mark_abandoned(&self) {
        self.abandoned.store(true, Ordering::Relaxed);
    }

    pub fn is_compressed(&self) -> bool {
        self.index().is_some_and(|index| index.is_compressed)
    }

    /// Returns the form of `file`, which was just opened under this segment's name. A closed segment can be replaced at
    /// any time, even by another process.
    pub(crate) fn form_in(&self, file: &dyn DiskFile) -> std::io::Result<Form> {
        // A file with a corrupt header may have both records and blocks.
        Ok(form_of(file)?.unwrap_or(if self.is_compressed() { Form::Compressed } else { Form::Mixed }))
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Relaxed)
    }

    pub fn end(&self) -> u64 {
        // Acquire: paired with the Release in `publish`.
        self.end.load(Ordering::Acquire)
    }

    /// Returns the offset following the last readable record. If [`end`](Self::end) was called first, the result covers
    /// at least the records up to that position.
    pub fn next_offset(&self) -> u64 {
        self.next_offset.load(Ordering::Relaxed)
    }

    pub(crate) fn number(&self) -> u64 {
        self.header.name.number
    }

    /// Returns the segment's size on disk, even if it has just been compressed.
    pub(crate) fn current_bytes(&self) -> u64 {
        self.replacement.get().map_or(self.end(), |replacement| replacement.end())
    }

    pub fn base_offset(&self) -> u64 {
        self.header.name.base_offset
    }

    pub fn index(&self) -> Option<&Arc<Index>> {
        self.index.get()
    }
}

/// The readers' view of a stream.
pub struct View {
    pub(crate) disk: Arc<dyn Disk>,
    pub directory: PathBuf,
    pub stream: String,
    /// The stream's epoch when it was opened. Only a replicated stream's epoch can change later; see
    /// [`View::last_epoch`].
    pub epoch: u32,
    last_epoch: AtomicU32,
    outline: ArcSwap<Outline>,
    /// Whether a segment has a replacement that is not in the list yet.
    pub(super) has_replacements: AtomicBool,
    /// The number of threads that encode blocks, and their CPUs.
    pub(super) pool: OnceLock<(usize, Vec<u32>)>,
    /// Cloned by each reader that has threads of its own.
    pub(super) readers_ahead: Arc<()>,
    end_offset: AtomicU64,
    /// See [`View::start_offset`]. `u64::MAX` stands for `None`.
    start_offset: AtomicU64,
    /// The faults that the stream had when it was opened.
    pub(crate) initial_findings: Findings,
    /// Passes the records that have since been found missing or corrupt to a dead letter queue.
    pub(crate) newly_missing: Mutex<Vec<Missing>>,
    /// Time of the newest record that retention has deleted, or 0 if it is unknown.
    last_deleted_ns: AtomicU64,
    /// Held while files are created, replaced or deleted by a background thread, and while retention deletes files. It
    /// keeps a deleted segment from reappearing.
    pub(super) names: Mutex<()>,
    /// Whether crash recovery may still truncate closed segments, which must not be replaced until then.
    is_recovering: AtomicBool,
    /// Whether the view has no writer, and so keeps listing the segments that another process deletes.
    pub(super) is_detached: bool,
    pub(super) recent_blocks: RecentBlocks,
    /// Disk space that compression has saved since the stream was opened.
    saved_bytes: AtomicU64,
    /// Number of [followers](Follower).
    follower_count: Arc<AtomicUsize>,
    /// Set if a log writer serves the stream.
    readers: OnceLock<LogReaders>,
    /// The offset after the last written record. Relaxed, because it only decides whether to wait.
    pub(super) written_offset: AtomicU64,
    copy: OnceLock<CopyState>,
    /// Keeps a temporary directory until the view is dropped.
    pub(crate) scratch: Option<tempfile::TempDir>,
}

/// The longest wait of a new reader for a sync, and its polling interval.
pub const SYNC_WAIT: Duration = Duration::from_millis(50);
const SYNC_POLL: Duration = Duration::from_micros(200);

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "View({}, {} segments)", self.stream, self.segments().len())
    }
}

impl View {
    pub(super) fn new(
        (disk, directory, stream): (Arc<dyn Disk>, PathBuf, String),
        epoch: u32,
        segments: Vec<Arc<Segment>>,
        end_offset: u64,
    ) -> Self {
        let (last_epoch, end_offset) = (AtomicU32::new(epoch), AtomicU64::new(end_offset));
        Self {
            disk,
            directory,
            stream,
            epoch,
            last_epoch,
            start_offset: AtomicU64::new(u64::MAX),
            initial_findings: Findings::default(),
            newly_missing: Mutex::default(),
            last_deleted_ns: AtomicU64::new(0),
            outline: ArcSwap::from_pointee(Outline::of(segments)),
            has_replacements: AtomicBool::new(false),
            pool: OnceLock::new(),
            readers_ahead: Arc::default(),
            end_offset,
            names: Mutex::default(),
            is_recovering: AtomicBool::new(false),
            is_detached: false,
            recent_blocks: RecentBlocks::default(),
            saved_bytes: AtomicU64::new(0),
            follower_count: Arc::default(),
            readers: OnceLock::new(),
            written_offset: AtomicU64::new(0),
            copy: OnceLock::new(),
            scratch: None,
        }
    }

    pub(super) fn surveyed(self, bounds: &Bounds, findings: &Findings) -> Self {
        self.publish_start(bounds);
        Self { initial_findings: findings.clone(), ..self }
    }

    /// Publishes how far retention has deleted. Call this before removing the segments from the list.
    pub(super) fn publish_start(&self, bounds: &Bounds) {
        // Relaxed: the store of the list orders these updates too.
        self.last_deleted_ns.store(bounds.expired_ns, Ordering::Relaxed);
        self.start_offset.store(bounds.start, Ordering::Relaxed);
    }

    /// Returns the state of a running node's replicated stream.
    pub fn copy(&self) -> Option<&CopyState> {
        self.copy.get()
    }

    pub(crate) fn set_copy(&self, copy: CopyState) {
        let _ = self.copy.set(copy);
        self.note_unreadable(self.initial_findings.lost_offsets().into_iter());
    }

    pub(crate) fn set_readers(&self, readers: LogReaders) {
        let _ = self.readers.set(readers);
    }

    /// Has the stream synced promptly, including the records that are already waiting. Returns `None` if this process
    /// does not sync it.
    pub fn follow(&self) -> Option<Follower> {
        Some(self.readers.get()?.follow(self.follower_count.clone()))
    }

    /// Has the written records synced, unless they get prompt syncs anyway, and returns their end. A new reader would
    /// otherwise find the end of the stream up to a whole sync interval in the past. In a replicated stream, it is
    /// the end of the committed events.
    pub fn follow_written(&self) -> Option<(Follower, u64)> {
        let committed = self.copy().map(|copy| copy.queue.progress(&copy.key).committed);
        let written_offset = committed.unwrap_or_else(|| self.written_offset.load(Ordering::Relaxed));
        let is_late = self.end_offset() < written_offset && (committed.is_some() || !self.is_followed());
        let follower = is_late.then(|| self.follow())??;
        Some((follower, written_offset))
    }

    /// Waits briefly for the records that [`follow_written`](Self::follow_written) covers.
    pub fn await_written(&self) {
        let Some((_follower, written_offset)) = self.follow_written() else { return };
        let start = Instant::now();
        while self.end_offset() < written_offset && start.elapsed() < SYNC_WAIT {
            std::thread::sleep(SYNC_POLL);
        }
    }

    pub fn is_followed(&self) -> bool {
        // Relaxed: a new follower wakes the writer, which orders its count.
        self.follower_count.load(Ordering::Relaxed) > 0
    }

    /// Returns the offset from which retention has deleted nothing.
    pub fn start_offset(&self) -> Option<u64> {
        Some(self.start_offset.load(Ordering::Relaxed)).filter(|offset| *offset < u64::MAX)
    }

    /// Returns a view that contains only the given segments. Later changes to this view's segment list do not affect
    /// it.
    pub(crate) fn of_segments(&self, segments: Vec<Arc<Segment>>) -> Self {
        let of = (self.disk.clone(), self.directory.clone(), self.stream.clone());
        let end = segments.last().map_or(0, |segment| segment.next_offset());
        Self::new(of, self.last_epoch(), segments, end)
    }

    /// Returns the segments, oldest first.
    pub fn segments(&self) -> Arc<Vec<Arc<Segment>>> {
        self.outline.load().segments.clone()
    }

    pub(crate) fn outline(&self) -> Arc<Outline> {
        self.outline.load_full()
    }

    /// Lets the stream use threads on `cpus` for its blocks. They start when they are first needed.
    pub fn set_pool(&self, thread_count: usize, cpus: Vec<u32>) {
        let _ = self.pool.set((thread_count, cpus));
    }

    /// Asks the writer to replace a segment whose file now has this index.
    pub(super) fn replace_later(&self, segment: &Segment, index: Index) {
        let _ = segment.replacement.set(Arc::new(Segment::closed(index)));
        // Release: pairs with the Acquire in `adopt_replacements`.
        self.has_replacements.store(true, Ordering::Release);
    }

    /// Returns whether the stream still has this segment, in either form.
    pub(crate) fn has(&self, segment: &Segment) -> bool {
        self.segments().binary_search_by_key(&segment.number(), |kept| kept.number()).is_ok()
    }

    /// Returns whether retention has deleted `offset`. A view without a writer learns that only from the directory.
    pub fn has_expired(&self, offset: u64) -> bool {
        let current = |start| if self.is_detached { expected_start(&*self.disk, &self.directory) } else { Some(start) };
        if let Some(start) = self.start_offset().and_then(current) {
            return offset < start;
        }
        let segments = self.segments();
        let exists = |segment: &Arc<Segment>| {
            let opened = self.disk.open_to_read(&self.directory.join(segment.file()));
            !opened.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        };
        !segments.iter().take_while(|segment| segment.base_offset() <= offset).any(exists)
    }

    pub(super) fn count_saved(&self, bytes: u64) {
        // Relaxed: the count guards no data.
        self.saved_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn saved_bytes(&self) -> u64 {
        self.saved_bytes.load(Ordering::Relaxed)
    }

    /// Passes these offsets to the stream's dead letter queue if it is one, or has them repaired if it is replicated.
    pub(crate) fn note_unreadable(&self, offsets: impl Iterator<Item = std::ops::Range<u64>>) {
        if let Some(copy) = self.copy() {
            return offsets.for_each(|offsets| copy.suspect(offsets.start));
        }
        let mut missing = self.newly_missing.lock().unwrap_or_else(PoisonError::into_inner);
        missing.extend(offsets.map(|offsets| Missing { from: offsets.start, until: offsets.end }));
        missing.sort_by_key(|lost| (lost.from, lost.until));
        missing.dedup();
    }

    pub(super) fn set_recovering(&self, is_recovering: bool) {
        // Release: paired with the Acquire in `is_recovering`.
        self.is_recovering.store(is_recovering, Ordering::Release);
    }

    pub(crate) fn is_recovering(&self) -> bool {
        // Acquire: paired with the Release in `set_recovering`.
        self.is_recovering.load(Ordering::Acquire)
    }

    pub(super) fn replace_segments(&self, segments: Vec<Arc<Segment>>) {
        let (old, first) = (self.segments(), segments.first().map_or(0, |first| first.base_offset()));
        let deleted = old.iter().take_while(|segment| segment.base_offset() < first);
        let times = deleted.map(|segment| segment.index().map_or(u64::MAX, |index| index.last_time_ns));
        // Relaxed: the store of the list orders this update too.
        self.last_deleted_ns.fetch_max(times.max().unwrap_or(0), Ordering::Relaxed);
        self.outline.store(Arc::new(Outline::of(segments)));
    }

    /// Returns the time of the newest record that retention has deleted, if it is known.
    pub fn last_deleted_ns(&self) -> Option<u64> {
        Some(self.last_deleted_ns.load(Ordering::Relaxed)).filter(|time_ns| *time_ns > 0)
    }

    pub(super) fn publish_end(&self, offset: u64) {
        // Release: paired with the Acquire in `end_offset`. A replicated stream can write its last events again.
        self.end_offset.fetch_max(offset, Ordering::Release);
    }

    /// Returns the offset following the last readable record.
    pub fn end_offset(&self) -> u64 {
        // Acquire: paired with the Release in `publish_end`.
        self.end_offset.load(Ordering::Acquire)
    }

    /// Publishes a new epoch. Call this before publishing any of its records.
    pub(super) fn publish_epoch(&self, epoch: u32) {
        // Relaxed: the Release store that publishes the records orders this store too.
        self.last_epoch.store(epoch, Ordering::Relaxed);
    }

    /// Returns the epoch that is currently being written.
    pub fn last_epoch(&self) -> u32 {
        self.last_epoch.load(Ordering::Relaxed)
    }

    /// Returns the position of `offset` in the current epoch.
    pub fn position(&self, offset: u64) -> Position {
        Position { epoch: self.last_epoch(), offset }
    }

    pub fn end(&self) -> Position {
        self.position(self.end_offset())
    }

    /// Returns the position of the oldest record, or the end of the stream if it is empty.
    pub fn earliest(&self) -> Position {
        let segments = self.segments();
        let first = segments.iter().find(|segment| segment.next_offset() > segment.base_offset());
        first.map_or_else(
            || self.end(),
            |segment| Position { epoch: segment.header.epoch, offset: segment.base_offset() },
        )
    }

    /// Returns the first retained position in an epoch after `epoch`, or `None` if there is no later epoch.
    pub(super) fn end_of_epoch(&self, epoch: u32) -> Option<Position> {
        let segments = self.segments();
        segments.last().filter(|last| last.header.epoch > epoch)?;
        let next = segments.iter().find(|segment| segment.header.epoch > epoch)?;
        Some(Position { epoch: next.header.epoch, offset: next.base_offset() })
    }
}
