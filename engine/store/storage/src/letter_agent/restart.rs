//! Closes the dead letter queues, and exchanges their unwritten records with the previous and the next run.

use std::sync::atomic::Ordering;

use eventstream_core::counters::DeadLetterReason;

use super::{LOG_TARGET, LetterAgent, LetterAgentSpec};
use crate::format::LetterQueue;
use crate::spool::Spool;

impl LetterAgent {
    /// Connects the agent to the previous and the next run.
    pub fn set_spool(&mut self, spool: Spool) {
        self.spool = Some(spool);
    }

    /// Appends all records that the previous run left, and returns their number.
    pub(super) fn receive_inherited(&mut self) -> usize {
        let Some(spool) = self.spool.as_mut().filter(|spool| spool.is_readable()) else { return 0 };
        let LetterAgentSpec { failed, shed, .. } = &mut self.spec;
        let (count, last_ns) =
            (spool.inherited_count(), failed.log().last_record_ns().max(shed.log().last_record_ns()));
        while spool.is_readable() {
            spool.take(|record| {
                let is_shed =
                    DeadLetterReason::ALL.iter().any(|known| known.code() == record.reason && known.is_shed());
                let is_shed = record.reference.map_or(is_shed, |removed| removed.queue == LetterQueue::Shed);
                let letters = if is_shed { &mut *shed } else { &mut *failed };
                letters.inherit(record, last_ns);
                true
            });
        }
        // Release: pairs with the Acquire load by the ledger's reader.
        self.gauges.held_at_start.store(failed.counts().held_at_start + shed.counts().held_at_start, Ordering::Release);
        self.publish_counts();
        count as usize
    }

    /// Completes the events whose dead letters have become durable. A shutdown does not wait for a failing queue.
    pub(super) fn settle(&mut self) {
        let LetterAgentSpec { acks, failed, shed, claims, .. } = &mut self.spec;
        for (unsettled, letters) in self.unsettled.iter_mut().zip([&*failed, &*shed]) {
            unsettled.settle(letters.log().durable_offset(), claims.as_deref(), acks);
            if !letters.log().writable() && self.spool.as_ref().is_some_and(Spool::is_spooling) {
                unsettled.settle_for_restart(claims.as_deref(), acks);
            }
        }
        acks.publish();
    }

    /// Closes both queues, and returns whether that succeeded.
    pub(super) fn close_queues(&mut self) -> bool {
        let mut is_clean = true;
        for (letters, unsettled) in [&mut self.spec.failed, &mut self.spec.shed].into_iter().zip(&self.unsettled) {
            let waiting = letters.log().next_offset() - letters.log().durable_offset();
            let (closed, outcome) =
                match self.spool.as_mut().filter(|spool| spool.is_spooling() && !spool.is_stopping()) {
                    Some(spool) => (letters.close_into(spool, &unsettled.returned, self.now), "go to the next process"),
                    None => (letters.close(self.now), "are lost"),
                };
            if let Err(error) = closed {
                is_clean = false;
                if let Some(spool) = self.spool.as_ref().filter(|spool| spool.is_stopping()) {
                    spool.count_lost_letters(waiting);
                }
                tracing::error!(
                    target: LOG_TARGET, %error, records = waiting,
                    "cannot close the dead letter queue cleanly; records that are not on disk {outcome}"
                );
            }
        }
        is_clean
    }
}
