//! The steps that a stop has in common with a restart, the stop itself, and the account of what either has lost.
//!
//! - **Thread**: control, except where noted.

use eventstream_core::runtime::State;
use eventstream_metrics::{DeadLetterReason, Ledger, LostReason, Report};
use eventstream_subscribe::Message;

use super::restart::connections;
use super::{ControlPlane, ControlState, Drained, pipeline, reporting};
use crate::engine::ids::IdKeeper;

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Allowance in the spools for the events in the queues between the backlog and the log.
const QUEUED_BYTES: u64 = 64 << 20;

/// The counts from which a shutdown's losses are measured.
#[derive(Default)]
pub(super) struct LossCounts {
    lost: u64,
    unhandled: u64,
    evicted: u64,
}

impl LossCounts {
    /// Leaves out the events that an overload sheds until the drain, and those that are only lost in a shutdown.
    fn of(Ledger { events, dlq, .. }: &Ledger) -> Self {
        let others = [LostReason::ShedOverBudget, LostReason::LogDisk].map(LostReason::name);
        Self {
            lost: events.lost.iter().filter(|(reason, _)| !others.contains(reason)).map(|(_, count)| count).sum(),
            unhandled: events.dead_lettered.get(DeadLetterReason::LinkFull.name()).copied().unwrap_or(0),
            evicted: dlq.evicted,
        }
    }
}

impl ControlPlane {
    /// Begins a stop or a restart. Returns the size up to which a spool may grow while datagrams still arrive.
    pub(super) fn begin_shutdown(&self, guarded: &mut ControlState) -> u64 {
        guarded.losses_before = LossCounts::of(&self.observers.ledger());
        self.services.subscriptions.iter().for_each(|link| _ = link.send(Message::ShuttingDown));
        // A failing disk must not block the connections while they drain.
        let waiting_bytes = self.observers.backlog_bytes + guarded.config.storage.buffer_bytes + QUEUED_BYTES;
        self.observers.spools.control.start_spooling(waiting_bytes);
        guarded.pipeline.runners.wake();
        waiting_bytes
    }

    /// Reads what the TCP senders have written. Runs on the caller's thread, while datagrams are still read.
    pub(in crate::engine) fn prepare_to_stop(&self) {
        self.run.set_stopping();
        self.observers.spools.control.set_stopping();
        self.wait_for_disk();
        {
            let guarded = &mut *self.lock();
            self.run.descriptors.close();
            // TCP events may have to follow the backlog, which a pause holds up.
            if self.run.state.get() == State::Paused {
                self.run.state.set(State::Running);
            }
            self.begin_shutdown(guarded);
            self.limit_handlers(guarded.config.drain.timeout);
        }
        connections::finish_senders(self);
    }

    /// Refuses new traffic, and drains.
    pub(in crate::engine) fn stop(&self) -> Drained {
        let guarded = &mut *self.lock();
        guarded.pipeline.interface.refuse();
        pipeline::save_replicated_positions(&self.services);
        let mut drained = self.drain_stages(guarded);
        // After a failed drain, the table may hold ids of events that are not in the log.
        let ids = guarded.pipeline.background.ids.take().filter(|_| self.unstored_count(&drained) == 0);
        ids.into_iter().for_each(IdKeeper::save);
        if let count @ 1.. = guarded.restarts.interrupted_count() {
            drained.report.shutdown_losses.push(format!("the last messages of {count} TCP senders that kept sending"));
        }
        drained
    }

    pub(super) fn drain_stages(&self, guarded: &mut ControlState) -> Drained {
        self.observers.spools.control.start_spooling(u64::MAX);
        guarded.pipeline.inputs.down.discard_unkept(&self.run.descriptors);
        let outcome = guarded.pipeline.drain(self, guarded.config.drain.timeout);
        guarded.watches.close(self, &guarded.config, &mut guarded.pipeline);
        let mut report = reporting::report(self, guarded);
        let lost_count = self.lost_count(&guarded.losses_before);
        report.shutdown_losses = self.describe_losses(&report, &guarded.losses_before, lost_count, outcome.losses);
        Drained { report, lost_count, lost_slots: self.observers.log_lost_slots(outcome.is_complete) }
    }

    /// Returns the number of events that a drain has neither completed nor left to the next run.
    pub(super) fn unstored_count(&self, drained: &Drained) -> u64 {
        drained.report.ledger.events.in_flight + drained.lost_count + self.observers.spools.control.lost_count()
    }

    fn lost_count(&self, before: &LossCounts) -> u64 {
        let ledger = self.observers.ledger();
        let after = LossCounts::of(&ledger);
        // Without a data directory, the dead letters do not outlive the process.
        let has_lost_letters = self.run.state.is_overdue() && self.run.data_directory.is_none();
        let in_memory = if has_lost_letters { after.unhandled - before.unhandled } else { 0 };
        let to_disk = ledger.events.lost.get(LostReason::LogDisk.name()).copied().unwrap_or(0);
        let count = after.lost - before.lost + in_memory + to_disk;
        if count > 0 {
            tracing::error!(
                target: LOG_TARGET, events = count,
                "events were lost at shutdown, because neither the event log nor the dead letters could store them"
            );
        }
        count
    }

    fn describe_losses(
        &self,
        report: &Report,
        before: &LossCounts,
        lost_count: u64,
        mut losses: Vec<String>,
    ) -> Vec<String> {
        let unwritten_count = self.observers.spools.control.lost_letter_count();
        // The ledger counts the unwritten ones as evicted. Evictions by an overload are not the shutdown's.
        let evicted_count = (report.ledger.dlq.evicted - before.evicted).saturating_sub(unwritten_count);
        let evicted_count = if LossCounts::of(&report.ledger).unhandled > before.unhandled { evicted_count } else { 0 };
        let counts = [
            (lost_count, "events that could not be stored"),
            (report.ledger.events.in_flight, "events that were still in flight"),
            (unwritten_count + report.ledger.stages.dead_letter_queues, "dead letters that could not be written"),
            (evicted_count, "dead letters that did not fit in their queue"),
        ];
        losses.extend(counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")));
        if !report.unfinished_threads.is_empty() {
            losses.push(format!("the unfinished work of {}", report.unfinished_threads.join(", ")));
        }
        losses
    }
}
