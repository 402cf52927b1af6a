//! Marks the ids whose events are in flight, so that completing an event is one store.
//!
//! - **Threads**: an id's slot is taken and looked up while its stripe is held, but ids of other stripes compete for it.
//!   Any thread frees it.
//! - **Overload**: if an id's slots are all taken, its stripe keeps an entry instead.

use super::key::{IdKey, mix};
use crate::memory::prefetch;
use crate::sync::{AtomicU64, Ordering};

/// Number of slots from which an id can choose. They are adjacent in memory.
const WAYS: usize = if cfg!(loom_model) { 1 } else { 4 };
/// Maximum number of such groups, which take 2 MiB. With 100,000 events in flight, about 7 % find theirs full.
const GROUPS_MAX: usize = if cfg!(any(loom_model, shuttle_model)) { 1 } else { 1 << 16 };
const FREE: u64 = 0;

/// The slots that an id can take, and the value that stands for it.
#[derive(Clone, Copy)]
pub(super) struct SlotChoice {
    group: usize,
    mark: u64,
}

impl SlotChoice {
    /// Consecutive numbers of a producer get adjacent slots, whatever their topics.
    #[inline]
    pub fn new(key: &IdKey) -> Self {
        Self::with_hash(mix(key.producer), key)
    }

    /// Like [`new`](Self::new), for a caller that has the hash of the producer.
    #[inline]
    pub fn with_hash(producer_hash: u64, key: &IdKey) -> Self {
        let [scope, number] = key.single();
        let group = (producer_hash >> 32).wrapping_add(number) as usize;
        // The user and the topic are keyed hashes already.
        Self { group, mark: (scope ^ producer_hash).wrapping_add(number).max(1) }
    }
}

pub(super) struct Slots(Box<[AtomicU64]>);

impl Slots {
    pub const BYTES_MAX: usize = GROUPS_MAX * WAYS * size_of::<u64>();

    /// Fewer slots stay in the cache.
    pub fn new(in_flight_max: usize) -> Self {
        let group_count = in_flight_max.min(GROUPS_MAX).next_power_of_two();
        Self((0..group_count * WAYS).map(|_| AtomicU64::new(FREE)).collect())
    }

    #[inline]
    fn first(&self, choice: SlotChoice) -> usize {
        choice.group.wrapping_mul(WAYS) & (self.0.len() - 1)
    }

    #[inline]
    pub fn prefetch(&self, choice: SlotChoice) {
        prefetch(&self.0[self.first(choice)]);
    }

    /// Returns whether the id is in flight. Relaxed: the stripe's lock orders this after the id's `take`.
    #[inline]
    pub fn has(&self, choice: SlotChoice) -> bool {
        self.0[self.first(choice)..][..WAYS].iter().any(|slot| slot.load(Ordering::Relaxed) == choice.mark)
    }

    /// Takes a slot, and returns its index. Relaxed: a mark publishes nothing.
    #[inline]
    pub fn take(&self, choice: SlotChoice) -> Option<u32> {
        let take = |slot: &AtomicU64| {
            slot.load(Ordering::Relaxed) == FREE
                && slot.compare_exchange(FREE, choice.mark, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        };
        self.0[self.first(choice)..][..WAYS].iter().position(take).map(|way| (self.first(choice) + way) as u32)
    }

    #[inline]
    pub fn free(&self, index: u32) {
        // Release: paired with the Acquire in `mark`, so that a checkpoint sees the event in the log.
        self.0[index as usize].store(FREE, Ordering::Release);
    }

    /// Returns the index and the mark of each slot that is taken.
    pub fn taken(&self) -> Vec<(u32, u64)> {
        (0..self.0.len() as u32).map(|index| (index, self.mark(index))).filter(|(_, mark)| *mark != FREE).collect()
    }

    /// Returns whether a slot from [`taken`](Self::taken) is unchanged.
    pub fn still_has(&self, (index, mark): (u32, u64)) -> bool {
        self.mark(index) == mark
    }

    fn mark(&self, index: u32) -> u64 {
        // Acquire: paired with the Release in `free`.
        self.0[index as usize].load(Ordering::Acquire)
    }
}

#[cfg(all(test, loom_model))]
mod models {
    use loom::sync::Arc;
    use loom::thread;

    use super::*;
    use crate::sync::UnsafeCell;

    fn choice(number: u64) -> SlotChoice {
        SlotChoice::new(&IdKey { number, ..IdKey::default() })
    }

    #[test]
    fn one_of_two_ids_takes_the_slot() {
        loom::model(|| {
            let slots = Arc::new(Slots::new(1));
            let other = thread::spawn({
                let slots = slots.clone();
                move || slots.take(choice(1))
            });
            let taken = [slots.take(choice(0)), other.join().unwrap()].map(|index| index.is_some());
            assert!(taken[0] != taken[1]);
            assert_eq!(taken, [0, 1].map(|number| slots.has(choice(number))));
        });
    }

    /// The log's end is a cell here, which loom reports if it is read without having been published.
    #[test]
    fn a_checkpoint_that_sees_a_slot_change_sees_the_event_in_the_log() {
        loom::model(|| {
            let shared = Arc::new((Slots::new(1), UnsafeCell::new(0)));
            let index = shared.0.take(choice(0)).unwrap();
            let taken = shared.0.taken()[0];
            let worker = thread::spawn({
                let shared = shared.clone();
                move || {
                    shared.1.with_mut(|_| ());
                    shared.0.free(index);
                    shared.0.take(choice(1));
                }
            });
            if !shared.0.still_has(taken) {
                shared.1.with(|_| ());
            }
            worker.join().unwrap();
        });
    }
}
