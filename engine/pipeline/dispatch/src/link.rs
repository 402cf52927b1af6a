//! The dispatcher's end of a worker's ring. Tracks the slots and credits that the worker's events hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_core::frame::{Class, Priority};
use eventstream_core::memory::{Event, EventSlot, Frames, SlotCounter};
use eventstream_core::queue::picks::Picks;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_storage::FeedProgress;

use super::pins::Pins;
use super::ring_limit::{self, RingLimit};
use super::routes::{RUN, unnamed_word};
use crate::trace::Marker;

/// Maximum time that a single refresh adds to a worker's stall timers.
///
/// A dispatcher that receives events runs every 100 ms. A longer interval can mean that the whole process was suspended,
/// which must not count as a worker stall.
const TICK_MAX_NS: Nanos = 200_000_000;

/// Determines how much of a ring an event may use. Higher priorities can also use reserved capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionPriority {
    /// A UDP or XDP event, which waits in the backlog if the ring is full.
    Lossy,
    /// A UDP or XDP event with critical priority.
    Critical,
    /// An event from a source with credit-based flow control.
    Reliable,
}

impl AdmissionPriority {
    #[inline]
    pub fn of(slot: &EventSlot, event: &Event) -> Self {
        if slot.is_reliable() {
            Self::Reliable
        } else if event.shape().priority() == Priority::Critical {
            Self::Critical
        } else {
            Self::Lossy
        }
    }
}

/// The inputs for constructing a [`Link`].
pub struct LinkSpec {
    pub producer: spsc::Producer<Event>,
    pub class: Class,
    /// Ring capacity reserved for [`Reliable`](AdmissionPriority::Reliable) events.
    pub reserved: u64,
    /// Additional ring capacity reserved for critical and reliable events.
    pub reserved_critical: u64,
    /// Time without progress after which the worker is considered stalled.
    pub stall_ns: Nanos,
    /// Wakes the worker's runner. `None` if the worker is on the dispatcher's runner.
    pub waker: Option<Waker>,
    /// Set while the worker is waiting for the event log, which does not count as a stall. `None` if the class is not
    /// logged.
    pub waits: Option<Arc<AtomicBool>>,
}

/// The dispatcher's connection to one worker.
pub struct Link {
    spec: LinkSpec,
    /// Ring occupancy at which events are refused, indexed by [`AdmissionPriority`].
    limits: [u64; 3],
    /// Present for an application's handler.
    ring_limit: Option<RingLimit>,
    pins: Pins,
    last_consumed: u64,
    last_progress_ns: Nanos,
    stalled: bool,
    /// Time since the worker last completed an event. Unlike the stall timer, this includes time spent waiting for the
    /// event log.
    idle_ns: Nanos,
    refreshed_ns: Nanos,
    /// Selects the events to trace.
    marker: Option<Box<Marker>>,
    /// The worker's feed to the event log, if its class is logged.
    feed: Option<Arc<FeedProgress>>,
    /// A ring sequence number, and the number of frames that the feed had received when it was consumed.
    checkpoint: (u64, u64),
    completed: u64,
    /// The extra count of the events that are not published yet.
    extra: u64,
}

impl Link {
    pub fn new(spec: LinkSpec, frames: &Frames) -> Self {
        let capacity = spec.producer.capacity();
        Self {
            limits: [capacity - spec.reserved - spec.reserved_critical, capacity - spec.reserved, capacity],
            pins: Pins::new(capacity as usize, frames.pool_count()),
            ring_limit: None,
            last_consumed: 0,
            last_progress_ns: 0,
            stalled: false,
            idle_ns: 0,
            refreshed_ns: 0,
            marker: None,
            feed: None,
            checkpoint: (0, 0),
            completed: 0,
            extra: 0,
            spec,
        }
    }

    pub fn with_marker(self, marker: Option<Marker>) -> Self {
        Self { marker: marker.map(Box::new), ..self }
    }

    pub fn with_feed(self, feed: Option<Arc<FeedProgress>>) -> Self {
        Self { feed, ..self }
    }

    /// Makes the ring hold only as many datagram events as its handler completes in a short time.
    pub fn paced(mut self, is_paced: bool) -> Self {
        if is_paced {
            self.ring_limit = Some(RingLimit::new());
            self.limit_lossy(ring_limit::INITIAL_EVENTS);
        }
        self
    }

    pub(super) fn is_paced(&self) -> bool {
        self.ring_limit.is_some()
    }

    /// Adjusts that limit. The `reliable_count` events from TCP in the ring must not use up the datagrams' part.
    pub(super) fn pace(&mut self, reliable_count: u64, now: Nanos) {
        let is_idle = self.spec.producer.occupied() == 0 || self.waits();
        let Some(limit) = &mut self.ring_limit else { return };
        let events = limit.update(self.last_consumed, is_idle, now);
        self.limit_lossy(events + reliable_count);
    }

    fn limit_lossy(&mut self, events: u64) {
        let most = self.limits[AdmissionPriority::Critical as usize] - self.spec.reserved_critical;
        self.limits[AdmissionPriority::Lossy as usize] = events.min(most);
    }

    pub fn class(&self) -> Class {
        self.spec.class
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// Returns whether the worker has made no progress for the stall timeout, even if it is waiting for the event log.
    pub(super) fn is_stuck(&self) -> bool {
        self.idle_ns > self.spec.stall_ns
    }

    pub(super) fn idle_ns(&self) -> Nanos {
        self.idle_ns
    }

    pub(super) fn is_logged(&self) -> bool {
        self.spec.waits.is_some()
    }

    #[inline]
    pub fn pins(&self, pool: u8) -> u32 {
        self.pins.count(pool)
    }

    /// Returns the number of credits consumed by the ring's events from `pool`.
    pub fn held(&self, pool: u8) -> u64 {
        self.pins.held(pool, self.sequence())
    }

    /// Returns whether the ring has capacity for an event of this priority, as of the last [`refresh`](Self::refresh).
    #[inline]
    pub fn has_room(&self, priority: AdmissionPriority) -> bool {
        self.spec.producer.occupied() < self.limits[priority as usize]
    }

    /// Returns whether an event in `slot` would pin an additional slot. This is the case unless `slot` is the most
    /// recently pinned slot.
    #[inline]
    pub(crate) fn is_new_slot(&self, slot: &EventSlot) -> bool {
        self.pins.newest.is_none() || self.pins.newest.key() != slot.key()
    }

    /// Pushes an event along with its topic word (the topic number and flags).
    ///
    /// Returns `false` without calling `event` if there is no [capacity](Self::has_room) for its priority. If the event
    /// is in a [new slot](Self::is_new_slot), call [`pin_slot`](Self::pin_slot) first.
    #[inline(always)]
    pub fn push(&mut self, priority: AdmissionPriority, event: impl FnOnce() -> Event, word: u32) -> bool {
        let limit = self.limits[priority as usize];
        self.spec.producer.push_below(limit, event, |event| {
            event.set_topic(word);
            self.extra += u64::from(event.extra_count());
        })
    }

    /// Records that the next event to be pushed is the first one in `slot`.
    #[inline]
    pub(crate) fn pin_slot(&mut self, slot: &EventSlot) {
        self.pins.pin(*slot, self.sequence());
    }

    /// Pushes several events along with their topic words (topic numbers and flags).
    ///
    /// Stops at the first event that would need reserved capacity, exceed `pin_limits` or come from a different pool.
    /// Also stops when the ring wraps around. No event may be a flow set.
    #[inline]
    pub(super) fn push_picks(
        &mut self,
        events: &mut Picks<'_, Event>,
        words: &[u32; RUN],
        frames: &Frames,
        pin_limits: &[u32],
    ) {
        let Some((mut slots, most)) = events.first().and_then(|first| self.count_slots(first, frames, pin_limits))
        else {
            return;
        };
        let limit = self.limits[AdmissionPriority::Lossy as usize];
        push_admitted(&mut self.spec.producer, limit, events, words, &mut slots);
        self.pin_counted(slots, most);
    }

    /// Moves the leading ones of a lane's next `count` events that have one priority, and returns their number. They
    /// are on unconfigured topics with these `flags`. Otherwise like [`push_picks`](Self::push_picks).
    #[inline(never)]
    pub(super) fn push_run(
        &mut self,
        lane: &mut spsc::Consumer<Event>,
        count: usize,
        flags: u32,
        frames: &Frames,
        pin_limits: &[u32],
    ) -> usize {
        let first = lane.peek(0..count).next();
        let Some((mut slots, most)) = first.and_then(|first| self.count_slots(first, frames, pin_limits)) else {
            return 0;
        };
        let room = self.limits[AdmissionPriority::Lossy as usize] - self.spec.producer.occupied();
        let count = slots.admit_run(lane.peek(0..count.min(room as usize)).contiguous());
        let mut left = count;
        while left > 0 {
            let events = lane.take_contiguous(left).map(|mut event| {
                event.set_topic(unnamed_word(&event, flags));
                event
            });
            left -= self.spec.producer.push_contiguous(u64::MAX, events);
        }
        self.pin_counted(slots, most);
        count
    }

    /// Returns a counter for the slots of `first` and the events after it, and the number of slots that it allows.
    /// Returns `None` if `first` does not fit.
    #[inline(always)]
    fn count_slots(&mut self, first: &Event, frames: &Frames, pin_limits: &[u32]) -> Option<(SlotCounter, u32)> {
        if !self.has_room(AdmissionPriority::Lossy) {
            return None;
        }
        let mut most = pin_limits[usize::from(first.pool())].saturating_sub(self.pins(first.pool()));
        if !self.pins.newest.is_of_pool(first.pool()) {
            most = most.checked_sub(1)?;
            self.pin_slot(&frames.slot(first));
        }
        Some((SlotCounter::new(self.pins.newest, most), most))
    }

    #[inline(always)]
    fn pin_counted(&mut self, slots: SlotCounter, most: u32) {
        let (last, left) = slots.end();
        if left < most {
            self.pins.pin_several(last, most - left, self.sequence() - 1);
        }
    }

    /// Returns the sequence number of the next event, for use as a barrier.
    pub fn sequence(&self) -> u64 {
        self.spec.producer.sequence()
    }

    pub fn consumed(&self) -> u64 {
        self.last_consumed
    }

    /// Returns the sequence number up to which events have been consumed and logged, as of the last
    /// [`poll_feed`](Self::poll_feed).
    pub(super) fn completed(&self) -> u64 {
        if self.feed.is_some() { self.completed } else { self.last_consumed }
    }

    pub(super) fn poll_feed(&mut self) {
        if let Some(feed) = self.feed.as_ref().filter(|feed| feed.settled() >= self.checkpoint.1) {
            self.completed = std::mem::replace(&mut self.checkpoint, (self.last_consumed, feed.appended())).0;
        }
    }

    /// Publishes the pushed events, wakes the worker, and returns the number of events published.
    #[inline]
    pub fn publish(&mut self) -> u64 {
        if let Some(marker) = &mut self.marker {
            marker.sample(self.spec.producer.sequence());
        }
        self.spec.producer.add_extra(self.extra);
        let count = self.spec.producer.publish() + std::mem::take(&mut self.extra);
        if count > 0
            && let Some(waker) = &self.spec.waker
        {
            waker.wake();
        }
        count
    }

    /// Reads the worker's progress and retires the events that it has consumed. Calls `settle` for each pool with the
    /// number of credits returned.
    #[inline]
    pub fn refresh(&mut self, now: Nanos, settle: impl FnMut(u8, u64)) {
        let consumed = self.spec.producer.refresh();
        let elapsed_ns = now.saturating_sub(std::mem::replace(&mut self.refreshed_ns, now)).min(TICK_MAX_NS);
        let is_idle = consumed == self.last_consumed && self.spec.producer.occupied() > 0;
        self.idle_ns = if is_idle { self.idle_ns + elapsed_ns } else { 0 };
        if consumed != self.last_consumed {
            self.last_consumed = consumed;
            self.last_progress_ns = now;
            self.stalled = false;
            self.pins.retire(consumed, self.sequence(), settle);
            // Without the second check, `rewind` could load a newer index and free capacity whose pins have not been
            // retired.
            if self.spec.waker.is_none() && consumed == self.sequence() {
                self.spec.producer.rewind();
            }
        } else if self.spec.producer.occupied() == 0 || self.waits() {
            self.last_progress_ns = now;
        } else if now.saturating_sub(self.last_progress_ns) > self.spec.stall_ns {
            self.stall(settle);
        }
    }

    /// Returns whether the worker is waiting for the event log.
    pub(super) fn waits(&self) -> bool {
        self.spec.waits.as_ref().is_some_and(|waits| waits.load(Ordering::Relaxed))
    }

    /// Marks the worker as stalled. The credits for its queued events are returned early, so that senders can continue
    /// to publish to other workers.
    #[cold]
    fn stall(&mut self, settle: impl FnMut(u8, u64)) {
        self.stalled = true;
        self.pins.write_off(self.sequence(), settle);
    }
}

/// The inner loop of [`Link::push_picks`]. It is a separate leaf function so that its state stays in registers.
#[inline(never)]
fn push_admitted(
    producer: &mut spsc::Producer<Event>,
    limit: u64,
    events: &mut Picks<'_, Event>,
    words: &[u32; RUN],
    slots: &mut SlotCounter,
) {
    let mut own = events.split_off(u64::MAX);
    let mut counter = slots.clone();
    let admitted = std::iter::from_fn(|| {
        let (index, mut event) = own.next_if(|event| counter.admits(event))?;
        event.set_topic(words[index]);
        Some(event)
    });
    producer.push_contiguous(limit, admitted);
    *events = own;
    *slots = counter;
}

#[cfg(test)]
mod tests;
