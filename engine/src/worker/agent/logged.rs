//! A worker of a logged class: an event that was handled ends when the log writer reports its outcome.

use std::collections::VecDeque;

use super::Worker;
use crate::acks::{AckRequest, AckStatus};
use crate::dedup::ClaimToken;
use crate::memory::Event;
use crate::metrics::{Counter, LostReason};
use crate::runtime::clock::Nanos;
use crate::storage::{LogOutcome, LogProducer, OUTSTANDING_MAX};
use crate::worker::burst::{BURST, Verdict};
use crate::worker::handler::Handler;

/// Events that are with the log writer: one event with its claim or acknowledgement request, or several consecutive ones with neither.
struct Unsettled {
    count: u32,
    token: Option<ClaimToken>,
    request: Option<AckRequest>,
}

impl Unsettled {
    const fn is_bare(&self) -> bool {
        self.token.is_none() && self.request.is_none()
    }
}

pub(super) struct Logged {
    producer: LogProducer,
    /// In the order in which they were handed over.
    unsettled: VecDeque<Unsettled>,
    /// The number of unsettled events.
    count: usize,
}

impl Logged {
    pub(super) fn new(producer: LogProducer) -> Self {
        let unsettled = VecDeque::with_capacity(OUTSTANDING_MAX + BURST);
        Self { producer, unsettled, count: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// How many of the events may be taken.
    pub(super) fn fits<'a>(&mut self, events: impl Iterator<Item = &'a Event>) -> usize {
        self.producer.fits(events.map(Event::length))
    }

    pub(super) fn has_room(&mut self) -> bool {
        self.producer.has_room()
    }

    pub(super) fn append(&mut self, body: &[u8], token: Option<ClaimToken>, request: Option<AckRequest>) {
        self.producer.append(body, request.as_ref().and_then(AckRequest::replayed));
        self.count += 1;
        let new = Unsettled { count: 1, token, request };
        match self.unsettled.back_mut() {
            Some(last) if last.is_bare() && new.is_bare() => last.count += 1,
            _ => self.unsettled.push_back(new),
        }
    }

    /// Call it after each burst has been appended.
    pub(super) fn checksum_bodies(&mut self) {
        self.producer.checksum_bodies();
    }

    pub(super) fn publish(&mut self) {
        self.producer.publish();
    }

    /// Takes the first entry of the next `count` events, or a part of it.
    fn take(&mut self, count: u32) -> Option<Unsettled> {
        let next = self.unsettled.front_mut()?;
        let taken = next.count.min(count);
        self.count -= taken as usize;
        if taken == next.count {
            return self.unsettled.pop_front();
        }
        next.count -= taken;
        Some(Unsettled { count: taken, token: None, request: None })
    }
}

impl<H: Handler> Worker<H> {
    /// Ends the events that have become durable. Returns how many.
    pub(super) fn settle_logged(&mut self) -> usize {
        let mut count = 0;
        while let Some(settled) = self.logged.as_mut().and_then(|logged| logged.producer.take_settled()) {
            let mut left = settled.count;
            while let Some(next) = self.logged.as_mut().filter(|_| left > 0).and_then(|logged| logged.take(left)) {
                left -= next.count;
                match settled.kept {
                    LogOutcome::Durable if self.is_replicated => {
                        self.ended_well(next.count, next.token, next.request, AckStatus::REPLICATED);
                    }
                    LogOutcome::GivenUp if self.is_replicated => self.returned(next),
                    LogOutcome::Durable => self.ended_well(next.count, next.token, next.request, AckStatus::DURABLE),
                    LogOutcome::Written => self.ended_well(next.count, next.token, next.request, AckStatus::WRITTEN),
                    LogOutcome::Refused => self.lost(next, LostReason::LogRefused),
                    LogOutcome::GivenUp => self.lost(next, LostReason::LogDisk),
                }
            }
            count += settled.count as usize;
            if let Some(probe) = &mut self.probe {
                self.counters.add(Counter::TRACES_LOST, probe.settle(settled.count, settled.kept));
            }
        }
        if count > 0
            && let Some(logged) = &mut self.logged
        {
            logged.producer.release();
        }
        count
    }

    /// The cluster has not logged them here; the nodes that brought them bring them to the next leader.
    #[cold]
    fn returned(&mut self, ended: Unsettled) {
        self.counters.add(Counter::EVENTS_RETURNED, ended.count.into());
        if let Some(request) = ended.request {
            self.acks.acknowledge(request, AckStatus::RETURNED);
        }
    }

    #[cold]
    fn lost(&mut self, ended: Unsettled, reason: LostReason) {
        self.counters.add(Counter::lost(reason), ended.count.into());
        if let (Some(token), Some(claimer)) = (ended.token, &self.spec.claimer) {
            claimer.release(token); // a resend is taken as new
        }
        if let Some(request) = ended.request {
            self.acks.acknowledge(request, AckStatus::lost(reason));
        }
    }

    /// Ends a burst when all of it was handled or duplicate, as far as that is done here: what was handled goes to the log writer.
    pub(super) fn finish_logged(&mut self, ring: usize, count: usize, started: Nanos) {
        if self.burst.may_ask && self.burst.duplicates > 0 {
            self.answer(ring, count, false);
        }
        let Self { spec, burst, acks, logged, waits, .. } = self;
        let Some(logged) = logged else { return };
        burst.tokens.sort_unstable_by_key(|(index, _)| *index);
        let mut tokens = burst.tokens.drain(..).peekable();
        for (index, event) in spec.rings[ring].peek(0..count).enumerate() {
            if let Verdict::Done = burst.verdicts[index] {
                let token = tokens.next_if(|(of, _)| *of as usize == index).map(|(_, token)| token);
                let request = if burst.may_ask { acks.request(event, &spec.frames) } else { None };
                logged.append(spec.frames.bytes(event), token, request);
            }
        }
        drop(tokens);
        logged.checksum_bodies();
        super::release(&mut spec.rings[ring], count, &spec.frames, waits, started);
        self.counters.add(Counter::DUPLICATE, self.burst.duplicates);
    }
}
