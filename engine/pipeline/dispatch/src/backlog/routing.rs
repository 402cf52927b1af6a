//! Moves datagram events into the backlog and out of it, and sheds those that it does not admit.

use std::sync::Arc;

use eventstream_core::acks::is_replay;
use eventstream_core::frame::FLAG_SUMMARY;
use eventstream_core::memory::Event;
use eventstream_core::overload::Origin;
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, DeadLetterReason, LostReason};

use super::bottleneck::Bottleneck;
use super::queue::{Target, record_bytes};
use super::{Backlog, BacklogSpec, LANES, SharedBacklog, TICK_NS, order_key};
use crate::dispatcher::{Dispatcher, Router};
use crate::link::AdmissionPriority;
use crate::routes::Destination;

/// Number of events by which a queue may shrink in one duty cycle. Catching up any faster would starve an ingest agent
/// on the same thread, and the kernel would drop packets.
const CATCH_UP_EVENTS: usize = 128;

impl Dispatcher {
    /// Lets datagram events wait when their link is full. Call this after all links have been added.
    pub fn with_backlog(mut self, spec: BacklogSpec, shared: Arc<SharedBacklog>) -> Self {
        let router = &mut self.router;
        let replicated = router.replicated.as_ref().map(|route| route.link);
        router.backlog = Some(Box::new(Backlog::new(spec, shared, &router.links, replicated)));
        self
    }
}

impl Router {
    /// Forwards, stores or sheds a datagram event whose link is full or [watched](Backlog::watches).
    ///
    /// If the topic has moved away from `previous_link`, the event waits until the earlier ones have completed there.
    /// Following them instead would delay the move for as long as that link is overloaded. In any case, it is
    /// `previous_link` whose bottleneck holds the event up.
    #[inline(never)]
    pub(crate) fn admit_or_shed(&mut self, mut event: Event, to: Destination, previous_link: u32, now: Nanos) {
        let Some(mut backlog) = self.backlog.take() else { return self.overflow(event, to.link, now) };
        let (link, peer, input) = (to.link, self.frames.sender(&event), self.frames.input(&event));
        let target = Target { to, previous_link, key: order_key(&event, to, (peer, input)) };
        let queue = backlog.queue_of(&event, target);
        let (bytes, free_bytes) = (record_bytes(&event), backlog.free_bytes());
        // Rows stand for many records, and replays limit their own pace.
        let is_exempt = event.shape().has(FLAG_SUMMARY) || is_replay(event.connection());
        let state = self.state.get();
        let may_wait = is_exempt || backlog.spec.burst_ns > 0 || target.has_moved() || state == State::Paused;
        // A drain has only the sockets' contents left to receive.
        let (sender, is_kept) = if is_exempt || !may_wait || state == State::Draining {
            backlog.bottleneck(previous_link).offer_unshed(bytes);
            (None, true)
        } else {
            let origin = Origin { address: peer.address, input, priority: event.shape().priority() };
            let (sender, is_kept) = backlog.bottleneck(previous_link).admit(origin, bytes, free_bytes);
            (Some(sender), is_kept)
        };
        'routed: {
            if is_kept
                && state != State::Paused
                && !target.has_moved()
                && backlog.may_bypass(queue, link, &self.links[link as usize])
            {
                let Err(refused) = self.forward(event, to, now) else {
                    break 'routed backlog.bottleneck(previous_link).serve(bytes);
                };
                event = refused;
            }
            let was_empty = backlog.len == 0;
            if is_kept && may_wait && backlog.push(queue, &self.frames, &event, target, now) {
                self.counters.add(Counter::DATAGRAM_WAITS, was_empty.into());
                self.settled[usize::from(event.pool())] += 1;
                self.releaser.release(event);
            } else if let Some(sender) = sender {
                backlog.bottleneck(previous_link).count_shed(sender, event.count(), now);
                // A dead letter would compete with the event log for the disk. A log that has stopped does not compete,
                // and dead letters have their own disk space.
                if backlog.waits_for_log(previous_link) && !backlog.bottleneck(previous_link).has_stopped(now) {
                    self.lose(event, LostReason::ShedOverBudget, now);
                } else {
                    let reason = self.shed_reason(&event, link);
                    self.shed_with(&mut backlog, event, link, reason, now);
                }
            } else {
                self.shed_with(&mut backlog, event, link, DeadLetterReason::LinkFull, now);
            }
        }
        self.backlog = Some(backlog);
    }

    /// Does the backlog's periodic work, and passes waiting events to their workers. `arrived` is the number of events
    /// that the previous duty cycle received. Returns the number of events that left the backlog.
    #[inline]
    pub(crate) fn drain_backlog(&mut self, arrived: usize, now: Nanos) -> usize {
        let Some(backlog) = &mut self.backlog else { return 0 };
        if now >= backlog.ticked_ns + TICK_NS {
            backlog.tick(&self.links, self.state.get() == State::Paused, now);
            for link in self.links.iter_mut().filter(|link| link.is_paced()) {
                link.pace(self.accounts.iter().map(|account| account.sum(|pool| link.held(pool))).sum(), now);
            }
        }
        if backlog.len == 0 { 0 } else { self.drain_queues(arrived + CATCH_UP_EVENTS, now) }
    }

    #[inline(never)]
    fn drain_queues(&mut self, limit: usize, now: Nanos) -> usize {
        let Some(mut backlog) = self.backlog.take() else { return 0 };
        backlog.spec.pool.reclaim();
        let before = backlog.len;
        // Moved topics go first, because the transition to a new topic table lasts until they have left.
        let moved = backlog.moved_queue();
        // The workers of an overdue restart only pass the events on.
        let limit = if self.state.get() == State::Paused && !self.state.is_overdue() { 0 } else { limit };
        let may_trim = self.state.is_overdue() || backlog.bottlenecks.iter().any(Bottleneck::is_standing);
        self.drain_letters(&mut backlog, now);
        for queue in std::iter::once(moved).chain(0..moved) {
            if may_trim {
                self.trim(&mut backlog, queue, now);
            }
            for _ in 0..limit {
                if self.drain_one(&mut backlog, queue).is_none() {
                    break;
                }
            }
        }
        let count = before - backlog.len;
        self.backlog = Some(backlog);
        count as usize
    }

    /// Passes the oldest event of a queue to its worker. Returns `None` if there is none, or if it must wait.
    #[inline]
    fn drain_one(&mut self, backlog: &mut Backlog, queue: usize) -> Option<()> {
        let target = backlog.queues[queue].header(&backlog.spec.pool)?.target;
        let (to, index, previous) = (target.to, target.to.link as usize, target.previous_link as usize);
        if backlog.yields_to_urgent(queue)
            || (target.has_moved() && backlog.has_outdated(previous, &self.links[previous]))
        {
            return None;
        }
        let is_critical = queue == LANES * index;
        let priority = if is_critical { AdmissionPriority::Critical } else { AdmissionPriority::Lossy };
        let link = &mut self.links[index];
        let pin_limit = backlog.pin_limit + u32::from(is_critical) * backlog.pin_limit.div_ceil(4);
        // Spilled events count too. Otherwise, nothing would be served until the worker had finished all of them.
        let spill = match &self.replicated {
            Some(lane) if lane.link == index => lane.spill.pool(),
            _ => self.spill[link.class() as usize].pool(),
        };
        let spilled = link.pins(spill.index()).min(spill.slots() as u32) * backlog.pin_limit / spill.slots() as u32;
        if !link.has_room(priority) || link.pins(backlog.spec.pool.index()) + spilled > pin_limit {
            return None;
        }
        backlog.queues[queue].prepare_pop(&mut backlog.spec.pool)?;
        let is_outdated = backlog.queues[queue].outdated > 0;
        let event = backlog.pop(queue, target)?;
        backlog.bottleneck(target.previous_link).serve(record_bytes(&event));
        let slot = self.frames.slot(&event);
        if link.is_new_slot(&slot) {
            link.pin_slot(&slot);
        }
        let pushed = link.push(priority, || event, to.word);
        debug_assert!(pushed, "the link has room");
        if is_outdated {
            backlog.links[index].barrier = link.sequence();
        }
        Some(())
    }
}
