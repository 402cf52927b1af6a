//! The engine's state. The data path reads it with one relaxed load.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// What the engine does with new events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum State {
    Running = 0,
    /// Takes in nothing new; events in flight finish.
    Paused = 1,
    /// Takes in nothing new, finishes events in flight, then the engine ends.
    Draining = 2,
    /// Datagram events of batch and low priority go to the dead letter queue.
    Dropping = 3,
    /// All datagram events but critical ones go to the dead letter queue.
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

    /// Whether ingest takes in new events.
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
        // Relaxed: a state change publishes no other data, and a duty cycle more under the old state does no harm.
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
