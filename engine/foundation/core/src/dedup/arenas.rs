//! Divides the table's cells into arenas, and lends them to the claimers.
//!
//! A claimer fills one arena at a time, and then exchanges it for the one that was filled longest ago. A busy claimer
//! can therefore use all cells except for one arena per other claimer, and claimers share no cache line in between.
//!
//! - **Invariant**: an arena has at most one owner, which alone may reuse its cells.
#![forbid(unsafe_code)]

use std::ops::Range;

use super::layout::{Floor, Liveness, Word};
use crate::sync::{AtomicU64, Ordering};

/// Minimum number of arenas per claimer. An id outlasts the filling of all but two per claimer, or 97 % of the cells.
/// Loom checks the exchange in a model of its own.
const ARENAS_PER_CLAIMER: usize = if cfg!(loom_model) { 1 } else { 64 };
/// The turn of an arena that has an owner.
const OWNED: u64 = u64::MAX;

pub(super) struct Arenas {
    floors: Box<[AtomicU64]>,
    /// The order in which the arenas are reused. No turn is given twice.
    turns: Box<[AtomicU64]>,
    next_turn: AtomicU64,
    /// Binary logarithm of the number of cells in an arena. The last arena may have fewer.
    shift: u32,
    cell_count: u32,
}

impl Arenas {
    /// Creates the arenas. Each claimer owns the one with its own index.
    pub fn new(cell_count: usize, claimers: usize) -> Self {
        let shift = (cell_count / claimers / ARENAS_PER_CLAIMER).max(1).ilog2();
        let count = cell_count.div_ceil(1 << shift) as u64;
        Self {
            floors: (0..count).map(|_| AtomicU64::new(Floor::new(0, false).0)).collect(),
            turns: (0..count)
                .map(|arena| AtomicU64::new(if arena < claimers as u64 { OWNED } else { arena }))
                .collect(),
            next_turn: AtomicU64::new(count),
            shift,
            cell_count: cell_count as u32,
        }
    }

    pub fn count(&self) -> u32 {
        self.floors.len() as u32
    }

    /// Returns the numbers of an arena's cells.
    pub fn cells(&self, arena: u32) -> Range<u32> {
        arena << self.shift..self.cell_count.min((arena + 1) << self.shift)
    }

    #[inline]
    pub fn floor(&self, arena: u32) -> Floor {
        // Relaxed: the floor only advances, so a stale value is conservative. A new owner acquires it in `exchange`.
        Floor(self.floors[arena as usize].load(Ordering::Relaxed))
    }

    #[inline]
    pub fn liveness(&self, word: Word) -> Liveness {
        self.floor(word.cell() >> self.shift).liveness(word.lap())
    }

    /// Records that the caller has filled its arena, and returns its next one. That is the same arena if all others
    /// have owners.
    pub fn exchange(&self, filled: u32, floor: Floor) -> u32 {
        self.floors[filled as usize].store(floor.0, Ordering::Relaxed);
        // The loop only repeats if another claimer's exchange succeeded.
        loop {
            let turns = self.turns.iter().map(|turn| turn.load(Ordering::Relaxed));
            let Some((turn, oldest)) = turns.zip(0..).min().filter(|(turn, _)| *turn != OWNED) else { return filled };
            // Acquire: pairs with the Release below, so that the new owner sees the previous one's cells and floor.
            if self.turns[oldest].compare_exchange(turn, OWNED, Ordering::Acquire, Ordering::Relaxed).is_ok() {
                self.turns[filled as usize].store(self.next_turn.fetch_add(1, Ordering::Relaxed), Ordering::Release);
                return oldest as u32;
            }
        }
    }
}
