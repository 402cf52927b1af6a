//! Ends events. Those of one slot that arrived together give up their references in one atomic operation.

use super::{Event, EventSlot, Frames};
use crate::clock::Nanos;

/// Events of one slot that arrived together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArrivalBatch {
    pub arrived_ns: Nanos,
    /// Time between the kernel's stamp and that; zero if unknown.
    pub waited_ns: u32,
    pub count: u32,
}

impl Frames {
    /// Releases events, and calls `ended` with each batch of them that arrived together. Unlike a [`Releaser`] it keeps nothing between
    /// calls, and so has its state in registers.
    #[inline(always)]
    pub fn release_all(&self, mut events: impl Iterator<Item = Event>, mut ended: impl FnMut(ArrivalBatch)) {
        let Some(first) = events.next() else { return };
        let (mut slot, mut arrival_delta_ns, mut count) = (self.slot(&first), first.arrival_delta_ns, 1);
        first.reference.end();
        for event in events {
            if slot.distance(&event) | u64::from(event.arrival_delta_ns ^ arrival_delta_ns) != 0 {
                std::hint::cold_path();
                self.give_up(slot, arrival_delta_ns, count, &mut ended);
                (slot, arrival_delta_ns, count) = (self.slot(&event), event.arrival_delta_ns, 0);
            }
            event.reference.end();
            count += 1;
        }
        self.give_up(slot, arrival_delta_ns, count, ended);
    }

    /// Gives up the references of `count` events that have ended.
    #[inline(always)]
    fn give_up(&self, slot: EventSlot, arrival_delta_ns: u32, count: u32, ended: impl FnOnce(ArrivalBatch)) {
        let pool = self.pool(slot.pool());
        let slot = slot.start() >> pool.slot_shift;
        let arrival = pool.states[slot as usize].arrival_ns.with(|arrival_ns| {
            // SAFETY: written before the slot's first event was published, and not again before the last reference is given up, which
            // these are not yet.
            unsafe { *arrival_ns }
        });
        let waited_ns = pool.waited_ns(arrival_delta_ns);
        ended(ArrivalBatch { arrived_ns: arrival + u64::from(arrival_delta_ns), waited_ns, count });
        pool.release(slot, count);
    }
}

/// Releases events. It gives up the references of events that arrived together at once.
pub struct Releaser {
    frames: Frames,
    /// The slot of the current batch.
    slot: EventSlot,
    arrival_delta_ns: u32,
    count: u32,
}

impl Releaser {
    pub fn new(frames: Frames) -> Self {
        Self { frames, slot: EventSlot::NONE, arrival_delta_ns: 0, count: 0 }
    }

    #[inline]
    pub fn release(&mut self, event: Event) {
        self.release_timed(event, |_| {});
    }

    /// Releases an event, and calls `ended` with each batch of events that arrived together, once it is whole.
    #[inline(always)]
    pub fn release_timed(&mut self, event: Event, ended: impl FnOnce(ArrivalBatch)) {
        if !self.slot.has(&event) || event.arrival_delta_ns != self.arrival_delta_ns {
            std::hint::cold_path();
            self.flush_timed(ended);
            self.slot = self.frames.slot(&event);
            self.arrival_delta_ns = event.arrival_delta_ns;
        }
        event.reference.end();
        self.count += 1;
    }

    /// Gives up the gathered references. Call it after each burst.
    #[inline]
    pub fn flush(&mut self) {
        self.flush_timed(|_| {});
    }

    /// The same, and calls `ended` with the last batch.
    #[inline(always)]
    pub fn flush_timed(&mut self, ended: impl FnOnce(ArrivalBatch)) {
        let count = std::mem::take(&mut self.count);
        if count > 0 {
            self.frames.give_up(self.slot, self.arrival_delta_ns, count, ended);
        }
    }
}

impl Drop for Releaser {
    fn drop(&mut self) {
        self.flush();
    }
}
