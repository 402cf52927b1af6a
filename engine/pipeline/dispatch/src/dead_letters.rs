//! Completes the events that do not reach a worker.

use eventstream_core::acks::AckStatus;
use eventstream_core::dead_letter::{Sent, ShedBudget};
use eventstream_core::memory::Event;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, DeadLetterReason, LostReason};

use super::dispatcher::{Dispatcher, Router};
use super::senders::DroppedEvents;
use super::spill::SpillPool;

impl Dispatcher {
    /// Copies dead letters to `pool` while they wait for the disk. A disk that hangs would otherwise hold the slots
    /// that the datagram sources need.
    pub fn with_dead_letter_pool(mut self, pool: Option<SpillPool>) -> Self {
        self.router.letter_pool = pool;
        self
    }

    /// Counts the events that reach no worker in `senders`.
    pub fn with_shed_senders(mut self, senders: Box<DroppedEvents>) -> Self {
        self.router.shed_senders = Some(senders);
        self
    }
}

impl Router {
    pub(super) fn count_for_sender(&mut self, event: &Event, input: u8, now: Nanos) {
        self.shed_senders.iter_mut().for_each(|senders| senders.count(event, input, &self.frames, now));
    }

    /// Dead-letters an event for which a link has no capacity.
    #[cold]
    pub(super) fn overflow(&mut self, event: Event, link: u32, now: Nanos) {
        self.shed(event, link, DeadLetterReason::LinkFull, now);
    }

    pub(super) fn dead_letter(&mut self, mut event: Event, link: u32, reason: DeadLetterReason, now: Nanos) {
        self.count_for_sender(&event, self.frames.input(&event), now);
        let source_pool = usize::from(event.pool());
        if let Some(pool) = &mut self.letter_pool
            && pool.can_hold(&event)
            && !self.frames.slot(&event).is_reliable()
            && self.dead_letters.would_keep(ShedBudget::cost_of(&event), now)
        {
            let Some(copy) = pool.copy(&event, &self.frames) else {
                return self.count_lost(event, LostReason::DeadLetterLinkFull);
            };
            self.releaser.release(std::mem::replace(&mut event, copy));
        }
        self.settled[source_pool] += 1;
        self.send_dead_letter(event, link, reason, now);
    }

    /// Passes an event that holds no credit to the dead letter writer.
    pub(super) fn send_dead_letter(&mut self, event: Event, link: u32, reason: DeadLetterReason, now: Nanos) {
        if self.lacks_quorum(link) {
            self.dead_letters.explain_no_quorum();
        }
        let count = event.count();
        let class = self.links[link as usize].class();
        let request = self.acks.request(&event, &self.frames);
        let Self { dead_letters, counters, releaser, .. } = self;
        // The dispatcher claims no ids, so there is no claim to settle.
        let (counter, status) = match dead_letters.send(event, (class, reason, None), now, counters, releaser) {
            Sent::Later => (Counter::DISPATCHER_DEAD_LETTERED, None),
            Sent::Kept(_) => (Counter::DISPATCHER_DEAD_LETTERED, Some(AckStatus::dead_lettered(reason))),
            Sent::Lost(lost, _) => (Counter::DISPATCHER_LOST, Some(AckStatus::lost(lost))),
        };
        self.counters.add(counter, count);
        if let (Some(request), Some(status)) = (request, status) {
            self.acks.acknowledge(request, status);
        }
    }

    /// Counts an event as lost, without trying to dead-letter it.
    pub(super) fn lose(&mut self, event: Event, reason: LostReason, now: Nanos) {
        self.count_for_sender(&event, self.frames.input(&event), now);
        self.count_lost(event, reason);
    }

    fn count_lost(&mut self, event: Event, reason: LostReason) {
        self.settled[usize::from(event.pool())] += 1;
        self.counters.add(Counter::lost(reason), event.count());
        self.counters.add(Counter::DISPATCHER_LOST, event.count());
        if let Some(request) = self.acks.request(&event, &self.frames) {
            self.acks.acknowledge(request, AckStatus::lost(reason));
        }
        self.releaser.release(event);
    }
}
