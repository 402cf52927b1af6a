//! The slots that the events on one worker's ring pin, and the credits that they hold.
//!
//! The worker releases a ring position only when it is done with the event, so the ring's consumer index says exactly which slots the
//! worker still pins. So no counter is shared. The slots of events that are pushed together, at most a [run](super::routes::RUN), are noted
//! together, and retired when the consumer index has passed these events.
//!
//! Throughout, `pushed` is the sequence of the ring's next event, and `settle` gets a pool and the number of its credits that return.

use std::collections::VecDeque;

use crate::memory::EventSlot;

/// Slots of one pool whose events were pushed one behind the other: sequences `start..end`.
#[derive(Clone, Copy)]
struct PinnedSlots {
    start: u64,
    end: u64,
    count: u32,
    pool: u8,
}

impl PinnedSlots {
    /// Takes off the events before `consumed`, and returns their number.
    fn retire_consumed(&mut self, consumed: u64) -> u64 {
        let start = consumed.clamp(self.start, self.end);
        start - std::mem::replace(&mut self.start, start)
    }

    const fn is_over(&self) -> bool {
        self.start == self.end
    }
}

/// What the ring has of one pool.
#[derive(Clone, Copy, Default)]
struct Share {
    slots: u32,
    /// Events in pinned slots except the newest.
    queued: u64,
    /// Events whose credits were returned early, when the worker stalled.
    written_off: u64,
}

impl Share {
    /// Returns the number of credits that `ended` events give back. Credits that were returned early are not returned twice.
    fn return_credits(&mut self, ended: u64) -> u64 {
        let already = ended.min(self.written_off);
        self.written_off -= already;
        ended - already
    }
}

pub(super) struct Pins {
    /// The newest pinned slot. Kept apart from the others, because the check for most events needs nothing else.
    pub newest: EventSlot,
    /// The events from this sequence on lie in it.
    newest_start: u64,
    /// The slots pinned before it.
    older: VecDeque<PinnedSlots>,
    /// By pool.
    shares: Box<[Share]>,
}

impl Pins {
    pub fn new(ring_capacity: usize, pools: usize) -> Self {
        let (older, shares) = (VecDeque::with_capacity(ring_capacity), vec![Share::default(); pools].into());
        Self { newest: EventSlot::NONE, newest_start: 0, older, shares }
    }

    /// The number of pinned slots of a pool.
    #[inline]
    pub fn count(&self, pool: u8) -> u32 {
        self.shares[usize::from(pool)].slots
    }

    /// The number of events of a pool that hold a credit.
    pub fn held(&self, pool: u8, pushed: u64) -> u64 {
        let newest = self.newest(pushed).filter(|slot| slot.pool == pool).map_or(0, |slot| slot.end - slot.start);
        let Share { queued, written_off, .. } = self.shares[usize::from(pool)];
        queued + newest - written_off
    }

    /// Notes that the next event pushed is the first one of this slot.
    #[inline(always)]
    pub fn pin(&mut self, slot: EventSlot, pushed: u64) {
        self.pin_several(slot, 1, pushed);
    }

    /// Notes `count` further slots, of which only `last` has events from `sequence` on. More than one must be of the newest slot's pool.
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

    /// Retires the events before `consumed`, and unpins the slots that have no others.
    pub fn retire(&mut self, consumed: u64, pushed: u64, mut settle: impl FnMut(u8, u64)) {
        // The worker has caught up, as it does in each round where it shares the dispatcher's thread: no slot needs a look of its own.
        if consumed == pushed {
            self.write_off(pushed, settle);
            self.shares.fill(Share::default());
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
        // Clearing makes the queue start over at the front of its buffer, so that it stays in the cache.
        self.older.clear();
        let Some(mut newest) = self.newest(pushed) else { return };
        let ended = newest.retire_consumed(consumed);
        self.newest_start = newest.start;
        settle(newest.pool, self.shares[usize::from(newest.pool)].return_credits(ended));
    }

    /// Returns the credits of all events on the ring now.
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
