//! Runs a handler's ticks: at its interval, and a last one when the control thread requests it.
//!
//! - **Overload**: a tick waits until the events that were emitted earlier are in the log's feed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use eventstream_core::acks::FROM_TICK;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counter;

use super::Worker;
use crate::context::HandlerContext;
use crate::output::OutputKind;

const TICK_NS_MIN: Nanos = 1_000_000;
/// The interval of a handler that has panicked whenever it was called for one.
pub(super) const FALLBACK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the time of the tick after the one that was due at `due`. Ticks that have been missed by `now` are skipped.
pub(crate) fn next_tick_ns(interval: Option<Duration>, due: Nanos, now: Nanos) -> Nanos {
    let interval_ns = interval.and_then(|interval| Nanos::try_from(interval.as_nanos()).ok());
    let interval_ns = interval_ns.unwrap_or(Nanos::MAX).max(TICK_NS_MIN);
    (if now.saturating_sub(due) < interval_ns { due } else { now }).saturating_add(interval_ns)
}

impl Worker {
    pub(super) fn schedule_last_tick(&mut self, now: Nanos) {
        if self.status.is_last_tick_due.load(Ordering::Relaxed) {
            self.tick_ns = self.tick_ns.min(now);
        }
    }

    /// Schedules the tick after the one that was due at `due`. After a panic, the previous interval applies.
    pub(super) fn schedule_tick(&mut self, due: Nanos, now: Nanos) {
        match self.status.call(|| self.handler.0.tick_interval()) {
            Some(interval) => self.tick_interval = interval,
            None => self.record_tick(true),
        }
        self.tick_ns = next_tick_ns(self.tick_interval, due, now);
    }

    fn record_tick(&mut self, has_failed: bool) {
        self.outcomes.counters.add(Counter::HANDLER_PANICS, has_failed.into());
        self.outcomes.counters.add(Counter::HANDLER_TICK_PANICS, has_failed.into());
        self.status.is_tick_failing.store(has_failed, Ordering::Relaxed);
    }

    /// Runs the tick that is due, and returns the number of handler calls.
    #[cold]
    pub(super) fn tick(&mut self, now: Nanos) -> usize {
        if !self.can_emit() {
            self.tick_ns = now + TICK_NS_MIN;
            return 0;
        }
        // Acquire: pairs with the control thread's Release store, which follows that of `transfer_ns`.
        let is_last = self.status.is_last_tick_due.load(Ordering::Acquire);
        // Acquire: pairs with the Release store in `Admission::open`, which follows an inherited pause.
        let is_serving = self.application.iter().all(|application| application.is_serving.load(Ordering::Acquire));
        let is_running = is_serving && self.state.get().takes_in();
        let is_wanted = (is_last || is_running) && !self.is_follower();
        if is_wanted {
            let start = self.caller.outbox.get_mut().begin(now);
            let context = &mut HandlerContext::of_tick(self.caller.outbox.get_mut(), is_last);
            let has_failed = self.status.call(|| self.handler.0.handle_tick(context)).is_none();
            self.outcomes.counters.add(Counter::HANDLER_TICK_EMITS_FAILED, context.failed_count);
            self.record_tick(has_failed);
            self.emit_since(start, FROM_TICK, now, |_, _| !has_failed);
        } else if self.is_follower() {
            self.status.is_tick_failing.store(false, Ordering::Relaxed);
        }
        let finished = self.clock.now();
        self.gauges.add_busy(finished.saturating_sub(now));
        if is_last {
            let transfer_ns = self.status.transfer_ns.load(Ordering::Relaxed);
            self.is_finished = transfer_ns == 0;
            self.tick_ns = Nanos::MAX;
            if let OutputKind::Replicated(_, leadership) = &mut self.output.kind {
                self.status.is_committing.store(true, Ordering::Relaxed);
                leadership.transfer_until_ns = Some(finished + transfer_ns);
            }
            self.gauges.held.store(self.held(), Ordering::Relaxed);
            // Release: pairs with the Acquire load by the control thread, which then waits for the held events.
            self.status.is_last_tick_due.store(false, Ordering::Release);
        } else {
            self.schedule_tick(self.tick_ns, finished);
        }
        is_wanted.into()
    }
}
