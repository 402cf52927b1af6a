//! Steps agents manually on the calling thread, for tests that need to control time and ordering.

use super::agent::{Agent, Cycle};
use crate::clock::Nanos;

/// Owns agents and steps them like a runner would.
pub struct Invoker {
    agents: Vec<Box<dyn Agent>>,
}

impl Invoker {
    pub fn new(agents: Vec<Box<dyn Agent>>) -> Self {
        Self { agents }
    }

    /// Runs one round at time `now`: every agent's duty cycle, followed by every agent's housekeeping.
    pub fn step(&mut self, now: Nanos) -> usize {
        let cycle = Cycle { now, busy: true, is_urgent: false };
        let work = self.agents.iter_mut().map(|agent| agent.duty_cycle(&cycle)).sum();
        self.agents.iter_mut().for_each(|agent| agent.housekeeping(now));
        work
    }

    /// Steps only the named agent.
    ///
    /// # Panics
    ///
    /// Panics if no agent has that name.
    pub fn step_one(&mut self, name: &str, now: Nanos) -> usize {
        let agent = self.agents.iter_mut().find(|agent| agent.name() == name).expect("no agent has that name");
        let work = agent.duty_cycle(&Cycle { now, busy: true, is_urgent: false });
        agent.housekeeping(now);
        work
    }

    /// Runs rounds until one of them does no work.
    pub fn settle(&mut self, now: Nanos) {
        while self.step(now) > 0 {}
    }
}
