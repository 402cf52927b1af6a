//! Schedules and runs a worker's retries, and holds back the events that are ordered after them.

use std::sync::atomic::Ordering;

use eventstream_core::dedup::ClaimToken;
use eventstream_core::memory::Event;
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, DeadLetterReason};

use super::Worker;
use crate::backlog::{Backlog, BacklogSlot};
use crate::burst::Verdict;
use crate::retry::{RetryEntry, RetrySchedule};

impl Worker {
    #[cold]
    pub(super) fn retry(&mut self, event: Event, token: Option<ClaimToken>, now: Nanos) {
        self.outcomes.counters.add(Counter::HANDLER_RETRIES, 1);
        if self.retries.as_ref().is_some_and(|retries| retries.schedule.policy.max_attempts > 1) {
            self.queue_copy(event, token, 1, now);
        } else {
            self.dead_letter(event, token, DeadLetterReason::RetriesExhausted, now);
        }
    }

    /// Queues an event behind its topic's pending retry, or handles it now if that retry has already completed.
    #[cold]
    pub(super) fn hold(&mut self, event: Event, token: Option<ClaimToken>, now: Nanos) {
        if self.retries.as_ref().is_some_and(|retries| retries.holds_back_topic(event.topic())) {
            return self.queue_copy(event, token, 0, now);
        }
        let verdict = self.handle_one(&event, 1, now);
        self.complete(event, token, verdict, now);
    }

    fn queue_copy(&mut self, event: Event, token: Option<ClaimToken>, attempts: u32, now: Nanos) {
        let retries = self.retries.as_mut().expect("both callers have found the retry queue");
        if let Err(token) = retries.admit(&event, token, attempts, now, &self.frames) {
            return self.dead_letter(event, token, DeadLetterReason::RetryOverflow, now);
        }
        self.outcomes.counters.add(Counter::COPIED_OUT, 1);
        self.outcomes.counters.add(Counter::EVENTS_HELD_BACK, u64::from(attempts == 0));
        self.releaser.release(event);
    }

    /// Tells a takeover whether events wait, and whether they make progress.
    pub(super) fn report_backlogs(&mut self) {
        let events = self.retries.as_mut().map(|retries| &mut retries.waiting);
        let windows = self.windows.as_mut().map(|windows| &mut windows.waiting);
        let holds_back = events.iter().any(|all| all.len() > 1) || windows.iter().any(|all| all.len() > 0);
        self.retry_times.holds_back.store(holds_back, Ordering::Relaxed);
        if holds_back && events.iter().all(|all| all.is_round_over()) && windows.iter().all(|all| all.is_round_over()) {
            events.into_iter().for_each(Backlog::start_round);
            windows.into_iter().for_each(Backlog::start_round);
            self.retry_times.rounds.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn retry_schedules(&mut self) -> impl Iterator<Item = &mut RetrySchedule> {
        let of_windows = self.windows.iter_mut().map(|windows| &mut windows.retry);
        self.retries.iter_mut().map(|retries| &mut retries.schedule).chain(of_windows)
    }

    /// Returns the time up to which retries are due. A shutdown runs all remaining attempts at once. A restart keeps
    /// the backoff until its deadline, and then gives each event one last attempt.
    pub(super) fn retries_due_until(&mut self, now: Nanos) -> Nanos {
        if self.state.get() != State::Draining {
            return now;
        }
        let deadline_ns = self.retry_times.deadline_ns.load(Ordering::Relaxed);
        if (1..=now).contains(&deadline_ns) {
            self.retry_schedules().for_each(|schedule| schedule.policy.max_attempts = 1);
        }
        if now >= deadline_ns { Nanos::MAX } else { now }
    }

    /// Runs the retries that are due.
    pub(super) fn run_retries(&mut self, now: Nanos) -> usize {
        let due_until = self.retries_due_until(now);
        let mut count = 0;
        while count < self.pace.burst() && self.can_complete() && !self.is_suspended() {
            let Some(retries) = &mut self.retries else { break };
            let Some((place, waiting)) = retries.waiting.take_due(due_until) else { break };
            self.attempt(place, waiting, now);
            count += 1;
        }
        count
    }

    fn attempt(&mut self, place: BacklogSlot, mut waiting: RetryEntry, now: Nanos) {
        waiting.attempts += 1;
        let mut verdict = match self.is_out_of_time() && self.state.get() == State::Draining {
            true => Verdict::Dead(DeadLetterReason::RetriesExhausted),
            false => self.handle_one(&waiting.event, waiting.attempts, now),
        };
        let Some(retries) = &mut self.retries else { return };
        if let Verdict::Retry = verdict {
            self.outcomes.counters.add(Counter::HANDLER_RETRIES, 1);
            if waiting.attempts < retries.schedule.policy.max_attempts {
                return retries.put_back(place, waiting, now);
            }
            verdict = Verdict::Dead(DeadLetterReason::RetriesExhausted);
        }
        retries.waiting.end(place, now);
        self.complete(waiting.event, waiting.token, verdict, now);
    }
}
