//! Requests the last tick from the handlers that want one, and waits for it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use eventstream_metrics::{Counter, LostReason};
use eventstream_worker::HandlerStatus;

use super::runners::Runners;
use super::{ControlPlane, LOG_TARGET, Observers};
use crate::engine::wait_until;

/// Returns the count that includes the output of ticks that a former leader could not commit.
fn refused_count(observers: &Observers) -> u64 {
    observers.sum(Counter::lost(LostReason::LogRefused))
}

fn is_wanted(status: &HandlerStatus) -> bool {
    status.wants_last_tick.load(Ordering::Relaxed)
}

impl Runners {
    /// Runs the last ticks, and returns whether there were any. The caller must wait for their output.
    pub fn run_last_ticks(&mut self, observers: &Observers, timeout: Duration) -> bool {
        let workers = observers.handlers.statuses.iter().map(|(name, status)| (name.as_str(), &**status));
        let workers = Vec::from_iter(workers.filter(|(_, status)| is_wanted(status)));
        if workers.is_empty() {
            return false;
        }
        let unstored_count = observers.sum(Counter::EVENTS_EMITTED_UNSTORED);
        self.tick(observers, &workers, timeout, Duration::ZERO);
        if !self.wait_for_counters(Duration::from_secs(1)) {
            tracing::warn!(
                target: LOG_TARGET,
                "a data thread did not respond after the last ticks; check events_emitted_unstored in the final report"
            );
        }
        // Findings are not logged during a drain.
        if let events @ 1.. = observers.sum(Counter::EVENTS_EMITTED_UNSTORED) - unstored_count {
            tracing::warn!(
                target: LOG_TARGET, events,
                "a realtime worker emitted to a logged topic in its last tick, and those events are not stored; give \
                 the handler's input the class transactional or batch"
            );
        }
        true
    }

    /// Runs the last tick for replicated topics early, because a node cannot emit once it has transferred leadership.
    pub(in crate::engine::plane) fn tick_before_transfer(&mut self, plane: &ControlPlane, drain_timeout: Duration) {
        let Some((node, name)) = plane.services.cluster.as_ref().zip(plane.observers.replicated_worker) else {
            return;
        };
        let Some(status) = plane.observers.handlers.statuses.get(name).filter(|status| is_wanted(status)) else {
            return;
        };
        let report = node.report();
        let has_successor = report.members.iter().any(|member| member.votes && member.node != report.node);
        let has_ticked = status.transfer_ns.load(Ordering::Relaxed) > 0;
        if report.leader == Some(report.node) && has_successor && !has_ticked {
            let started = Instant::now();
            // If the transfer fails, the worker must resume within the third for which a drain waits for a leader.
            self.tick(&plane.observers, &[(name, status)], drain_timeout, drain_timeout / 4);
            wait_until(drain_timeout.saturating_sub(started.elapsed()), || {
                self.wake();
                !status.is_committing.load(Ordering::Relaxed)
            });
        }
    }

    /// Reports a last tick whose output the cluster did not commit. Call this after the workers have stopped.
    pub(super) fn check_last_commit(&mut self, observers: &Observers) {
        if let Some((worker, before)) = observers.replicated_worker.zip(self.refused_count)
            && let events @ 1.. = refused_count(observers) - before
        {
            tracing::error!(
                target: LOG_TARGET, %worker, events,
                "the output of a handler's last tick was not committed in time, so it may be lost; check that most \
                 nodes are running, or raise drain.timeout_ms"
            );
            self.unfinished.push(worker.to_owned());
        }
    }

    fn tick(
        &mut self,
        observers: &Observers,
        workers: &[(&str, &HandlerStatus)],
        timeout: Duration,
        transfer: Duration,
    ) {
        self.refused_count.get_or_insert_with(|| refused_count(observers));
        for (_, status) in workers {
            status.transfer_ns.store(transfer.as_nanos() as u64, Ordering::Relaxed);
            // Release: pairs with the worker's Acquire load before the tick.
            status.is_last_tick_due.store(true, Ordering::Release);
        }
        // Acquire: pairs with the worker's Release store after the tick.
        let is_due = |status: &HandlerStatus| status.is_last_tick_due.load(Ordering::Acquire);
        wait_until(timeout, || {
            self.wake();
            !workers.iter().any(|(_, status)| is_due(status))
        });
        for (worker, status) in workers {
            let failure = match is_due(status) {
                true => "did not finish within drain.timeout_ms",
                false if status.is_tick_failing.load(Ordering::Relaxed) => "panicked",
                false => continue,
            };
            tracing::error!(target: LOG_TARGET, %worker, "a handler's last tick {failure}, so its output is lost");
            self.unfinished.push((*worker).to_owned());
        }
    }
}
