//! Calls the handler for the events of a burst or for a single one, and turns its outcomes into verdicts.

use eventstream_core::memory::Event;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::topic_word;
use eventstream_metrics::{Counter, DeadLetterReason};

use super::{FROM_INPUT, Worker, WorkerSpec};
use crate::burst::{Burst, Verdict};
use crate::context::HandlerContext;
use crate::handler::{EventView, Handler, Outcome};
use crate::printed;

impl<H: Handler> Worker<H> {
    /// Marks the events that must be deferred, because their topic is waiting for a retry or uses windows.
    #[inline(never)]
    pub(super) fn set_aside(&mut self, ring: usize, count: usize) {
        let WorkerSpec { rings, retries, windows, .. } = &self.spec;
        for (index, event) in rings[ring].peek(0..count).enumerate() {
            if !matches!(self.burst.verdicts[index], Verdict::Done) {
                continue;
            }
            if retries.as_ref().is_some_and(|retries| retries.holds_back_topic(event.topic())) {
                self.burst.fail(index, Verdict::Held);
            } else if windows.as_ref().is_some_and(|windows| windows.gathers(event.topic())) {
                self.burst.fail(index, Verdict::Gathered);
            }
        }
    }

    /// Defers the remaining events on the same strictly ordered topic after the event at `start - 1` has requested a
    /// retry.
    #[cold]
    fn hold_back_behind(&mut self, ring: usize, start: usize, count: usize) {
        let events = &self.spec.rings[ring];
        let key = |event: &Event| topic_word::strict_key(event.topic());
        let retried = events.peek(start - 1..start).next().and_then(key);
        for (index, event) in (start..count).zip(events.peek(start..count)) {
            if matches!(self.burst.verdicts[index], Verdict::Done) && key(event) == retried {
                self.burst.fail(index, Verdict::Held);
            }
        }
    }

    /// Calls the handler for each event in the burst whose verdict is still `Done`. A panic only fails the current
    /// event.
    #[inline(never)]
    pub(super) fn handle(&mut self, ring: usize, count: usize) {
        let mut next = 0;
        // Trailing duplicates are skipped, so this is the handler's last event in the batch.
        let mut last = self.burst.last_to_handle();
        while next < count {
            let WorkerSpec { handler, rings, frames, class, retries, .. } = &mut self.spec;
            let Burst { verdicts, has_failures, rejections, .. } = &mut self.burst;
            let outbox = self.outbox.get_mut();
            // The cursor survives a panic, and then points to the event that caused it.
            let cursor = &mut next;
            let holds_back = self.status.call(|| {
                for (event, verdict) in rings[ring].peek(*cursor..count).contiguous().zip(&mut verdicts[*cursor..]) {
                    if let Verdict::Done = verdict {
                        let body = frames.bytes(event);
                        let printed = printed::on_demand(self.printer.as_mut(), body);
                        let view = EventView::new(frames, event, *class, 1).with_rows(body, &printed);
                        let context = &mut HandlerContext::new(outbox, &view, *cursor as u32, *cursor == last);
                        let outcome = handler.handle_with(&view, context);
                        if outcome != Outcome::Done || context.is_discarded {
                            *verdict = verdict_of(outcome, context.is_discarded, retries.is_some());
                            *has_failures = true;
                            if let Outcome::Reject(text) = outcome {
                                rejections.push((*cursor as u32, text)); // never reallocates: the capacity is one burst
                            }
                            if let Verdict::Retry = verdict
                                && event.topic() & topic_word::STRICT != 0
                            {
                                *cursor += 1;
                                return true;
                            }
                        }
                    }
                    *cursor += 1;
                }
                false
            });
            if holds_back.is_none() {
                self.counters.add(Counter::HANDLER_PANICS, 1);
                self.burst.fail(next, Verdict::Dead(DeadLetterReason::HandlerPanic));
                next += 1;
            } else if let Some(true) = holds_back {
                self.hold_back_behind(ring, next, count);
                last = self.burst.last_to_handle();
            }
        }
    }

    /// Calls the handler with a single event.
    pub(super) fn call(&mut self, event: &Event, attempt: u32, now: Nanos) -> Verdict {
        let (spec, outbox) = (&mut self.spec, self.outbox.get_mut());
        let start = outbox.begin(now);
        let outcome = self.status.call(|| {
            let body = spec.frames.bytes(event);
            let printed = printed::on_demand(self.printer.as_mut(), body);
            let view = EventView::new(&spec.frames, event, spec.class, attempt).with_rows(body, &printed);
            let context = &mut HandlerContext::new(outbox, &view, 0, true);
            (spec.handler.handle_with(&view, context), context.is_discarded)
        });
        self.emit_since(start, FROM_INPUT, now, |_, _| matches!(outcome, Some((Outcome::Done, _))));
        match outcome {
            Some((Outcome::Reject(text), _)) => self.rejected(text),
            Some((outcome, is_discarded)) => verdict_of(outcome, is_discarded, self.spec.retries.is_some()),
            None => {
                self.counters.add(Counter::HANDLER_PANICS, 1);
                Verdict::Dead(DeadLetterReason::HandlerPanic)
            }
        }
    }
}

/// Converts a handler outcome to a verdict. `retries` is whether the class supports retries.
fn verdict_of(outcome: Outcome, is_discarded: bool, retries: bool) -> Verdict {
    match outcome {
        Outcome::Done if is_discarded => Verdict::Discarded,
        Outcome::Done => Verdict::Done,
        Outcome::Retry if retries => Verdict::Retry,
        Outcome::Retry => Verdict::Dead(DeadLetterReason::RetriesExhausted),
        Outcome::Reject(_) => Verdict::Dead(DeadLetterReason::Rejected),
    }
}
