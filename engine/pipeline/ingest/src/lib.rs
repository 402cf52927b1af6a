//! Event ingestion: the [`Backend`] trait, and the `xdp` and `udp` backends. The TCP server is also a backend.
//!
//! Each backend handles its own file descriptors and kernel interface. An [`IngestAgent`] drives the backend, and
//! [`intake`] turns the received bytes into events in the dispatcher's queue.
#![forbid(unsafe_code)]

mod allowance;
mod changes;
mod coalescing;
mod drop_checks;
pub mod framing;
pub mod inputs;
pub mod intake;
mod kernel_queue;
pub mod pktgen;
pub mod senders;
pub mod udp;
pub mod xdp;

pub use allowance::{Allowance, LogWait, Traffic, WaitRule};
pub use changes::Changes;
use eventstream_core::runtime::DrainStatus;
use eventstream_core::runtime::agent::{Agent, AgentKind, Blocking, Cycle, Wakeups};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::{State, StateCell};
pub use intake::{Arrival, Datagram, Intake, IntakeSpec};

/// A source of received bytes, such as a NIC queue or a socket.
pub trait Backend: Wakeups + Send {
    const KIND: AgentKind = AgentKind::Source;

    /// Passes a bounded batch to `intake`, and returns the number of datagrams or reads. If [`Intake::is_blocked`]
    /// reports a full queue, returns early and resumes on the next call.
    ///
    /// In a state that [receives no datagrams](State::receives_datagrams), the AF_XDP backend keeps emptying its rx ring and
    /// refilling its fill ring. No new packets arrive, because the XDP program has stopped steering. Socket backends
    /// stop once their sockets are empty.
    fn receive(&mut self, intake: &mut Intake, state: State, cycle: &Cycle) -> usize;

    /// Called once on the agent's thread before anything else.
    fn start(&mut self, _intake: &mut Intake) {}

    /// Called when the state changes, before the first `receive` in the new state.
    fn state_changed(&mut self, _intake: &mut Intake, _state: State) {}

    /// Returns whether the backend has nothing left to receive during a drain.
    fn drained(&self) -> bool;

    /// Copies kernel counters to `intake.counters` and does other infrequent work. Called about once per millisecond.
    fn housekeeping(&mut self, _intake: &mut Intake, _now: Nanos) {}

    /// Returns the backend's slots to the pool. Called once, at shutdown.
    fn end(&mut self, _intake: &mut Intake) {}

    fn blocking(&self) -> Blocking;
}

/// Progress in draining a ring or socket that gets no new datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    /// The last read found datagrams, or more may arrive.
    Open,
    EmptySince(Nanos),
    Over,
}

impl Drain {
    /// Records an empty read. The drain is over once the reads have been empty for `pause_ns`.
    fn found_empty(&mut self, now: Nanos, pause_ns: Nanos) {
        *self = match *self {
            Self::Open => Self::EmptySince(now),
            Self::EmptySince(since) if now.saturating_sub(since) >= pause_ns => Self::Over,
            other => other,
        };
    }
}

/// A backend whose agent is compiled in the backend's own crate, which is optimized, instead of the caller's.
pub trait BoxedBackend: Backend + Sized {
    /// Turns the agent into a trait object. An implementation must not be inlined.
    fn boxed(agent: IngestAgent<Self>) -> Box<dyn Agent>;
}

/// The agent that drives a [`Backend`].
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

    pub fn intake(&self) -> &Intake {
        &self.intake
    }
}

impl<B: Backend> Agent for IngestAgent<B> {
    fn name(&self) -> &str {
        &self.name
    }

    fn kind(&self) -> AgentKind {
        B::KIND
    }

    fn start(&mut self) {
        self.intake.realtime.start();
        self.backend.start(&mut self.intake);
        self.intake.inputs.iter().for_each(|inputs| inputs.note_started());
        self.intake.inputs.iter_mut().for_each(|inputs| inputs.adopt_flows());
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        let state = self.state.get();
        if state != self.last_state {
            if state.receives_datagrams() != self.last_state.receives_datagrams() {
                self.intake.inputs.iter().for_each(|inputs| inputs.note_accepting(state.receives_datagrams()));
            }
            self.last_state = state;
            self.backend.state_changed(&mut self.intake, state);
            self.drain.set(false);
        }
        if !cycle.is_urgent || self.intake.is_blocked() {
            self.intake.reuse_memory();
        }
        let pushed = self.intake.push_pending();
        if self.intake.is_blocked() {
            return pushed;
        }
        pushed + self.backend.receive(&mut self.intake, state, cycle)
    }

    fn housekeeping(&mut self, now: Nanos) {
        self.backend.housekeeping(&mut self.intake, now);
        self.intake.housekeeping(now, self.last_state.receives_datagrams());
        if self.last_state == State::Draining {
            self.drain.set(self.backend.drained() && !self.intake.is_blocked());
        }
    }

    fn blocking(&self) -> Blocking {
        if self.intake.is_blocked() { Blocking::Forbidden } else { self.backend.blocking() }
    }

    fn wakeups(&mut self) -> Option<&mut dyn Wakeups> {
        Some(&mut self.backend)
    }

    fn close(&mut self) {
        self.backend.end(&mut self.intake);
        self.intake.close();
    }
}
