//! The engine's run state, which the data path reads with one relaxed load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

/// The engine's run state, which determines how it handles new events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
#[repr(u8)]
pub enum State {
    Running = 0,
    /// TCP senders wait, and datagram events wait in the backlog. The workers complete the events that they have.
    Paused = 1,
    /// No new events are accepted. The engine shuts down once the events in flight have completed.
    Draining = 2,
    /// Datagram events with batch or low priority are shed to the dead letter queue.
    Dropping = 3,
    /// All non-critical datagram events are shed to the dead letter queue.
    Emergency = 4,
}

impl State {
    pub const ALL: [Self; 5] = [Self::Running, Self::Paused, Self::Draining, Self::Dropping, Self::Emergency];

    pub const fn name(self) -> &'static str {
        self.into_str()
    }

    /// Returns whether new datagrams are received in this state.
    #[inline]
    pub const fn receives_datagrams(self) -> bool {
        !matches!(self, Self::Draining)
    }

    /// Returns whether new events reach the workers in this state.
    #[inline]
    pub const fn takes_in(self) -> bool {
        !matches!(self, Self::Paused | Self::Draining)
    }
}

/// The state, shared between threads.
#[derive(Clone, Debug)]
pub struct StateCell(Arc<Cells>);

#[derive(Debug)]
struct Cells {
    state: AtomicU8,
    is_overdue: AtomicBool,
}

impl StateCell {
    pub fn new(state: State) -> Self {
        Self(Arc::new(Cells { state: AtomicU8::new(state as u8), is_overdue: AtomicBool::new(false) }))
    }

    #[inline]
    pub fn get(&self) -> State {
        // Relaxed: a state change publishes no other data, and one more duty cycle in the old state is harmless.
        match self.0.state.load(Ordering::Relaxed) {
            0 => State::Running,
            1 => State::Paused,
            2 => State::Draining,
            3 => State::Dropping,
            _ => State::Emergency,
        }
    }

    pub fn set(&self, state: State) {
        self.0.state.store(state as u8, Ordering::Relaxed);
    }

    /// Returns whether a stop or a restart has used up its time for handlers and for a quorum. The events that still
    /// wait for them become dead letters, or go to the next run. This can precede [`State::Draining`].
    #[inline]
    pub fn is_overdue(&self) -> bool {
        self.0.is_overdue.load(Ordering::Relaxed)
    }

    pub fn set_overdue(&self, is_overdue: bool) {
        self.0.is_overdue.store(is_overdue, Ordering::Relaxed);
    }
}
