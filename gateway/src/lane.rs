//! A lane, the queue between a bridge's reader thread and one of its writer threads.
//!
//! - **Threads**: the reader pushes events, and the lane's writer takes them in batches.
//! - **Overload**: a lane is unbounded, because the engine limits unacknowledged events to `max_in_flight` and the
//!   reader limits the bytes held.
//! - **Invariant**: the events that a closed lane still has are not acked, and so stay in the log.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use foldhash::HashSet;

use crate::heap::wait_for_work;
use crate::item::{ChunkSlice, FileLine, HeldItem, Item};
use crate::sync::lock;

/// Limits for one batch of events.
#[derive(Clone, Copy, Debug, Default)]
pub struct Batch {
    pub events: usize,
    /// Maximum total payload size, in bytes. A batch with a single event may be larger.
    pub bytes: usize,
    /// Maximum time to wait for a batch to fill up.
    pub wait: Duration,
}

/// Events that a bridge is holding because the target refuses their topics. The target may still accept other topics.
#[derive(Default)]
pub struct Refused {
    pub count: usize,
    pub payload_bytes: usize,
    /// The [routes](crate::template::Route) that these events wait for, with one set per lane.
    topics: Vec<Arc<HashSet<String>>>,
}

impl Refused {
    pub fn of(lanes: &[Arc<BridgeLane>]) -> Self {
        let mut all = Self::default();
        for lane in lanes {
            let refused = &lock(&lane.state).refused;
            all.count += refused.count;
            all.payload_bytes += refused.payload_bytes;
            all.topics.extend_from_slice(&refused.topics);
        }
        all
    }

    pub fn has_topic(&self, topic: &str) -> bool {
        self.topics.iter().any(|topics| topics.contains(topic))
    }
}

pub struct BridgeLane {
    batch: Batch,
    state: Mutex<State>,
    has_changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Events that the writer has not taken yet, in delivery order.
    queued: VecDeque<ChunkSlice>,
    queued_count: usize,
    /// Number of events that the writer is sending, or holds for a retry.
    taken_count: usize,
    /// Number of queued events for which the writer waits.
    wanted_count: usize,
    refused: Refused,
    /// Whether the next batch should be sent without waiting for it to fill up.
    is_flush_requested: bool,
    /// Once the lane is closed, the time from which the writer begins nothing new.
    stops_at: Option<Instant>,
}

impl State {
    fn is_closed(&self) -> bool {
        self.stops_at.is_some()
    }

    fn has_stopped(&self) -> bool {
        self.stops_at.is_some_and(|at| at <= Instant::now())
    }
}

impl BridgeLane {
    pub fn new(batch: Batch) -> Self {
        Self { batch, state: Mutex::default(), has_changed: Condvar::new() }
    }

    pub fn push(&self, slice: ChunkSlice) {
        let mut state = lock(&self.state);
        let before = state.queued_count;
        state.queued_count += slice.len();
        state.queued.push_back(slice);
        // Wake the writer only for the first event of a batch and when the batch is full.
        if before == 0 || (before + 1..=state.queued_count).contains(&state.wanted_count) {
            self.has_changed.notify_one();
        }
    }

    /// Returns the number of events in the lane.
    pub fn len(&self) -> usize {
        let state = lock(&self.state);
        state.queued_count + state.taken_count
    }

    /// Flushes the current partial batch. Used when no more events can arrive until some are acked.
    pub fn flush(&self) {
        let mut state = lock(&self.state);
        // If the queue is empty, the next batch can still wait to fill up.
        state.is_flush_requested = !state.queued.is_empty();
        self.has_changed.notify_one();
    }

    /// Closes the lane. The writer may take further batches until `stops_at`.
    pub fn close(&self, stops_at: Instant) {
        lock(&self.state).stops_at.get_or_insert(stops_at);
        self.has_changed.notify_one();
    }

    /// Returns whether the writer may only finish what it has begun to send.
    pub fn has_stopped(&self) -> bool {
        lock(&self.state).has_stopped()
    }

    /// Waits for the next batch. Returns an empty batch if no events are ready by `retry_at`, and `None` once the lane
    /// is closed and empty, or has stopped. From `wanted_count` events on, a batch does not wait for more.
    pub fn next_batch(&self, retry_at: Option<Instant>, wanted_count: usize) -> Option<Vec<ChunkSlice>> {
        let batch = &self.batch;
        let is_empty = |state: &mut State| state.queued.is_empty() && !state.is_closed();
        let until_retry = || retry_at.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        let mut state = wait_for_work(&self.has_changed, lock(&self.state), until_retry(), is_empty);
        state.wanted_count = wanted_count.min(batch.events);
        let has_capacity = |state: &mut State| {
            state.queued_count < state.wanted_count && !state.is_flush_requested && !state.is_closed()
        };
        let waited = self.has_changed.wait_timeout_while(state, batch.wait.min(until_retry()), has_capacity);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.has_stopped() {
            return None;
        }
        state.is_flush_requested = false;
        let front = Vec::from_iter(state.queued.iter().take(batch.events).cloned());
        if front.is_empty() {
            return (!state.is_closed()).then_some(front);
        }
        // The sizes are known only after shaping, and the reader must not wait for that.
        drop(state);
        let mut bytes = 0;
        let fitting = front.iter().flat_map(ChunkSlice::items).take(batch.events).take_while(|item| {
            bytes += item.event.payload.len();
            bytes <= batch.bytes
        });
        Some(self.take(fitting.count().max(1)))
    }

    fn take(&self, mut count: usize) -> Vec<ChunkSlice> {
        let mut state = lock(&self.state);
        let mut slices = Vec::new();
        (state.queued_count, state.taken_count) = (state.queued_count - count, state.taken_count + count);
        while let Some(mut slice) = state.queued.pop_front_if(|_| count > 0) {
            if let Some(rest) = slice.split_off(count) {
                state.queued.push_front(rest);
            }
            count -= slice.len();
            slices.push(slice);
        }
        slices
    }

    /// Frees the events of a lane whose writer has exited.
    pub fn clear(&self) {
        *lock(&self.state) = State::default();
    }

    /// Records the events that the writer still holds after a batch, and whether the target is refusing them.
    pub fn set_held<'a>(&self, held: impl Iterator<Item = &'a HeldItem> + Clone, are_refused: bool) {
        let (count, mut refused) = (held.clone().count(), Refused::default());
        if are_refused {
            let items = Vec::from_iter(held.map(HeldItem::item));
            let topics = items.iter().flat_map(Item::file_lines).filter(FileLine::is_due).map(|line| line.path);
            let topics = vec![Arc::new(HashSet::from_iter(topics).into_iter().map(str::to_owned).collect())];
            refused = Refused { count, payload_bytes: items.iter().map(|it| it.event.payload.len()).sum(), topics };
        }
        let state = &mut *lock(&self.state);
        (state.taken_count, state.refused) = (count, refused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Unshaped;
    use crate::item::tests::{item, origin};

    const BATCH: Batch = Batch { events: 3, bytes: 100, wait: Duration::from_millis(1) };

    impl BridgeLane {
        /// Adds events whose sizes are their offsets.
        fn offer(&self, offsets: &[u64]) {
            let events = Vec::from_iter(offsets.iter().map(|it| item(*it, "a", &vec![0; *it as usize]).event));
            let chunk = Unshaped::new(origin("log"), &events);
            self.push(chunk.slice());
            chunk.complete_unchanged();
        }

        fn next_items(&self) -> Vec<Item<'static>> {
            self.next_batch(None, usize::MAX).unwrap().leak().iter().flat_map(ChunkSlice::items).collect()
        }
    }

    #[test]
    fn batches_are_bounded_by_events_and_bytes() {
        let lane = BridgeLane::new(BATCH);
        lane.offer(&[0, 1, 2, 3]);
        lane.offer(&[97, 500, 501]);
        for expected in [&[0, 1, 2][..], &[3, 97], &[500], &[501]] {
            assert_eq!(Vec::from_iter(lane.next_items().iter().map(Item::offset)), expected);
        }
    }

    #[test]
    fn a_closed_lane_hands_out_its_queue_only_until_it_stops() {
        for (drain_s, batch_count) in [(0, 0), (3600, 2)] {
            let lane = BridgeLane::new(BATCH);
            lane.offer(&[0, 1, 2, 3]);
            lane.close(Instant::now() + Duration::from_secs(drain_s));
            assert_eq!(std::iter::from_fn(|| lane.next_batch(None, usize::MAX)).count(), batch_count);
        }
    }

    #[test]
    fn a_flushed_batch_does_not_wait_to_fill() {
        let lane = BridgeLane::new(Batch { wait: Duration::from_secs(3600), ..BATCH });
        lane.offer(&[0]);
        lane.flush();
        assert_eq!(lane.next_items().len(), 1);
    }

    #[test]
    fn a_batch_with_the_wanted_events_does_not_wait_to_fill() {
        let lane = BridgeLane::new(Batch { wait: Duration::from_secs(3600), ..BATCH });
        lane.offer(&[0, 1]);
        assert_eq!(lane.next_batch(None, 1).unwrap()[0].len(), 2);
    }
}
