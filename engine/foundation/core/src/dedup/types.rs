//! Configuration, result and statistics types for the deduplication table.
#![forbid(unsafe_code)]

use std::num::NonZeroU64;

use super::layout::{Meta, State, Word};

/// Table parameters, which determine its memory use.
#[derive(Clone, Copy, Debug)]
pub struct DedupConfig {
    /// Maximum number of ids in the table. The claimers share them.
    pub capacity: usize,
    /// How long an id is retained after it is claimed, in nanoseconds.
    pub window_ns: u64,
    /// Number of threads that claim ids.
    pub claimers: usize,
}

/// An error returned when a table's configuration is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DedupError {
    /// The capacity, window or number of claimers is zero.
    #[error("the deduplication capacity, window and number of claiming threads must all be greater than zero")]
    Zero,
    /// The table would need more than 2^30 cells.
    #[error("deduplication is limited to 2^30 ids")]
    TooLarge,
}

/// A token that lets the winner of a claim record its outcome once, from any thread. If the token is dropped, the claim
/// stays pending forever.
#[must_use = "a claim stays pending until its token is used"]
#[derive(Debug)]
pub struct ClaimToken(NonZeroU64);

impl ClaimToken {
    /// Sentinel for a claim that could not be stored in the table. It cannot collide with a real bucket word, because
    /// its present bit is clear.
    const UNREMEMBERED: u64 = 1 << 63;

    #[inline]
    pub(super) fn new(cell: u32, lap: u32) -> Self {
        // The word's "present" bit makes it non-zero.
        Self(NonZeroU64::new(Word::new(cell, lap, Word::probe(0)).0).expect("a cell's word must be nonzero"))
    }

    pub(super) fn unremembered() -> Self {
        Self(NonZeroU64::new(Self::UNREMEMBERED).expect("exactly one bit must be set"))
    }

    pub(super) fn word(&self) -> Word {
        Word(self.0.get())
    }

    /// Returns whether the claim was stored in the table. If it was not, later copies of the event are treated as new.
    pub fn is_remembered(&self) -> bool {
        self.0.get() != Self::UNREMEMBERED
    }
}

/// A handle to another thread's pending claim, used to poll for its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingClaim(Word);

impl PendingClaim {
    pub(super) fn new(word: Word) -> Self {
        Self(word)
    }

    pub(super) fn word(self) -> Word {
        self.0
    }
}

/// The outcome of a claim that was pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Settled {
    Done,
    DeadLettered,
    /// The event was lost, so a resend is treated as new.
    Released,
    /// The outcome is unknown, because the table was full and the entry was evicted.
    Forgotten,
}

/// The state of the first event that claimed an id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimState {
    Pending,
    Done,
    DeadLettered,
}

/// The outcome of an event that is restored from the log or the dead letter queue at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done,
    DeadLettered,
}

/// A table's gauges and counters, summed over its claimers. Each claimer publishes them in `Claimer::housekeep`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DedupStats {
    pub capacity: u64,
    /// Number of cells whose entries may still be live.
    pub occupied: u64,
    /// Number of ids evicted before they expired, because the table was full.
    pub evicted_early: u64,
    /// Number of events admitted without being recorded, because every candidate cell was pending.
    pub unremembered: u64,
    /// Number of times a cell was skipped because it was pending or linked to a pending entry.
    pub pending_passed_over: u64,
    /// How long ids are actually retained, in nanoseconds. This is shorter than the configured window while the table
    /// is full.
    pub effective_window_ns: u64,
    pub memory_bytes: u64,
}

#[inline]
pub(super) fn claim_state(meta: Meta) -> ClaimState {
    match meta.state() {
        State::Done => ClaimState::Done,
        State::DeadLettered => ClaimState::DeadLettered,
        State::Pending | State::Free | State::Released => ClaimState::Pending,
    }
}
