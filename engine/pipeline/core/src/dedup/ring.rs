//! The owner's side of an arena, which allocates cells and evicts old entries.
//!
//! Cells are used in time order. `head` is the position of the next entry. `floor` trails it and advances past expired
//! entries, by a bounded number of cells per insertion, or when `head` wraps around to it. There is no sweep: an
//! expired entry stays in its cell until the cell is reused, and lookups ignore it.
//!
//! `head` skips a pending cell, which keeps its old lap. It also skips any cell whose `next` chain leads to a pending
//! entry, because reusing that cell would make the pending entry unreachable.
#![forbid(unsafe_code)]

use super::cell::Cell;
use super::claimer::Claim;
use super::layout::{Floor, Meta, Position, State, Word, ticks_to_ns};
use super::table::DedupTable;
use super::types::ClaimToken;
use crate::memory::prefetch;
use crate::sync::Ordering;

/// Number of insertions between floor updates. This amortizes the store to a cache line that other claimers read.
const HOUSEKEEP_EVERY: u32 = if cfg!(loom_model) { 1 } else { 16 };
/// Maximum number of cells that the floor advances per update. Twice the update interval, so that the floor can catch
/// up.
const HOUSEKEEP_CELLS: u32 = 2 * HOUSEKEEP_EVERY;
/// Number of cells per cache line. This is 1 under model checking, where atomics are larger.
const CELLS_PER_LINE: usize = if size_of::<Cell>() < 64 { 64 / size_of::<Cell>() } else { 1 };
/// Maximum number of pending cells to skip when searching for a free cell, which bounds the cost of a claim. At this
/// limit, the event is admitted without recording its id. The next claim continues the search from the same position.
const SKIP_MAX: u32 = 32;

pub(super) struct Ring {
    arena: u32,
    /// Index of the arena's first cell in the table's cell array.
    base: u32,
    head: Position,
    /// Number of cells between the floor and `head`.
    occupied: u32,
    /// The arena stays pinned until `head` reaches this position. While it is pinned, cells behind the floor may still
    /// be pending.
    pinned_until: Position,
    until_housekeeping: u32,
    evicted_early: u64,
    unremembered: u64,
    pending_passed_over: u64,
    /// The metadata and eviction time of the last evicted entry. `None` if that entry had already expired.
    last_evicted: Option<(Meta, u64)>,
}

impl Ring {
    pub(super) fn new(arena: u32, table: &DedupTable) -> Self {
        Self {
            arena,
            base: arena * table.arena_len,
            head: Position::START,
            occupied: 0,
            pinned_until: Position::START,
            until_housekeeping: HOUSEKEEP_EVERY,
            evicted_early: 0,
            unremembered: 0,
            pending_passed_over: 0,
            last_evicted: None,
        }
    }

    #[inline]
    pub(super) fn cell<'t>(&self, table: &'t DedupTable, index: u32) -> &'t Cell {
        table.cell(self.cell_number(index))
    }

    #[inline]
    pub(super) fn cell_number(&self, index: u32) -> u32 {
        self.base + index
    }

    /// Records an insertion, and runs housekeeping if it is due. `unlinked` is the number of unexpired entries that the
    /// insertion evicted from the bucket.
    #[inline]
    pub(super) fn inserted(&mut self, table: &DedupTable, unlinked: u64, now_ns: u64) {
        self.evicted_early += unlinked;
        self.until_housekeeping -= 1;
        if self.until_housekeeping == 0 {
            self.housekeep(table, now_ns);
        }
    }

    /// Admits an event without recording its id, because no cell is available.
    #[cold]
    pub(super) fn admit_unremembered(&mut self) -> Claim {
        self.unremembered += 1;
        Claim::Won(ClaimToken::unremembered())
    }

    /// Reserves the next reusable cell in the arena.
    #[inline(always)]
    pub(super) fn take_cell<'t>(&mut self, table: &'t DedupTable, now_ns: u64) -> Option<(Position, &'t Cell)> {
        let position = self.head;
        let cell = self.cell(table, position.index);
        let found = cell.meta();
        // Fast path: the cell's claim is complete, and no other entries are chained to it.
        let plain = matches!(found.state(), State::Free | State::Done | State::Released);
        if !plain || !cell.next().is_empty() || !cell.take(found, position.short_lap()) {
            return self.take_cell_slow(table, now_ns);
        }
        // Entries before the floor have expired, so this is only an eviction if the arena is full.
        if self.occupied == table.arena_len && found.state() == State::Done {
            self.evict(table, found, 0, now_ns);
        }
        self.advance_head(table);
        Some((position, cell))
    }

    #[inline(never)]
    fn take_cell_slow<'t>(&mut self, table: &'t DedupTable, now_ns: u64) -> Option<(Position, &'t Cell)> {
        for passed_over in 0..=SKIP_MAX {
            let position = self.head;
            let cell = self.cell(table, position.index);
            let found = cell.meta();
            if let Some(behind) = self.live_chain_len(table, position.index, cell, found, now_ns)
                && cell.take(found, position.short_lap())
            {
                if matches!(found.state(), State::Done | State::DeadLettered) {
                    self.evict(table, found, behind, now_ns);
                }
                self.advance_head(table);
                return Some((position, cell));
            }
            if passed_over < SKIP_MAX {
                self.skip_cell(table);
            }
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

    /// Returns the number of unexpired entries chained to the cell. Returns `None` if the cell cannot be reused,
    /// because its own entry or a chained entry is pending.
    fn live_chain_len(&self, table: &DedupTable, index: u32, cell: &Cell, found: Meta, now_ns: u64) -> Option<u64> {
        if found.state() == State::Pending {
            return None;
        }
        let (pending, remembered) = match cell.next() {
            Word::EMPTY => (false, 0),
            next => table.behind(next, now_ns),
        };
        let stays = pending && table.reachable(self.cell_number(index), cell);
        (!stays).then_some(remembered)
    }

    #[inline]
    fn advance_head(&mut self, table: &DedupTable) {
        // The cell at `head` has been reused or pinned. If the floor was at that cell, it advances too.
        self.occupied = (self.occupied + 1).min(table.arena_len);
        self.head.advance(table.arena_len);
    }

    #[cold]
    fn skip_cell(&mut self, table: &DedupTable) {
        self.pending_passed_over += 1;
        self.pin(table);
        self.advance_head(table);
    }

    /// Pins the arena for one full lap, so that lookups do not assume that entries behind the floor have expired.
    /// Called when such an entry is pending or links to a pending entry.
    fn pin(&mut self, table: &DedupTable) {
        self.pinned_until = self.head.lap_later();
        self.pinned_until.advance(table.arena_len);
    }

    /// Advances the floor, and publishes it along with the statistics.
    pub(super) fn housekeep(&mut self, table: &DedupTable, now_ns: u64) {
        self.until_housekeeping = HOUSEKEEP_EVERY;
        let mut floor = self.floor(table);
        for _ in 0..HOUSEKEEP_CELLS.min(self.occupied) {
            if !self.floor_may_pass(table, floor, now_ns) {
                break;
            }
            floor.advance(table.arena_len);
            self.occupied -= 1;
        }
        // Prefetch the cells for the next floor update, which were evicted from the CPU cache long ago.
        for ahead in (0..HOUSEKEEP_EVERY).step_by(CELLS_PER_LINE) {
            prefetch(self.cell(table, (floor.index + ahead).min(table.arena_len - 1)));
        }
        self.publish(table);
    }

    /// Returns whether the floor can advance past the entry at `floor`.
    #[inline(always)]
    fn floor_may_pass(&mut self, table: &DedupTable, floor: Position, now_ns: u64) -> bool {
        let cell = self.cell(table, floor.index);
        let found = cell.meta();
        if found.is(State::Done, floor.short_lap()) && cell.next().is_empty() {
            return table.surely_expired(found, now_ns);
        }
        self.floor_may_pass_slow(table, floor, now_ns)
    }

    #[inline(never)]
    fn floor_may_pass_slow(&mut self, table: &DedupTable, floor: Position, now_ns: u64) -> bool {
        let cell = self.cell(table, floor.index);
        let found = cell.meta();
        let current = found.lap() == floor.short_lap();
        match found.state() {
            // This includes pending entries. A batch's claims only complete after the whole batch is claimed, and still
            // need their full window.
            State::Pending | State::Done | State::DeadLettered if current && !table.surely_expired(found, now_ns) => {
                return false;
            }
            State::Pending => self.pin(table),
            _ => {
                let next = cell.next();
                if !next.is_empty() && table.behind(next, now_ns).0 {
                    self.pin(table);
                }
            }
        }
        true
    }

    fn floor(&self, table: &DedupTable) -> Position {
        let Position { lap, index } = self.head;
        match index.checked_sub(self.occupied) {
            Some(index) => Position { lap, index },
            None => Position { lap: lap - 1, index: index + (table.arena_len - self.occupied) },
        }
    }

    fn publish(&self, table: &DedupTable) {
        let arena = &table.arenas[self.arena as usize];
        let pinned = self.head < self.pinned_until;
        let effective = match self.last_evicted {
            Some((found, at)) if self.occupied == table.arena_len => {
                ticks_to_ns(found.age_ticks(at)).min(table.window_ns())
            }
            _ => table.window_ns(),
        };
        // Relaxed: the values are independent. A stale floor is lower, which is conservative.
        arena.floor.store(Floor::new(self.floor(table), pinned).0, Ordering::Relaxed);
        arena.occupied.store(u64::from(self.occupied), Ordering::Relaxed);
        arena.evicted_early.store(self.evicted_early, Ordering::Relaxed);
        arena.unremembered.store(self.unremembered, Ordering::Relaxed);
        arena.pending_passed_over.store(self.pending_passed_over, Ordering::Relaxed);
        arena.effective_window_ns.store(effective, Ordering::Relaxed);
    }
}
