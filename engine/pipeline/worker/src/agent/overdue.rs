//! Empties the rings without the handler, once a stop or a restart is [overdue](eventstream_core::runtime::StateCell).
//!
//! A restart passes the events to the next run's handlers, and a stop makes them dead letters. The backlog and the TCP
//! senders' data then drain through the rings as usual.

use std::sync::Arc;

use eventstream_core::memory::{Event, off_data_path};
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::UnhandledEvents;
use eventstream_metrics::DeadLetterReason;
use eventstream_storage::format::rows::FramePrinter;

use super::Worker;
use crate::burst::BURST;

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

impl Worker {
    fn is_restarting(&self) -> bool {
        self.passing.as_ref().is_some_and(|passing| passing.events.is_restarting())
    }

    /// Returns whether a stop has no time left for an application's handler. The built-in ones only wait for the disk.
    pub(super) fn is_out_of_time(&self) -> bool {
        self.state.is_overdue() && self.application.is_some() && !self.is_restarting()
    }

    /// Takes up to one burst from a ring, and returns its size. Returns `None` if the handler should get the next events.
    #[cold]
    pub(super) fn skip_handler(&mut self, ring: usize, now: Nanos) -> Option<usize> {
        let count = self.rings[ring].available(BURST);
        let arrival_ns = self.frames.arrival_ns(self.rings[ring].peek(0..count).next()?);
        let has_passed = self.passing.as_ref().is_some_and(|passing| passing.printer.is_some());
        // The node that has forwarded a replicated event keeps it until it is committed.
        if self.output.is_replicated() || !has_passed && self.clock.now() < arrival_ns + LAG_MIN_NS {
            return None;
        }
        if self.is_restarting() {
            let fits = |event: &&Event| event.length() <= UnhandledEvents::FRAME_BYTES_MAX;
            let count = self.rings[ring].peek(0..count).take_while(fits).count();
            if count > 0 && off_data_path(|| self.pass_on(ring, count, now)) {
                return Some(count);
            }
        }
        self.application
            .is_some()
            .then(|| self.dead_letter_unhandled(ring, if self.is_restarting() { 1 } else { count }, now))
    }

    /// Returns `false` if the next run cannot have the events.
    fn pass_on(&mut self, ring: usize, count: usize, now: Nanos) -> bool {
        let Self { rings, frames, outcomes, passing: Some(passing), .. } = self else { return false };
        let events = rings[ring].peek(0..count).filter(|event| outcomes.acks.request(event, frames).is_none());
        if !passing.events.append(events, frames, passing.printer.get_or_insert_default(), now) {
            return false;
        }
        self.count_taken(ring, count, now);
        for _ in 0..count {
            let Some(event) = self.rings[ring].take() else { break };
            let ticket = self.outcomes.ticket(&event, None, &self.frames);
            let fate = ticket.left_to_next_run();
            self.outcomes.record(ticket, fate);
            self.releaser.release(event);
        }
        true
    }

    /// Dead-letters as many of `count` events as the link has capacity for, and returns their number.
    fn dead_letter_unhandled(&mut self, ring: usize, count: usize, now: Nanos) -> usize {
        self.dead_letters.lift_budget();
        let count = self.dead_letters.fits(count, now);
        let mut taken = 0;
        while taken < count && self.dead_letters.has_room() {
            self.count_taken(ring, 1, now);
            let Some(event) = self.rings[ring].take() else { break };
            self.dead_letter(event, None, DeadLetterReason::LinkFull, now);
            taken += 1;
        }
        taken
    }
}
