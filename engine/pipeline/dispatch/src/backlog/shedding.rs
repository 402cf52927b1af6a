//! Turns waiting events into dead letters, at the pace of the dead letter writer.
//!
//! - **Overload**: a dead letter that finds its link full waits in the backlog's memory, as long as half of that
//!   stays free. Beyond that, it is lost.

use eventstream_core::acks::is_replay;
use eventstream_core::dead_letter::ShedBudget;
use eventstream_core::frame::{FLAG_SUMMARY, Priority};
use eventstream_core::memory::Event;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::DeadLetterReason;

use super::Backlog;
use super::queue::Target;
use crate::dispatcher::Router;
use crate::routes::Destination;

/// Maximum number of events that one duty cycle sheds from one queue.
const SHED_EVENTS: usize = 256;

impl Router {
    /// Returns the reason with which an event for `link` is shed.
    pub(super) fn shed_reason(&self, event: &Event, link: u32) -> DeadLetterReason {
        match event.shape().priority() {
            _ if self.lacks_quorum(link) => DeadLetterReason::LinkFull,
            Priority::Critical => DeadLetterReason::LinkFull,
            Priority::Medium | Priority::High => DeadLetterReason::ShedEmergency,
            Priority::Batch | Priority::Low => DeadLetterReason::ShedDropping,
        }
    }

    /// Dead-letters an event, or lets it wait for the dead letter writer.
    #[cold]
    pub(crate) fn shed(&mut self, event: Event, link: u32, reason: DeadLetterReason, now: Nanos) {
        let Some(mut backlog) = self.backlog.take() else { return self.dead_letter(event, link, reason, now) };
        self.shed_with(&mut backlog, event, link, reason, now);
        self.backlog = Some(backlog);
    }

    pub(super) fn shed_with(
        &mut self,
        backlog: &mut Backlog,
        event: Event,
        link: u32,
        reason: DeadLetterReason,
        now: Nanos,
    ) {
        let Backlog { letters, spec, pages, .. } = backlog;
        let is_congested = letters.len > 0
            || !self.dead_letters.has_room()
            || self.letter_pool.as_ref().is_some_and(|pool| pool.pool().free() == 0);
        // If the disk is the bottleneck, the quiet senders need the memory.
        let may_wait = is_congested
            && backlog.links[link as usize].bottleneck != backlog.links.len()
            && pages.free_slots(&spec.pool) > spec.pool.slots() / 2
            && self.dead_letters.has_budget(ShedBudget::cost_of(&event), now);
        let target = Target { to: Destination { link, word: 0 }, previous_link: link, key: reason as u16 };
        if !(may_wait && letters.push(&mut spec.pool, pages, &self.frames, &event, target)) {
            return self.dead_letter(event, link, reason, now);
        }
        backlog.len += event.count();
        self.count_for_sender(&event, self.frames.input(&event), now);
        self.settled[usize::from(event.pool())] += 1;
        self.releaser.release(event);
    }

    /// Passes on the waiting dead letters.
    pub(super) fn drain_letters(&mut self, backlog: &mut Backlog, now: Nanos) {
        let Backlog { letters, spec, len, .. } = backlog;
        for _ in 0..SHED_EVENTS {
            let Some(head) = letters.header(&spec.pool).filter(|_| self.dead_letters.has_room()) else { return };
            // An inexact arrival time is better than waiting for the disk.
            letters.prepare_pop(&mut spec.pool);
            let Some(event) = letters.pop(&mut spec.pool) else { return };
            *len -= event.count();
            self.send_dead_letter(event, head.target.to.link, DeadLetterReason::ALL[usize::from(head.target.key)], now);
        }
    }

    /// Sheds the oldest events of a queue while it holds more than a slow handler should keep, or while a shutdown is
    /// overdue and the worker is stalled. It stops at an event that must be kept, which then goes to the worker.
    pub(super) fn trim(&mut self, backlog: &mut Backlog, queue: usize, now: Nanos) {
        for _ in 0..SHED_EVENTS {
            let Some((head, origin)) = backlog.queues[queue].head(&backlog.spec.pool) else { return };
            let link = head.target.previous_link;
            let is_abandoned = self.state.is_overdue() && self.links[link as usize].is_stalled();
            let sender = if is_abandoned {
                None
            } else {
                let is_kept = head.route.shape.has(FLAG_SUMMARY)
                    || is_replay(head.route.connection)
                    || !self.links[link as usize].is_paced()
                    || backlog.waits_for_log(link)
                    || !self.state.get().takes_in();
                let Some(sender) = backlog.bottleneck(link).excess(origin).filter(|_| !is_kept) else { return };
                Some(sender)
            };
            let has_room = match sender {
                Some(_) => self.dead_letters.would_keep(ShedBudget::cost_of_any(head.length), now),
                None => self.dead_letters.has_room(),
            };
            if !has_room {
                return;
            }
            backlog.queues[queue].prepare_pop(&mut backlog.spec.pool);
            let Some(event) = backlog.pop(queue, head.target) else { return };
            sender.into_iter().for_each(|sender| backlog.bottleneck(link).count_shed(sender, event.count(), now));
            self.count_for_sender(&event, origin.input, now);
            let reason = if is_abandoned { DeadLetterReason::LinkFull } else { self.shed_reason(&event, link) };
            self.send_dead_letter(event, link, reason, now);
        }
    }
}
