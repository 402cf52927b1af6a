//! An on-disk dead letter queue, stored as a log of dead letters and removal records. There is one queue for failed
//! events and one for shed events.
//!
//! - **Thread**: runs on the owner's thread. The owner calls `write`, `sync` and `due`, as it would on an [`EventLog`].
//! - **In**: new dead letters, and removal records for replayed or purged dead letters.
//! - **Out**: the dead letters that are still in the queue.
//! - **Overload**: when the queue exceeds its size limit, the oldest segment is deleted and its remaining dead letters
//!   are counted as evicted. Leading segments that contain no dead letters are deleted first. Space for one segment is
//!   reserved, so that dead letters can still be stored when the disk is full.
//! - **Invariant**: held at start + received = replayed + purged + evicted + held.

mod live;
mod omission;
mod restart;
mod summary;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use eventstream_core::clock::Nanos;
use eventstream_core::counters::{DeadLetterReason, NO_QUORUM};
use eventstream_core::frame::Class;
use eventstream_core::letter_options::LetterOptions;
use eventstream_core::user::UserTag;

use super::disk::Disk;
use super::error::StorageError;
use super::format::{
    Contents, Kind, LetterOrigin, LetterQueue, RECORD_BYTES_MIN, Record, RecordView, Reference, encoded_bytes,
    is_without_quorum,
};
use super::inventory::AcceptedOffsets;
use super::log::{EventLog, Findings, Item, Position, Reader, Recovery, Refused, Segment, Start, Survey, Trust, View};
use super::topics::TopicFilter;
use eventstream_core::log_options::LogOptions;
use live::LiveSet;
pub use omission::OmittedPayloads;
use summary::{Summary, SummaryWriter};

/// Number of segments into which a queue's size limit is divided. Eviction deletes one segment at a time.
const SEGMENTS: u64 = 8;
const SEGMENT_BYTES_MIN: u64 = 64 << 10;

/// An event that could not be processed.
#[derive(Clone, Copy, Debug)]
pub struct Letter<'a> {
    pub class: Class,
    pub reason: DeadLetterReason,
    /// The time at which the event first arrived, in nanoseconds since the UNIX epoch.
    pub arrival_ns: u64,
    pub user: UserTag,
    /// The event's frame, including its length prefix.
    pub frame: &'a [u8],
}

/// The consumer group that failed to process an event, and the event's place in the log.
#[derive(Clone, Copy, Debug)]
pub struct FailedIn<'a> {
    pub group: &'a str,
    pub origin: LetterOrigin,
}

/// Counts of dead letters by outcome, since the queue was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct LetterCounts {
    pub held_at_start: u64,
    pub received: u64,
    pub replayed: u64,
    pub purged: u64,
    pub evicted: u64,
}

/// One queue of dead letters.
pub struct Letters {
    queue: LetterQueue,
    log: EventLog,
    held: HeldLetters,
    summaries: SummaryWriter,
    counts: LetterCounts,
    buffer_bytes: usize,
    retention_bytes: u64,
    received_bytes: u64,
    /// Whether records are missing. Only the size limit then deletes segments, so that the loss stays visible.
    has_loss: bool,
    omitted: OmittedPayloads,
}

/// A readable snapshot of the dead letters held in a queue.
#[derive(Clone)]
pub struct HeldLetters {
    view: Arc<View>,
    live: LiveSet,
}

impl HeldLetters {
    /// Scans a queue without modifying it, even if it needs crash recovery.
    pub fn of(disk: Arc<dyn Disk>, directory: &Path, queue: LetterQueue) -> Result<(Self, Findings), StorageError> {
        let survey = Survey::of(&*disk, directory, queue.as_str(), Trust::Indexes)?;
        let (view, findings) = survey.into_view(disk, directory.to_owned(), queue.as_str());
        Ok((Self::in_view(Arc::new(view), queue, false)?.0, findings))
    }

    /// Calls `visit` with each matching dead letter, until it returns `false`. Returns whether it never did.
    pub fn visit(
        &self,
        filter: &LetterFilter,
        mut visit: impl FnMut(&RecordView<'_>) -> Result<bool, String>,
    ) -> Result<bool, String> {
        let mut reader = self.reader().map_err(|error| error.to_string())?;
        while let Some(letter) = reader.read().map_err(|error| error.to_string())? {
            if filter.matches(&letter) && !visit(&letter)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Also returns the offsets that cannot be read. `saves` is passed to [`Summary::of`].
    fn in_view(view: Arc<View>, queue: LetterQueue, saves: bool) -> Result<(Self, Vec<Range<u64>>), StorageError> {
        let (mut live, mut gaps) = (LiveSet::default(), Vec::new());
        for segment in view.segments().iter() {
            let summary = Summary::of(&view, segment, queue, saves)?;
            summary.apply(&mut live);
            gaps.extend(summary.gaps);
        }
        Ok((Self { view, live }, gaps))
    }

    /// Returns a reader that starts at the oldest dead letter.
    pub fn reader(&self) -> Result<LetterReader<'_>, StorageError> {
        self.reader_from(0)
    }

    /// Returns a reader that starts at `offset`.
    pub fn reader_from(&self, offset: u64) -> Result<LetterReader<'_>, StorageError> {
        // The current epoch is always correct here, because the offset of a held dead letter is never reused.
        let start = Start::At(Position { epoch: self.view.epoch, offset });
        let at_end = |_| Reader::at(self.view.clone(), self.view.end_offset());
        let reader = self.view.reader(start, None).unwrap_or_else(at_end);
        Ok(LetterReader { reader, view: &self.view, live: &self.live })
    }

    /// Returns a reader over the dead letters from `since_ns` on. It may skip those that have no id.
    pub fn reader_of_ids(&self, since_ns: u64) -> Result<LetterReader<'_>, StorageError> {
        let reader = self.view.reader_since(since_ns).needing(Contents::IDS);
        Ok(LetterReader { reader, view: &self.view, live: &self.live })
    }
}

fn reader(view: &Arc<View>) -> Reader {
    Reader::at(view.clone(), view.earliest().offset)
}

impl Letters {
    /// Opens a queue, and determines which dead letters are still held. Reads only the segments that have no summary.
    pub fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        queue: LetterQueue,
        options: &LetterOptions,
    ) -> Result<(Self, Recovery), StorageError> {
        let log_options = log_options(queue, options);
        let retention_bytes = log_options.retention_bytes;
        let (log, recovery) = EventLog::open(disk, directory, log_options)?;
        let (held, gaps) = HeldLetters::in_view(log.view(), queue, true)?;
        let summaries = SummaryWriter::new(log.next_offset());
        let counts = LetterCounts { held_at_start: held.live.count(), ..LetterCounts::default() };
        let accepted = AcceptedOffsets::of(directory);
        let has_loss = gaps.iter().chain(&recovery.findings.lost_offsets()).any(|lost| !accepted.covers(lost));
        let omitted = OmittedPayloads::default();
        let buffer_bytes = options.buffer_bytes;
        let this = Self {
            queue,
            log,
            has_loss,
            held,
            summaries,
            counts,
            buffer_bytes,
            retention_bytes,
            received_bytes: 0,
            omitted,
        };
        Ok((this, recovery))
    }

    pub fn omitting(self, omitted: OmittedPayloads) -> Self {
        Self { omitted, ..self }
    }

    pub fn log(&self) -> &EventLog {
        &self.log
    }

    pub fn counts(&self) -> LetterCounts {
        self.counts
    }

    /// Returns the amount that this run has appended, in percent of what the queue retains.
    pub fn received_percent(&self) -> u64 {
        self.received_bytes * 100 / self.retention_bytes
    }

    pub fn held(&self) -> u64 {
        self.held.live.count()
    }

    /// Appends a dead letter. It is counted as part of the queue immediately, and becomes durable once the log's
    /// durable offset passes it. `failed_in` is the consumer group that failed to process the event, if any.
    ///
    /// `was` is the original of a replayed event that failed again. If it is in this queue, the new record replaces it.
    /// Otherwise the caller must remove it once the new record is durable.
    pub fn append(
        &mut self,
        letter: &Letter<'_>,
        (failed_in, rejection): (Option<FailedIn<'_>>, Option<&str>),
        time_ns: u64,
        was: Option<Reference>,
    ) -> Result<Position, Refused> {
        let record = Record {
            time_ns,
            class: letter.class,
            kind: Kind::DeadLetter,
            reason: letter.reason.code(),
            arrival_ns: Some(letter.arrival_ns),
            reference: was,
            origin: failed_in.map(|it| it.origin),
            consumer: failed_in.map(|it| it.group),
            rejection,
            user: letter.user,
            frame: letter.frame,
        };
        let replaced = was.filter(|was| was.queue == self.queue && self.holds(was.position()));
        let position = self.log.next_position();
        self.append_record(&record)?;
        self.held.live.add(position.offset);
        self.counts.received += 1;
        self.received_bytes += encoded_bytes(&record) as u64;
        if replaced.is_some_and(|was| self.held.live.remove(was.offset)) {
            self.counts.replayed += 1;
        }
        Ok(position)
    }

    /// Removes a dead letter. Returns `false` if it is not in the queue, or if its offset now belongs to another dead
    /// letter.
    pub fn remove(&mut self, position: Position, replayed: bool, time_ns: u64) -> Result<bool, Refused> {
        if !self.holds(position) {
            return Ok(false);
        }
        let Position { epoch, offset } = position;
        let record = Record {
            kind: if replayed { Kind::Replayed } else { Kind::Purged },
            reference: Some(Reference { queue: self.queue, epoch, offset }),
            ..Record::event(time_ns, Class::Realtime, &[])
        };
        self.append_record(&record)?;
        self.held.live.remove(offset);
        *if replayed { &mut self.counts.replayed } else { &mut self.counts.purged } += 1;
        Ok(true)
    }

    fn append_record(&mut self, record: &Record<'_>) -> Result<u64, Refused> {
        let stripped = self.omitted.strip(record);
        let stripped = stripped.as_ref().map(|(frame, text)| Record { frame, rejection: Some(text), ..*record });
        let record = stripped.as_ref().unwrap_or(record);
        self.log.append(record).inspect(|offset| self.summaries.note_appended(*offset, record.kind, record.reference))
    }

    pub fn holds(&self, position: Position) -> bool {
        self.held.live.contains(position.offset) && self.epoch_of(position.offset) == position.epoch
    }

    /// Returns the epoch of a dead letter in the queue. This is the epoch of its segment, or the current epoch if the
    /// dead letter has not been written yet.
    fn epoch_of(&self, offset: u64) -> u32 {
        let segments = self.log.view().segments();
        let has = |segment: &&Arc<Segment>| (segment.base_offset()..segment.next_offset()).contains(&offset);
        segments.iter().rev().find(has).map_or(self.log.epoch(), |segment| segment.header.epoch)
    }

    /// Returns whether the buffer for records that are not yet durable is at least half full.
    pub fn is_half_full(&self) -> bool {
        self.log.pending_bytes() >= self.buffer_bytes / 2
    }

    pub fn write(&mut self, now: Nanos) -> Result<(), StorageError> {
        self.log.write(now)
    }

    pub fn sync(&mut self, now: Nanos) -> Result<(), StorageError> {
        self.log.sync(now)
    }

    pub fn due(&self, now: Nanos) -> Option<Nanos> {
        self.log.due(now)
    }

    /// Moves the sync deadline for written dead letters from the end of the interval to now.
    pub(crate) fn expedite_sync(&mut self, now: Nanos) {
        self.log.expedite_sync(now);
    }

    /// Closes the queue cleanly. Dead letters that still cannot be written are lost, and are counted as evicted.
    pub fn close(&mut self, now: Nanos) -> Result<(), StorageError> {
        self.close_log(now)
            .inspect_err(|_| self.counts.evicted += self.held.live.remove_from(self.log.durable_offset()))
    }

    fn close_log(&mut self, now: Nanos) -> Result<(), StorageError> {
        self.evict_unreadable();
        let closed = self.log.close(now);
        self.summaries.catch_up(&self.held.view, self.queue);
        closed
    }

    /// Counts the dead letters that other threads have found to be missing or corrupt as evicted.
    fn evict_unreadable(&mut self) {
        let view = &self.held.view;
        let missing = view.newly_missing.try_lock().map(|mut missing| std::mem::take(&mut *missing));
        for lost in missing.unwrap_or_default().iter().map(|lost| lost.from..lost.until) {
            // A reader also finds a gap if eviction overtakes it.
            self.has_loss |= !view.has_expired(lost.start) && !AcceptedOffsets::of(&view.directory).covers(&lost);
            let count = lost.clone().filter(|offset| self.held.live.remove(*offset)).count() as u64;
            self.counts.evicted += count;
            if count > 0 {
                self.summaries.note_lost(view, &lost);
            }
        }
    }

    /// Deletes the oldest segments until the queue is within its size limit. Calls `evicted` for each readable dead
    /// letter that is evicted.
    pub fn retain(&mut self, now: Nanos, mut evicted: impl FnMut(&RecordView<'_>)) -> Result<(), StorageError> {
        self.summaries.catch_up(&self.held.view, self.queue);
        self.evict_unreadable();
        let live = &self.held.live;
        self.log.remove_oldest(|segment| !self.has_loss && !live.has_before(segment.next_offset()), |_| {})?;
        let (view, mut evicted_before) = (self.log.view(), 0);
        let segments = view.segments();
        let retained = self.log.retain(0, now, |segment| {
            evicted_before = segment.next_offset();
            let going = segments.iter().filter(|going| std::ptr::eq(&***going, segment)).cloned().collect();
            // Unreadable dead letters are evicted too.
            let _ = each_held(Arc::new(view.of_segments(going)), live, &mut evicted);
        });
        self.counts.evicted += self.held.live.remove_before(evicted_before);
        self.summaries.remove_stale(&view);
        retained
    }

    /// Returns a reader for [`read_next`](Self::read_next) that starts at the oldest dead letter.
    pub(crate) fn reader(&self) -> Reader {
        reader(&self.held.view)
    }

    /// Reads the next durable dead letter in the queue. The reader stays valid if dead letters are removed between
    /// calls.
    pub(crate) fn read_next<'r>(&self, reader: &'r mut Reader) -> Result<Option<RecordView<'r>>, StorageError> {
        next_held(reader, &self.held.view, &self.held.live)
    }

    /// Returns a reader over the queue's durable dead letters.
    pub fn letters(&self) -> &HeldLetters {
        &self.held
    }
}

fn each_held(view: Arc<View>, live: &LiveSet, each: &mut impl FnMut(&RecordView<'_>)) -> Result<(), StorageError> {
    let mut letters = LetterReader { reader: reader(&view), view: &view, live };
    while let Some(letter) = letters.read()? {
        each(&letter);
    }
    Ok(())
}

/// A reader over the durable dead letters in a queue.
pub struct LetterReader<'l> {
    reader: Reader,
    view: &'l View,
    live: &'l LiveSet,
}

impl LetterReader<'_> {
    /// Reads the next dead letter, skipping corrupt records.
    pub fn read(&mut self) -> Result<Option<RecordView<'_>>, StorageError> {
        next_held(&mut self.reader, self.view, self.live)
    }
}

fn next_held<'r>(reader: &'r mut Reader, view: &View, live: &LiveSet) -> Result<Option<RecordView<'r>>, StorageError> {
    let letter = loop {
        let Some(located) = reader.find()? else { return Ok(None) };
        match reader.item(located) {
            Some(Item::Record(record)) if record.kind == Kind::DeadLetter && live.contains(record.offset) => {
                break located;
            }
            Some(Item::Gap(gap)) => view.note_unreadable(std::iter::once(gap.from..gap.until)),
            _ => {}
        }
    };
    Ok(reader.item(letter).and_then(|item| match item {
        Item::Record(record) => Some(record),
        Item::Gap(_) => None,
    }))
}

/// Selects the dead letters that a command applies to.
#[derive(Clone, Debug, Default)]
pub struct LetterFilter {
    pub reason: Option<DeadLetterReason>,
    /// The consumer group that failed to process the event, or a special case of `reason` such as `no_quorum`.
    pub consumer: Option<String>,
    pub topic: Option<TopicFilter>,
    /// Matches events dead-lettered at or after this time, in nanoseconds since the UNIX epoch.
    pub since_ns: Option<u64>,
    /// Matches events dead-lettered before this time, in nanoseconds since the UNIX epoch.
    pub until_ns: Option<u64>,
}

impl LetterFilter {
    pub fn matches(&self, letter: &RecordView<'_>) -> bool {
        self.reason.is_none_or(|reason| reason.code() == letter.reason)
            && self
                .consumer
                .as_deref()
                .is_none_or(|group| letter.consumer == Some(group) || (group == NO_QUORUM && is_without_quorum(letter)))
            && self.topic.as_ref().is_none_or(|topic| topic.matches(letter.event().topic_bytes()))
            && self.since_ns.is_none_or(|since| letter.time_ns >= since)
            && self.until_ns.is_none_or(|until| letter.time_ns < until)
    }
}

fn log_options(queue: LetterQueue, options: &LetterOptions) -> LogOptions {
    // A segment must be large enough for the largest dead letter, and the reserve counts towards the size limit.
    let largest = Record::event(0, Class::Realtime, &[]);
    let overhead = (encoded_bytes(&largest) + RECORD_BYTES_MIN + super::format::HEADER_BYTES) as u64;
    let segment_bytes = (options.bytes / SEGMENTS).max(options.frame_bytes + overhead).max(SEGMENT_BYTES_MIN);
    LogOptions {
        fsync: options.fsync,
        segment_bytes,
        // Subtract the active segment, which is never deleted, and the reserve.
        retention_bytes: options.bytes.saturating_sub(segment_bytes * 2).max(segment_bytes),
        buffer_bytes: options.buffer_bytes,
        keeps_reserve: true,
        after_crash: options.after_crash,
        ..LogOptions::new(queue.as_str())
    }
}
