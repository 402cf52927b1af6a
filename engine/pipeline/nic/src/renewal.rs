//! Passes replacement rings to a queue's agent after the control thread has closed the old ones.
//!
//!
//! - **Threads**: the control thread [offers](Renewal::offer) rings. The agent takes them during housekeeping, never on
//!   the data path.
//! - **Invariant**: offered rings are taken at most once. A newer offer replaces one that is still pending.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// State shared between the control thread and the agent of one queue.
pub struct Renewal<R> {
    offered: Mutex<Option<R>>,
    is_offered: AtomicBool,
    /// Heartbeat: the number of times the agent has run its housekeeping. If it stops increasing, the agent is stuck.
    rounds: AtomicU64,
}

impl<R> Default for Renewal<R> {
    fn default() -> Self {
        Self { offered: Mutex::default(), is_offered: AtomicBool::new(false), rounds: AtomicU64::new(0) }
    }
}

impl<R> Renewal<R> {
    /// Offers new rings to the agent, closing any that it has not taken yet. Called by the control thread.
    pub fn offer(&self, rings: R) {
        *self.offered.lock().unwrap_or_else(PoisonError::into_inner) = Some(rings);
        // Release: pairs with the agent's Acquire in `is_offered`.
        self.is_offered.store(true, Ordering::Release);
    }

    /// Withdraws a pending offer. Called by the control thread.
    pub(crate) fn withdraw(&self) {
        let mut offered = self.offered.lock().unwrap_or_else(PoisonError::into_inner);
        self.is_offered.store(false, Ordering::Release);
        *offered = None;
    }

    /// Returns whether the agent has yet to take the offered rings. By the time this becomes `false`, the agent has
    /// populated the new fill ring.
    pub(crate) fn is_offered(&self) -> bool {
        // Acquire: pairs with the Release in `offer` for the agent, and in `take` for the control thread.
        self.is_offered.load(Ordering::Acquire)
    }

    /// Returns the number of times the agent has run its housekeeping.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Records a heartbeat. Called by the agent.
    pub(super) fn count_round(&self) {
        // A Relaxed load and store suffice: the agent is the only writer, and the count synchronizes nothing.
        self.rounds.store(self.rounds.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Passes any offered rings to `serve`, and then marks the offer as taken. Called by the agent.
    pub(super) fn take(&self, serve: impl FnOnce(R)) {
        // The control thread holds the lock briefly while it makes a newer offer.
        let Ok(mut offered) = self.offered.try_lock() else { return };
        if let Some(rings) = offered.take() {
            serve(rings);
            // Release: the fill ring is full by the time the control thread sees this store.
            self.is_offered.store(false, Ordering::Release);
        }
    }
}
