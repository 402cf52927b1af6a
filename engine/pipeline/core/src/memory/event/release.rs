//! Releases events. Events that arrived together in one slot are released with a single atomic operation.

use super::{Event, EventSlot, Frames};
use crate::clock::Nanos;
use crate::memory::pool::{PoolShared, Returns};

/// A group of consecutive events that share an arrival time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArrivalBatch {
    pub arrived_ns: Nanos,
    /// Time from the kernel's receive timestamp to `arrived_ns`, in nanoseconds. Zero if unknown.
    pub waited_ns: u32,
    pub count: u32,
}

impl ArrivalBatch {
    #[inline(always)]
    fn new(pool: &PoolShared, slot_ns: Nanos, delta_ns: u32, count: u32) -> Self {
        Self { arrived_ns: slot_ns + u64::from(delta_ns), waited_ns: pool.waited_ns(delta_ns), count }
    }
}

impl Frames {
    /// Releases events, and calls `ended` for each [`ArrivalBatch`]. Unlike a [`Releaser`], this keeps nothing between
    /// calls, so its variables can stay in registers.
    #[inline(always)]
    pub fn release_all(&self, mut events: impl Iterator<Item = Event>, mut ended: impl FnMut(ArrivalBatch)) {
        let mut next = events.next();
        // Each iteration handles consecutive events from one pool.
        while let Some(first) = next.take() {
            let pool = self.pool(first.pool());
            let (mut returns, mut slot) = (Returns::new(pool), self.slot(&first));
            let mut held = returns.slot_at(first.position());
            let (mut slot_ns, mut delta_ns) = (held.arrival_ns(), first.arrival_delta_ns);
            // The number of events in the current slot, and the number with the current arrival time.
            let (mut references, mut count) = (1, 1);
            first.reference.end();
            for event in events.by_ref() {
                if !slot.has(&event) {
                    if event.pool() != slot.pool() {
                        next = Some(event);
                        break;
                    }
                    returns.release(held, std::mem::take(&mut references));
                    (slot, held) = (slot.in_same_pool(&event), returns.slot_at(event.position()));
                }
                if (held.arrival_ns() ^ slot_ns) | u64::from(event.arrival_delta_ns ^ delta_ns) != 0 {
                    std::hint::cold_path();
                    ended(ArrivalBatch::new(pool, slot_ns, delta_ns, std::mem::take(&mut count)));
                    (slot_ns, delta_ns) = (held.arrival_ns(), event.arrival_delta_ns);
                }
                event.reference.end();
                (references, count) = (references + 1, count + 1);
            }
            returns.release(held, references);
            ended(ArrivalBatch::new(pool, slot_ns, delta_ns, count));
        }
    }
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
            let pool = self.frames.pool(self.slot.pool());
            let mut returns = Returns::new(pool);
            let held = returns.slot_at(self.slot.start());
            ended(ArrivalBatch::new(pool, held.arrival_ns(), self.arrival_delta_ns, count));
            returns.release(held, count);
        }
    }
}

impl Drop for Releaser {
    fn drop(&mut self) {
        self.flush();
    }
}
