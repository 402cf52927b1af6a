//! The dispatcher's end of a worker's ring. It knows which slots and how many credits the worker's events hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::pins::Pins;
use super::routes::RUN;
use crate::frame::{Class, Priority};
use crate::memory::{Event, EventSlot, Frames, SlotCounter};
use crate::queue::picks::Picks;
use crate::queue::spsc;
use crate::runtime::clock::Nanos;
use crate::runtime::waker::Waker;
use crate::trace::Marker;

/// Maximum time that one step of the clock adds to a wait. An idle dispatcher runs every 100 ms, so after a longer step the process
/// was suspended, and its workers with it.
pub(super) const TICK_MAX_NS: Nanos = 200_000_000;

/// How much of a ring an event may use. A higher priority may use positions that are reserved for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmissionPriority {
    /// An event from UDP or XDP: it is dead-lettered if there is no room.
    Lossy,
    /// The same with priority critical.
    Critical,
    /// An event of a source that waits for credit.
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

/// What a link is made of.
pub struct LinkSpec {
    pub producer: spsc::Producer<Event>,
    pub class: Class,
    /// Ring positions for [`Reliable`](AdmissionPriority::Reliable) events only.
    pub reserved: u64,
    /// Further ring positions, for critical and reliable events only.
    pub reserved_critical: u64,
    /// The worker counts as stalled after this time without progress.
    pub stall_ns: Nanos,
    /// Wakes the worker's runner; `None` when it is the dispatcher's own.
    pub waker: Option<Waker>,
    /// Set while the worker waits for the event log: then it does not count as stalled. `None` if its class is not logged.
    pub waits: Option<Arc<AtomicBool>>,
}

/// One link.
pub struct Link {
    spec: LinkSpec,
    /// By [`AdmissionPriority`], the number of events on the ring from which on no further one is admitted.
    limits: [u64; 3],
    pins: Pins,
    last_consumed: u64,
    last_progress_ns: Nanos,
    stalled: bool,
    /// Time since the worker last completed an event. Unlike a stall, it includes waiting for the event log.
    idle_ns: Nanos,
    refreshed_ns: Nanos,
    /// Chooses events to trace.
    marker: Option<Box<Marker>>,
}

impl Link {
    pub fn new(spec: LinkSpec, frames: &Frames) -> Self {
        let capacity = spec.producer.capacity();
        Self {
            limits: [capacity - spec.reserved - spec.reserved_critical, capacity - spec.reserved, capacity],
            pins: Pins::new(capacity as usize, frames.pool_count()),
            last_consumed: 0,
            last_progress_ns: 0,
            stalled: false,
            idle_ns: 0,
            refreshed_ns: 0,
            marker: None,
            spec,
        }
    }

    pub(crate) fn with_marker(self, marker: Option<Marker>) -> Self {
        Self { marker: marker.map(Box::new), ..self }
    }

    pub fn class(&self) -> Class {
        self.spec.class
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// Returns whether the ring has events and its worker is completing them, so that waiting will free capacity.
    pub(super) fn is_draining(&self) -> bool {
        self.spec.producer.occupied() > 0 && !self.is_stuck()
    }

    /// Returns whether the worker has stalled, or has waited as long for the event log.
    pub(super) fn is_stuck(&self) -> bool {
        self.idle_ns > self.spec.stall_ns
    }

    /// Returns whether half of the capacity for datagram events is in use.
    pub(super) fn is_half_full(&self) -> bool {
        self.spec.producer.occupied() >= self.limits[AdmissionPriority::Lossy as usize] / 2
    }

    #[inline]
    pub fn pins(&self, pool: u8) -> u32 {
        self.pins.count(pool)
    }

    /// The number of events of a pool on the ring that hold a credit.
    pub fn held(&self, pool: u8) -> u64 {
        self.pins.held(pool, self.sequence())
    }

    /// Whether the ring has room for an event of this priority, as of the last [`refresh`](Self::refresh).
    #[inline]
    pub fn has_room(&self, priority: AdmissionPriority) -> bool {
        self.spec.producer.occupied() < self.limits[priority as usize]
    }

    /// Whether an event of this slot would pin a further slot: it is not the newest pinned one.
    #[inline]
    pub fn is_new_slot(&self, slot: &EventSlot) -> bool {
        self.pins.newest.is_none() || self.pins.newest.key() != slot.key()
    }

    #[deprecated(note = "use `is_new_slot`")]
    pub fn pins_anew(&self, slot: &EventSlot) -> bool {
        self.is_new_slot(slot)
    }

    /// Moves an event onto the ring with its topic word. Returns false, without calling `event`, when there is no
    /// [room](Self::has_room) for its priority. An event of a [new slot](Self::is_new_slot) needs [`pin_slot`](Self::pin_slot) before.
    #[inline(always)]
    pub fn push(&mut self, priority: AdmissionPriority, event: impl FnOnce() -> Event, word: u32) -> bool {
        let limit = self.limits[priority as usize];
        self.spec.producer.push_below(limit, event, |event| event.set_topic(word))
    }

    #[deprecated(note = "use `pin_slot`")]
    pub fn begin_run(&mut self, slot: &EventSlot) {
        self.pin_slot(slot);
    }

    /// Notes that the next event pushed is the first one of this slot.
    #[inline]
    pub fn pin_slot(&mut self, slot: &EventSlot) {
        self.pins.pin(*slot, self.sequence());
    }

    /// Moves events onto the ring with their topic words, up to the first one that would need reserved room, or more slots of its pool than
    /// `pin_limits` allows. It also stops at an event of another pool, and at the ring's last cell.
    #[inline]
    pub(super) fn push_picks(
        &mut self,
        events: &mut Picks<'_, Event>,
        words: &[u32; RUN],
        frames: &Frames,
        pin_limits: &[u32],
    ) {
        let Some(first) = events.first().filter(|_| self.has_room(AdmissionPriority::Lossy)) else { return };
        let mut most = pin_limits[usize::from(first.pool())].saturating_sub(self.pins(first.pool()));
        if !self.pins.newest.is_of_pool(first.pool()) {
            let Some(further) = most.checked_sub(1) else { return };
            most = further;
            self.pin_slot(&frames.slot(first));
        }
        let limit = self.limits[AdmissionPriority::Lossy as usize];
        let mut slots = SlotCounter::new(self.pins.newest, most);
        push_admitted(&mut self.spec.producer, limit, events, words, &mut slots);
        let (last, left) = slots.end();
        if left < most {
            self.pins.pin_several(last, most - left, self.sequence() - 1);
        }
    }

    /// Sequence of the next event: for barriers.
    pub fn sequence(&self) -> u64 {
        self.spec.producer.sequence()
    }

    pub fn consumed(&self) -> u64 {
        self.last_consumed
    }

    /// Makes what was pushed visible, wakes the worker, and returns the number of events.
    #[inline]
    pub fn publish(&mut self) -> u64 {
        if let Some(marker) = &mut self.marker {
            marker.look(self.spec.producer.sequence());
        }
        let count = self.spec.producer.publish();
        if count > 0
            && let Some(waker) = &self.spec.waker
        {
            waker.wake();
        }
        count
    }

    /// Reads how far the worker is, and retires the events that it has consumed. `settle` gets the pool and the number of events whose
    /// credits return.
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
            // Without the second check `rewind` could read a newer index, and make room for events whose pins are not retired yet.
            if self.spec.waker.is_none() && consumed == self.sequence() {
                self.spec.producer.rewind();
            }
        } else if self.spec.producer.occupied() == 0 || self.waits() {
            self.last_progress_ns = now;
        } else if now.saturating_sub(self.last_progress_ns) > self.spec.stall_ns {
            self.stall(settle);
        }
    }

    fn waits(&self) -> bool {
        self.spec.waits.as_ref().is_some_and(|waits| waits.load(Ordering::Relaxed))
    }

    /// The worker has stalled: its events return their credits early, so that senders with events for other workers can go on.
    #[cold]
    fn stall(&mut self, settle: impl FnMut(u8, u64)) {
        self.stalled = true;
        self.pins.write_off(self.sequence(), settle);
    }
}

/// The loop of [`Link::push_picks`]. A function of its own, which calls no other, so that its values stay in registers.
#[inline(never)]
fn push_admitted(
    producer: &mut spsc::Producer<Event>,
    limit: u64,
    events: &mut Picks<'_, Event>,
    words: &[u32; RUN],
    slots: &mut SlotCounter,
) {
    let mut own = events.split_off(u64::MAX);
    let admitted = std::iter::from_fn(|| {
        let (index, mut event) = own.next_if(|event| slots.admits(event))?;
        event.set_topic(words[index]);
        Some(event)
    });
    producer.push_contiguous(limit, admitted);
    *events = own;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{FramePool, Peer, PoolSpec, Region, Releaser, Route};

    const STALL_NS: Nanos = 1000;

    /// A link with its worker's end, and two pools whose events it carries.
    struct Setup {
        pools: [FramePool; 2],
        frames: Frames,
        link: Link,
        ring: spsc::Consumer<Event>,
        releaser: Releaser,
        /// What `refresh` has settled so far, by pool.
        settled: [u64; 2],
    }

    impl Setup {
        fn new(depth: usize, reserved: u64) -> Self {
            let pools = [0, 1].map(|index| {
                let spec = PoolSpec { slot_bytes: 64, reliable: index == 0 };
                FramePool::new(index, Region::map(64 * 64).unwrap(), &spec)
            });
            let frames = Frames::new(&[&pools[0], &pools[1]]);
            let (producer, ring) = spsc::ring(depth);
            let (class, reserved_critical) = (Class::Batch, reserved / 4);
            let spec =
                LinkSpec { producer, class, reserved, reserved_critical, stall_ns: STALL_NS, waker: None, waits: None };
            let (link, releaser) = (Link::new(spec, &frames), Releaser::new(frames.clone()));
            Self { pools, frames, link, ring, releaser, settled: [0; 2] }
        }

        /// Pushes `count` events of one slot.
        fn push(&mut self, pool: usize, count: u32) {
            let slot = self.pools[pool].acquire().unwrap();
            let mut maker = self.pools[pool].seal(slot, count, 0, Peer::NONE);
            for _ in 0..count {
                let event = maker.make(0, 4, Route::default());
                let slot = self.frames.slot(&event);
                if self.link.is_new_slot(&slot) {
                    self.link.pin_slot(&slot);
                }
                assert!(self.link.push(AdmissionPriority::of(&slot, &event), || event, 0));
            }
            drop(maker);
            self.link.publish();
        }

        /// Offers a run to `push_picks`: for each slot its pool and its number of events. Returns how many events the link took.
        fn offer(&mut self, slots: &[(usize, u32)], pin_limit: u32) -> u64 {
            let (mut producer, mut queue) = spsc::ring(RUN);
            for &(pool, count) in slots {
                let slot = self.pools[pool].acquire().unwrap();
                let mut maker = self.pools[pool].seal(slot, count, 0, Peer::NONE);
                producer.push_each(count as usize, |_| maker.make(0, 4, Route::default()));
            }
            producer.publish();
            let count = queue.available(RUN);
            let mut events = queue.take_picks(count);
            self.link.push_picks(&mut events, &std::array::from_fn(|at| at as u32), &self.frames, &[pin_limit; 2]);
            events.for_each(|(_, event)| self.releaser.release(event));
            self.link.publish()
        }

        /// The worker ends `count` events.
        fn end(&mut self, count: usize) {
            assert_eq!(self.ring.available(count), count);
            (0..count).for_each(|_| self.releaser.release(self.ring.take().unwrap()));
            self.releaser.flush();
            self.ring.release();
        }

        fn refresh(&mut self, now: Nanos) {
            self.link.refresh(now, |pool, count| self.settled[usize::from(pool)] += count);
        }

        fn pins(&self) -> [u32; 2] {
            [0, 1].map(|pool| self.link.pins(pool))
        }
    }

    impl Drop for Setup {
        fn drop(&mut self) {
            while let Some(event) = self.ring.take() {
                self.releaser.release(event);
            }
        }
    }

    #[test]
    fn a_slot_is_pinned_until_its_last_event_has_ended() {
        let mut setup = Setup::new(64, 0);
        setup.push(0, 3);
        setup.push(0, 1);
        setup.push(1, 2);
        assert_eq!(setup.pins(), [2, 1]);
        for (ended, pins, settled) in
            [(2, [2, 1], [2, 0]), (1, [1, 1], [3, 0]), (2, [0, 1], [4, 1]), (1, [0, 0], [4, 2])]
        {
            setup.end(ended);
            setup.refresh(1);
            assert_eq!((setup.pins(), setup.settled), (pins, settled));
        }
    }

    #[test]
    fn a_run_is_taken_up_to_a_slot_too_many_another_pool_or_reserved_room() {
        let mut setup = Setup::new(16, 4);
        assert_eq!((setup.offer(&[(0, 2), (0, 1), (0, 3), (0, 1)], 3), setup.pins()), (6, [3, 0]));
        assert_eq!((setup.offer(&[(0, 1)], 3), setup.offer(&[(1, 1)], 0), setup.pins()), (0, 0, [3, 0]));
        assert_eq!((setup.offer(&[(1, 2), (0, 1), (1, 1)], 9), setup.pins()), (2, [3, 1]));
        assert_eq!((setup.offer(&[(1, 2), (1, 2), (1, 2)], 9), setup.pins()), (3, [3, 3]));
        assert_eq!((setup.offer(&[(0, 1)], 9), setup.pins()), (0, [3, 3]));
        let count = setup.ring.available(16);
        assert!(setup.ring.peek(0..count).map(Event::topic).eq([0, 1, 2, 3, 4, 5, 0, 1, 0, 1, 2]));
    }

    #[test]
    fn the_slots_of_a_run_are_unpinned_together_and_its_credits_return_one_by_one() {
        let mut setup = Setup::new(64, 0);
        assert_eq!(setup.offer(&[(0, 2), (0, 1), (0, 3)], 9), 6);
        for (ended, pins, settled) in [(3, 3, 3), (2, 1, 5), (1, 0, 6)] {
            setup.end(ended);
            setup.refresh(1);
            assert_eq!((setup.link.pins(0), setup.settled[0], setup.link.held(0)), (pins, settled, 6 - settled));
        }
    }

    #[test]
    fn a_stalled_workers_credits_are_returned_once() {
        let mut setup = Setup::new(64, 0);
        setup.refresh(1);
        setup.push(0, 10);
        setup.push(1, 3);
        setup.end(4);
        setup.refresh(10);
        assert_eq!(setup.settled, [4, 0]);
        setup.refresh(10 + STALL_NS);
        assert!(!setup.link.is_stalled());
        setup.refresh(11 + STALL_NS);
        assert!(setup.link.is_stalled());
        assert_eq!(setup.settled, [10, 3], "what it holds is written off");
        setup.push(0, 2);
        setup.refresh(12 + STALL_NS);
        setup.refresh(13 + STALL_NS);
        assert_eq!(setup.settled, [12, 3], "also what comes later, once");
        setup.end(7);
        setup.refresh(14 + STALL_NS);
        assert!(!setup.link.is_stalled());
        setup.push(0, 5);
        setup.end(4);
        setup.refresh(15 + STALL_NS);
        assert_eq!(setup.settled, [12, 3], "what was written off does not settle again");
        setup.end(5);
        setup.refresh(16 + STALL_NS);
        assert_eq!((setup.settled, setup.pins()), ([17, 3], [0, 0]));
    }

    #[test]
    fn an_idle_worker_is_not_a_stalled_one() {
        let mut setup = Setup::new(64, 0);
        setup.refresh(1);
        setup.refresh(100 * STALL_NS);
        setup.push(0, 1);
        setup.refresh(101 * STALL_NS);
        assert!(!setup.link.is_stalled());
    }

    #[test]
    fn each_admission_priority_has_its_reserve() {
        let mut setup = Setup::new(8, 4);
        let room = |setup: &Setup| {
            [AdmissionPriority::Lossy, AdmissionPriority::Critical, AdmissionPriority::Reliable]
                .map(|priority| setup.link.has_room(priority))
        };
        setup.push(1, 3);
        assert_eq!(room(&setup), [false, true, true]);
        setup.push(0, 1);
        assert_eq!(room(&setup), [false, false, true]);
        setup.push(0, 4);
        assert_eq!(room(&setup), [false, false, false]);
        setup.end(6);
        setup.refresh(1);
        assert_eq!(room(&setup), [true, true, true]);
    }
}
