//! The running stages, and the order in which they shut down, either gracefully (with a drain) or immediately.

pub(super) mod interface;
mod last_ticks;
mod links;
pub(super) mod runners;

use std::time::Duration;

use eventstream_core::runtime::State;
use eventstream_metrics::{Counter, Ledger};
use eventstream_replication::NodeLink;
use eventstream_server::tls::TlsThreads;
use eventstream_subscribe::{ClusterLink as _, NameControl};

use self::runners::Runners;
use super::{ControlPlane, Interface};
use crate::engine::wiring::inputs::InputPorts;
use crate::engine::wiring::observe::Observers;
use crate::engine::wiring::{Background, Services};

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Minimum time without progress after which a drain gives up, unless a handler or a dead thread is the cause.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for TLS clients to read pending output at shutdown. For plaintext clients, the kernel buffers it.
const TLS_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for sending the last traces to the collector at shutdown.
const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces each timeout for a client or an endpoint during a restart, when no process reads the UDP sockets. It is
/// enough to move pending output to the kernel.
const GAP_FLUSH_TIMEOUT: Duration = Duration::from_millis(20);

/// Minimum time allowed for any step that depends on a handler.
const STEP_TIMEOUT_MIN: Duration = Duration::from_millis(500);

pub(super) struct DrainOutcome {
    /// Whether all events have completed.
    pub is_complete: bool,
    /// Descriptions of the losses that the ledger cannot count.
    pub losses: Vec<String>,
}

pub(super) struct Pipeline {
    pub interface: Interface,
    pub inputs: InputPorts,
    pub background: Background,
    pub runners: Runners,
}

impl Pipeline {
    /// Drains the stages in data path order, then stops the threads.
    pub fn drain(&mut self, plane: &ControlPlane, timeout: Duration) -> DrainOutcome {
        let ControlPlane { run, services, observers, .. } = plane;
        self.runners.tick_before_transfer(plane, timeout);
        self.background.tls.iter().for_each(TlsThreads::drain);
        run.state.set(State::Draining);
        let mut losses = Vec::new();
        // Each backend reports when it is drained: its rx ring was empty before and after a NAPI pass, or its sockets
        // returned EAGAIN.
        let is_ingest_drained =
            self.wait(plane, timeout, || observers.drains.iter().all(|(_, drain)| drain.is_drained()));
        for (agent, _) in observers.drains.iter().filter(|(_, drain)| !is_ingest_drained && !drain.is_drained()) {
            tracing::warn!(
                target: LOG_TARGET, %agent,
                "the agent did not drain within the timeout (drain.timeout_ms); its unread datagrams and stream data \
                 are lost"
            );
            losses.push(format!("the data that {agent} had not read"));
        }
        if let Some(summaries) = self.background.summaries.take() {
            summaries.close();
            if !self.wait(plane, timeout, || summaries.is_flushed()) {
                let oversized_count = summaries.oversized_count();
                losses.extend((oversized_count > 0).then(|| format!("{oversized_count} oversized messages")));
                let problem = if summaries.holds_rows() {
                    losses.push("the open summary windows".to_owned());
                    "the open summary windows were not published within drain.timeout_ms; their rows are lost"
                } else if oversized_count > 0 {
                    "the dead letter queue did not take all oversized messages within drain.timeout_ms; the rest are lost"
                } else {
                    "the inputs' state was not saved within drain.timeout_ms; the next run may lack the latest flow \
                     templates and alerts"
                };
                tracing::warn!(target: LOG_TARGET, "{problem}");
            }
        }
        let mut ended = self.wait_for_events(plane, timeout);
        if self.runners.run_last_ticks(observers, if ended { timeout.max(STEP_TIMEOUT_MIN) } else { STEP_TIMEOUT_MIN })
        {
            ended = self.wait_for_events(plane, timeout);
        }
        self.interface.read_steering();
        self.interface.detach();
        let gap_timeout = run.descriptors.is_handed_over().then_some(GAP_FLUSH_TIMEOUT);
        services.subscriptions.iter().zip(gap_timeout).for_each(|(link, timeout)| link.set_close_timeout(timeout));
        self.stop_runners(plane, timeout);
        self.background.tls.iter_mut().for_each(|tls| tls.end(gap_timeout.unwrap_or(TLS_FLUSH_TIMEOUT)));
        self.inputs.handshakes.stop();
        if let Some(exporter) = self.background.exporter.take() {
            exporter.end(gap_timeout.unwrap_or(TRACE_FLUSH_TIMEOUT));
        }
        self.runners.check_last_commit(observers);
        DrainOutcome { is_complete: is_ingest_drained && ended && is_quiescent(observers), losses }
    }

    /// Waits for as long as events complete or the disk holds them up. Returns whether `is_done`.
    fn wait(&self, plane: &ControlPlane, timeout: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let observers = &plane.observers;
        let mut is_done = || {
            self.runners.wake();
            is_done()
        };
        let is_only_slow = || !observers.handlers.are_called() && self.runners.dead_thread().is_none();
        let progress = || (progress(observers), plane.services.cluster.as_ref().and_then(NodeLink::progress));
        let mut wait = |timeout| plane.wait_for_stage(timeout, progress, &mut is_done);
        wait(timeout.max(STEP_TIMEOUT_MIN)) || timeout < PROGRESS_TIMEOUT && is_only_slow() && wait(PROGRESS_TIMEOUT)
    }

    /// Waits until no event is in flight, and returns whether that happened.
    fn wait_for_events(&self, plane: &ControlPlane, timeout: Duration) -> bool {
        // The stages drain in order. An agent's gauges lag behind its rings, so check again after every agent has
        // published its counters.
        while self.wait(plane, timeout, || is_quiescent(&plane.observers)) {
            let are_fresh = self.runners.wait_for_counters(timeout.max(STEP_TIMEOUT_MIN));
            if is_quiescent(&plane.observers) {
                if !are_fresh {
                    tracing::warn!(
                        target: LOG_TARGET,
                        "a data thread did not respond within drain.timeout_ms, and may still hold events"
                    );
                }
                return true;
            }
        }
        false
    }

    fn stop_runners(&mut self, ControlPlane { observers, drain_wait, .. }: &ControlPlane, timeout: Duration) {
        // If the drain timed out, the events that the threads still hold are not leaks.
        observers.defer_leak_check();
        self.runners.stop(&observers.handlers, drain_wait, timeout);
        self.background.broadcast_locks.clear();
        self.inputs.copies.stop();
        // Stop the cluster node last, because it had to complete the events that were in flight.
        if let Some(cluster) = self.background.cluster.take() {
            cluster.stop();
        }
    }

    /// Stops without draining.
    pub fn abandon(&mut self, plane @ ControlPlane { run, .. }: &ControlPlane, timeout: Duration) {
        if self.runners.are_stopped() {
            return;
        }
        // As after a crash, a descriptor store keeps its copies.
        run.descriptors.set_handed_over();
        run.descriptors.close();
        self.interface.detach();
        self.stop_runners(plane, timeout);
        self.background.tls = None;
        self.background.summaries = None;
        self.background.ids.take().into_iter().for_each(|mut ids| ids.close());
        self.background.senders.take().into_iter().for_each(|file| file.abandon());
        self.inputs.handshakes.stop();
    }
}

/// Call this before a leader steps down, because it then misses the next periodic save.
pub(super) fn save_replicated_positions(services: &Services) {
    let is_leader = services.cluster.as_ref().is_some_and(|node| node.term().is_some());
    let names = services.subscriptions.clone().filter(|_| is_leader).map(NameControl::new);
    if let Some(Err(error)) = names.map(|names| names.save_replicated()) {
        tracing::warn!(
            target: LOG_TARGET, %error,
            "cannot save the subscriptions' positions; the next leader repeats their last events"
        );
    }
}

/// Returns counts that change while events complete. A sum would hide progress, because they move between the counts.
fn progress(observers: &Observers) -> [u64; 6] {
    let Ledger { stages, dlq, .. } = observers.ledger();
    let appended = observers.sum(Counter::LOG_RECORDS_APPENDED);
    let forwarded = observers.sum(Counter::EVENTS_FORWARDED);
    [appended, forwarded, stages.waiting_for_retry, stages.taken.total(), stages.dispatcher_taken, dlq.received]
}

fn is_quiescent(observers: &Observers) -> bool {
    let ledger = observers.ledger();
    let stages = &ledger.stages;
    stages.waiting_at_ingest + stages.ingest_queue + stages.worker_queues.total() + stages.waiting_for_retry == 0
        && stages.backlog + stages.waiting_from_nodes + stages.dead_letter_queues == 0
}
