//! The running stages, and the order in which they shut down, either gracefully (with a drain) or immediately.

pub(super) mod interface;
mod last_ticks;
mod links;
pub(super) mod runners;

use std::time::{Duration, Instant};

use eventstream_core::runtime::State;
use eventstream_metrics::Counter;
use eventstream_server::tls::TlsThreads;
use eventstream_subscribe::{NameControl, SharedPositions as _};

use self::runners::{LOG_CLOSE_TIMEOUT, Runners};
use super::{ControlPlane, Interface};
use crate::engine::wait_until;
use crate::engine::wiring::inputs::InputPorts;
use crate::engine::wiring::observe::Observers;
use crate::engine::wiring::{Background, Services};

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Time without progress after which a shutdown stops waiting for a slow log.
const LOG_PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for TLS clients to read pending output at shutdown. For plaintext clients, the kernel buffers it.
const TLS_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for sending the last traces to the collector at shutdown.
const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces each timeout for a client or an endpoint during a restart, when no process reads the UDP sockets. It is
/// enough to move pending output to the kernel.
const GAP_FLUSH_TIMEOUT: Duration = Duration::from_millis(20);

/// Minimum time allowed for publishing the open summary windows at shutdown.
const SUMMARY_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Minimum time allowed for the handlers' last ticks, and again for storing their output.
const LAST_TICK_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Pipeline {
    pub interface: Interface,
    pub inputs: InputPorts,
    pub background: Background,
    pub runners: Runners,
}

impl Pipeline {
    /// Drains the stages in data path order, then stops the threads. Returns whether all events have completed.
    pub fn drain(&mut self, plane: &ControlPlane, timeout: Duration) -> bool {
        let ControlPlane { run, services, observers, .. } = plane;
        self.runners.tick_before_transfer(plane, timeout);
        let started = Instant::now();
        let left = || timeout.saturating_sub(started.elapsed());
        self.background.tls.iter().for_each(TlsThreads::drain);
        run.state.set(State::Draining);
        // Each backend reports when it is drained: its rx ring was empty before and after a NAPI pass, or its sockets
        // returned EAGAIN.
        let is_ingest_drained = wait_until(left(), || {
            self.runners.wake();
            observers.drains.iter().all(|(_, drain)| drain.is_drained())
        });
        if !is_ingest_drained {
            for (agent, _) in observers.drains.iter().filter(|(_, drain)| !drain.is_drained()) {
                tracing::warn!(
                    target: LOG_TARGET, %agent,
                    "the agent did not drain within the timeout (drain.timeout_ms); its unread datagrams and \
                     stream data are lost"
                );
            }
        }
        if let Some(summaries) = self.background.summaries.take() {
            summaries.close();
            if !wait_until(left().max(SUMMARY_FLUSH_TIMEOUT), || summaries.is_flushed()) {
                let problem = if summaries.holds_rows() {
                    "the open summary windows were not published within drain.timeout_ms; their rows are lost"
                } else {
                    "the inputs' state was not saved within drain.timeout_ms; the next run may lack the latest flow \
                     templates and alerts"
                };
                tracing::warn!(target: LOG_TARGET, "{problem}");
            }
        }
        let mut ended = self.wait_for_events(plane, left());
        if self.runners.run_last_ticks(observers, left().max(LAST_TICK_TIMEOUT)) {
            ended = self.wait_for_events(plane, left().max(LAST_TICK_TIMEOUT));
        }
        self.interface.read_steering();
        self.interface.detach();
        let gap_timeout = run.descriptors.is_handed_over().then_some(GAP_FLUSH_TIMEOUT);
        services.subscriptions.iter().zip(gap_timeout).for_each(|(link, timeout)| link.set_close_timeout(timeout));
        self.stop_runners(observers, timeout);
        self.background.tls.iter_mut().for_each(|tls| tls.end(gap_timeout.unwrap_or(TLS_FLUSH_TIMEOUT)));
        self.inputs.handshakes.stop();
        if let Some(exporter) = self.background.exporter.take() {
            exporter.end(gap_timeout.unwrap_or(TRACE_FLUSH_TIMEOUT));
        }
        self.runners.check_last_commit(observers);
        let all_ended = is_ingest_drained && ended && is_quiescent(observers);
        let lost = observers.lost_to_disk();
        if lost > 0 {
            tracing::error!(
                target: LOG_TARGET, events = lost,
                "events were lost because the event log was still failing or too far behind at shutdown"
            );
        }
        all_ended
    }

    /// Waits until no event is in flight, and returns whether that happened in time.
    fn wait_for_events(&self, ControlPlane { run, observers, .. }: &ControlPlane, timeout: Duration) -> bool {
        let started = Instant::now();
        let left = || timeout.saturating_sub(started.elapsed());
        // The stages drain in order. An agent's gauges lag behind its rings, so check again after every agent has
        // published its counters.
        let mut is_extended = run.descriptors.is_handed_over() && observers.handlers.are_custom();
        loop {
            let seemed_empty = wait_until(left(), || {
                is_extended |= observers.is_log_awaited();
                is_quiescent(observers)
            }) || ((is_extended || observers.is_log_busy()) && wait_for_progress(observers));
            let are_fresh = self.runners.wait_for_counters(left().max(Duration::from_millis(250)));
            if is_quiescent(observers) || left().is_zero() {
                if seemed_empty && !are_fresh {
                    tracing::warn!(
                        target: LOG_TARGET,
                        "a data thread did not respond within drain.timeout_ms, and may still hold events"
                    );
                }
                break seemed_empty;
            }
        }
    }

    fn stop_runners(&mut self, observers: &Observers, timeout: Duration) {
        // If the drain timed out, the events that the threads still hold are not leaks.
        observers.defer_leak_check();
        self.runners.stop(&observers.handlers, timeout);
        self.background.broadcast_locks.clear();
        self.inputs.copies.stop();
        // Stop the cluster node last, because it had to complete the events that were in flight.
        if let Some(cluster) = self.background.cluster.take() {
            cluster.stop();
        }
    }

    /// Stops without draining.
    pub fn abandon(&mut self, ControlPlane { run, observers, .. }: &ControlPlane, timeout: Duration) {
        if self.runners.are_stopped() {
            return;
        }
        // As after a crash, a descriptor store keeps its copies.
        run.descriptors.set_handed_over();
        run.descriptors.close();
        self.interface.detach();
        self.stop_runners(observers, timeout);
        self.background.tls = None;
        self.background.summaries = None;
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

/// Waits beyond the drain's timeout for a slow log to complete the events that the workers hold. Closing the log
/// would write most of them anyway, but leave them uncounted. A restart also waits for slow handlers. Returns whether
/// all events have completed.
fn wait_for_progress(observers: &Observers) -> bool {
    let mut progress = ([0; 3], Instant::now());
    wait_until(LOG_CLOSE_TIMEOUT, || {
        let appended = observers.sum(Counter::LOG_RECORDS_APPENDED);
        let stages = observers.ledger().stages;
        // A sum would hide progress, because each appended record stops waiting.
        let counts = [appended, stages.waiting_for_retry, stages.taken.total()];
        progress = if counts == progress.0 { progress } else { (counts, Instant::now()) };
        is_quiescent(observers) || progress.1.elapsed() > LOG_PROGRESS_TIMEOUT
    });
    is_quiescent(observers)
}

fn is_quiescent(observers: &Observers) -> bool {
    let ledger = observers.ledger();
    let stages = &ledger.stages;
    stages.waiting_at_ingest + stages.ingest_queue + stages.worker_queues.total() + stages.waiting_for_retry == 0
        && stages.backlog + stages.waiting_from_nodes + stages.dead_letter_queues == 0
}
