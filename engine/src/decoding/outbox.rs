//! Queues frames that were built off the data path. The first UDP agent publishes them, because its slots fit any
//! event.
//!
//! - **Overload**: rows beyond [`ROW_BYTES_MAX`], or a share of the memory limit, are dropped and counted. An agent with
//!   an oversized record waits.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use eventstream_decode::{FRAME_HEADER_BYTES, Row, Undecodable};

use super::{DecodingState, InputDecoder, lock};
use crate::config::{Config, SOCKET_SLOT_BYTES};
use crate::frame::{FrameHeader, Priority, encode};
use crate::memory::Peer;
use crate::runtime::waker::Waker;

/// Backlog at which a window's rows are dropped. It holds about three flushes of 100,000 statsd series.
const ROW_BYTES_MAX: usize = 64 << 20;
/// Under a memory limit, the backlog is at most one part in this many of it.
const ROWS_SHARE: u64 = 16;
/// Backlog at which oversized records wait.
const RECORD_BYTES_MAX: usize = 4 << 20;

/// Frames that fit in one slot.
pub(crate) struct Batch {
    pub content: Content,
    pub peer: Peer,
    pub frames: Vec<u8>,
}

pub(crate) enum Content {
    /// Summary rows or statsd series, with their input's state and the row count.
    Rows(Arc<DecodingState>, u64),
    /// A record that is larger than the slots of the agent that decoded it.
    Record,
    /// A sample for the dead letter queue.
    Undecodable(Arc<DecodingState>, Undecodable),
}

#[derive(Default)]
pub(crate) struct Outbox {
    batches: Mutex<VecDeque<Batch>>,
    /// Total size of `batches`. Relaxed, because the mutex orders the batches themselves.
    bytes: AtomicUsize,
    /// Rows that wait for space in the dispatchers' backlog without holding up other batches, and their size.
    deferred: Mutex<VecDeque<Batch>>,
    deferred_bytes: AtomicUsize,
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

    /// Deferred rows count only against the inputs that have some, so that realtime rows continue during a stall.
    fn has_capacity_for_rows(&self, input: &Arc<DecodingState>) -> bool {
        let is_own = |batch: &Batch| matches!(&batch.content, Content::Rows(of, _) if Arc::ptr_eq(of, input));
        let deferred_bytes =
            lock(&self.deferred).iter().any(is_own).then(|| self.deferred_bytes.load(Ordering::Relaxed));
        let bytes = self.bytes.load(Ordering::Relaxed) + deferred_bytes.unwrap_or(0);
        bytes < self.row_bytes_max.get().copied().unwrap_or(ROW_BYTES_MAX)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) == 0 && self.deferred_bytes.load(Ordering::Relaxed) == 0
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < RECORD_BYTES_MAX
    }

    pub fn wake(&self) {
        self.waker.get().into_iter().for_each(Waker::wake);
    }

    /// Removes the oldest batch, unless another thread holds the lock. Deferred batches stay if `defers_rows` is set.
    pub fn try_pop(&self, defers_rows: bool) -> Option<Batch> {
        let resumes = !defers_rows && self.deferred_bytes.load(Ordering::Relaxed) > 0;
        let (batches, bytes) =
            if resumes { (&self.deferred, &self.deferred_bytes) } else { (&self.batches, &self.bytes) };
        let batch = batches.try_lock().ok()?.pop_front()?;
        bytes.fetch_sub(batch.frames.len(), Ordering::Relaxed);
        Some(batch)
    }

    pub fn defer(&self, batch: Batch) {
        self.deferred_bytes.fetch_add(batch.frames.len(), Ordering::Relaxed);
        lock(&self.deferred).push_back(batch);
    }

    fn push(&self, batch: Batch) {
        self.bytes.fetch_add(batch.frames.len(), Ordering::Relaxed);
        lock(&self.batches).push_back(batch);
        self.wake();
    }

    pub(super) fn push_event(&self, content: Content, peer: Peer, priority: Priority, topic: &[u8], payload: &[u8]) {
        let mut frames = Vec::new();
        encode(&mut frames, &FrameHeader::new(priority), topic, payload);
        self.push(Batch { content, peer, frames });
    }

    /// Queues and counts the rows of one window. Returns the number of rows that were dropped.
    pub(super) fn push_rows(&self, input: &InputDecoder, rows: &[Row]) -> u64 {
        let has_capacity = self.has_capacity_for_rows(&input.state);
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
            self.push(Batch { content: Content::Rows(input.state.clone(), count), peer: Peer::NONE, frames });
        }
        dropped_count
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
        let [logged, realtime] = [(); 2].map(|()| Arc::new(DecodingState::new()));
        for _ in 0..512 {
            assert!(outbox.has_capacity_for_rows(&logged));
            outbox.push_event(Content::Rows(logged.clone(), 1), Peer::NONE, Priority::Low, b"t", &vec![0; 32 << 10]);
        }
        assert!(!outbox.has_capacity_for_rows(&realtime));
        std::iter::from_fn(|| outbox.try_pop(true)).for_each(|batch| outbox.defer(batch));
        assert!(!outbox.has_capacity_for_rows(&logged) && outbox.has_capacity_for_rows(&realtime));
        assert!(!outbox.is_empty() && outbox.has_capacity());
        assert_eq!((std::iter::from_fn(|| outbox.try_pop(false)).count(), outbox.is_empty()), (512, true));
    }

    #[test]
    fn oversized_records_wait_while_the_backlog_is_at_its_limit() {
        let (outbox, payload) = (Outbox::default(), vec![0; RECORD_BYTES_MAX / 128]);
        for _ in 0..128 {
            assert!(outbox.has_capacity());
            outbox.push_event(Content::Record, Peer::NONE, Priority::Low, b"t", &payload);
        }
        assert!(!outbox.has_capacity());
        assert!(outbox.try_pop(false).is_some() && outbox.has_capacity());
    }
}
