//! The queue from a worker to the log writer. It carries batches of records one way and their outcomes the other.
//!
//! - **Threads**: a worker owns the [`LogProducer`], and the log writer owns the [`LogConsumer`]. The writer may block
//!   on disk I/O, but the worker never does.
//! - **In**: frames, which are copied once so that their slots return to the pool immediately.
//! - **Out**: batches of records that are complete except for their log positions, and an outcome for each record, in
//!   order.
//! - **Overload**: a fixed number of batches circulates. While the writer holds all the others, the worker fills the
//!   last one and then stops reading its input ring, which applies backpressure.
//! - **Invariant**: a batch is handed over as soon as an empty one is available to replace it. A slow disk therefore
//!   gets a few large batches, and a fast disk gets small batches with low latency. The exception is a
//!   batch that no client waits for, which may [linger](LogProducer::with_linger).

mod linger;
mod progress;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_core::clock::Nanos;
use eventstream_core::frame::Class;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::waker::Waker;
use eventstream_core::user::UserTag;
use eventstream_record::prefetch::prefetch_start;

use self::linger::Linger;
pub use self::linger::{LONG_LINGER_NS, LingerDeadline};
pub use self::progress::FeedProgress;
use super::format::{self, Prefix, RecordView, event_bytes, unplaced_bytes};
use super::replay::REPLAYED_MAX;

/// Distance at which the free part of a batch is prefetched. It has left the cache since its last use.
const PREFETCH_BYTES: usize = 512;
/// Number of batches per worker queue. One is being filled, one is a spare, and the rest are available to the writer.
pub const BATCHES: usize = 4;
/// Minimum batch capacity, in bytes.
const BATCH_BYTES_MIN: usize = 1 << 20;
/// Minimum number of maximum-size frames that fit in a batch.
const FRAMES_PER_BATCH_MIN: usize = 2;
/// Maximum number of frames per worker that can be waiting to be logged. The disk needs more than a second to write
/// this many, so a larger limit would only delay acknowledgements.
pub const OUTSTANDING_MAX: usize = 1 << 18;

/// A buffer of consecutive records that have not been assigned offsets yet.
#[derive(Debug, Default)]
pub struct Batch {
    bytes: Vec<u8>,
    /// The byte position and replay number of each replayed event.
    replayed: Vec<(usize, u32)>,
    /// Byte position of the first record whose body has not been checksummed.
    checksummed: usize,
    /// How long the worker delayed the batch, in nanoseconds.
    pub(crate) lingered_ns: Nanos,
}

impl Batch {
    fn new(capacity: usize) -> Self {
        Self { bytes: Vec::with_capacity(capacity), replayed: Vec::with_capacity(REPLAYED_MAX), ..Self::default() }
    }

    #[inline]
    fn room(&self) -> usize {
        self.bytes.capacity() - self.bytes.len()
    }

    fn checksum_bodies(&mut self) {
        while let Some(prefix) = Prefix::parse(&self.bytes[self.checksummed..]) {
            let end = self.checksummed + prefix.bytes;
            if !super::format::rows::has_row(&self.bytes[self.checksummed..end]) {
                format::checksum_body(&mut self.bytes[self.checksummed..end]);
            }
            self.checksummed = end;
        }
    }

    /// Returns the bytes of all records. Their offsets are not assigned yet.
    pub fn records(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the buffer, unless it contains a replayed record. It may be exchanged for one of the same capacity.
    pub(crate) fn buffer(&mut self) -> Option<&mut Vec<u8>> {
        self.replayed.is_empty().then_some(&mut self.bytes)
    }

    /// Returns the part of the batch that starts at byte position `at`. A part is either a sequence of ordinary records
    /// or a single replayed record.
    pub fn part(&self, at: usize) -> Option<Part<'_>> {
        let records = self.bytes.get(at..).filter(|records| !records.is_empty())?;
        let next = self.replayed.partition_point(|(begin, _)| *begin < at);
        match self.replayed.get(next) {
            Some((begin, number)) if *begin == at => {
                let prefix = Prefix::parse(records)?;
                Some(Part::Replayed(RecordView::parse(&records[..prefix.bytes])?, prefix.bytes, *number))
            }
            Some((begin, _)) => Some(Part::Records(&records[..begin - at])),
            None => Some(Part::Records(records)),
        }
    }
}

/// A part of a batch.
pub enum Part<'a> {
    Records(&'a [u8]),
    /// A replayed record, with its length in bytes and its replay number.
    Replayed(RecordView<'a>, usize, u32),
}

/// The outcome of frames that were handed to the log writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogOutcome {
    /// The records have been synced to disk.
    Durable,
    /// The records have been written, and the stream's policy does not require a sync.
    Written,
    /// The frame is too large for a segment.
    Refused,
    /// The stream was abandoned before the records could be written.
    GivenUp,
}

/// A sequence of consecutive frames from one worker that have the same outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settled {
    pub count: u32,
    pub kept: LogOutcome,
}

/// The worker's end of a feed.
pub struct LogProducer {
    class: Class,
    current: Batch,
    /// An empty batch that replaces the current one when it fills up.
    spare: Option<Batch>,
    full: spsc::Producer<Batch>,
    empty: spsc::Consumer<Batch>,
    settled: spsc::Consumer<Settled>,
    /// Number of appended frames that have no outcome yet.
    outstanding: usize,
    /// Maximum record size, in bytes.
    largest: usize,
    waits: Arc<AtomicBool>,
    progress: Arc<FeedProgress>,
    /// Wakes the log writer's runner.
    waker: Option<Waker>,
    linger: Linger,
    /// Whether the writer has yet to be woken for a client that has begun to wait.
    is_newly_awaited: bool,
    polls: Arc<AtomicBool>,
}

/// The log writer's end of a feed.
pub struct LogConsumer {
    pub full: spsc::Consumer<Batch>,
    pub empty: spsc::Producer<Batch>,
    pub settled: spsc::Producer<Settled>,
    /// Wakes the worker's runner.
    pub waker: Option<Waker>,
    pub(crate) progress: Arc<FeedProgress>,
    /// Set while the worker polls for outcomes and needs no wakeup.
    polls: Arc<AtomicBool>,
}

/// Returns the size of a frame's record if it has a user.
const fn record_bytes_max(length: usize) -> usize {
    event_bytes(length) + UserTag::BYTES
}

const fn batch_bytes(frame_bytes_max: usize) -> usize {
    let frames = FRAMES_PER_BATCH_MIN * record_bytes_max(frame_bytes_max);
    if frames < BATCH_BYTES_MIN { BATCH_BYTES_MIN } else { frames }
}

/// Returns the memory used by one feed, in bytes.
pub const fn feed_bytes(frame_bytes_max: usize) -> usize {
    BATCHES * batch_bytes(frame_bytes_max) + OUTSTANDING_MAX * size_of::<Settled>()
}

/// Creates both ends of a feed for events of `class`. `frame_bytes_max` is the maximum frame size, excluding the length
/// prefix.
pub fn feed(
    class: Class,
    frame_bytes_max: usize,
    writer: Option<Waker>,
    worker: Option<Waker>,
) -> (LogProducer, LogConsumer) {
    let capacity = batch_bytes(frame_bytes_max);
    let (full, filled) = spsc::ring(BATCHES);
    let (mut back, empty) = spsc::ring(BATCHES);
    let (settled_in, settled) = spsc::ring(OUTSTANDING_MAX);
    for _ in 2..BATCHES {
        let pushed = back.push(Batch::new(capacity));
        debug_assert!(pushed.is_ok(), "the ring can hold every batch");
    }
    back.publish();
    let polls = Arc::<AtomicBool>::default();
    let sender = LogProducer {
        class,
        current: Batch::new(capacity),
        spare: Some(Batch::new(capacity)),
        full,
        empty,
        settled,
        outstanding: 0,
        largest: record_bytes_max(frame_bytes_max),
        waits: Arc::default(),
        progress: Arc::default(),
        waker: writer,
        linger: Linger::default(),
        is_newly_awaited: false,
        polls: polls.clone(),
    };
    let progress = sender.progress();
    (sender, LogConsumer { full: filled, empty: back, settled: settled_in, waker: worker, progress, polls })
}

impl LogProducer {
    /// Returns a flag that is set while the worker is waiting for the log. A worker in that state is not considered
    /// stalled.
    pub fn waits(&self) -> Arc<AtomicBool> {
        self.waits.clone()
    }

    pub fn progress(&self) -> Arc<FeedProgress> {
        self.progress.clone()
    }

    fn refill(&mut self) {
        if self.spare.is_none() {
            self.spare = self.empty.take();
            self.empty.release();
        }
    }

    /// Returns how many of the upcoming events can be appended now, given their frame lengths.
    pub fn fits(&mut self, lengths: impl Iterator<Item = u32>) -> usize {
        let mut lengths = lengths.peekable();
        let there = lengths.peek().is_some();
        let fitting = self.count_fitting(lengths);
        // An empty ring says nothing about the worker's other rings.
        if there {
            // Relaxed: it is harmless if the dispatcher sees the change late.
            self.waits.store(fitting == 0, Ordering::Relaxed);
        }
        fitting
    }

    fn count_fitting(&mut self, lengths: impl Iterator<Item = u32>) -> usize {
        self.refill();
        if self.spare.is_none() {
            return 0;
        }
        let mut room = self.current.room();
        let fitting = lengths.take_while(|length| {
            let bytes = record_bytes_max(*length as usize);
            let fits = bytes <= room;
            room = room.saturating_sub(bytes);
            fits
        });
        fitting.take(OUTSTANDING_MAX.saturating_sub(self.outstanding)).count()
    }

    /// Returns whether one more event of any size fits, in addition to those counted by [`fits`](Self::fits).
    #[inline]
    pub fn has_room(&mut self) -> bool {
        self.refill();
        self.spare.is_some() && self.current.room() >= self.largest && self.outstanding < OUTSTANDING_MAX
    }

    /// Appends a frame, given without its length prefix. `replayed` is the replay number of a replayed event. The
    /// caller must have checked [`fits`](Self::fits). A `received_ns` in the future stands for the time of appending.
    #[inline]
    pub fn append(&mut self, body: &[u8], user: UserTag, received_ns: Nanos, replayed: Option<u32>) {
        let bytes = unplaced_bytes(body.len(), user);
        if self.current.room() < bytes
            && let Some(next) = self.spare.take()
        {
            self.hand_over(next);
        }
        debug_assert!(self.current.room() >= bytes, "appended more events than `fits` allowed");
        self.current.replayed.extend(replayed.map(|number| (self.current.bytes.len(), number)));
        format::encode_unplaced(&mut self.current.bytes, self.class, body, user, received_ns);
        let ahead = self.current.bytes.spare_capacity_mut().get(PREFETCH_BYTES..).unwrap_or_default();
        prefetch_start(ahead, bytes.min(PREFETCH_BYTES));
        let count = format::rows::event_count(body);
        self.outstanding += count;
        self.progress.count_appended(count as u64);
    }

    /// Asks the writer to make all frames so far durable at once, because a client waits for them.
    #[inline]
    pub fn await_appended(&mut self) {
        self.progress.await_appended();
        self.is_newly_awaited = true;
    }

    /// Checksums the bodies of all new records. Call this after each burst, while the data is still in the L1 cache.
    pub fn checksum_bodies(&mut self) {
        self.current.checksum_bodies();
    }

    fn hand_over(&mut self, next: Batch) {
        self.current.checksum_bodies();
        let full = std::mem::replace(&mut self.current, next);
        let pushed = self.full.push(full);
        debug_assert!(pushed.is_ok(), "the ring can hold every batch");
    }

    /// Hands the current batch to the writer, if an empty batch is available to replace it.
    pub fn publish(&mut self) {
        if !self.current.bytes.is_empty() {
            self.refill();
            if let Some(next) = self.empty.take() {
                self.empty.release();
                self.hand_over(next);
                self.linger.reset();
            }
        }
        let is_newly_awaited = std::mem::take(&mut self.is_newly_awaited);
        if is_newly_awaited {
            self.polls.store(false, Ordering::Relaxed);
        }
        if (self.full.publish() > 0 || is_newly_awaited)
            && let Some(waker) = &self.waker
        {
            waker.wake();
        }
    }

    /// Returns the next group of completed frames and their outcome, in append order.
    pub fn take_settled(&mut self) -> Option<Settled> {
        let settled = self.settled.take()?;
        self.outstanding -= settled.count as usize;
        self.progress.count_settled(settled.count);
        Some(settled)
    }

    /// Releases the ring slots of the outcomes that have been taken.
    pub fn release(&mut self) {
        self.settled.release();
    }
}

impl LogConsumer {
    /// Wakes the worker after outcomes have been published, unless the worker is polling for them.
    pub fn wake_worker(&self) {
        if let Some(waker) = self.waker.as_ref().filter(|_| !self.polls.load(Ordering::Relaxed)) {
            waker.wake();
        }
    }

    /// Clears a consumed batch and returns it to the worker.
    pub fn give_back(&mut self, mut batch: Batch) {
        batch.bytes.clear();
        batch.replayed.clear();
        batch.checksummed = 0;
        batch.lingered_ns = 0;
        let pushed = self.empty.push(batch);
        debug_assert!(pushed.is_ok(), "the ring can hold every batch");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eventstream_core::frame::LENGTH_BYTES;

    pub(super) fn taken(inlet: &mut LogConsumer) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        while let Some(batch) = inlet.full.take() {
            let mut at = 0;
            while let Some(Part::Records(records)) = batch.part(at) {
                let bytes = Prefix::parse(records).unwrap().bytes;
                let mut record = records[..bytes].to_vec();
                format::place(&mut record, &format::Place { offset: 1, epoch: 2, time_ns: 3, salt: 4 });
                let record = RecordView::decode(&record, 4).expect("the checksum should be valid");
                assert_eq!(record.class, Class::Batch);
                frames.push(record.frame[LENGTH_BYTES..].to_vec());
                at += bytes;
            }
            inlet.give_back(batch);
        }
        inlet.full.release();
        inlet.empty.publish();
        frames
    }

    #[test]
    fn frames_arrive_whole_and_in_order() {
        let (mut sender, mut inlet) = feed(Class::Batch, 100, None, None);
        let (mut sent, mut received) = (Vec::new(), Vec::new());
        for number in 0..60_000_u32 {
            let body = vec![number as u8 & !eventstream_core::frame::FLAG_ROW; number as usize % 101];
            while sender.fits([body.len() as u32].into_iter()) == 0 {
                received.extend(taken(&mut inlet));
                sender.publish();
            }
            sender.append(&body, UserTag::NONE, Nanos::MAX, None);
            sent.push(body);
            if number % 7 == 0 {
                sender.publish();
            }
        }
        received.extend(taken(&mut inlet));
        sender.publish();
        received.extend(taken(&mut inlet));
        assert!(received == sent, "{} of {}", received.len(), sent.len());
    }

    #[test]
    fn stalled_writer_blocks_only_events_not_yet_admitted() {
        let (mut sender, mut inlet) = feed(Class::Batch, 1 << 20, None, None);
        let body = vec![1; 1 << 20];
        let mut handed = 0;
        while sender.fits([1 << 20].into_iter()) == 1 {
            // One event beyond those counted by `fits` may also need to be appended.
            sender.append(&body, UserTag::NONE, Nanos::MAX, None);
            sender.append(&body, UserTag::NONE, Nanos::MAX, None);
            handed += 2;
            sender.publish();
        }
        assert!(handed >= 2 * (BATCHES as i32 - 1) && !sender.has_room(), "{handed}");
        sender.fits(std::iter::empty());
        assert!(sender.waits().load(Ordering::Relaxed), "the worker waits, even if its other ring is empty");
        let before = taken(&mut inlet).len();
        sender.publish();
        assert_eq!((before + taken(&mut inlet).len()) as i32, handed);
        assert_eq!((sender.fits([1 << 20].into_iter()), sender.has_room()), (1, true));
    }

    #[test]
    fn outstanding_frames_never_exceed_the_ring_of_outcomes() {
        let (mut sender, mut inlet) = feed(Class::Batch, 100, None, None);
        let mut appended = 0;
        while appended < OUTSTANDING_MAX {
            let fitting = sender.fits(std::iter::repeat_n(4, 2 * OUTSTANDING_MAX));
            (0..fitting).for_each(|_| sender.append(b"1234", UserTag::NONE, Nanos::MAX, None));
            appended += fitting;
            sender.publish();
            taken(&mut inlet);
        }
        assert_eq!(appended, OUTSTANDING_MAX);
        sender.publish();
        assert_eq!((sender.fits([4].into_iter()), sender.has_room()), (0, false));
        let settled = Settled { count: 3, kept: LogOutcome::Durable };
        inlet.settled.push(settled).unwrap();
        inlet.settled.publish();
        assert_eq!((sender.take_settled(), sender.take_settled()), (Some(settled), None));
        assert_eq!(sender.fits(std::iter::repeat_n(4, 100)), 3);
    }
}
