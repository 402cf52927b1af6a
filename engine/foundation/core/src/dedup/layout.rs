//! Bit layouts of bucket words, cell metadata and arena floors, which are each packed into 64 bits.
//!
//! This module contains only arithmetic. See `table` for which threads access these words, and with what ordering.
#![forbid(unsafe_code)]

/// Number of words per bucket, which fills one cache line. Loom uses two, because each word multiplies the number of
/// interleavings and two are enough to exercise wraparound and overflow.
pub(super) const SLOTS: usize = if cfg!(loom_model) { 2 } else { 8 };

/// Number of bits in a cell number, which identifies both the arena and the index within it. Allows up to 2^30 cells
/// (32 GiB).
pub(super) const CELL_BITS: u32 = 30;
/// Number of bits in a lap counter. The counter records how many times a cell has been used, modulo 4096.
const LAP_BITS: u32 = 12;
const TAG_BITS: u32 = 19;

const CELL_MASK: u64 = (1 << CELL_BITS) - 1;
const LAP_MASK: u64 = (1 << LAP_BITS) - 1;
const TAG_SHIFT: u32 = CELL_BITS + LAP_BITS;
const TAG_MASK: u64 = ((1 << TAG_BITS) - 1) << TAG_SHIFT;
const PRESENT: u64 = 1 << 61;
pub(super) const OVERFLOW: u64 = 1 << 62;
pub(super) const TURN: u64 = 1 << 63;
/// Mask of the bits that a lookup compares: the fingerprint and the present bit.
pub(super) const PROBED: u64 = TAG_MASK | PRESENT;

/// A bucket word, which points to the entry that a cell held in a particular lap.
///
/// It contains the cell number (30 bits), the lap (12 bits), the id's fingerprint (19 bits), a present bit, an overflow
/// bit and the bucket's turn bit. An empty word is zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(transparent)]
pub(super) struct Word(pub(super) u64);

impl Word {
    pub(super) const EMPTY: Self = Self(0);

    #[inline]
    pub(super) fn new(cell: u32, lap: u32, probe: u64) -> Self {
        Self(u64::from(cell) | (u64::from(lap) & LAP_MASK) << CELL_BITS | probe)
    }

    /// Returns the bit pattern that a lookup searches for, which consists of the present bit and the fingerprint. The
    /// fingerprint comes from the low bits of the hash, because the high bits select the bucket.
    #[inline]
    pub(super) fn probe(hash: u64) -> u64 {
        PRESENT | (hash << TAG_SHIFT & TAG_MASK)
    }

    #[inline]
    pub(super) fn matches(self, probe: u64) -> bool {
        (self.0 ^ probe) & PROBED == 0
    }

    #[inline]
    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[inline]
    pub(super) fn cell(self) -> u32 {
        (self.0 & CELL_MASK) as u32
    }

    #[inline]
    pub(super) fn lap(self) -> u32 {
        (self.0 >> CELL_BITS & LAP_MASK) as u32
    }

    #[inline]
    pub(super) fn has_overflow(self) -> bool {
        self.0 & OVERFLOW != 0
    }

    /// Returns the turn bit, which flips each time the slot is overwritten.
    #[cfg(any(test, not(target_arch = "x86_64"), loom_model, shuttle_model))]
    #[inline]
    pub(super) fn turn(self) -> bool {
        self.0 & TURN != 0
    }

    /// Prepares this word to overwrite `replaced`, by giving it the opposite turn bit. Pass `true` for `overflow` if
    /// the new entry links to older entries.
    #[inline]
    pub(super) fn in_place_of(self, replaced: Word, overflow: bool) -> Self {
        let turn = !replaced.0 & TURN;
        Self(self.0 & !(TURN | OVERFLOW) | turn | if overflow { OVERFLOW } else { 0 })
    }
}

/// The state of a cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum State {
    /// The cell has never been used, or its owner is currently writing to it.
    Free = 0,
    Pending = 1,
    Done = 2,
    DeadLettered = 3,
    /// The claim was released, so a resent event is treated as new. This state also marks an entry that lost an
    /// insertion race and was never added to a bucket.
    Released = 4,
}

const STATE_BITS: u32 = 3;
const TIME_SHIFT: u32 = STATE_BITS + LAP_BITS;
const TIME_BITS: u32 = 64 - TIME_SHIFT;

/// Times are stored in ticks of 1024 ns. The 49-bit value wraps after 18 years, so ages use modular arithmetic.
const TICK_SHIFT: u32 = 10;

/// Converts `ns` to ticks, rounding up. Saturates at the maximum representable age of nine years.
pub(super) fn ticks_ceil(ns: u64) -> u64 {
    ns.div_ceil(1 << TICK_SHIFT).min((1 << (TIME_BITS - 1)) - 1)
}

/// Converts `ticks` to nanoseconds.
pub(super) fn ticks_to_ns(ticks: u64) -> u64 {
    ticks.saturating_mul(1 << TICK_SHIFT)
}

/// A cell's state (3 bits), lap (12 bits) and claim time (49 bits).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Meta(pub(super) u64);

impl Meta {
    #[inline]
    pub(super) fn new(state: State, lap: u32, time_ns: u64) -> Self {
        Self(time_ns >> TICK_SHIFT << TIME_SHIFT | (u64::from(lap) & LAP_MASK) << STATE_BITS | state as u64)
    }

    #[inline]
    pub(super) fn state(self) -> State {
        match self.0 & ((1 << STATE_BITS) - 1) {
            1 => State::Pending,
            2 => State::Done,
            3 => State::DeadLettered,
            4 => State::Released,
            _ => State::Free,
        }
    }

    /// Returns whether the metadata has the given state and lap.
    #[inline]
    pub(super) fn is(self, state: State, lap: u32) -> bool {
        (self.0 ^ Self::new(state, lap, 0).0) & ((1 << TIME_SHIFT) - 1) == 0
    }

    #[inline]
    pub(super) fn with_state(self, state: State) -> Self {
        Self(self.0 & !((1 << STATE_BITS) - 1) | state as u64)
    }

    #[inline]
    pub(super) fn lap(self) -> u32 {
        (self.0 >> STATE_BITS & LAP_MASK) as u32
    }

    /// Returns the claim's age at `now_ns`, in ticks. Returns zero if the claim's timestamp is in the future, which
    /// happens when another thread's clock is slightly ahead.
    #[inline]
    pub(super) fn age_ticks(self, now_ns: u64) -> u64 {
        let age = (now_ns >> TICK_SHIFT).wrapping_sub(self.0 >> TIME_SHIFT) << TIME_SHIFT;
        ((age as i64) >> TIME_SHIFT).max(0) as u64
    }

    /// Returns whether the claim is older than `ticks` at `now_ns`. `ticks` must come from `ticks_ceil`.
    #[inline]
    pub(super) fn is_older(self, now_ns: u64, ticks: u64) -> bool {
        // The time occupies the top 49 bits, so 64-bit wrapping arithmetic handles its wraparound.
        let age = (now_ns >> TICK_SHIFT << TIME_SHIFT).wrapping_sub(self.0 >> TIME_SHIFT << TIME_SHIFT);
        age as i64 > (ticks << TIME_SHIFT) as i64
    }

    /// Returns the claim time. `now_ns` must be within nine years of that time.
    pub(super) fn time_ns(self, now_ns: u64) -> u64 {
        let now = now_ns >> TICK_SHIFT;
        let behind = now.wrapping_sub(self.0 >> TIME_SHIFT) << TIME_SHIFT;
        now.wrapping_sub(((behind as i64) >> TIME_SHIFT) as u64) << TICK_SHIFT
    }
}

const _: () = assert!(TIME_BITS == 49);

/// Whether an entry may still be in its cell, judging only by its lap and its arena's floor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Liveness {
    Live,
    Dead,
    /// The entry's lap does not show whether it is gone, so the caller must read the cell.
    Unknown,
}

/// The last lap in which an arena was filled, and a `pinned` flag, packed into one word.
///
/// If `pinned` is clear, all entries of earlier laps have been overwritten. If it is set, some of them were skipped,
/// because they were pending or linked to a pending entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Floor(pub(super) u64);

const PINNED: u64 = 1 << LAP_BITS;
/// Maximum number of laps that an entry can be behind the floor and still be recognized as gone from its lap alone. Lap
/// counters wrap at 4096, so the cell must be read for older entries.
const LAPS_BEHIND: u64 = 16;

impl Floor {
    pub(super) fn new(lap: u32, pinned: bool) -> Self {
        Self(u64::from(lap) | if pinned { PINNED } else { 0 })
    }

    /// Returns the lap in which the arena is filled next.
    pub(super) fn next_lap(self) -> u32 {
        ((self.0 + 1) & LAP_MASK) as u32
    }

    /// Checks whether an entry that was written to this arena in `lap` may still be there.
    #[inline]
    pub(super) fn liveness(self, lap: u32) -> Liveness {
        let ahead = u64::from(lap).wrapping_sub(self.0) & LAP_MASK;
        if ahead <= 1 {
            Liveness::Live
        } else if ahead > LAP_MASK - LAPS_BEHIND && self.0 & PINNED == 0 {
            Liveness::Dead
        } else {
            Liveness::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_metas_round_trip_at_their_limits() {
        let word = Word::new((1 << CELL_BITS) - 1, 4095, Word::probe(u64::MAX));
        assert_eq!((word.cell(), word.lap()), ((1 << CELL_BITS) - 1, 4095));
        assert!(word.matches(Word::probe(u64::MAX)) && !word.matches(Word::probe(0)));
        assert!(!Word::EMPTY.matches(Word::probe(0)), "an empty slot matches no fingerprint, not even zero");
        let placed = word.in_place_of(Word::EMPTY, true);
        assert!(placed.turn() && placed.has_overflow() && !word.in_place_of(placed, false).turn());
        let meta = Meta::new(State::Pending, 4095, u64::MAX).with_state(State::Released);
        assert_eq!((meta.state(), meta.lap()), (State::Released, 4095));
    }

    #[test]
    fn ages_survive_the_wrap_of_the_stored_time() {
        let wrap = 1u64 << (TIME_BITS + TICK_SHIFT);
        for base in [0, wrap - 2048, 3 * wrap - 1024, 1_800_000_000_000_000_000] {
            let meta = Meta::new(State::Done, 1, base);
            assert_eq!(meta.age_ticks(base + 10 * 1024), 10);
            assert_eq!(meta.age_ticks(base.saturating_sub(5000)), 0);
            assert!(meta.is_older(base + 10 * 1024, 9) && !meta.is_older(base + 10 * 1024, 10));
            assert!(!meta.is_older(base.saturating_sub(5000), 0) && !meta.is_older(base + 1024, ticks_ceil(u64::MAX)));
            assert_eq!(meta.time_ns(base + 4096), base >> TICK_SHIFT << TICK_SHIFT);
        }
    }

    #[test]
    fn floor_liveness_survives_lap_wraparound() {
        for lap in [1, 4094, 4095, 4096, 8191] {
            let at = |lap: u64| (lap & 4095) as u32;
            let floor = Floor::new(at(lap), false);
            assert_eq!([at(lap), floor.next_lap()].map(|lap| floor.liveness(lap)), [Liveness::Live; 2]);
            assert_eq!(floor.liveness(at(lap - 1)), Liveness::Dead);
            assert_eq!(floor.liveness(at(lap.wrapping_sub(20))), Liveness::Unknown);
            assert_eq!(Floor::new(at(lap), true).liveness(at(lap - 1)), Liveness::Unknown);
        }
    }
}
