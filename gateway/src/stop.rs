//! The signal that stops a bridge's threads.
//!
//! - **Threads**: the supervisor sets it, and the readers and writers read it.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::sync::lock;

#[derive(Default)]
pub struct Stop {
    state: Mutex<State>,
    has_changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Once the stop is requested, the time until which the writers may begin new requests.
    drain_until: Option<Instant>,
    /// The time at which unfinished requests are abandoned. Without one, the writers wait for a stalled receiver.
    deadline: Option<Instant>,
}

impl Stop {
    /// Stops the readers now, and the writers once their lanes are empty or `drain_time` has passed.
    pub fn request(&self, drain_time: Duration) {
        lock(&self.state).drain_until.get_or_insert(Instant::now() + drain_time);
        self.has_changed.notify_all();
    }

    pub fn is_requested(&self) -> bool {
        lock(&self.state).drain_until.is_some()
    }

    pub fn drain_until(&self) -> Instant {
        lock(&self.state).drain_until.unwrap_or_else(Instant::now)
    }

    /// Sets the deadline to `timeout` after the drain or after now, unless it is already earlier.
    pub fn limit(&self, timeout: Duration) {
        let latest = self.drain_until().max(Instant::now()) + timeout;
        let deadline = &mut lock(&self.state).deadline;
        *deadline = Some(deadline.map_or(latest, |earlier| earlier.min(latest)));
    }

    /// Returns whether the writers keep waiting for a stalled receiver.
    pub fn is_unlimited(&self) -> bool {
        let state = lock(&self.state);
        state.drain_until.is_some() && state.deadline.is_none()
    }

    /// Returns whether the deadline passed at least `margin` ago.
    pub fn is_overdue(&self, margin: Duration) -> bool {
        lock(&self.state).deadline.is_some_and(|deadline| deadline + margin <= Instant::now())
    }

    /// Returns whether at most `margin` is left until the deadline.
    pub fn is_near_deadline(&self, margin: Duration) -> bool {
        lock(&self.state).deadline.is_some_and(|deadline| deadline <= Instant::now() + margin)
    }

    /// Waits up to `timeout` for the signal. Returns whether the stop was requested.
    pub fn wait(&self, timeout: Duration) -> bool {
        let waited = self.has_changed.wait_timeout_while(lock(&self.state), timeout, |it| it.drain_until.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.drain_until.is_some()
    }
}
