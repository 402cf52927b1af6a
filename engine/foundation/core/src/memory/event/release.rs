//! Releases events. Events that arrived together in one slot are released with a single atomic operation.

use super::{Event, EventSlot, Frames};
use crate::clock::Nanos;
use crate::memory::pool::PoolShared;

/// Maximum number of slots that are returned together. It is the size of an ingest agent's burst.
const BATCH_SLOTS: usize = 64;

/// A group of consecutive events that share an arrival time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArrivalBatch {
    pub arrived_ns: Nanos,
    /// Time from the kernel's receive timestamp to `arrived_ns`, in nanoseconds. Zero if unknown.
    pub waited_ns: u32,
    pub count: u32,
}

impl ArrivalBatch {
    /// Calls `ended` for the `counts[i]` events in `slots[i]`, which all have the same arrival delta.
    ///
    /// The slots are in arrival order, so a binary search finds where the time changes. Reading every slot's time would
    /// move a cache line per packet from the ingest agent's core.
    #[inline]
    fn for_each(pool: &PoolShared, mut slots: &[u32], mut counts: &[u32], delta_ns: u32, mut ended: impl FnMut(Self)) {
        let time_ns = |slot: &u32| pool.states[*slot as usize].arrival_ns();
        while let Some((first, rest)) = slots.split_first() {
            let is_same = |slot: &u32| time_ns(slot) == time_ns(first);
            let end = 1 + if rest.last().is_none_or(is_same) { rest.len() } else { rest.partition_point(is_same) };
            let arrived_ns = time_ns(first) + u64::from(delta_ns);
            ended(Self { arrived_ns, waited_ns: pool.waited_ns(delta_ns), count: counts[..end].iter().sum() });
            (slots, counts) = (&slots[end..], &counts[end..]);
        }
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
            let (pool, mut slot) = (self.pool(first.bank()), self.slot(&first));
            let base = pool.base;
            let slot_shift = pool.slot_shift;
            // For an event of another pool, the index is out of bounds, and using it panics.
            let index_of = |event: &Event| base.in_region(event.position()) >> slot_shift;
            let mut delta_ns = first.arrival_delta_ns;
            let (mut slots, mut counts) = ([index_of(&first); BATCH_SLOTS], [0; BATCH_SLOTS]);
            // The first entry with the current arrival delta, and the newest one.
            let (mut start, mut last) = (0, 0);
            // The newest entry's count. Incrementing it in memory would make each event wait for the previous store.
            let mut count = 1;
            first.reference.end();
            for event in events.by_ref() {
                if slot.has(&event) && event.arrival_delta_ns == delta_ns {
                    count += 1;
                } else if event.bank() != slot.bank() || last >= BATCH_SLOTS - 1 {
                    next = Some(event);
                    break;
                } else {
                    counts[last] = std::mem::replace(&mut count, 1);
                    last += 1;
                    (slot, slots[last]) = (slot.in_same_pool(&event), index_of(&event));
                    if event.arrival_delta_ns != delta_ns {
                        std::hint::cold_path();
                        ArrivalBatch::for_each(pool, &slots[start..last], &counts[start..], delta_ns, &mut ended);
                        (start, delta_ns) = (last, event.arrival_delta_ns);
                    }
                }
                event.reference.end();
            }
            counts[last] = count;
            ArrivalBatch::for_each(pool, &slots[start..=last], &counts[start..], delta_ns, &mut ended);
            pool.release(&mut slots[..=last], &counts);
        }
    }
}

/// Releases events, batching the reference count updates of consecutive events in one slot.
pub struct Releaser {
    frames: Frames,
    /// The slot of the current batch.
    slot: EventSlot,
    count: u32,
}

impl Releaser {
    pub fn new(frames: Frames) -> Self {
        Self { frames, slot: EventSlot::NONE, count: 0 }
    }

    #[inline]
    pub fn release(&mut self, event: Event) {
        if !self.slot.has(&event) {
            std::hint::cold_path();
            self.flush();
            self.slot = self.frames.slot(&event);
        }
        event.reference.end();
        self.count += 1;
    }

    /// Drops the accumulated references. Call this after each burst.
    #[inline]
    pub fn flush(&mut self) {
        let count = std::mem::take(&mut self.count);
        if count > 0 {
            let pool = self.frames.pool(self.slot.bank());
            pool.release(&mut [pool.slot_at(self.slot.start())], &[count]);
        }
    }
}

impl Drop for Releaser {
    fn drop(&mut self) {
        self.flush();
    }
}
