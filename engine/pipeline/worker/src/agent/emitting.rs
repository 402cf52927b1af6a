//! Runs a handler's ticks, and passes the events that it emits to the log or the live subscribers.
//!
//! - **Overload**: events that do not fit in the log's feed wait in [`Logged`]. No burst, retry, window or tick starts
//!   until they have left, so every call has its full space.
//! - **Invariant**: an emitted event is counted and passed on only if its input is done, and before that input.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::time::Duration;

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counter;

use super::logged::{FROM_INPUT, FROM_TICK};
use super::{Logged, Worker, WorkerSpec};
use crate::context::{HandlerContext, view_of};
use crate::frame_queue::FrameQueue;
use crate::handler::Handler;

const TICK_NS_MIN: Nanos = 1_000_000;

/// Returns the time of the tick after the one that was due at `due`. Ticks that have been missed by `now` are skipped.
pub(crate) fn next_tick_ns(interval: Option<Duration>, due: Nanos, now: Nanos) -> Nanos {
    let interval_ns = interval.and_then(|interval| Nanos::try_from(interval.as_nanos()).ok());
    let interval_ns = interval_ns.unwrap_or(Nanos::MAX).max(TICK_NS_MIN);
    (if now.saturating_sub(due) < interval_ns { due } else { now }).saturating_add(interval_ns)
}

impl<H: Handler> Worker<H> {
    /// Runs the tick that is due, and returns the number of handler calls.
    #[cold]
    pub(super) fn tick(&mut self, now: Nanos) -> usize {
        if !self.can_emit() {
            self.tick_ns = now + TICK_NS_MIN;
            return 0;
        }
        // Acquire: pairs with the Release store in `Admission::open`, which follows an inherited pause.
        let is_wanted =
            self.is_serving.load(Ordering::Acquire) && self.spec.state.get().takes_in() && !self.is_follower();
        if is_wanted {
            let (handler, outbox) = (&mut self.spec.handler, self.outbox.get_mut());
            let start = outbox.begin(now);
            let result = catch_unwind(AssertUnwindSafe(|| handler.handle_tick(&mut HandlerContext::of_tick(outbox))));
            self.counters.add(Counter::HANDLER_PANICS, result.is_err().into());
            self.emit_since(start, FROM_TICK, now, |_, _| result.is_ok());
        }
        let finished = self.spec.clock.now();
        self.add_busy(finished.saturating_sub(now));
        self.tick_ns = next_tick_ns(self.spec.handler.tick_interval(), self.tick_ns, finished);
        is_wanted.into()
    }

    #[inline]
    pub(super) fn can_emit(&self) -> bool {
        !self.logged.as_ref().is_some_and(Logged::has_overflow)
    }

    /// Removes the events from position `start` on from the outbox, and passes on those whose input is done.
    #[inline]
    pub(super) fn emit_since(
        &mut self,
        start: usize,
        origin: u32,
        now: Nanos,
        is_done: impl Fn(&WorkerSpec<H>, u32) -> bool,
    ) {
        if self.outbox.get_mut().frames.end() > start {
            self.with_outbox(|worker, frames| {
                for (index, frame) in frames.since(start) {
                    if is_done(&worker.spec, index) {
                        worker.emit(frame, origin, now);
                    }
                }
                frames.truncate(start);
            });
        }
    }

    /// Passes on or discards the events that were emitted for the burst's event at `index`.
    #[inline(never)]
    pub(super) fn emit_for(&mut self, index: usize, is_done: bool, now: Nanos) {
        self.with_outbox(|worker, frames| {
            while let Some((_, frame)) = frames.take_if(|input| input as usize == index) {
                if is_done {
                    worker.emit(frame, FROM_INPUT, now);
                }
            }
        });
    }

    fn with_outbox(&mut self, work: impl FnOnce(&mut Self, &mut FrameQueue)) {
        let mut frames = std::mem::take(&mut self.outbox.get_mut().frames);
        work(self, &mut frames);
        self.outbox.get_mut().frames = frames;
    }

    #[inline]
    fn emit(&mut self, frame: &[u8], origin: u32, now: Nanos) {
        self.counters.add(Counter::EVENTS_EMITTED, 1);
        if let Some(logged) = &mut self.logged {
            return logged.append_emitted(frame, origin);
        }
        if let Some(outlet) = self.outlet.as_mut().filter(|outlet| outlet.is_wanted()) {
            outlet.offer_frame(view_of(frame).topic_bytes(), frame, || now);
        }
        self.counters.add(Counter::processed(self.spec.class), 1);
    }
}
