//! Receives events: one trait, the `xdp` and `udp` backends, and an in-memory one for tests. The TCP server is a third backend.
//!
//! A backend knows its descriptors and its kernel interface. All share the [`IngestAgent`] that steps a backend, and [`intake`], which
//! turns bytes into events in the dispatcher's queue.

mod changes;
pub(crate) mod framing;
pub mod inputs;
pub mod intake;
pub mod memory;
mod pktgen;
mod released;
pub mod senders;
pub mod udp;
pub mod xdp;

pub use crate::runtime::DrainStatus;
pub use changes::Changes;
pub use intake::{Arrival, Intake, IntakeSpec};
pub use released::*;

use std::os::fd::BorrowedFd;

use crate::metrics::Spans;
use crate::runtime::agent::{Agent, Blocking, Cycle};
use crate::runtime::clock::Nanos;
use crate::runtime::{State, StateCell};

/// Where bytes come from.
pub trait Backend: Send {
    /// Takes in a bounded batch through `intake` and returns how many datagrams or reads that was. Keeps its
    /// position and returns when [`Intake::is_blocked`] says that the dispatcher's queue has no room.
    ///
    /// `state` decides what may be taken in: while it [takes nothing in](State::takes_in), AF_XDP still empties its
    /// rx ring (steering has been switched off in the program before) and keeps the fill ring full, sockets are read
    /// only when `Draining`, to their end.
    fn receive(&mut self, intake: &mut Intake, state: State, cycle: &Cycle) -> usize;

    /// Called once on the agent's thread before anything else.
    fn start(&mut self, _intake: &mut Intake) {}

    /// Called when the state changes, before the first `receive` under it.
    fn state_changed(&mut self, _intake: &mut Intake, _state: State) {}

    /// Whether [`receive`](Self::receive) costs no system call when there is nothing.
    fn asks_memory(&self) -> bool {
        false
    }

    /// Of a backend that [asks memory](Self::asks_memory): whether [`receive`](Self::receive) may find something.
    fn has_input(&self, _intake: &Intake) -> bool {
        true
    }

    /// While draining: nothing is left that this backend could still take in.
    fn drained(&self) -> bool;

    /// Kernel counters into `intake.counters`, other rare work. About once a millisecond.
    fn housekeeping(&mut self, _intake: &mut Intake, _now: Nanos) {}

    /// Called once, after everything else: gives back the slots it holds.
    fn end(&mut self, _intake: &mut Intake) {}

    /// What this backend measures, before anything is.
    fn spans(&self) -> Spans {
        Spans::new()
    }

    fn blocking(&self) -> Blocking {
        Blocking::Allowed
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>>;

    /// Whether the descriptors are others than when this was last asked.
    fn has_new_descriptors(&mut self) -> bool {
        false
    }
}

/// The agent around a backend.
pub struct IngestAgent<B> {
    name: String,
    backend: B,
    intake: Intake,
    state: StateCell,
    last_state: State,
    drain: DrainStatus,
}

impl<B: Backend> IngestAgent<B> {
    pub fn new(name: String, backend: B, intake: Intake, state: StateCell) -> Self {
        Self { name, backend, intake, state, last_state: State::Running, drain: DrainStatus::default() }
    }

    pub fn drain_status(&self) -> DrainStatus {
        self.drain.clone()
    }

    pub fn spans(&self) -> Spans {
        self.backend.spans()
    }

    pub fn intake(&self) -> &Intake {
        &self.intake
    }
}

impl<B: Backend> Agent for IngestAgent<B> {
    fn name(&self) -> &str {
        &self.name
    }

    fn start(&mut self) {
        self.intake.start();
        self.backend.start(&mut self.intake);
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        let state = self.state.get();
        if state != self.last_state {
            self.last_state = state;
            self.backend.state_changed(&mut self.intake, state);
            self.drain.set(false);
        }
        self.intake.reuse_memory();
        let pushed = self.intake.push_pending();
        if self.intake.is_blocked() {
            return pushed;
        }
        pushed + self.backend.receive(&mut self.intake, state, cycle)
    }

    fn is_source(&self) -> bool {
        true
    }

    fn asks_memory(&self) -> bool {
        self.backend.asks_memory()
    }

    fn has_input(&self) -> bool {
        self.intake.is_blocked() || self.backend.has_input(&self.intake)
    }

    fn housekeeping(&mut self, now: Nanos) {
        self.backend.housekeeping(&mut self.intake, now);
        self.intake.pool.reclaim();
        self.intake.pool.publish_gauges();
        self.intake.flush_counters();
        if self.last_state == State::Draining {
            self.drain.set(self.backend.drained() && !self.intake.is_blocked());
        }
    }

    fn blocking(&self) -> Blocking {
        if self.intake.is_blocked() { Blocking::Forbidden } else { self.backend.blocking() }
    }

    fn close(&mut self) {
        self.backend.end(&mut self.intake);
        self.intake.end();
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.backend.descriptors()
    }

    fn has_new_descriptors(&mut self) -> bool {
        self.backend.has_new_descriptors()
    }
}
