//! The retry queue. Holds copies of events that are waiting for another attempt, and of later events on strictly
//! ordered topics.

use std::sync::atomic::{AtomicBool, AtomicU64};

use eventstream_core::dedup::ClaimToken;
use eventstream_core::memory::{Event, Frames};
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::{SpillPool, topic_word};

use super::backlog::{Backlog, BacklogSlot};

/// The attempt limit and exponential backoff for retries.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// Maximum number of handler calls per event, including the first.
    pub max_attempts: u32,
    pub backoff_initial_ns: Nanos,
    pub backoff_max_ns: Nanos,
}

impl RetryPolicy {
    /// Returns when the attempt after `attempt` is due. The backoff doubles after each attempt, up to the maximum.
    fn due_ns(&self, attempt: u32, now: Nanos) -> Nanos {
        let factor = 1u64.checked_shl(attempt.saturating_sub(1)).unwrap_or(Nanos::MAX);
        now.saturating_add(self.backoff_initial_ns.saturating_mul(factor).min(self.backoff_max_ns))
    }
}

/// A policy, and how long the retries that it has scheduled can take.
pub(super) struct RetrySchedule {
    pub policy: RetryPolicy,
    /// The time of the last attempt if all attempts fail, or zero if nothing waits.
    pub last_due_ns: Nanos,
}

impl From<RetryPolicy> for RetrySchedule {
    fn from(policy: RetryPolicy) -> Self {
        Self { policy, last_due_ns: 0 }
    }
}

impl RetrySchedule {
    /// Schedules the attempt after `attempt`, and returns when it is due.
    pub fn due_ns(&mut self, attempt: u32, now: Nanos) -> Nanos {
        let last = (attempt..self.policy.max_attempts).fold(now, |time, attempt| self.policy.due_ns(attempt, time));
        self.last_due_ns = self.last_due_ns.max(last);
        self.policy.due_ns(attempt, now)
    }
}

/// The times with which a restart and a worker agree on its retries. They publish no other data.
#[derive(Default)]
pub struct RetryTimes {
    /// The time until which the waiting events may need retries. Set by the worker.
    pub last_due_ns: AtomicU64,
    /// The time until which a drain keeps the backoff. Set by a restart, and zero in a shutdown.
    pub deadline_ns: AtomicU64,
    /// Whether events in windows, or several others, wait for a retry or behind one. Set by the worker.
    pub holds_back: AtomicBool,
    /// Once this has grown by two, all the events that waited have completed. Set by the worker.
    pub rounds: AtomicU64,
    /// Whether the worker has window memory.
    pub has_windows: AtomicBool,
    /// Set by a takeover, and cleared by the worker once it has handled all open windows.
    pub closes_windows: AtomicBool,
}

/// An event in the retry queue.
pub(super) struct RetryEntry {
    pub event: Event,
    pub token: Option<ClaimToken>,
    /// Number of attempts made so far.
    pub attempts: u32,
}

/// A bounded retry queue, owned by one worker.
pub struct RetryQueue {
    pub(super) schedule: RetrySchedule,
    pub(super) waiting: Backlog<RetryEntry>,
    spill: SpillPool,
}

impl RetryQueue {
    /// Creates a queue for up to `depth` events, which are copied into `spill`.
    pub fn new(policy: RetryPolicy, depth: usize, spill: SpillPool) -> Self {
        Self { schedule: policy.into(), waiting: Backlog::new(depth), spill }
    }

    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether any strictly ordered topic is blocked by a retry.
    #[inline]
    pub(super) fn holds_back(&self) -> bool {
        self.waiting.has_keys()
    }

    /// Returns whether this topic is blocked by a retry.
    pub(super) fn holds_back_topic(&self, topic: u32) -> bool {
        topic_word::strict_key(topic).is_some_and(|key| self.waiting.has_key(key))
    }

    /// Queues a copy of an event that has failed `attempts` times. With none, it waits for an earlier event on its topic.
    /// If the queue is full, gives the deduplication token back as the error. The caller always keeps the original.
    pub(super) fn admit(
        &mut self,
        event: &Event,
        token: Option<ClaimToken>,
        attempts: u32,
        now: Nanos,
        frames: &Frames,
    ) -> Result<(), Option<ClaimToken>> {
        let due_ns = if attempts == 0 { Nanos::MAX } else { self.schedule.due_ns(attempts, now) };
        if self.waiting.is_full() {
            return Err(token);
        }
        let Some(copy) = self.spill.copy(event, frames) else { return Err(token) };
        let waiting = RetryEntry { event: copy, token, attempts };
        let pushed = self.waiting.push(topic_word::strict_key(event.topic()), waiting, due_ns);
        debug_assert!(pushed.is_ok(), "the queue was checked for capacity");
        Ok(())
    }

    /// Schedules another attempt for an event.
    pub(super) fn put_back(&mut self, place: BacklogSlot, waiting: RetryEntry, now: Nanos) {
        let due_ns = self.schedule.due_ns(waiting.attempts, now);
        self.waiting.put_back(place, waiting, due_ns);
    }

    pub fn housekeeping(&mut self) {
        self.spill.housekeeping();
        if self.is_empty() {
            self.schedule.last_due_ns = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_maximum() {
        let (backoff_initial_ns, backoff_max_ns) = (10_000_000, 1_000_000_000);
        let policy = RetryPolicy { max_attempts: 100, backoff_initial_ns, backoff_max_ns };
        let pauses: Vec<_> = (1..=100).map(|attempt| policy.due_ns(attempt, 7) - 7).collect();
        assert_eq!(pauses[..4], [10_000_000, 20_000_000, 40_000_000, 80_000_000]);
        assert!(pauses[7..].iter().all(|pause| *pause == backoff_max_ns), "{pauses:?}");
        assert_eq!(policy.due_ns(1, Nanos::MAX), Nanos::MAX);
    }
}
