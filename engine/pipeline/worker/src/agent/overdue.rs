//! Empties the rings without the handler, once a stop or a restart is [overdue](eventstream_core::runtime::StateCell).
//!
//! A restart passes the events to the next run's handlers, and a stop makes them dead letters. The backlog and the TCP
//! senders' data then drain through the rings as usual.

use std::sync::Arc;

use eventstream_core::acks::AckStatus;
use eventstream_core::memory::{Event, off_data_path};
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::UnhandledEvents;
use eventstream_metrics::{Counter, DeadLetterReason, LostReason};
use eventstream_storage::format::rows::FramePrinter;

use super::Worker;
use crate::burst::BURST;
use crate::handler::Handler;

/// A worker whose next event has waited for less than this is keeping up, and continues.
const LAG_MIN_NS: Nanos = 100_000_000;

/// A worker's means to pass events to the next run.
pub(super) struct Passing {
    events: Arc<UnhandledEvents>,
    /// Present once an event has been passed on. Later ones must follow it, to stay in order.
    printer: Option<FramePrinter>,
}

impl Passing {
    pub fn new(events: Arc<UnhandledEvents>) -> Box<Self> {
        Box::new(Self { events, printer: None })
    }
}

impl<H: Handler> Worker<H> {
    fn is_restarting(&self) -> bool {
        self.passing.as_ref().is_some_and(|passing| passing.events.is_restarting())
    }

    /// Returns whether a stop has no time left for an application's handler. The built-in ones only wait for the disk.
    pub(super) fn is_out_of_time(&self) -> bool {
        self.spec.state.is_overdue() && self.printer.is_some() && !self.is_restarting()
    }

    /// Takes up to one burst from a ring, and returns its size. Returns `None` if the handler should get the next events.
    #[cold]
    pub(super) fn skip_handler(&mut self, ring: usize, now: Nanos) -> Option<usize> {
        let count = self.spec.rings[ring].available(BURST);
        let arrival_ns = self.spec.frames.arrival_ns(self.spec.rings[ring].peek(0..count).next()?);
        let has_passed = self.passing.as_ref().is_some_and(|passing| passing.printer.is_some());
        // The node that has forwarded a replicated event keeps it until it is committed.
        if self.replicated.is_some() || !has_passed && self.spec.clock.now() < arrival_ns + LAG_MIN_NS {
            return None;
        }
        if self.is_restarting() {
            let fits = |event: &&Event| event.length() <= UnhandledEvents::FRAME_BYTES_MAX;
            let count = self.spec.rings[ring].peek(0..count).take_while(fits).count();
            if count > 0 && off_data_path(|| self.pass_on(ring, count, now)) {
                return Some(count);
            }
        }
        self.printer
            .is_some()
            .then(|| self.dead_letter_unhandled(ring, if self.is_restarting() { 1 } else { count }, now))
    }

    /// Returns `false` if the next run cannot have the events.
    fn pass_on(&mut self, ring: usize, count: usize, now: Nanos) -> bool {
        let Self { spec, acks, passing: Some(passing), .. } = self else { return false };
        let events = spec.rings[ring].peek(0..count).filter(|event| acks.request(event, &spec.frames).is_none());
        if !passing.events.append(events, &spec.frames, passing.printer.get_or_insert_default(), now) {
            return false;
        }
        self.count_taken(ring, count, now);
        for _ in 0..count {
            let Some(event) = self.spec.rings[ring].take() else { break };
            if let Some(request) = self.acks.request(&event, &self.spec.frames) {
                // A publisher sends the event to the next run, and a replayed dead letter stays in its queue.
                let status = request.replayed().map_or(AckStatus::RETURNED, |_| AckStatus::lost(LostReason::LogDisk));
                self.acks.acknowledge(request, status);
                self.counters.add(Counter::EVENTS_RETURNED, event.count());
            } else {
                self.counters.add(Counter::EVENTS_HANDED_OVER, event.count());
            }
            self.releaser.release(event);
        }
        true
    }

    /// Dead-letters as many of `count` events as the link has capacity for, and returns their number.
    fn dead_letter_unhandled(&mut self, ring: usize, count: usize, now: Nanos) -> usize {
        self.spec.dead_letters.lift_budget();
        let count = self.spec.dead_letters.fits(count, now);
        let mut taken = 0;
        while taken < count && self.spec.dead_letters.has_room() {
            self.count_taken(ring, 1, now);
            let Some(event) = self.spec.rings[ring].take() else { break };
            self.dead_letter(event, None, DeadLetterReason::LinkFull, now);
            taken += 1;
        }
        taken
    }
}
