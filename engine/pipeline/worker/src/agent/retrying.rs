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
use crate::handler::Handler;
use crate::retry::{RetryEntry, RetrySchedule};

impl<H: Handler> Worker<H> {
    #[cold]
    pub(super) fn retry(&mut self, event: Event, token: Option<ClaimToken>, now: Nanos) {
        self.counters.add(Counter::HANDLER_RETRIES, 1);
        let Some(retries) = &mut self.spec.retries else {
            return self.dead_letter(event, token, DeadLetterReason::RetriesExhausted, now);
        };
        if retries.policy().max_attempts <= 1 {
            return self.dead_letter(event, token, DeadLetterReason::RetriesExhausted, now);
        }
        match retries.admit(&event, token, now, &self.spec.frames) {
            Ok(()) => {
                self.counters.add(Counter::COPIED_OUT, 1);
                self.releaser.release(event);
            }
            Err(token) => self.dead_letter(event, token, DeadLetterReason::RetryOverflow, now),
        }
    }

    /// Queues an event behind its topic's pending retry, or handles it now if that retry has already completed.
    #[cold]
    pub(super) fn hold(&mut self, event: Event, token: Option<ClaimToken>, now: Nanos) {
        match &mut self.spec.retries {
            Some(retries) if retries.holds_back_topic(event.topic()) => {
                match retries.hold(&event, token, &self.spec.frames) {
                    Ok(()) => {
                        self.counters.add(Counter::COPIED_OUT, 1);
                        self.counters.add(Counter::EVENTS_HELD_BACK, 1);
                        self.releaser.release(event);
                    }
                    Err(token) => self.dead_letter(event, token, DeadLetterReason::RetryOverflow, now),
                }
            }
            _ => match self.call(&event, 1, now) {
                Verdict::Retry => self.retry(event, token, now),
                verdict => self.end(event, token, verdict, now),
            },
        }
    }

    /// Tells a takeover whether events wait, and whether they make progress.
    pub(super) fn report_backlogs(&mut self) {
        let events = self.spec.retries.as_mut().map(|retries| &mut retries.waiting);
        let windows = self.spec.windows.as_mut().map(|windows| &mut windows.waiting);
        let holds_back = events.iter().any(|all| all.len() > 1) || windows.iter().any(|all| all.len() > 0);
        self.retry_times.holds_back.store(holds_back, Ordering::Relaxed);
        if holds_back && events.iter().all(|all| all.is_round_over()) && windows.iter().all(|all| all.is_round_over()) {
            events.into_iter().for_each(Backlog::start_round);
            windows.into_iter().for_each(Backlog::start_round);
            self.retry_times.rounds.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn retry_schedules(&mut self) -> impl Iterator<Item = &mut RetrySchedule> {
        let of_windows = self.spec.windows.iter_mut().map(|windows| &mut windows.retry);
        self.spec.retries.iter_mut().map(|retries| &mut retries.schedule).chain(of_windows)
    }

    /// Returns whether retries must run now. A shutdown runs all remaining attempts at once. A restart keeps the
    /// backoff until its deadline, and then gives each event one last attempt.
    pub(super) fn skips_backoff(&mut self, now: Nanos) -> bool {
        if self.spec.state.get() != State::Draining {
            return false;
        }
        let deadline_ns = self.retry_times.deadline_ns.load(Ordering::Relaxed);
        if (1..=now).contains(&deadline_ns) {
            self.retry_schedules().for_each(|schedule| schedule.policy.max_attempts = 1);
        }
        now >= deadline_ns
    }

    /// Runs the retries that are due.
    pub(super) fn run_retries(&mut self, now: Nanos) -> usize {
        let skips_backoff = self.skips_backoff(now);
        let mut count = 0;
        while count < self.pace.burst() && self.can_end() && !self.is_suspended() {
            let Some(retries) = &mut self.spec.retries else { break };
            let due = if skips_backoff { retries.take_next() } else { retries.take_due(now) };
            let Some((place, waiting)) = due else { break };
            self.attempt(place, waiting, now);
            count += 1;
        }
        count
    }

    fn attempt(&mut self, place: BacklogSlot, mut waiting: RetryEntry, now: Nanos) {
        waiting.attempts += 1;
        let mut verdict = match self.is_out_of_time() && self.spec.state.get() == State::Draining {
            true => Verdict::Dead(DeadLetterReason::RetriesExhausted),
            false => self.call(&waiting.event, waiting.attempts, now),
        };
        let Some(retries) = &mut self.spec.retries else { return };
        if let Verdict::Retry = verdict {
            self.counters.add(Counter::HANDLER_RETRIES, 1);
            if waiting.attempts < retries.policy().max_attempts {
                return retries.put_back(place, waiting, now);
            }
            verdict = Verdict::Dead(DeadLetterReason::RetriesExhausted);
        }
        retries.end(place, now);
        self.end(waiting.event, waiting.token, verdict, now);
    }
}
