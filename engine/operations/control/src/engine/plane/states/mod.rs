//! Changes, reports and logs the engine's state.
//!
//! An operator, a threshold or a shutdown *sets* a state, which the data path obeys. The data path also sheds by
//! itself, and `dropping` and `emergency` then only *report* the priorities that this has reached.

pub(crate) mod controller;
mod overload;

use std::time::Instant;

use eventstream_config::Config;
use eventstream_core::overload::ShedNote;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;

use self::controller::{Controller, Transition, Urgency};
use self::overload::OverloadWatch;
use super::pipeline::Pipeline;
use super::{ControlPlane, LOG_TARGET};
use crate::engine::wiring::observe::Progress;

pub(super) struct States {
    pub controller: Controller,
    pub overload: OverloadWatch,
    progress: Progress,
    /// The state that was last logged, and the number of changes to it.
    logged_state: State,
    pub transitions: u64,
    pub entered_at: Instant,
    /// Total number of shed events at the time the current state was entered.
    shed_at_entry: u64,
}

impl States {
    pub fn new(config: &Config, shed_notes: Vec<spsc::Consumer<ShedNote>>) -> Self {
        Self {
            controller: Controller::new(&config.control),
            overload: OverloadWatch::new(shed_notes),
            progress: Progress::default(),
            logged_state: State::Running,
            transitions: 0,
            entered_at: Instant::now(),
            shed_at_entry: 0,
        }
    }

    pub fn set_by_operator(
        &mut self,
        plane: &ControlPlane,
        pipeline: &mut Pipeline,
        state: State,
    ) -> Result<(), String> {
        if state == State::Draining {
            return Err("the state cannot be set to `draining`; shut down the engine to drain it".into());
        }
        if plane.run.reported_state() == State::Draining {
            return Err("the engine is draining; its state cannot be changed".into());
        }
        if let Some(transition) = self.controller.set_by_operator(state, plane.run.clock.now()) {
            self.apply(plane, pipeline, &transition);
        }
        Ok(())
    }

    /// Updates the state from what the agents have shed, and from the thresholds.
    pub fn evaluate(&mut self, plane: &ControlPlane, pipeline: &mut Pipeline, now: Nanos) {
        let shedding = self.overload.look(now);
        plane.run.shedding.set(shedding);
        self.log_state(plane, if shedding == State::Running { "the load fits again" } else { "overload" });
        if let Some(table) =
            plane.observers.dedup.as_ref().map(|it| it.ids()).filter(|table| table.stats().occupied > 0)
        {
            self.overload.check_deduplication(plane.observers.longest_wait_ns(), table.config().window_ns, now);
        }
        let busy_ns = pipeline.runners.busy_ns(now);
        let progress = plane.observers.progress(now, busy_ns);
        let inputs = plane.observers.inputs(&self.progress, &progress);
        self.progress = progress;
        let urgency = match shedding {
            _ if plane.observers.has_stall() => Urgency::Never,
            State::Running => Urgency::AfterBurst,
            _ => Urgency::Immediate,
        };
        if let Some(transition) = self.controller.evaluate(&inputs, urgency, now) {
            self.apply(plane, pipeline, &transition);
        }
    }

    /// Applies a state transition to the data path, and logs it.
    fn apply(&mut self, plane: &ControlPlane, pipeline: &mut Pipeline, transition: &Transition) {
        plane.run.state.set(transition.to);
        pipeline.runners.wake();
        self.log_state(plane, &transition.cause);
    }

    /// Counts and logs a change of the reported state, if there is one.
    fn log_state(&mut self, plane: &ControlPlane, cause: &str) {
        let to = plane.run.reported_state();
        let from = std::mem::replace(&mut self.logged_state, to);
        if from != to {
            self.transitions += 1;
            self.entered_at = Instant::now();
            let shed = plane.observers.shed() + plane.services.decoding.shed_records();
            let shed_in_from = shed.saturating_sub(std::mem::replace(&mut self.shed_at_entry, shed));
            tracing::info!(target: LOG_TARGET, from = from.name(), to = to.name(), %cause, shed_in_from, "state");
        }
    }
}
