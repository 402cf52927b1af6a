//! Calls the handler for the events of a burst or for a single one, and turns its outcomes into verdicts.
//!
//! Only the loop over a run of events is compiled for each type of handler. The worker reaches it with one dynamic call.

use std::cell::RefCell;

use eventstream_core::acks::FROM_INPUT;
use eventstream_core::frame::Class;
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::spsc::Peek;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::topic_word::strict_key;
use eventstream_metrics::{Counter, DeadLetterReason};
use eventstream_storage::format::rows::FramePrinter;

use super::Worker;
use crate::burst::{Burst, Verdict};
use crate::context::{HandlerContext, Outbox};
use crate::frame_queue::FrameQueue;
use crate::handler::{EventView, Handler, Outcome};
use crate::printed;

/// Keeps a handler's state off the cache lines of other workers' handlers.
#[repr(align(128))]
pub(super) struct Padded<H: ?Sized>(pub H);

/// The part of a worker that a handler call uses.
pub(super) struct Caller {
    pub frames: Frames,
    pub class: Class,
    pub can_retry: bool,
    /// In a cell, because the events of a window share it.
    pub outbox: RefCell<Outbox>,
    /// Prints typed rows for an application's handler.
    pub printer: Option<FramePrinter>,
}

impl Caller {
    #[inline]
    pub fn emitted(&mut self) -> &mut FrameQueue {
        &mut self.outbox.get_mut().frames
    }

    #[inline(always)]
    fn call<H: Handler + ?Sized>(&mut self, handler: &mut H, event: &Event, attempt: u32, at: &Cursor) -> Verdict {
        let body = self.frames.bytes(event);
        let printed = printed::on_demand(self.printer.as_mut(), body);
        let view = EventView::new(&self.frames, event, self.class, attempt).with_rows(body, &printed);
        let context = &mut HandlerContext::new(self.outbox.get_mut(), &view, at.index as u32, at.index == at.last);
        match handler.handle_with(&view, context) {
            Outcome::Done if context.is_discarded => Verdict::Discarded,
            Outcome::Done => Verdict::Done,
            Outcome::Retry if self.can_retry => Verdict::Retry,
            Outcome::Retry => Verdict::Dead(DeadLetterReason::RetriesExhausted),
            Outcome::Reject(text) => Verdict::Rejected(text),
        }
    }
}

/// The handler's position in a burst. After a panic, it points to the event that caused it.
pub(super) struct Cursor {
    index: usize,
    /// Index of the last event that the handler gets.
    last: usize,
}

pub(super) trait RunHandler: Handler {
    /// Handles the [contiguous](Peek::contiguous) events of a run. Stops after a retry on a strictly ordered topic, and
    /// returns the topic's key.
    fn handle_run(&mut self, run: Peek<Event>, at: &mut Cursor, caller: &mut Caller, burst: &mut Burst) -> Option<u32>;
}

impl<H: Handler> RunHandler for H {
    fn handle_run(&mut self, run: Peek<Event>, at: &mut Cursor, caller: &mut Caller, burst: &mut Burst) -> Option<u32> {
        for event in run.contiguous() {
            let verdict = caller.call(self, event, 1, at);
            at.index += 1;
            if !matches!(verdict, Verdict::Done) {
                burst.set(at.index - 1, verdict);
                if let (Verdict::Retry, Some(key)) = (verdict, strict_key(event.topic())) {
                    return Some(key);
                }
            }
        }
        None
    }
}

impl Worker {
    /// Calls the handler for each event in the burst whose verdict is still `Done`. A panic only fails the current
    /// event.
    #[inline]
    pub(super) fn handle(&mut self, ring: usize, count: usize) {
        let is_done = |verdict: &Verdict| matches!(verdict, Verdict::Done);
        let last_of = |burst: &Burst| burst.verdicts()[..count].iter().rposition(is_done).unwrap_or(count);
        let mut at = Cursor { index: 0, last: last_of(&self.burst) };
        while at.index < count {
            if !is_done(&self.burst.verdicts()[at.index]) {
                at.index += 1;
                continue;
            }
            let run = self.rings[ring].peek(at.index..self.burst.run_end(at.index..count));
            match self.status.call(|| self.handler.0.handle_run(run, &mut at, &mut self.caller, &mut self.burst)) {
                Some(None) => {}
                Some(retried) => {
                    for (index, event) in (at.index..).zip(self.rings[ring].peek(at.index..count)) {
                        if is_done(&self.burst.verdicts()[index]) && strict_key(event.topic()) == retried {
                            self.burst.set(index, Verdict::Held);
                        }
                    }
                    at.last = last_of(&self.burst);
                }
                None => {
                    let verdict = self.panicked();
                    self.burst.set(at.index, verdict);
                    at.index += 1;
                }
            }
        }
    }

    /// Calls the handler with a single event, and passes on what it emits.
    pub(super) fn handle_one(&mut self, event: &Event, attempt: u32, now: Nanos) -> Verdict {
        let start = self.caller.outbox.get_mut().begin(now);
        let at = Cursor { index: 0, last: 0 };
        let verdict = self.status.call(|| self.caller.call(&mut self.handler.0, event, attempt, &at));
        let verdict = verdict.unwrap_or_else(|| self.panicked());
        self.emit_since(start, FROM_INPUT, now, |_, _| verdict.is_success());
        verdict
    }

    #[cold]
    fn panicked(&mut self) -> Verdict {
        self.outcomes.counters.add(Counter::HANDLER_PANICS, 1);
        Verdict::Dead(DeadLetterReason::HandlerPanic)
    }
}
