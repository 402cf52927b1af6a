//! Wakes, measures and stops the threads that run agents.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::{RunnerHandle, RunnerLoad, Shutdown};
use eventstream_metrics::RunnerReport;

use crate::engine::wait_until;
use crate::topology::{LOG, Plan, RunnerPlan};

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Time allowed for writing and syncing the last records at shutdown.
pub(super) const LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Runners {
    pub started: Instant,
    handles: Vec<RunnerHandle>,
    shutdown: Shutdown,
    /// The data threads, which are still reported after they have stopped.
    loads: Vec<(RunnerReport, Arc<RunnerLoad>)>,
}

impl Runners {
    pub fn new(plan: &Plan, handles: Vec<RunnerHandle>, shutdown: Shutdown) -> Self {
        let loads = plan.runners.iter().zip(&handles).map(runner_report).collect();
        Self { started: Instant::now(), handles, shutdown, loads }
    }

    pub fn wake(&self) {
        self.handles.iter().for_each(RunnerHandle::wake);
    }

    /// Waits until every agent has published fresh counters.
    pub fn wait_for_counters(&self, timeout: Duration) {
        let rounds: Vec<u64> = self.handles.iter().map(RunnerHandle::housekeeping_rounds).collect();
        wait_until(timeout, || {
            self.wake();
            let published = |(runner, before): (&RunnerHandle, &u64)| runner.housekeeping_rounds() >= before + 2;
            self.handles.iter().zip(&rounds).all(published)
        });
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

    /// Stops the threads. A thread that is stuck in a handler is logged and left running.
    pub fn stop(&mut self) {
        self.shutdown.request();
        self.wake();
        for runner in self.handles.drain(..) {
            // The log writer needs longer, because it writes and syncs the last records and the index.
            let timeout = if runner.name == LOG { LOG_CLOSE_TIMEOUT } else { Duration::from_millis(500) };
            if !wait_until(timeout, || runner.is_finished()) {
                tracing::error!(
                    target: LOG_TARGET, runner = %runner.name,
                    "a handler has not returned; shutting down without waiting for its thread"
                );
                continue;
            }
            let name = runner.name.clone();
            if !runner.join() {
                tracing::error!(
                    target: LOG_TARGET, runner = %name,
                    "a data thread panicked; its events are missing from the ledger. This is a bug, please report \
                     it"
                );
            }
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
