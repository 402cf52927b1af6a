//! Releases events. Events that arrived together in one slot are released with a single atomic operation.

use super::{Event, EventSlot, Frames};
use crate::clock::Nanos;
use crate::memory::pool::Returns;

/// A group of events that share a slot and an arrival time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArrivalBatch {
    pub arrived_ns: Nanos,
    /// Time from the kernel's receive timestamp to `arrived_ns`, in nanoseconds. Zero if unknown.
    pub waited_ns: u32,
    pub count: u32,
}

impl Frames {
    /// Releases events, and calls `ended` for each [`ArrivalBatch`]. Unlike a [`Releaser`], this keeps nothing between
    /// calls, so its variables can stay in registers.
    #[inline(always)]
    pub fn release_all(&self, mut events: impl Iterator<Item = Event>, mut ended: impl FnMut(ArrivalBatch)) {
        let mut next = events.next();
        // Each iteration handles consecutive events from one pool.
        while let Some(first) = next.take() {
            let mut returns = Returns::new(self.pool(first.pool()));
            let (mut slot, mut arrival_delta_ns, mut count) = (self.slot(&first), first.arrival_delta_ns, 1);
            first.reference.end();
            for event in events.by_ref() {
                if slot.distance(&event) | u64::from(event.arrival_delta_ns ^ arrival_delta_ns) != 0 {
                    if event.pool() != slot.pool() {
                        next = Some(event);
                        break;
                    }
                    drop_references(&mut returns, slot, arrival_delta_ns, count, &mut ended);
                    (slot, arrival_delta_ns, count) = (slot.in_same_pool(&event), event.arrival_delta_ns, 0);
                }
                event.reference.end();
                count += 1;
            }
            drop_references(&mut returns, slot, arrival_delta_ns, count, &mut ended);
        }
    }
}

/// Drops the slot references of `count` completed events.
#[inline(always)]
fn drop_references(
    returns: &mut Returns<'_>,
    slot: EventSlot,
    arrival_delta_ns: u32,
    count: u32,
    ended: impl FnOnce(ArrivalBatch),
) {
    let pool = returns.pool;
    let slot = slot.start() >> pool.slot_shift;
    returns.release(slot, count, |state| {
        let arrived_ns = state.arrival_ns() + u64::from(arrival_delta_ns);
        ended(ArrivalBatch { arrived_ns, waited_ns: pool.waited_ns(arrival_delta_ns), count });
    });
}

/// Releases events, batching the reference count updates of events that arrived together.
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

    /// Releases an event. If it starts a new [`ArrivalBatch`], calls `ended` with the previous batch.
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

    /// Drops the accumulated references. Call this after each burst.
    #[inline]
    pub fn flush(&mut self) {
        self.flush_timed(|_| {});
    }

    /// Like [`flush`](Self::flush), but also calls `ended` with the final batch.
    #[inline(always)]
    pub fn flush_timed(&mut self, ended: impl FnOnce(ArrivalBatch)) {
        let count = std::mem::take(&mut self.count);
        if count > 0 {
            let mut returns = Returns::new(self.frames.pool(self.slot.pool()));
            drop_references(&mut returns, self.slot, self.arrival_delta_ns, count, ended);
        }
    }
}

impl Drop for Releaser {
    fn drop(&mut self) {
        self.flush();
    }
}
