//! Queues frames that were built off the data path. The first UDP agent publishes them, because its slots fit any
//! event.
//!
//! - **Overload**: rows beyond [`ROW_BYTES_MAX`], or a share of the memory limit, are dropped and counted. An agent with
//!   an oversized record waits.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use eventstream_config::{Config, Input, SOCKET_SLOT_BYTES};
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_core::memory::{Peer, off_data_path};
use eventstream_core::runtime::waker::Waker;
use eventstream_decode::{FRAME_HEADER_BYTES, Undecodable};
use eventstream_record::Row;

use super::{DecodingHub, DecodingState, InputDecoder, lock};

/// Backlog at which a window's rows are dropped. It holds about three flushes of 100,000 statsd series.
const ROW_BYTES_MAX: usize = 64 << 20;
/// Under a memory limit, the backlog is at most one part in this many of it.
const ROWS_SHARE: u64 = 16;
/// A source is heavy if its deferred rows exceed one part in this many of the limit.
const HEAVY_SHARE: usize = 64;
/// Backlog at which oversized records wait.
const RECORD_BYTES_MAX: usize = 4 << 20;

/// Frames that fit in one slot.
pub struct Batch {
    pub content: Content,
    pub peer: Peer,
    pub frames: Vec<u8>,
}

/// An input's state, and the index of one of its aggregations.
type RowSource = (Arc<DecodingState>, usize);

impl Batch {
    fn has_rows_of(&self, (input, index): &RowSource) -> bool {
        matches!(&self.content, Content::Rows(own, _) if Arc::ptr_eq(&own.0, input) && own.1 == *index)
    }
}

pub enum Content {
    /// Summary rows or statsd series, with their source and their number.
    Rows(RowSource, u64),
    /// A record that is larger than the slots of the agent that decoded it.
    Record,
    /// The start or end of an alert.
    Alert,
    /// A range of missing sequence numbers.
    Gap,
    /// A sample for the dead letter queue.
    Undecodable(Arc<DecodingState>, Undecodable),
    /// The start of a TCP message that is too long, for the dead letter queue, and the input's count of those.
    Oversized(Arc<AtomicU64>),
}

#[derive(Default)]
pub struct Outbox {
    batches: Mutex<VecDeque<Batch>>,
    /// Total size of `batches`. Relaxed, because the mutex orders the batches themselves.
    bytes: AtomicUsize,
    /// Rows that wait for space in the dispatchers' backlog without holding up other batches. Each batch has the
    /// classes that it waits for, as one bit per class.
    deferred: Mutex<VecDeque<(Batch, u8)>>,
    deferred_bytes: AtomicUsize,
    /// Oversized messages, which wait for the dead letter queue's disk without holding up other batches.
    oversized: Mutex<VecDeque<Batch>>,
    oversized_bytes: AtomicUsize,
    /// Replaces [`ROW_BYTES_MAX`] under a memory limit.
    row_bytes_max: OnceLock<usize>,
    /// Wakes the agent that publishes the batches.
    pub waker: OnceLock<Waker>,
}

impl Outbox {
    /// Scales the backlog to the memory limit. Oversized records alone never fill it.
    pub fn fit_memory_limit(&self, config: &Config) {
        let bytes = config.share_of_limit(ROWS_SHARE, ROW_BYTES_MAX as u64) as usize;
        let _ = self.row_bytes_max.set(bytes.max(2 * RECORD_BYTES_MAX));
    }

    /// Deferred rows count only against the sources that have a good part of them, so that the others continue.
    pub(super) fn has_capacity_for_rows(&self, source: &RowSource) -> bool {
        let bytes_max = self.row_bytes_max.get().copied().unwrap_or(ROW_BYTES_MAX);
        let own_bytes = |(batch, _): &(Batch, u8)| if batch.has_rows_of(source) { batch.frames.len() } else { 0 };
        let is_heavy = lock(&self.deferred).iter().map(own_bytes).sum::<usize>() > bytes_max / HEAVY_SHARE;
        let deferred_bytes = if is_heavy { self.deferred_bytes.load(Ordering::Relaxed) } else { 0 };
        self.bytes.load(Ordering::Relaxed) + deferred_bytes < bytes_max
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.has_batches() && self.oversized_bytes.load(Ordering::Relaxed) == 0
    }

    pub(super) fn has_batches(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) + self.deferred_bytes.load(Ordering::Relaxed) > 0
    }

    pub(super) fn oversized_count(&self) -> usize {
        lock(&self.oversized).len()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < RECORD_BYTES_MAX
    }

    pub fn wake(&self) {
        self.waker.get().into_iter().for_each(Waker::wake);
    }

    /// Removes the oldest batch that does not wait for `deferred_classes`, unless another thread holds a lock. Also
    /// returns whether the batch was deferred.
    pub fn try_pop(&self, deferred_classes: u8) -> Option<(Batch, bool)> {
        let resumed = self.deferred.try_lock().ok()?.pop_front_if(|(_, classes)| *classes & deferred_classes == 0);
        let (batch, was_deferred) = match resumed {
            Some((batch, _)) => (batch, true),
            None => (self.batches.try_lock().ok()?.pop_front()?, false),
        };
        let bytes = if was_deferred { &self.deferred_bytes } else { &self.bytes };
        bytes.fetch_sub(batch.frames.len(), Ordering::Relaxed);
        Some((batch, was_deferred))
    }

    /// Removes the oldest oversized message, unless another thread holds the lock.
    pub fn try_pop_oversized(&self) -> Option<Batch> {
        let batch = self.oversized.try_lock().ok()?.pop_front()?;
        self.oversized_bytes.fetch_sub(batch.frames.len(), Ordering::Relaxed);
        Some(batch)
    }

    /// Returns whether earlier rows of the same source are deferred, which `batch` must not overtake.
    pub fn has_deferred_before(&self, batch: &Batch) -> bool {
        let Content::Rows(source, _) = &batch.content else { return false };
        lock(&self.deferred).iter().any(|(earlier, _)| earlier.has_rows_of(source))
    }

    pub fn defer(&self, batch: Batch, classes: u8) {
        self.deferred_bytes.fetch_add(batch.frames.len(), Ordering::Relaxed);
        lock(&self.deferred).push_back((batch, classes));
    }

    fn push(&self, batch: Batch) {
        let (batches, bytes) = match batch.content {
            Content::Oversized(_) => (&self.oversized, &self.oversized_bytes),
            _ => (&self.batches, &self.bytes),
        };
        bytes.fetch_add(batch.frames.len(), Ordering::Relaxed);
        lock(batches).push_back(batch);
        self.wake();
    }

    pub(super) fn push_event(&self, content: Content, peer: Peer, priority: Priority, topic: &[u8], payload: &[u8]) {
        let mut frames = Vec::new();
        encode(&mut frames, &FrameHeader::new(priority), topic, payload);
        self.push(Batch { content, peer, frames });
    }

    /// Queues an alert's event. Its priority is the highest that is stored.
    pub(super) fn push_alert(&self, id: [u8; 16], topic: &str, payload: &str) {
        let (header, mut frames) = (FrameHeader { id: Some(id), ..FrameHeader::new(Priority::Medium) }, Vec::new());
        encode(&mut frames, &header, topic.as_bytes(), payload.as_bytes());
        self.push(Batch { content: Content::Alert, peer: Peer::NONE, frames });
    }

    /// Counts rows, and queues them if the outbox `has_capacity` for their window. Returns the number that were dropped.
    pub(super) fn push_rows(&self, input: &InputDecoder, index: usize, rows: &[Row], has_capacity: bool) -> u64 {
        let source = (input.state.clone(), index);
        let event_bytes = |row: &Row| row.topic.len() + row.payload.len();
        let is_queued = |row: &&Row| has_capacity && event_bytes(row) <= input.plan.spec().event_bytes_max;
        let queued_count = rows.iter().filter(is_queued).count() as u64;
        let dropped_count = rows.len() as u64 - queued_count;
        {
            let mut counts = lock(&input.state.rows);
            counts.produced += rows.len() as u64;
            counts.waiting += queued_count;
            counts.dropped += dropped_count;
        }
        let mut queued = rows.iter().filter(is_queued).peekable();
        while queued.peek().is_some() {
            let (mut frames, mut count) = (Vec::new(), 0);
            while let Some(row) =
                queued.next_if(|row| frames.len() + FRAME_HEADER_BYTES + event_bytes(row) <= SOCKET_SLOT_BYTES as usize)
            {
                encode(&mut frames, &FrameHeader::new(input.priority), row.topic.as_bytes(), &row.payload);
                count += 1;
            }
            self.push(Batch { content: Content::Rows(source.clone(), count), peer: Peer::NONE, frames });
        }
        dropped_count
    }
}

impl DecodingHub {
    /// Queues an event about a gap in the feed `name`. Returns `false` if too many events are waiting.
    pub fn push_gap(&self, name: &str, payload: &str) -> bool {
        let has_capacity = self.outbox.has_capacity();
        if has_capacity {
            let mut topic = format!("gaps/{name}");
            topic.truncate(self.limits.topic_bytes.into());
            self.outbox.push_event(Content::Gap, Peer::NONE, Priority::Medium, topic.as_bytes(), payload.as_bytes());
        }
        has_capacity
    }

    /// Queues the start of a message that is too long for `input`. Returns `false` if it must wait.
    pub fn push_oversized(&self, input: &Input, peer: Peer, message: &[u8], total: &Arc<AtomicU64>) -> bool {
        if self.outbox.oversized_bytes.load(Ordering::Relaxed) >= RECORD_BYTES_MAX {
            return false;
        }
        off_data_path(|| {
            let mut topic = format!("undecodable/{}", input.name);
            topic.truncate(self.limits.topic_bytes.into());
            self.outbox.push_event(Content::Oversized(total.clone()), peer, input.priority, topic.as_bytes(), message);
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_get_a_sixteenth_of_the_memory_limit_and_deferred_ones_hold_up_no_others() {
        let (outbox, mut config) = (Outbox::default(), Config::default());
        config.shrink_default_buffers(0, 256 << 20);
        outbox.fit_memory_limit(&config);
        let input = Arc::new(DecodingState::new());
        let [logged, realtime] = [0, 1].map(|index| (input.clone(), index));
        for _ in 0..512 {
            assert!(outbox.has_capacity_for_rows(&logged));
            outbox.push_event(Content::Rows(logged.clone(), 1), Peer::NONE, Priority::Low, b"t", &vec![0; 32 << 10]);
        }
        assert!(!outbox.has_capacity_for_rows(&realtime));
        std::iter::from_fn(|| outbox.try_pop(0b110)).for_each(|(batch, _)| outbox.defer(batch, 0b010));
        let later =
            |source: &RowSource| Batch { content: Content::Rows(source.clone(), 1), peer: Peer::NONE, frames: vec![] };
        assert!(outbox.has_deferred_before(&later(&logged)) && !outbox.has_deferred_before(&later(&realtime)));
        assert!(!outbox.has_capacity_for_rows(&logged) && outbox.has_capacity_for_rows(&realtime));
        assert!(!outbox.is_empty() && outbox.has_capacity());
        assert_eq!((std::iter::from_fn(|| outbox.try_pop(0b100)).count(), outbox.is_empty()), (512, true));
    }

    #[test]
    fn waiting_dead_letters_do_not_hold_up_other_batches() {
        let outbox = Outbox::default();
        outbox.push_event(
            Content::Oversized(Arc::default()),
            Peer::NONE,
            Priority::Low,
            b"t",
            &vec![0; RECORD_BYTES_MAX],
        );
        outbox.push_alert([0; 16], "t", "{}");
        assert!(outbox.has_capacity());
        assert!(matches!(outbox.try_pop(0), Some((Batch { content: Content::Alert, .. }, _))));
        assert!(outbox.try_pop(0).is_none() && !outbox.is_empty());
        assert!(outbox.try_pop_oversized().is_some() && outbox.is_empty());
    }

    #[test]
    fn oversized_records_wait_while_the_backlog_is_at_its_limit() {
        let (outbox, payload) = (Outbox::default(), vec![0; RECORD_BYTES_MAX / 128]);
        for _ in 0..128 {
            assert!(outbox.has_capacity());
            outbox.push_event(Content::Record, Peer::NONE, Priority::Low, b"t", &payload);
        }
        assert!(!outbox.has_capacity());
        assert!(outbox.try_pop(0).is_some() && outbox.has_capacity());
    }
}
