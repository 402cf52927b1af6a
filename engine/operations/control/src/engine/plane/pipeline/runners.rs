//! Wakes, measures and stops the threads that run agents.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::{RunnerHandle, RunnerLoad, Shutdown};
use eventstream_metrics::RunnerReport;

use crate::engine::wait_until;
use crate::topology::{LOG, Plan, RunnerPlan, SUBSCRIBERS};

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Time allowed for writing and syncing the last records at shutdown.
pub(crate) const LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum time allowed for any other thread to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Runners {
    pub started: Instant,
    /// The threads with an application's handlers that panicked or did not stop, and the workers whose
    /// last tick failed.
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
            waiting.retain(|(runner, awaited)| runner.housekeeping_rounds() < *awaited);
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

    pub fn log_exited(&self) {
        for runner in self.handles.iter().filter(|runner| runner.is_finished()) {
            tracing::error!(
                target: LOG_TARGET, runner = %runner.name,
                "a data thread exited unexpectedly; its events will not be processed until the engine restarts. \
                 This is a bug, please report it"
            );
        }
    }

    /// Stops the threads. An application's handlers have `save_timeout` to be dropped. A thread that is stuck is logged
    /// and left running.
    pub fn stop(&mut self, save_timeout: Option<Duration>) {
        let started = Instant::now();
        self.shutdown.request();
        self.wake();
        for runner in self.handles.drain(..) {
            let name = runner.name.clone();
            let save_timeout = save_timeout.filter(|_| name != LOG && name != SUBSCRIBERS);
            let left = save_timeout.unwrap_or_default().saturating_sub(started.elapsed());
            // The log writer needs longer, because it writes and syncs the last records and the index.
            let timeout = if name == LOG { LOG_CLOSE_TIMEOUT } else { left.max(STOP_TIMEOUT) };
            if !wait_until(timeout, || runner.is_finished()) {
                tracing::error!(
                    target: LOG_TARGET, runner = %runner.name,
                    "a handler has not returned or saved its state within drain.timeout_ms; shutting down without \
                     waiting for its thread"
                );
            } else if runner.join() {
                continue;
            } else {
                tracing::error!(
                    target: LOG_TARGET, runner = %name,
                    "a data thread panicked; its events and its handlers' state may be lost. Unless a handler \
                     caused this, please report it"
                );
            }
            self.unfinished.extend(save_timeout.map(|_| name));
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
