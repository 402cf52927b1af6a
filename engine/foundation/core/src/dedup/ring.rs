//! A claimer's path through the [arenas](super::arenas), on which it allocates cells and evicts old entries.
//!
//! Cells are used in time order. There is no sweep: an expired entry stays in its cell until the cell is reused, and
//! lookups ignore it.
//!
//! A pending cell is skipped, and keeps its old lap. So is any cell whose `next` chain leads to a pending entry,
//! because reusing that cell would make the pending entry unreachable.
#![forbid(unsafe_code)]

use std::ops::Range;

use super::cell::Cell;
use super::claimer::Claim;
use super::id::EventId;
use super::layout::{Floor, Meta, State, Word, ticks_to_ns};
use super::table::DedupTable;
use super::types::ClaimToken;
use crate::sync::Ordering;

/// Maximum number of pending cells to skip when searching for a free cell, which bounds the cost of a claim. At this
/// limit, the event is admitted without recording its id. The next claim continues the search from the same position.
const SKIP_MAX: u32 = 32;

pub(super) struct Ring {
    /// The claimer's index.
    claimer: u32,
    arena: u32,
    /// The cells of the arena that this lap has not reached.
    remaining: Range<u32>,
    lap: u32,
    /// Whether this lap has skipped a cell.
    is_pinned: bool,
    evicted_early: u64,
    unremembered: u64,
    pending_passed_over: u64,
    /// The metadata and eviction time of the last evicted entry. `None` if that entry had already expired.
    last_evicted: Option<(Meta, u64)>,
}

impl Ring {
    pub(super) fn new(claimer: u32, table: &DedupTable) -> Self {
        Self {
            claimer,
            arena: claimer,
            remaining: table.arenas.cells(claimer),
            lap: table.arenas.floor(claimer).next_lap(),
            is_pinned: false,
            evicted_early: 0,
            unremembered: 0,
            pending_passed_over: 0,
            last_evicted: None,
        }
    }

    /// Records the number of unexpired entries that an insertion evicted from its bucket.
    #[inline]
    pub(super) fn count_unlinked(&mut self, count: u64) {
        self.evicted_early += count;
    }

    /// Admits an event without recording its id, because no cell is available.
    #[cold]
    pub(super) fn admit_unremembered(&mut self) -> Claim {
        self.unremembered += 1;
        Claim::Won(ClaimToken::unremembered())
    }

    /// Writes a pending entry to the next reusable cell. Returns the cell's number and lap.
    #[inline(always)]
    pub(super) fn write(&mut self, table: &DedupTable, id: EventId, next: Word, now_ns: u64) -> Option<(u32, u32)> {
        let cell = self.take_cell(table, now_ns).or_else(|| self.take_cell_slow(table, now_ns))?;
        cell.write(id, Meta::new(State::Pending, self.lap, now_ns), next);
        self.remaining.start += 1;
        Some((self.remaining.start - 1, self.lap))
    }

    /// Reserves the first remaining cell if its claim is complete, and no other entries are chained to it.
    #[inline(always)]
    fn take_cell<'t>(&mut self, table: &'t DedupTable, now_ns: u64) -> Option<&'t Cell> {
        let cell = table.cell(self.remaining.clone().next()?);
        let found = cell.meta();
        let plain = matches!(found.state(), State::Free | State::Done | State::Released);
        if !plain || !cell.next().is_empty() || !cell.take(found, self.lap) {
            return None;
        }
        if found.state() == State::Done {
            self.evict(table, found, 0, now_ns);
        }
        Some(cell)
    }

    /// Advances to a cell that can be reused, and reserves it.
    #[inline(never)]
    fn take_cell_slow<'t>(&mut self, table: &'t DedupTable, now_ns: u64) -> Option<&'t Cell> {
        for _ in 0..SKIP_MAX {
            if self.remaining.is_empty() {
                self.arena = table.arenas.exchange(self.arena, Floor::new(self.lap, self.is_pinned));
                self.remaining = table.arenas.cells(self.arena);
                (self.lap, self.is_pinned) = (table.arenas.floor(self.arena).next_lap(), false);
            }
            let cell = table.cell(self.remaining.start);
            let found = cell.meta();
            if let Some(behind) = live_chain_len(table, self.remaining.start, found, now_ns)
                && cell.take(found, self.lap)
            {
                if matches!(found.state(), State::Done | State::DeadLettered) {
                    self.evict(table, found, behind, now_ns);
                }
                return Some(cell);
            }
            self.pending_passed_over += 1;
            self.is_pinned = true;
            self.remaining.start += 1;
        }
        None
    }

    /// Records the eviction of an entry. `behind` is the number of entries in its overflow chain, which become
    /// unreachable with it.
    #[inline(always)]
    fn evict(&mut self, table: &DedupTable, found: Meta, behind: u64, now_ns: u64) {
        let early = !table.expired(found, now_ns);
        self.evicted_early += if early { 1 + behind } else { 0 };
        self.last_evicted = early.then_some((found, now_ns));
    }

    pub(super) fn publish(&self, table: &DedupTable, now_ns: u64) {
        let gauges = &table.gauges[self.claimer as usize];
        let missed = self.last_evicted.filter(|(found, _)| !table.expired(*found, now_ns));
        let effective = missed.map_or(table.window_ns(), |(found, at)| ticks_to_ns(found.age_ticks(at)));
        // Relaxed: the values are independent.
        gauges.now_ns.store(now_ns, Ordering::Relaxed);
        gauges.evicted_early.store(self.evicted_early, Ordering::Relaxed);
        gauges.unremembered.store(self.unremembered, Ordering::Relaxed);
        gauges.pending_passed_over.store(self.pending_passed_over, Ordering::Relaxed);
        gauges.effective_window_ns.store(effective, Ordering::Relaxed);
    }
}

/// Returns the number of unexpired entries chained to a cell. Returns `None` if the cell cannot be reused, because its
/// own entry or a chained entry is pending.
fn live_chain_len(table: &DedupTable, number: u32, found: Meta, now_ns: u64) -> Option<u64> {
    if found.state() == State::Pending {
        return None;
    }
    let cell = table.cell(number);
    let (pending, remembered) = table.behind(cell.next(), now_ns);
    let stays = pending && table.reachable(number, cell);
    (!stays).then_some(remembered)
}
