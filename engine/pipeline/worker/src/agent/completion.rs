//! Completes events in a worker. Each event gets one outcome, which is counted and acknowledged.

use eventstream_core::acks::{AckRequest, AckStatus};
use eventstream_core::dead_letter::Sent;
use eventstream_core::dedup::ClaimToken;
use eventstream_core::memory::Event;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, DeadLetterReason};

use super::{Logged, Worker};
use crate::burst::Verdict;
use crate::handler::Handler;

impl<H: Handler> Worker<H> {
    /// Counts the events of a burst of `count` descriptors, each of which then needs an outcome.
    #[inline(always)]
    pub(super) fn count_taken(&mut self, ring: usize, count: usize, started: Nanos) {
        let extra = self.spec.rings[ring].take_extra(count, Event::extra_count);
        if extra > 0 {
            self.waits.ended_in_sets(self.spec.rings[ring].peek(0..count), &self.spec.frames, started);
        }
        self.burst.event_count = count as u64 + extra;
        self.counters.add(Counter::taken(self.spec.class), self.burst.event_count);
    }

    #[inline]
    pub(super) fn settle(&mut self, token: Option<ClaimToken>, done: bool) {
        if let (Some(token), Some(claimer)) = (token, &self.spec.claimer) {
            if done { claimer.finish(token) } else { claimer.dead_letter(token) }
        }
    }

    /// Returns the verdict for a rejected event, and saves the handler's message for its dead letter.
    #[cold]
    pub(super) fn rejected(&mut self, text: &'static str) -> Verdict {
        self.spec.dead_letters.explain(text);
        Verdict::Dead(DeadLetterReason::Rejected)
    }

    #[cold]
    pub(super) fn dead_letter(
        &mut self,
        event: Event,
        token: Option<ClaimToken>,
        reason: DeadLetterReason,
        now: Nanos,
    ) {
        let class = self.spec.class;
        let request = self.acks.request(&event, &self.spec.frames);
        let Self { spec, counters, releaser, .. } = self;
        let status = match spec.dead_letters.send(event, (class, reason, token), now, counters, releaser) {
            Sent::Later => return,
            Sent::Kept(token) => {
                self.settle(token, false);
                AckStatus::dead_lettered(reason)
            }
            Sent::Lost(reason, token) => {
                if let (Some(token), Some(claimer)) = (token, &self.spec.claimer) {
                    claimer.release(token); // a resend is treated as new
                }
                AckStatus::lost(reason)
            }
        };
        if let Some(request) = request {
            self.acks.acknowledge(request, status);
        }
    }

    /// Completes an event that was handled individually.
    pub(super) fn end(&mut self, event: Event, token: Option<ClaimToken>, verdict: Verdict, now: Nanos) {
        match verdict {
            Verdict::Dead(reason) => self.dead_letter(event, token, reason, now),
            Verdict::Discarded => self.discard(event, token),
            _ => self.succeed(event, token),
        }
    }

    /// Completes a successfully handled event or, for a logged class, passes it to the log writer.
    pub(super) fn succeed(&mut self, event: Event, token: Option<ClaimToken>) {
        let request = self.acks.request(&event, &self.spec.frames);
        if let Some(broadcaster) = &mut self.broadcaster {
            broadcaster.write(self.spec.frames.bytes(&event), self.spec.frames.arrival_ns(&event), &mut self.counters);
        }
        match &mut self.logged {
            Some(logged) => logged.append_input(&self.spec.frames, &event, token, request),
            None => {
                if let Some(outlet) = self.outlet.as_mut().filter(|outlet| outlet.is_wanted()) {
                    outlet.offer(&event, &self.spec.frames);
                }
                self.record_success(event.count() as u32, token, request, AckStatus::PROCESSED);
            }
        }
        self.releaser.release(event);
    }

    /// Offers the burst's handled events to live subscribers.
    #[inline(never)]
    pub(super) fn offer_all(&mut self, ring: usize, count: usize) {
        let Some(outlet) = &mut self.outlet else { return };
        for (event, verdict) in self.spec.rings[ring].peek(0..count).zip(&self.burst.verdicts) {
            if let Verdict::Done = verdict {
                outlet.offer(event, &self.spec.frames);
            }
        }
    }

    /// Records `count` successful events. If `count` is greater than one, none of the events may have a deduplication
    /// claim or an ack request.
    pub(super) fn record_success(
        &mut self,
        count: u32,
        token: Option<ClaimToken>,
        request: Option<AckRequest>,
        status: AckStatus,
    ) {
        self.counters.add(Counter::processed(self.spec.class), count.into());
        self.settle(token, true);
        if let Some(request) = request {
            self.acks.acknowledge(request, status);
        }
    }

    /// Returns whether both the event log and the dead letter link have capacity, so that an event can be completed
    /// whatever its outcome.
    pub(super) fn can_end(&mut self) -> bool {
        self.spec.dead_letters.has_room() && self.logged.as_mut().is_none_or(Logged::has_room)
    }
}
