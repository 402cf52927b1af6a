//! Tracks the slots pinned and the credits held by the events in one worker's ring.
//!
//! The worker only releases a ring position once it has finished with the event. The ring's consumer index therefore
//! determines which slots are still pinned, and no shared counter is needed. The slots of events that are pushed
//! together (at most one [run](super::routes::RUN)) are recorded as a group, and retired once the consumer index has
//! passed them all.
//!
//! In this module, `pushed` is the sequence number of the ring's next event, and `settle` is called with a pool and its
//! number of returned credits.

use std::collections::VecDeque;

use eventstream_core::memory::EventSlot;

/// A group of slots from one pool, whose events have the consecutive sequence numbers `start..end`.
#[derive(Clone, Copy)]
struct PinnedSlots {
    start: u64,
    end: u64,
    count: u32,
    pool: u8,
}

impl PinnedSlots {
    /// Removes the events before `consumed`, and returns how many there were.
    fn retire_consumed(&mut self, consumed: u64) -> u64 {
        let start = consumed.clamp(self.start, self.end);
        start - std::mem::replace(&mut self.start, start)
    }

    const fn is_over(&self) -> bool {
        self.start == self.end
    }
}

/// The ring's usage of one pool.
#[derive(Clone, Copy, Default)]
struct PoolUsage {
    slots: u32,
    /// Number of events in pinned slots, excluding the newest slot.
    queued: u64,
    /// Number of events whose credits were returned early because the worker stalled.
    written_off: u64,
}

impl PoolUsage {
    /// Returns the number of credits freed when `ended` events complete. Credits that were already returned because of
    /// a stall are not counted again.
    fn return_credits(&mut self, ended: u64) -> u64 {
        let already = ended.min(self.written_off);
        self.written_off -= already;
        ended - already
    }
}

pub(super) struct Pins {
    /// The most recently pinned slot. It is stored separately, because most events only need to be compared with it.
    pub newest: EventSlot,
    /// Sequence number of the first unretired event in the newest slot.
    newest_start: u64,
    /// The earlier pinned slots, oldest first.
    older: VecDeque<PinnedSlots>,
    /// Usage, indexed by pool.
    shares: Box<[PoolUsage]>,
}

impl Pins {
    pub fn new(ring_capacity: usize, pools: usize) -> Self {
        let (older, shares) = (VecDeque::with_capacity(ring_capacity), vec![PoolUsage::default(); pools].into());
        Self { newest: EventSlot::NONE, newest_start: 0, older, shares }
    }

    /// Returns the number of pinned slots in `pool`.
    #[inline]
    pub fn count(&self, pool: u8) -> u32 {
        self.shares[usize::from(pool)].slots
    }

    /// Returns the number of credits consumed by the events from `pool`.
    pub fn held(&self, pool: u8, pushed: u64) -> u64 {
        let newest = self.newest(pushed).filter(|slot| slot.pool == pool).map_or(0, |slot| slot.end - slot.start);
        let PoolUsage { queued, written_off, .. } = self.shares[usize::from(pool)];
        queued + newest - written_off
    }

    /// Records that the next event to be pushed is the first one in `slot`.
    #[inline(always)]
    pub fn pin(&mut self, slot: EventSlot, pushed: u64) {
        self.pin_several(slot, 1, pushed);
    }

    /// Pins `count` more slots, of which `last` is the newest.
    ///
    /// The events in the other slots must all come before `sequence`. If `count` is greater than one, the slots must
    /// belong to the same pool as the previously pinned slot.
    #[inline(always)]
    pub fn pin_several(&mut self, last: EventSlot, count: u32, sequence: u64) {
        if let Some(finished) = self.newest(sequence) {
            self.shares[usize::from(finished.pool)].queued += finished.end - finished.start;
            self.older.push_back(PinnedSlots { count, ..finished });
        }
        (self.newest, self.newest_start) = (last, sequence);
        self.shares[usize::from(last.pool())].slots += count;
    }

    #[inline]
    fn newest(&self, pushed: u64) -> Option<PinnedSlots> {
        (!self.newest.is_none()).then_some(PinnedSlots {
            start: self.newest_start,
            end: pushed,
            count: 1,
            pool: self.newest.pool(),
        })
    }

    /// Retires the events before `consumed`, and unpins slots that have no remaining events.
    pub fn retire(&mut self, consumed: u64, pushed: u64, mut settle: impl FnMut(u8, u64)) {
        // Fast path: the worker has caught up, so everything can be retired at once. This happens in every round if it
        // shares the dispatcher's thread.
        if consumed == pushed {
            // Visit only the pools in use, because an engine with many shards has hundreds.
            for PinnedSlots { pool, .. } in self.older.iter().copied().chain(self.newest(pushed)) {
                if self.count(pool) > 0 {
                    settle(pool, self.held(pool, pushed));
                    self.shares[usize::from(pool)] = PoolUsage::default();
                }
            }
            self.older.clear();
            self.newest = EventSlot::NONE;
            return;
        }
        while let Some(slot) = self.older.front_mut() {
            let (ended, share) = (slot.retire_consumed(consumed), &mut self.shares[usize::from(slot.pool)]);
            share.queued -= ended;
            settle(slot.pool, share.return_credits(ended));
            if !slot.is_over() {
                return;
            }
            share.slots -= slot.count;
            self.older.pop_front();
        }
        // Clearing resets the deque to the start of its buffer, which keeps it in the cache.
        self.older.clear();
        let Some(mut newest) = self.newest(pushed) else { return };
        let ended = newest.retire_consumed(consumed);
        self.newest_start = newest.start;
        settle(newest.pool, self.shares[usize::from(newest.pool)].return_credits(ended));
    }

    /// Returns the credits for all events in the ring without waiting for the events to complete.
    pub fn write_off(&mut self, pushed: u64, mut settle: impl FnMut(u8, u64)) {
        for pool in 0..self.shares.len() {
            if self.shares[pool].slots > 0 {
                let held = self.held(pool as u8, pushed);
                self.shares[pool].written_off += held;
                settle(pool as u8, held);
            }
        }
    }
}
