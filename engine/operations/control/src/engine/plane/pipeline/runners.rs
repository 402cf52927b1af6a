//! Wakes, measures and stops the threads that run agents.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::{RunnerHandle, RunnerLoad, Shutdown};
use eventstream_metrics::RunnerReport;

use super::super::drain_wait::DrainWait;
use crate::engine::wait_until;
use crate::engine::wiring::handlers::HandlerGauges;
use crate::topology::{LOG, Plan, RunnerPlan};

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Minimum time allowed for a thread to stop. A busy host can starve a thread for seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum time allowed for a handler to return and to save its state.
const HANDLER_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Runners {
    pub started: Instant,
    /// The threads that panicked or did not stop, and the workers whose last tick failed.
    pub unfinished: Vec<String>,
    /// The number of events that the log had refused before any last tick.
    pub(super) refused_count: Option<u64>,
    handles: Vec<RunnerHandle>,
    /// The threads that have an ingest agent.
    ingest_names: Vec<String>,
    shutdown: Shutdown,
    /// The data threads, which are still reported after they have stopped.
    loads: Vec<(RunnerReport, Arc<RunnerLoad>)>,
}

impl Runners {
    pub fn new(plan: &Plan, handles: Vec<RunnerHandle>, shutdown: Shutdown) -> Self {
        let loads = plan.runners.iter().zip(&handles).map(runner_report).collect();
        let ingest_names = plan.runners.iter().filter(|it| it.has_source()).map(|it| it.name.clone()).collect();
        Self {
            started: Instant::now(),
            unfinished: Vec::new(),
            refused_count: None,
            handles,
            ingest_names,
            shutdown,
            loads,
        }
    }

    pub fn wake(&self) {
        self.handles.iter().for_each(RunnerHandle::wake);
    }

    /// Waits until every agent has published fresh counters. Returns whether all have.
    #[must_use = "after a timeout, some counters are stale"]
    pub fn wait_for_counters(&self, timeout: Duration) -> bool {
        self.wait_for_rounds(self.handles.iter(), timeout).is_empty()
    }

    /// Waits until every ingest agent has seen the changes made so far. After a timeout, logs and returns a warning,
    /// which names the threads that have not, and ends with `consequence`.
    pub fn wait_for_ingest(&self, timeout: Duration, consequence: &str) -> Option<String> {
        let ingest = self.handles.iter().filter(|runner| self.ingest_names.contains(&runner.name));
        let late = self.wait_for_rounds(ingest, timeout);
        (!late.is_empty())
            .then(|| format!("the threads [{}] did not respond within {timeout:?}, so {consequence}", late.join(", ")))
            .inspect(|warning| tracing::warn!(target: LOG_TARGET, "{warning}"))
    }

    /// Waits until each of `runners` has run a whole round of housekeeping. Returns the names of those that have not.
    fn wait_for_rounds<'r>(&self, runners: impl Iterator<Item = &'r RunnerHandle>, timeout: Duration) -> Vec<&'r str> {
        // The round in progress may have started before this call.
        let mut waiting = Vec::from_iter(runners.map(|runner| (runner, runner.housekeeping_rounds() + 2)));
        wait_until(timeout, || {
            self.wake();
            waiting.retain(|(runner, awaited)| runner.housekeeping_rounds() < *awaited && !runner.is_finished());
            waiting.is_empty()
        });
        waiting.into_iter().map(|(runner, _)| runner.name.as_str()).collect()
    }

    pub fn busy_ns(&self, now: Nanos) -> Vec<Nanos> {
        self.loads.iter().map(|(_, load)| load.get(now).1).collect()
    }

    pub fn reports(&self, accepted: u64, now: Nanos) -> Vec<RunnerReport> {
        let with_load = |(report, load): &(RunnerReport, Arc<RunnerLoad>)| {
            let (elapsed_ns, busy_ns) = load.get(now);
            RunnerReport {
                elapsed_ns,
                busy_ns,
                busy_share: busy_ns as f64 / elapsed_ns.max(1) as f64,
                busy_ns_per_event: busy_ns as f64 / accepted.max(1) as f64,
                ..report.clone()
            }
        };
        self.loads.iter().map(with_load).collect()
    }

    /// Returns the name of a thread that has exited without being stopped.
    pub fn dead_thread(&self) -> Option<&str> {
        self.handles.iter().find(|runner| runner.is_finished()).map(|runner| runner.name.as_str())
    }

    /// Stops the threads. `handlers` have `save_timeout` to return and be dropped. A thread that is stuck is logged and
    /// left running.
    pub fn stop(&mut self, handlers: &HandlerGauges, drain_wait: &DrainWait, save_timeout: Duration) {
        let started = Instant::now();
        self.shutdown.request();
        self.wake();
        for runner in self.handles.drain(..) {
            let name = runner.name.clone();
            let handler_deadline = Instant::now() + HANDLER_TIMEOUT;
            let is_handler_late = || {
                let mut statuses = runner.agent_names.iter().filter_map(|agent| handlers.statuses.get(agent));
                let is_over = started.elapsed() >= save_timeout || drain_wait.is_cut_short();
                is_over
                    && Instant::now() >= handler_deadline
                    && statuses.any(|status| status.is_called.load(Ordering::Relaxed))
            };
            // Even after a second signal, the log writer gets a moment to write and sync the last records.
            if name == LOG && !wait_until(HANDLER_TIMEOUT, || runner.is_finished()) {
                drain_wait.for_disk(|| runner.is_finished());
            } else {
                wait_until(STOP_TIMEOUT.max(save_timeout), || runner.is_finished() || is_handler_late());
            }
            let failure = if runner.is_finished() {
                if runner.join() {
                    continue;
                }
                "a data thread panicked; its events and its handlers' state may be lost. Unless a handler caused this, \
                 please report it"
            } else if is_handler_late() {
                "a handler has not returned or saved its state within drain.timeout_ms; shutting down without waiting \
                 for its thread"
            } else {
                "a thread did not stop in time, probably because the CPUs are overloaded or the disk is stalled; \
                 shutting down without waiting for it"
            };
            tracing::error!(target: LOG_TARGET, runner = %name, "{failure}");
            self.unfinished.push(name);
        }
    }

    pub fn are_stopped(&self) -> bool {
        self.handles.is_empty()
    }
}

fn runner_report((plan, handle): (&RunnerPlan, &RunnerHandle)) -> (RunnerReport, Arc<RunnerLoad>) {
    let report = RunnerReport {
        name: plan.name.clone(),
        cpu: handle.pinned.clone().ok().flatten(),
        idle: plan.idle.as_str().into(),
        agents: plan.agents.iter().map(|agent| agent.name.clone()).collect(),
        error: handle.pinned.clone().err(),
        ..RunnerReport::default()
    };
    (report, handle.load())
}
