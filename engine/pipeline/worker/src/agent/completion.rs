//! Completes a burst, one run of equal verdicts at a time. A burst without failures is one run.
//!
//! - **Overload**: emitted events that do not fit in the log's feed wait in its overflow queue. No burst, retry, window
//!   or tick starts until they have left, so every call has its full space.
//! - **Invariant**: an emitted event is counted and passed on only if its input is done, and before that input.

use eventstream_core::acks::{AckStatus, FROM_INPUT};
use eventstream_core::dead_letter::Sent;
use eventstream_core::dedup::{ClaimToken, DedupTable};
use eventstream_core::fault::{self, Stage};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::DeadLetterReason;

use super::Worker;
use crate::burst::Verdict;
use crate::outcomes::Fate;
use crate::output::Log;
use crate::waits::Waits;
use crate::windows::Windows;

impl Worker {
    /// Completes and dequeues the burst's events. Those that are done or duplicates are read in the ring, and then
    /// released together.
    #[inline]
    pub(super) fn complete_burst(&mut self, ring: usize, count: usize, started: Nanos, now: Nanos) {
        let stage = Stage::of(self.outcomes.class);
        let mut dequeued = 0;
        let mut next = 0;
        while next < count {
            let verdict = self.burst.verdicts()[next];
            // A run also ends before an event that has emitted others, and where the ring wraps around.
            let limit = self.emit_for(next, verdict.is_success(), started).unwrap_or(count);
            let end = if fault::is_armed(stage) { next + 1 } else { self.burst.run_end(next..limit) };
            let events = self.rings[ring].peek(next - dequeued..end - dequeued).contiguous();
            let run = next..next + events.len();
            next = run.end;
            match verdict {
                _ if fault::drops(stage) => _ = self.burst.take_token(run.start),
                Verdict::Done => {
                    let event_count =
                        if self.burst.has_sets { events.clone().map(Event::count).sum() } else { run.len() as u64 };
                    self.output.write(events, event_count, self.burst.tokens(run), &self.frames, &mut self.outcomes);
                }
                Verdict::Duplicate(original) => {
                    events.for_each(|event| self.outcomes.record_duplicate(event, original, &self.frames));
                }
                _ => {
                    drop(events);
                    release(&mut self.rings[ring], run.start - dequeued, &self.frames, &self.waits, started);
                    dequeued = run.end;
                    for index in run {
                        let Some(event) = self.rings[ring].take() else { break };
                        self.waits.ended(self.frames.run_of_one(&event), started);
                        let token = self.burst.take_token(index);
                        self.complete(event, token, verdict, now);
                    }
                }
            }
        }
        self.caller.emitted().truncate(0);
        self.output.as_log_mut().into_iter().for_each(Log::checksum_bodies);
        release(&mut self.rings[ring], count - dequeued, &self.frames, &self.waits, started);
    }

    /// Acts on the verdict of an event that has left its ring.
    #[inline(never)]
    pub(super) fn complete(&mut self, event: Event, token: Option<ClaimToken>, verdict: Verdict, now: Nanos) {
        match verdict {
            Verdict::Done | Verdict::Emitted => {
                let run = std::iter::once(&event);
                self.output.write(run, event.count(), &mut [token], &self.frames, &mut self.outcomes);
            }
            Verdict::Discarded => self.discard(&event, token),
            Verdict::Duplicate(original) => self.outcomes.record_duplicate(&event, original, &self.frames),
            Verdict::Rejected(text) => {
                self.dead_letters.explain(text);
                return self.dead_letter(event, token, DeadLetterReason::Rejected, now);
            }
            Verdict::Dead(reason) => return self.dead_letter(event, token, reason, now),
            Verdict::Retry => return self.retry(event, token, now),
            Verdict::Held => return self.hold(event, token, now),
            Verdict::Gathered => return self.gather(event, token, now),
        }
        self.releaser.release(event);
    }

    fn discard(&mut self, event: &Event, token: Option<ClaimToken>) {
        let ticket = self.outcomes.ticket(event, token, &self.frames);
        if ticket.is_bare() {
            return self.outcomes.record(ticket, Fate::Discarded(AckStatus::PROCESSED));
        }
        let status = self.outcomes.acks.success_of(self.frames.view(event).topic_bytes());
        match self.output.as_log_mut() {
            Some(log) => log.discard(event, &self.frames, (ticket, status), &mut self.outcomes),
            None => self.outcomes.record(ticket, Fate::Discarded(status)),
        }
    }

    #[cold]
    pub(super) fn dead_letter(
        &mut self,
        event: Event,
        token: Option<ClaimToken>,
        reason: DeadLetterReason,
        now: Nanos,
    ) {
        let Self { dead_letters, outcomes, releaser, frames, .. } = self;
        let request = outcomes.acks.request(&event, frames);
        match dead_letters.send(event, (outcomes.class, reason, token), now, &mut outcomes.counters, releaser) {
            Sent::Later => {}
            Sent::Kept(token) => {
                outcomes.settle(token, DedupTable::dead_letter);
                outcomes.acks.acknowledge(request, AckStatus::dead_lettered(reason));
            }
            Sent::Lost(reason, token) => {
                outcomes.settle(token, DedupTable::release);
                outcomes.acks.acknowledge(request, AckStatus::lost(reason));
            }
        }
    }

    /// Passes on or drops the frames that the burst's event at `index` has emitted. Returns the index of the next event
    /// that has emitted any.
    #[inline]
    fn emit_for(&mut self, index: usize, is_done: bool, now: Nanos) -> Option<usize> {
        let emitted = self.caller.emitted();
        while let Some((_, frame)) = emitted.take_if(|input| input as usize == index) {
            if is_done {
                self.output.emit(frame, FROM_INPUT, now, &mut self.outcomes);
            }
        }
        emitted.first_tag().map(|input| input as usize)
    }

    /// Removes the frames from position `start` on from the outbox, and passes on those whose input is done.
    pub(super) fn emit_since(
        &mut self,
        start: usize,
        origin: u32,
        now: Nanos,
        is_done: impl Fn(Option<&Windows>, u32) -> bool,
    ) {
        let emitted = self.caller.emitted();
        for (_, frame) in emitted.since(start).filter(|(input, _)| is_done(self.windows.as_ref(), *input)) {
            self.output.emit(frame, origin, now, &mut self.outcomes);
        }
        emitted.truncate(start);
    }

    /// Returns whether the handler may be called, and has its full space for emitted events.
    #[inline]
    pub(super) fn can_emit(&self) -> bool {
        !self.output.as_log().is_some_and(Log::has_overflow) && !self.is_suspended()
    }

    /// Returns whether both the output and the dead letter link have capacity, so that an event can be completed
    /// whatever its verdict.
    pub(super) fn can_complete(&mut self) -> bool {
        self.dead_letters.has_room() && self.output.as_log_mut().is_none_or(Log::has_room)
    }
}

/// Dequeues `count` events and releases their frames. This is a separate function so that the compiler can assume that
/// its arguments do not alias.
#[inline(never)]
fn release(ring: &mut spsc::Consumer<Event>, mut count: usize, frames: &Frames, waits: &Waits, started: Nanos) {
    while count > 0 {
        let events = ring.take_contiguous(count);
        count -= events.len();
        frames.release_all(events, |batch| waits.ended(batch, started));
    }
}
