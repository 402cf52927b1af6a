//! The interface between a runner and the data path stages that it runs.

use std::os::fd::BorrowedFd;

use super::Readiness;
use crate::clock::Nanos;

/// The context that a runner passes to each duty cycle.
#[derive(Clone, Copy, Debug)]
pub struct Cycle {
    /// The current time, read once per round and shared by the runner's agents.
    pub now: Nanos,
    /// Whether the runner is busy, meaning that the previous round found work or a NIC ring has produced work in this
    /// round.
    ///
    /// While this is set, an agent that polls with a system call should do so only at its own interval. Otherwise, it
    /// should poll immediately. A busy-spinning runner with a [ring](AgentKind::Ring) also sets this
    /// in most idle rounds, and steps its other sources only once per millisecond while they are quiet.
    pub busy: bool,
    /// Whether the agent may leave out upkeep, such as reclaiming memory, so that a packet does not wait for it. A
    /// runner that spins on its rings sets this only between two ordinary cycles.
    pub is_urgent: bool,
}

/// Whether a runner may block while an agent is idle. Variants are ordered from most to least restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Blocking {
    /// The agent has work that no file descriptor will signal, such as a ready list or events blocked by backpressure.
    Forbidden,
    /// The runner may block until this deadline.
    Until(Nanos),
    /// The runner may block until it is woken or one of the agent's file descriptors is ready.
    Allowed,
}

/// An agent's position in its runner's rounds. After a source produces events, the runner steps all stages before the
/// next source, so that the data is still in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentKind {
    /// A source that can be polled without a system call.
    Ring,
    /// Any other source of events.
    Source,
    Stage,
    /// A stage that opens files at run time, so its thread must keep the privileges to do so.
    FileStage,
}

/// A non-blocking pipeline stage. Agents get the time from the [`Cycle`], and must never wait, sleep or lock.
pub trait Agent: Send {
    /// Returns the agent's stable name in the layout, such as `xdp-0`, `dispatcher-0` or `realtime-0`.
    fn name(&self) -> &str;

    fn kind(&self) -> AgentKind {
        AgentKind::Stage
    }

    /// Called once on the runner's thread before the first duty cycle.
    fn start(&mut self) {}

    /// Performs a bounded batch of work and returns the amount done. Zero means that the agent is idle.
    fn duty_cycle(&mut self, cycle: &Cycle) -> usize;

    /// Publishes counters and gauges. Called about once per millisecond, less often under a light load, before a long
    /// sleep, and at shutdown.
    fn housekeeping(&mut self, now: Nanos);

    fn blocking(&self) -> Blocking {
        Blocking::Allowed
    }

    /// Returns `None` if only other agents give this one work. They use the runner's [`Waker`](super::waker::Waker).
    fn wakeups(&mut self) -> Option<&mut dyn Wakeups> {
        None
    }

    /// Called once on the runner's thread after the last duty cycle.
    fn close(&mut self) {}
}

/// How an idle `Backoff` runner passes the time. The runner follows the last variant that any agent requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Idling {
    SpinThenBlock,
    /// The next work probably comes from a client that waits for each response. The kernel tends to wake a local client
    /// on this CPU, where a spin would only delay its next request.
    YieldThenBlock,
    Yield,
}

/// Tells an idle runner how to wait for work from outside the process.
pub trait Wakeups {
    /// Returns the file descriptors that become readable when the agent has work. Called at startup, and whenever the
    /// [descriptors change](Self::has_new_descriptors).
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    /// Called once the runner watches the [descriptors](Self::descriptors). The agent can mute them with `readiness`.
    /// One that is watched again counts as the first descriptor.
    fn watched_by(&mut self, _readiness: Readiness) {}

    /// Returns whether the descriptors have changed since the last call. Called after each housekeeping.
    fn has_new_descriptors(&mut self) -> bool {
        false
    }

    /// Called on a source when its runner wakes up, or knows that its sockets are quiet. `ready` has a bit set for
    /// each readable [descriptor](Self::descriptors). The source does not need to poll its other descriptors.
    fn woken(&mut self, _now: Nanos, _ready: u32) {}

    /// Returns whether a [ring](AgentKind::Ring) may have input. A busy-spinning runner calls this many times between
    /// idle rounds, so it must be much cheaper than a round.
    fn has_input(&self) -> bool {
        true
    }

    fn idling(&self, _now: Nanos) -> Idling {
        Idling::SpinThenBlock
    }
}
