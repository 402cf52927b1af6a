//! Passes the events that a handler emits to the broadcast buffers, and to the log or the live subscribers.
//!
//! - **Overload**: events that do not fit in the log's feed wait in [`Logged`]. No burst, retry, window or tick starts
//!   until they have left, so every call has its full space.
//! - **Invariant**: an emitted event is counted and passed on only if its input is done, and before that input.

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counter;

use super::logged::FROM_INPUT;
use super::{Logged, Worker, WorkerSpec};
use crate::context::view_of;
use crate::frame_queue::FrameQueue;
use crate::handler::Handler;

impl<H: Handler> Worker<H> {
    #[inline]
    pub(super) fn can_emit(&self) -> bool {
        !self.logged.as_ref().is_some_and(Logged::has_overflow) && !self.is_suspended()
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
        if let Some(broadcaster) = &mut self.broadcaster {
            broadcaster.write(frame, now, &mut self.counters);
        }
        if let Some(logged) = &mut self.logged {
            return logged.append_emitted(frame, origin);
        }
        if self.unstored.as_mut().is_some_and(|unstored| unstored.note(view_of(frame).topic_bytes(), now)) {
            self.counters.add(Counter::EVENTS_EMITTED_UNSTORED, 1);
        }
        if let Some(outlet) = self.outlet.as_mut().filter(|outlet| outlet.is_wanted()) {
            outlet.offer_frame(view_of(frame).topic_bytes(), frame, || now);
        }
        self.counters.add(Counter::processed(self.spec.class), 1);
    }
}
