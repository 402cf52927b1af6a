//! The engine's run state, which the data path reads with one relaxed load.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// The engine's run state, which determines how it handles new events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum State {
    Running = 0,
    /// No new events are accepted. Events in flight are completed.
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
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Draining => "draining",
            Self::Dropping => "dropping",
            Self::Emergency => "emergency",
        }
    }

    /// Returns whether ingest agents accept new events in this state.
    #[inline]
    pub const fn takes_in(self) -> bool {
        !matches!(self, Self::Paused | Self::Draining)
    }
}

/// The state, shared between threads.
#[derive(Clone, Debug)]
pub struct StateCell(Arc<AtomicU8>);

impl StateCell {
    pub fn new(state: State) -> Self {
        Self(Arc::new(AtomicU8::new(state as u8)))
    }

    #[inline]
    pub fn get(&self) -> State {
        // Relaxed: a state change publishes no other data, and one more duty cycle in the old state is harmless.
        match self.0.load(Ordering::Relaxed) {
            0 => State::Running,
            1 => State::Paused,
            2 => State::Draining,
            3 => State::Dropping,
            _ => State::Emergency,
        }
    }

    pub fn set(&self, state: State) {
        self.0.store(state as u8, Ordering::Relaxed);
    }
}
