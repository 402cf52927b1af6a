//! A lane, the queue between a bridge's reader thread and one of its writer threads.
//!
//! - **Threads**: the reader pushes events, the lane's writer takes them in batches, and the keeper scans for events
//!   that need more time.
//! - **Overload**: a lane is unbounded, because the engine limits unacknowledged events to `max_in_flight` and the
//!   reader limits the bytes held.
//! - **Invariant**: an event is held from delivery until it is stored or rejected. Only one copy is held, however often
//!   the engine redelivers it. The events that a closed lane still has are not acked, and so stay in the log.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use eventstream_client::EventRef;
use foldhash::{HashMap, HashSet};

use crate::heap::wait_for_work;
use crate::item::{ChunkSlice, FileLine};
use crate::positions::{LogPosition, position};

/// Limits for one batch of events.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    pub events: usize,
    /// Maximum total payload size, in bytes. A batch with a single event may be larger.
    pub bytes: usize,
    /// Maximum time to wait for a batch to fill up.
    pub wait: Duration,
}

impl Batch {
    /// Returns how many events from the start of `slices` make a batch. The result is at least 1.
    fn fitting_count(&self, slices: &[ChunkSlice]) -> usize {
        if slices.iter().map(ChunkSlice::payload_bytes_max).sum::<usize>() <= self.bytes {
            return self.events.min(slices.iter().map(ChunkSlice::len).sum());
        }
        let mut bytes = 0;
        let fitting = slices.iter().flat_map(ChunkSlice::items).take(self.events).take_while(|item| {
            bytes += item.event.payload.len();
            bytes <= self.bytes
        });
        fitting.count().max(1)
    }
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
            let refused = &lane.lock().refused;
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
    /// Events that the writer is sending, or holds for a retry.
    taken: Vec<ChunkSlice>,
    /// The log and position of each event stored since the last socket read, used to detect redeliveries. The client
    /// library itself filters out redeliveries of events that were stored earlier.
    just_stored: Vec<(Arc<str>, Vec<LogPosition>)>,
    /// The highest position pushed so far for each log. Events beyond it cannot be redeliveries.
    newest: HashMap<Arc<str>, Option<LogPosition>>,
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

    /// Removes those `events` of a log that the lane already has. The engine redelivers such events after a restart or a
    /// timeout.
    pub fn remove_known(&self, log: &Arc<str>, events: &mut Vec<EventRef<'_>>) {
        let mut state = self.lock();
        let newest = state.newest.entry(log.clone()).or_default();
        let mut are_new = true;
        for position in events.iter().map(|event| Some(position(*event))) {
            are_new &= *newest < position;
            *newest = position.max(*newest);
        }
        if are_new {
            return;
        }
        let held = state.queued.iter().chain(&state.taken).filter(|slice| slice.log() == log);
        // Let rejected events through, because they return when their dead letters are replayed.
        let held = held.flat_map(ChunkSlice::headers).filter(|(_, marks)| !marks.is_rejected());
        let stored = state.just_stored.iter().filter(|(from, _)| from == log).flat_map(|(_, positions)| positions);
        let mut known: HashSet<_> = held.map(|(event, _)| position(event)).chain(stored.copied()).collect();
        events.retain(|event| known.insert(position(*event)));
    }

    /// Clears the list of recently stored events. Must be called before each read from the engine's socket.
    pub fn forget_stored(&self) {
        self.lock().just_stored.clear();
    }

    pub fn push(&self, slice: ChunkSlice) {
        let mut state = self.lock();
        let before = state.queued_count;
        state.queued_count += slice.len();
        state.queued.push_back(slice);
        // Wake the writer only for the first event of a batch and when the batch is full.
        if before == 0 || (before + 1..=state.queued_count).contains(&self.batch.events) {
            self.has_changed.notify_one();
        }
    }

    /// Returns the number of events in the lane.
    pub fn len(&self) -> usize {
        let state = self.lock();
        state.queued_count + state.taken.iter().map(ChunkSlice::len).sum::<usize>()
    }

    /// Flushes the current partial batch. Used when no more events can arrive until some are acked.
    pub fn flush(&self) {
        let mut state = self.lock();
        // If the queue is empty, the next batch can still wait to fill up.
        state.is_flush_requested = !state.queued.is_empty();
        self.has_changed.notify_one();
    }

    /// Closes the lane. The writer may take further batches until `stops_at`.
    pub fn close(&self, stops_at: Instant) {
        self.lock().stops_at.get_or_insert(stops_at);
        self.has_changed.notify_one();
    }

    /// Returns whether the writer may only finish what it has begun to send.
    pub fn has_stopped(&self) -> bool {
        self.lock().has_stopped()
    }

    /// Waits for the next batch. Returns an empty batch if no events are ready by `retry_at`, and `None` once the lane
    /// is closed and empty, or has stopped.
    pub fn next_batch(&self, retry_at: Option<Instant>) -> Option<Vec<ChunkSlice>> {
        let batch = &self.batch;
        let is_empty = |state: &mut State| state.queued.is_empty() && !state.is_closed();
        let until_retry = || retry_at.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        let state = wait_for_work(&self.has_changed, self.lock(), until_retry(), is_empty);
        let has_capacity =
            |state: &mut State| state.queued_count < batch.events && !state.is_flush_requested && !state.is_closed();
        let waited = self.has_changed.wait_timeout_while(state, batch.wait.min(until_retry()), has_capacity);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.has_stopped() {
            return None;
        }
        state.is_flush_requested = false;
        let mut count = 0;
        let is_needed = |slice: &&ChunkSlice| {
            count += slice.len();
            count - slice.len() < batch.events
        };
        let front = Vec::from_iter(state.queued.iter().take_while(is_needed).cloned());
        if front.is_empty() {
            return (!state.is_closed()).then_some(front);
        }
        // The sizes are known only after shaping, and the reader must not wait for that.
        drop(state);
        Some(self.take(batch.fitting_count(&front)))
    }

    fn take(&self, mut count: usize) -> Vec<ChunkSlice> {
        let mut state = self.lock();
        let mut slices = Vec::new();
        state.queued_count -= count;
        while let Some(mut slice) = state.queued.pop_front_if(|_| count > 0) {
            if let Some(rest) = slice.split_off(count) {
                state.queued.push_front(rest);
            }
            count -= slice.len();
            slices.push(slice);
        }
        state.taken.extend_from_slice(&slices);
        slices
    }

    /// Releases the events that are stored or rejected. Their outcomes must already have been reported to the client
    /// library.
    pub fn release_settled(&self) {
        let State { taken, just_stored, .. } = &mut *self.lock();
        for slice in std::mem::take(taken) {
            let stored = slice.headers().filter(|(_, marks)| marks.is_stored());
            let positions = Vec::from_iter(stored.map(|(event, _)| position(event)));
            if positions.len() < slice.len() {
                taken.extend(slice.unsettled());
            }
            just_stored.extend((!positions.is_empty()).then(|| (slice.log().clone(), positions)));
        }
    }

    /// Records whether the target is refusing the events that remain after [`release_settled`](Self::release_settled).
    /// If so, they are counted in [`Refused`].
    pub fn set_refused(&self, are_refused: bool) {
        let State { taken, refused, .. } = &mut *self.lock();
        *refused = Refused::default();
        if are_refused {
            let items = || taken.iter().flat_map(ChunkSlice::items);
            let due = items().flat_map(|item| item.file_lines()).filter(FileLine::is_due);
            let topics: HashSet<&str> = due.map(|line| line.path).collect();
            *refused = Refused {
                count: taken.len(),
                payload_bytes: items().map(|item| item.event.payload.len()).sum(),
                topics: vec![Arc::new(topics.into_iter().map(str::to_owned).collect())],
            };
        }
    }

    /// Calls `each` with the log and the header of each event that is still waiting for an outcome, and was already in the
    /// lane at the previous call.
    pub fn held_long(&self, mut each: impl FnMut(&Arc<str>, EventRef<'_>)) {
        let state = self.lock();
        for slice in state.taken.iter().chain(&state.queued) {
            let long = slice.headers().filter(|(_, marks)| !marks.is_settled() && marks.mark_seen_by_keeper());
            long.for_each(|(event, _)| each(slice.log(), event));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::{item, origin};
    use crate::item::{Item, Unshaped};

    const BATCH: Batch = Batch { events: 3, bytes: 100, wait: Duration::from_millis(1) };

    impl BridgeLane {
        /// Offers events whose sizes are their offsets, and returns those that were new.
        fn offer(&self, log: &str, offsets: &[u64]) -> Vec<u64> {
            let mut events =
                offsets.iter().map(|offset| item(*offset, "a", &vec![0; *offset as usize]).event).collect();
            self.remove_known(&log.into(), &mut events);
            let chunk = Unshaped::new(origin(log), &events);
            self.push(chunk.slice());
            chunk.complete_unchanged();
            events.iter().flat_map(|event| event.offset).collect()
        }

        fn next_items(&self) -> Vec<Item<'static>> {
            self.next_batch(None).unwrap().leak().iter().flat_map(ChunkSlice::items).collect()
        }
    }

    #[test]
    fn batches_are_bounded_by_events_and_bytes() {
        let lane = BridgeLane::new(BATCH);
        lane.offer("log", &[0, 1, 2, 3]);
        lane.offer("log", &[97, 500, 501]);
        for expected in [&[0, 1, 2][..], &[3, 97], &[500], &[501]] {
            assert_eq!(Vec::from_iter(lane.next_items().iter().map(Item::offset)), expected);
        }
    }

    #[test]
    fn a_closed_lane_hands_out_its_queue_only_until_it_stops() {
        for (drain_s, batch_count) in [(0, 0), (3600, 2)] {
            let lane = BridgeLane::new(BATCH);
            lane.offer("log", &[0, 1, 2, 3]);
            lane.close(Instant::now() + Duration::from_secs(drain_s));
            assert_eq!(std::iter::from_fn(|| lane.next_batch(None)).count(), batch_count);
        }
    }

    #[test]
    fn a_flushed_batch_does_not_wait_to_fill() {
        let lane = BridgeLane::new(Batch { wait: Duration::from_secs(3600), ..BATCH });
        lane.offer("log", &[0]);
        lane.flush();
        assert_eq!(lane.next_items().len(), 1);
    }

    #[test]
    fn long_held_events_are_reported_until_settled() {
        let lane = BridgeLane::new(BATCH);
        let held_long = || {
            let mut offsets = Vec::<u64>::new();
            lane.held_long(|_, event| offsets.extend(event.offset));
            offsets
        };
        lane.offer("log", &[0, 1, 2]);
        assert!(held_long().is_empty(), "newly pushed events should not be reported");
        lane.offer("log", &[3]);
        lane.next_items()[1].mark_stored();
        assert_eq!(held_long(), [0, 2]);
        lane.release_settled();
        assert_eq!(held_long(), [0, 2, 3]);
    }

    #[test]
    fn the_same_position_in_another_log_is_another_event() {
        let lane = BridgeLane::new(BATCH);
        lane.offer("old", &[0, 1]);
        lane.next_items()[0].mark_stored();
        lane.release_settled();
        assert_eq!(lane.offer("new", &[1, 0]), [1, 0]);
        assert!(lane.offer("old", &[0, 1]).is_empty());
    }

    #[test]
    fn redelivered_events_are_removed_unless_they_were_rejected() {
        let lane = BridgeLane::new(BATCH);
        assert_eq!(lane.offer("log", &[0, 1, 2, 3, 3]), [0, 1, 2, 3]);
        let batch = lane.next_items();
        batch[0].mark_stored();
        batch[1].hold().item().mark_rejected();
        lane.release_settled();
        assert_eq!(lane.offer("log", &[0, 1, 2, 3, 4]), [1, 4]);
    }
}
