//! How a queue's agent gets rings in place of those that control has closed.
//!
//! - **Threads**: control [offers](Renewal::offer) rings; the agent takes them in its housekeeping, never on the data path.
//! - **Invariant**: rings that were offered are taken once, or replaced by newer ones before.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// Between control and the agent of one queue.
pub struct Renewal<R> {
    offered: Mutex<Option<R>>,
    is_offered: AtomicBool,
    /// The agent's rounds of housekeeping: it is stuck if they stand still.
    rounds: AtomicU64,
}

impl<R> Default for Renewal<R> {
    fn default() -> Self {
        Self { offered: Mutex::default(), is_offered: AtomicBool::new(false), rounds: AtomicU64::new(0) }
    }
}

impl<R> Renewal<R> {
    /// Control: gives the agent rings to go on with. Those offered before and not taken are closed.
    pub fn offer(&self, rings: R) {
        *self.offered.lock().unwrap_or_else(PoisonError::into_inner) = Some(rings);
        // Release: pairs with the agent's Acquire in `is_offered`.
        self.is_offered.store(true, Ordering::Release);
    }

    /// Control: takes an offer back.
    pub fn withdraw(&self) {
        let mut offered = self.offered.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_offered.store(false, Ordering::Release);
        *offered = None;
    }

    /// Whether rings wait for the agent. Once they do not, their fill ring is full.
    pub fn is_offered(&self) -> bool {
        // Acquire: pairs with the Release in `offer`, and in `settled` for control.
        self.is_offered.load(Ordering::Acquire)
    }

    /// How often the agent has done its housekeeping.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Agent: another round of housekeeping.
    pub(super) fn count_round(&self) {
        // Relaxed, and no read-modify-write: the agent is the only writer, and the figure orders nothing.
        self.rounds.store(self.rounds.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Agent: takes what is offered and has `serve` put it to use before control is told.
    pub(super) fn take(&self, serve: impl FnOnce(R)) {
        // Control holds the lock for moments, when it offers something newer.
        let Ok(mut offered) = self.offered.try_lock() else { return };
        if let Some(rings) = offered.take() {
            serve(rings);
            // Release: the fill ring is full when control sees this.
            self.is_offered.store(false, Ordering::Release);
        }
    }
}
