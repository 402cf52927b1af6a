//! Events between the thread that reads them and the one that writes them to the target.
//!
//! - **Threads**: the bridge's reader puts events in; the lane's writer takes them in batches; the bridge's keeper asks for events that take
//!   long.
//! - **Overload**: the engine delivers no more than the group's `max_in_flight` events that are not done, and the reader stops at a number of
//!   bytes, so a lane needs no bound of its own.
//! - **Invariant**: an event is held from its delivery until the writer has finished its batch.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::item::Item;

/// How much is written at once.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    pub events: usize,
    /// Of payloads. A single event may be larger.
    pub bytes: usize,
    /// How long the first event of a batch waits for others.
    pub wait: Duration,
}

pub struct Lane {
    batch: Batch,
    state: Mutex<State>,
    has_changed: Condvar,
}

#[derive(Default)]
struct State {
    /// In the order of their delivery. The first ones may be under way to the target.
    held: VecDeque<Arc<Item>>,
    /// How many were held at the last look of the keeper, and still are.
    held_long: usize,
    /// The next batch waits for no others.
    is_hurried: bool,
    is_closed: bool,
}

impl Lane {
    pub fn new(batch: Batch) -> Self {
        Self { batch, state: Mutex::default(), has_changed: Condvar::new() }
    }

    pub fn push(&self, items: impl IntoIterator<Item = Arc<Item>>) {
        let mut state = self.lock();
        let before = state.held.len();
        state.held.extend(items);
        // The writer waits for the first event of a batch, and then for the last.
        if before == 0 || (before + 1..=state.held.len()).contains(&self.batch.events) {
            self.has_changed.notify_one();
        }
    }

    /// No event comes before some are done.
    pub fn hurry(&self) {
        let mut state = self.lock();
        // Where nothing waits, the next event may wait for others.
        state.is_hurried = !state.held.is_empty();
        self.has_changed.notify_one();
    }

    /// No event comes any more.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.has_changed.notify_one();
    }

    pub fn len(&self) -> usize {
        self.lock().held.len()
    }

    /// Waits for the next events, which stay held until [`finish`](Self::finish). `None`: there are none, and none will come.
    pub fn next_batch(&self) -> Option<Vec<Arc<Item>>> {
        let batch = &self.batch;
        let is_empty = |state: &mut State| state.held.is_empty() && !state.is_closed;
        let state = self.has_changed.wait_while(self.lock(), is_empty).unwrap_or_else(PoisonError::into_inner);
        let deadline = Instant::now() + batch.wait;
        let has_room = |state: &mut State| state.held.len() < batch.events && !state.is_hurried && !state.is_closed;
        let left = deadline.saturating_duration_since(Instant::now());
        let waited = self.has_changed.wait_timeout_while(state, left, has_room);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.is_hurried = false;
        let mut bytes = 0;
        let fits = |item: &&Arc<Item>| {
            bytes += item.event.payload.len();
            bytes <= batch.bytes || bytes == item.event.payload.len()
        };
        let taken: Vec<_> = state.held.iter().take(batch.events).take_while(fits).cloned().collect();
        (!taken.is_empty()).then_some(taken)
    }

    /// The first `count` events are done, or rejected.
    pub fn finish(&self, count: usize) {
        let mut state = self.lock();
        state.held.drain(..count);
        state.held_long = state.held_long.saturating_sub(count);
    }

    /// Events that have been held since the last call at least, and of which the engine has not heard.
    pub fn held_long(&self) -> Vec<Arc<Item>> {
        let mut state = self.lock();
        let now = state.held.len();
        let long = std::mem::replace(&mut state.held_long, now);
        state.held.iter().take(long).filter(|item| !item.is_settled()).cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::item;

    const BATCH: Batch = Batch { events: 3, bytes: 100, wait: Duration::from_millis(1) };

    fn offsets(items: &[Arc<Item>]) -> Vec<u64> {
        items.iter().map(|item| item.offset()).collect()
    }

    #[test]
    fn batches_are_bounded_by_events_and_bytes() {
        let lane = Lane::new(BATCH);
        (0..4).for_each(|offset| lane.push([item(offset, "a", b"x")]));
        lane.push([item(4, "a", &[0; 99])]);
        lane.push([item(5, "a", &[0; 500])]);
        for expected in [&[0, 1, 2][..], &[3, 4], &[5]] {
            let batch = lane.next_batch().unwrap();
            assert_eq!(offsets(&batch), expected);
            lane.finish(batch.len());
        }
        lane.close();
        assert!(lane.next_batch().is_none());
    }

    #[test]
    fn a_hurried_batch_waits_for_no_others() {
        let lane = Lane::new(Batch { wait: Duration::from_secs(3600), ..BATCH });
        lane.push([item(0, "a", b"")]);
        lane.hurry();
        assert_eq!(offsets(&lane.next_batch().unwrap()), [0]);
    }

    #[test]
    fn what_is_held_long_is_told_until_it_is_settled() {
        let lane = Lane::new(BATCH);
        (0..3).for_each(|offset| lane.push([item(offset, "a", b"")]));
        assert!(lane.held_long().is_empty(), "they have just come");
        lane.push([item(3, "a", b"")]);
        let batch = lane.next_batch().unwrap();
        batch[1].settle();
        assert_eq!(offsets(&lane.held_long()), [0, 2]);
        lane.finish(3);
        assert_eq!(offsets(&lane.held_long()), [3]);
        assert_eq!(lane.len(), 1);
    }
}
