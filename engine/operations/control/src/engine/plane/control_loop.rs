//! The control thread. It evaluates the engine's load at a fixed interval, or less often while that load is light,
//! and updates the overload state. Between evaluations it runs tasks that other threads submit.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_config::Control;
use eventstream_core::memory::{TrimTimer, trim_heap};
use eventstream_core::runtime::clock::{Nanos, Pacer};
use eventstream_core::runtime::rest::REST_NS;
use eventstream_core::runtime::threads::{self, ThreadWork};

use super::ControlPlane;
use super::tasks::ControlTask;
use crate::engine::EngineError;

const LOG_TARGET: &str = "eventstream::engine::control_loop";
/// The load is light once the data threads have been busy for less than one part in this many, for `LIGHT_AFTER_NS`.
const LIGHT_SHARE: u64 = 25;
const LIGHT_AFTER_NS: Nanos = 2_000_000_000;

/// Detects a load so light that frequent evaluations would be a large part of its cost.
struct LoadGauge {
    observed_ns: Nanos,
    busy_ns: Nanos,
    light_since_ns: Nanos,
}

impl LoadGauge {
    fn new(now: Nanos) -> Self {
        Self { observed_ns: now, busy_ns: 0, light_since_ns: now }
    }

    /// Records the data threads' total busy time, and returns whether the load is light.
    fn observe(&mut self, busy_ns: Nanos, now: Nanos) -> bool {
        if busy_ns.saturating_sub(self.busy_ns) * LIGHT_SHARE > now.saturating_sub(self.observed_ns) {
            self.light_since_ns = now;
        }
        self.observed_ns = now;
        self.busy_ns = busy_ns;
        now >= self.light_since_ns + LIGHT_AFTER_NS
    }
}

pub(in crate::engine) fn spawn(
    plane: Arc<ControlPlane>,
    tasks: Receiver<ControlTask>,
) -> Result<JoinHandle<()>, EngineError> {
    let run = move || {
        threads::begin(ThreadWork::Control);
        plane.tasks.thread.get_or_init(std::thread::current);
        let mut pacer = Pacer::new(plane.run.clock.clone());
        let mut trims = TrimTimer::default();
        let mut load = LoadGauge::new(plane.run.clock.now());
        while !plane.tasks.is_stopped() {
            if let Some(lost_ns_per_s) = pacer.look() {
                tracing::warn!(
                    target: LOG_TARGET,
                    lost_ns_per_s,
                    "the CPU's time-stamp counter is drifting from the kernel clock; the drift is corrected \
                     periodically, but event timestamps may be off by the amount shown"
                );
            }
            let now = plane.run.clock.now();
            plane.evaluate(now);
            if trims.take_due(now) && !plane.run.plan.spins() {
                trim_heap();
            }
            run_tasks(&plane, &tasks, load.observe(plane.liveness.busy_ns(now), now));
        }
    };
    std::thread::Builder::new()
        .name("control".into())
        .spawn(run)
        .map_err(|error| EngineError(format!("cannot start the control thread: {error}")))
}

/// Runs tasks until the next evaluation is due.
fn run_tasks(plane: &ControlPlane, tasks: &Receiver<ControlTask>, is_light: bool) {
    let started = Instant::now();
    let Control { evaluate: interval, dropping, emergency, .. } = plane.lock().config.control;
    // Without an operator's thresholds, the agents handle an overload themselves, and an evaluation only reports it.
    let defaults = Control::default();
    let mut may_wait =
        is_light && (interval, dropping, emergency) == (defaults.evaluate, defaults.dropping, defaults.emergency);
    // Some tasks take effect in the next evaluation.
    let mut has_run_task = false;
    while !plane.tasks.is_stopped() {
        if let Ok(task) = tasks.try_recv() {
            task();
            has_run_task = true;
            continue;
        }
        let is_resting = plane.liveness.are_resting();
        // The first work after a rest may be a flood.
        may_wait &= !is_resting;
        let is_slow = !has_run_task && (is_resting || may_wait);
        let interval = if is_slow { interval.max(Duration::from_nanos(REST_NS)) } else { interval };
        let Some(timeout) = interval.checked_sub(started.elapsed()) else { return };
        std::thread::park_timeout(timeout);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_busy_interval_ends_a_light_load() {
        let mut gauge = LoadGauge::new(0);
        let steps = [(10, false), (20, true), (120, false), (130, false), (140, true)];
        for (second, (busy_ms, is_light)) in (1..).zip(steps) {
            assert_eq!(gauge.observe(busy_ms * 1_000_000, second * 1_000_000_000), is_light, "{second} s");
        }
    }
}
