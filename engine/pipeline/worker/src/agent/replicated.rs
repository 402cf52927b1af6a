//! The steps that only the worker for replicated topics takes. It stops while its node does not lead.

use std::sync::atomic::Ordering;

use eventstream_core::memory::{Event, Peer};
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counter;

use super::Worker;
use crate::burst::Verdict;
use crate::outcomes::Fate;
use crate::output::{Leadership, OutputKind};
use crate::retry::RetryQueue;

impl Worker {
    pub(super) fn is_follower(&self) -> bool {
        matches!(&self.output.kind, OutputKind::Replicated(_, shared) if !shared.is_leading.load(Ordering::Relaxed))
    }

    /// Returns whether the handler must not be called, because it has had its last tick.
    #[inline]
    pub(super) fn is_suspended(&self) -> bool {
        self.is_finished
            || matches!(self.output.kind, OutputKind::Replicated(_, Leadership { transfer_until_ns: Some(_), .. }))
    }

    /// Keeps the events that other workers have emitted from the handler.
    #[inline(never)]
    pub(super) fn skip_emitted(&mut self, ring: usize, count: usize) {
        for (index, event) in self.rings[ring].peek(0..count).enumerate() {
            if self.frames.sender(event) == Peer::HANDLER {
                self.burst.set(index, Verdict::Emitted);
            }
        }
    }

    /// On a follower, sends all waiting events back to their nodes, for the next leader. Returns their number.
    #[inline(never)]
    pub(super) fn follow_leadership(&mut self, now: Nanos) -> usize {
        let is_follower = self.is_follower();
        let mut count = 0;
        while is_follower && let Some(event) = self.take_waiting(now) {
            self.outcomes.record(self.outcomes.ticket(&event, None, &self.frames), Fate::Returned);
            self.releaser.release(event);
            count += 1;
        }
        if let OutputKind::Replicated(log, shared) = &mut self.output.kind {
            if self.status.is_committing.load(Ordering::Relaxed) {
                shared.transfer_until_ns = Some(now + self.status.transfer_ns.load(Ordering::Relaxed));
                self.status.is_committing.store(log.held() > 0, Ordering::Relaxed);
            }
            shared.transfer_until_ns.take_if(|until_ns| is_follower || now >= *until_ns);
            shared.retrying_count.store(self.retries.as_ref().map_or(0, RetryQueue::len) as u64, Ordering::Relaxed);
        }
        count
    }

    fn take_waiting(&mut self, now: Nanos) -> Option<Event> {
        if let Some(retries) = &mut self.retries
            && let Some((slot, waiting)) = retries.waiting.take_next()
        {
            retries.waiting.end(slot, now);
            return Some(waiting.event);
        }
        let event = self.rings.iter_mut().find_map(|ring| ring.take())?;
        self.outcomes.counters.add(Counter::taken(self.outcomes.class), 1);
        Some(event)
    }
}
