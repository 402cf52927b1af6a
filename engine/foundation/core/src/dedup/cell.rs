//! A cell stores one entry. Any thread can read a cell, even while its owner is reusing it.
//!
//! Cells work like a seqlock. The writer updates the lap and then stores the fields with Release. A reader loads the
//! lap, loads the fields with Acquire, and checks the lap again. A reader that sees any field from a later use of the
//! cell also sees the new lap.
#![forbid(unsafe_code)]

use super::id::EventId;
use super::layout::{Meta, State, Word};
use crate::sync::{AtomicU64, Ordering};

/// Storage for one entry in the deduplication table.
///
/// The claimer that owns the arena writes the entry, and the thread that holds the claim's token updates the state in
/// `meta`. Once the entry is dead-lettered, any thread may update the state with a compare-and-swap.
#[repr(align(32))]
#[derive(Default)]
pub(super) struct Cell {
    meta: AtomicU64,
    id: [AtomicU64; 2],
    next: AtomicU64,
}

/// A consistent snapshot of a cell.
pub(super) struct CellSnapshot {
    pub(super) id: EventId,
    pub(super) meta: Meta,
    pub(super) next: Word,
}

impl Cell {
    /// Loads the metadata, for statistics or before the owner reuses the cell. Relaxed is sufficient because the
    /// decision depends only on `meta`, and the owner's next store follows this load in that word's modification order.
    #[inline]
    pub(super) fn meta(&self) -> Meta {
        Meta(self.meta.load(Ordering::Relaxed))
    }

    /// Loads the overflow link. Only the owner, which is the only writer of this field, may call this.
    #[inline]
    pub(super) fn next(&self) -> Word {
        Word(self.next.load(Ordering::Relaxed))
    }

    /// Reserves the cell for reuse in a new lap of the arena. Only the owner may call this.
    ///
    /// Fails only if the cell held a dead-lettered claim that another thread has just reacquired.
    #[inline]
    pub(super) fn take(&self, found: Meta, lap: u32) -> bool {
        let taken = Meta::new(State::Free, lap, 0).0;
        // Relaxed: readers synchronize with the Release stores in `write`, which follow this store.
        if found.state() == State::DeadLettered {
            return self.meta.compare_exchange(found.0, taken, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        }
        self.meta.store(taken, Ordering::Relaxed);
        true
    }

    /// Writes the whole entry. The owner must have reserved the cell with `take`.
    #[inline]
    pub(super) fn write(&self, id: EventId, meta: Meta, next: Word) {
        let [one, other] = id.halves();
        // Release (all three stores): pairs with the Acquire loads in `read`. A reader that sees any of these values
        // also sees the new lap stored by `take`.
        self.id[0].store(one, Ordering::Release);
        self.id[1].store(other, Ordering::Release);
        self.next.store(next.0, Ordering::Release);
        // Release: pairs with the first load in `read`, for readers that do not go through a bucket
        // (`DedupTable::visit`).
        self.meta.store(meta.0, Ordering::Release);
    }

    /// Updates the overflow link of an entry that is not yet in a bucket. Only the owner may call this.
    #[inline]
    pub(super) fn relink(&self, next: Word) {
        self.next.store(next.0, Ordering::Release); // pairs with the Acquire loads in `read`
    }

    /// Discards an entry that was never inserted into a bucket. Only the owner may call this.
    #[inline]
    pub(super) fn abandon(&self) {
        let meta = Meta(self.meta.load(Ordering::Relaxed));
        self.meta.store(meta.with_state(State::Released).0, Ordering::Relaxed);
    }

    /// Returns the entry written in `lap`, or `None` if the cell has since been reused.
    #[inline]
    pub(super) fn read(&self, lap: u32) -> Option<CellSnapshot> {
        // Acquire: pairs with the Release in `settle`, so a reader that sees an outcome also sees the writes before it.
        // Also pairs with the Release store of `meta` in `write`.
        let meta = Meta(self.meta.load(Ordering::Acquire));
        if meta.lap() != lap {
            return None;
        }
        // Acquire (all three loads): pairs with the Release stores in `write`, and orders the second load of `meta`
        // after them.
        let one = self.id[0].load(Ordering::Acquire);
        let other = self.id[1].load(Ordering::Acquire);
        let next = Word(self.next.load(Ordering::Acquire));
        if Meta(self.meta.load(Ordering::Relaxed)).lap() != lap {
            return None;
        }
        Some(CellSnapshot { id: EventId::from_halves([one, other]), meta, next })
    }

    /// Records the claim's outcome. Only the token holder may call this.
    #[inline]
    pub(super) fn settle(&self, lap: u32, state: State) {
        let meta = Meta(self.meta.load(Ordering::Relaxed));
        let pending = meta.is(State::Pending, lap);
        debug_assert!(pending, "the token belongs to a different table");
        if pending {
            // A plain store is sufficient, because only the token holder writes to a pending claim. Release: pairs with
            // the first Acquire in `read`.
            self.meta.store(meta.with_state(state).0, Ordering::Release);
        }
    }

    /// Changes the state of a dead-lettered claim if its metadata still equals `found`. Any thread may call this.
    pub(super) fn transition(&self, found: Meta, state: State) -> bool {
        // Release: as in `settle`. Acquire: pairs with the `settle` call that dead-lettered the claim.
        self.meta.compare_exchange(found.0, found.with_state(state).0, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }
}
