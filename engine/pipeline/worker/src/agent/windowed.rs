//! Window processing in a worker. Events are collected into windows, which are handled when they close and retried as a
//! unit.

use std::sync::atomic::Ordering;

use eventstream_core::acks::FROM_INPUT;
use eventstream_core::dedup::ClaimToken;
use eventstream_core::memory::Event;
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, DeadLetterReason};

use super::{BURSTS, Worker};
use crate::backlog::BacklogSlot;
use crate::burst::{BURST, Verdict};
use crate::key_index::NONE;
use crate::pace::CYCLE_NS;
use crate::window_view::{Progress, WindowEventOutcome};
use crate::windows::Windows;

/// Returns the verdict of an event that leaves its window.
fn verdict_of(outcome: WindowEventOutcome) -> Verdict {
    match outcome {
        WindowEventOutcome::Done | WindowEventOutcome::Pending => Verdict::Done,
        WindowEventOutcome::Discarded => Verdict::Discarded,
        WindowEventOutcome::Rejected(text) => Verdict::Rejected(text),
        // Only an event that does not fit in window memory leaves it with this outcome.
        WindowEventOutcome::Retry => Verdict::Dead(DeadLetterReason::RetryOverflow),
        WindowEventOutcome::Exhausted => Verdict::Dead(DeadLetterReason::RetriesExhausted),
        WindowEventOutcome::Panicked => Verdict::Dead(DeadLetterReason::HandlerPanic),
    }
}

impl Worker {
    /// Adds an event to its topic's window, and handles any window that becomes full.
    pub(super) fn gather(&mut self, event: Event, mut token: Option<ClaimToken>, now: Nanos) {
        if self.retries.as_ref().is_some_and(|retries| retries.holds_back_topic(event.topic())) {
            // This retry started before the topic was configured to use windows.
            return self.hold(event, token, now);
        }
        if let Some(outgrown) = self.windows.as_ref().and_then(|windows| windows.outgrown_by(&event, &self.frames)) {
            self.close_window(outgrown, Counter::WINDOWS_CLOSED_BY_BYTES, now);
        }
        while let Some(windows) = self.windows.as_mut().filter(|windows| windows.can_hold(&event)) {
            match windows.append(&event, token, now, &self.frames) {
                Ok(full) => {
                    self.outcomes.counters.add(Counter::COPIED_OUT, 1);
                    self.releaser.release(event);
                    return full.into_iter().for_each(|(window, cause)| self.close_window(window, cause, now));
                }
                Err(back) => token = back,
            }
            let Some(next) = windows.next_open() else { break };
            self.close_window(next, Counter::WINDOWS_CLOSED_BY_MEMORY, now);
            // The completed events only free memory once their references are dropped.
            self.releaser.flush();
        }
        self.handle_in_place(event, token, now);
    }

    /// Closes windows until the next event fits, and returns the size of the burst. This precedes the burst, because
    /// a window's output can fill the log's feed, and the event must then wait in its ring.
    #[inline(never)]
    pub(super) fn make_window_room(&mut self, ring: usize, count: usize, now: Nanos) -> usize {
        while self.can_emit()
            && let Some(windows) = self.windows.as_mut().filter(|windows| !windows.has_interrupted())
        {
            let events = &self.rings[ring];
            let fitting = windows.fits(events.peek(0..count));
            let (window, cause) = match events.peek(0..1).next().filter(|_| fitting == 0) {
                None => return fitting,
                Some(event) if windows.can_hold(event) => (windows.next_open(), Counter::WINDOWS_CLOSED_BY_MEMORY),
                Some(event) => (windows.outgrown_by(event, &self.frames), Counter::WINDOWS_CLOSED_BY_BYTES),
            };
            let Some(window) = window else { return 1 };
            self.close_window(window, cause, now);
            self.releaser.flush();
        }
        0
    }

    /// Handles an event that does not fit in window memory as a one-event window, without copying it.
    #[cold]
    fn handle_in_place(&mut self, event: Event, token: Option<ClaimToken>, now: Nanos) {
        let Some(windows) = &mut self.windows else { return self.complete(event, token, Verdict::Done, now) };
        if windows.is_blocked(event.topic()) {
            return self.dead_letter(event, token, DeadLetterReason::RetryOverflow, now);
        }
        let start = self.caller.outbox.get_mut().begin(now);
        let (progress, handler) = (Progress::new(&self.caller.outbox), &mut self.handler.0);
        let view = windows.single_view(event, &self.frames, self.outcomes.class, &progress);
        let answer = self.status.call(|| handler.handle_window(&view));
        let answer = answer.map_or(WindowEventOutcome::Panicked, WindowEventOutcome::from);
        let Some((event, its_own)) = windows.take_single(answer) else { return };
        let outcome = if answer == WindowEventOutcome::Panicked { answer } else { its_own };
        let verdict = match outcome {
            WindowEventOutcome::Retry if windows.retry.policy.max_attempts <= 1 => {
                verdict_of(WindowEventOutcome::Exhausted)
            }
            outcome => verdict_of(outcome),
        };
        self.outcomes.counters.add(Counter::HANDLER_RETRIES, u64::from(outcome == WindowEventOutcome::Retry));
        self.outcomes.counters.add(Counter::HANDLER_PANICS, u64::from(outcome == WindowEventOutcome::Panicked));
        self.emit_since(start, FROM_INPUT, now, |_, _| verdict.is_success());
        self.complete(event, token, verdict, now);
    }

    /// Handles the windows that are due or, while draining, all windows.
    pub(super) fn run_windows(&mut self, now: Nanos) -> usize {
        let draining = self.state.get() == State::Draining;
        let due_until = self.retries_due_until(now);
        let closes_all = self.retry_times.closes_windows.load(Ordering::Relaxed);
        let (mut work, began) = (0, self.clock.now());
        // Use the same time budget as for bursts, so that other agents are not starved.
        while work < BURST * BURSTS && self.clock.now().saturating_sub(began) <= CYCLE_NS {
            let Some(windows) = &mut self.windows else { break };
            if let Some((place, window)) = windows.waiting.take_due(due_until) {
                work += windows.count(window).max(1) as usize;
                self.handle_window(window, Some(place), now);
                if !self.can_complete() {
                    break;
                }
                continue;
            }
            let (open, cause) = match draining || closes_all {
                true => (windows.next_open(), Counter::WINDOWS_CLOSED_BY_DRAIN),
                false => (windows.next_due_open(now), Counter::WINDOWS_CLOSED_BY_TIME),
            };
            let Some(window) = open else { break };
            work += windows.count(window).max(1) as usize;
            self.close_window(window, cause, now);
        }
        if closes_all && self.windows.iter().all(|all| all.next_open().is_none() && !all.has_interrupted()) {
            self.report_backlogs();
            self.retry_times.closes_windows.store(false, Ordering::Release);
        }
        work
    }

    /// Closes a window, and increments the counter for the `cause`.
    fn close_window(&mut self, window: u32, cause: Counter, now: Nanos) {
        let Some(windows) = &mut self.windows else { return };
        self.outcomes.counters.add(cause, 1);
        if windows.close(window) {
            self.handle_window(window, None, now);
        } else {
            self.outcomes.counters.add(Counter::EVENTS_HELD_BACK, windows.count(window).into());
        }
    }

    /// Calls the handler for a window if that has not happened yet, and completes the events that have a final outcome.
    fn handle_window(&mut self, window: u32, place: Option<BacklogSlot>, now: Nanos) {
        // Without space for its output, the window is interrupted before the call.
        if self.can_emit() {
            self.call_with_window(window, now);
        }
        // The last event that stays in the window. The search for completed events resumes after it.
        let mut kept = NONE;
        let is_next = place.is_some() || !self.windows.as_ref().is_some_and(Windows::has_interrupted);
        while is_next && self.can_complete() {
            let Some(windows) = &mut self.windows else { return };
            let Some((event, token, outcome)) = windows.take_ended(window, &mut kept) else {
                return windows.end(window, place, now);
            };
            self.complete(event, token, verdict_of(outcome), now);
        }
        // A window can have more events than the log feed or the dead letter link has room for, so complete the rest later.
        if let Some(windows) = &mut self.windows {
            windows.interrupt(window, place);
        }
    }

    /// Calls the handler until every event in the window has an outcome. A panic while handling a single event only
    /// fails that event.
    fn call_with_window(&mut self, window: u32, now: Nanos) {
        let start = self.caller.outbox.get_mut().begin(now);
        while let Some(windows) = self.windows.as_mut().filter(|windows| !windows.is_ending(window)) {
            let (progress, handler) = (Progress::new(&self.caller.outbox), &mut self.handler.0);
            let view = windows.view(window, &self.frames, self.outcomes.class, &progress);
            let answer = match self.status.call(|| handler.handle_window(&view)) {
                Some(answer) => Some(WindowEventOutcome::from(answer)),
                None => {
                    self.outcomes.counters.add(Counter::HANDLER_PANICS, 1);
                    (!windows.mark_panicked(window, &progress)).then_some(WindowEventOutcome::Done)
                }
            };
            if let Some(answer) = answer {
                self.outcomes.counters.add(Counter::HANDLER_RETRIES, windows.apply_outcome(window, answer, &progress));
            }
            self.emit_since(start, FROM_INPUT, now, |windows, entry| windows.is_some_and(|all| all.is_done(entry)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use eventstream_core::frame::{Class, Limits, Parser, Priority, Transport};
    use eventstream_core::memory::{Frames, Peer, Route};
    use eventstream_core::runtime::agent::{Agent, Blocking, Cycle};
    use eventstream_dispatch::{SpillPool, TopicEntry, TopicTableCell, WindowLimits};

    use super::super::fixture;
    use super::*;
    use crate::{RetryPolicy, WindowsSpec};

    /// Returns a topic table and the topic word of its only topic. The topic's windows close after three events or one
    /// microsecond.
    fn windowed_topic() -> (Arc<TopicTableCell>, u32) {
        let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
        let parser = Parser::new(limits, Transport::Tcp, Priority::Critical, 42);
        let window = Some(WindowLimits { max_events: 3, max_bytes: 1000, max_ns: 1000 });
        let entry = TopicEntry { name: "t".into(), class: Class::Batch, dedup: false, strict: false, window };
        let hash = parser.topic_hash(b"t");
        let table = TopicTableCell::new(&[entry], Default::default(), parser);
        let word = table.load().1.find(hash, || b"t").unwrap().word;
        (table, word)
    }

    #[test]
    fn the_runner_may_sleep_until_the_first_window_is_due() {
        let (mut source, spill) = (fixture::pool(0, 4), fixture::pool(1, 4));
        let frames = Frames::new(&[&source, &spill]);
        let (table, word) = windowed_topic();
        let retry = RetryPolicy { max_attempts: 3, backoff_initial_ns: 10, backoff_max_ns: 1000 };
        let profiles = table.windows().clone();
        let windows = WindowsSpec { spill: SpillPool::new(spill), events: 8, windows: 16, profiles, retry };
        let time = Arc::new(AtomicU64::new(0));
        let (mut worker, mut ring, _kept) = fixture::worker(frames, Some(Windows::new(windows)), time.clone());
        let (block, held) = (worker.counters().block(), worker.gauges().held);
        let mut send = |count: u32| {
            let slot = source.acquire().unwrap();
            let mut maker = source.seal(slot, count, 0, Peer::NONE);
            let route = Route { topic: word, ..Route::default() };
            (0..count).for_each(|_| ring.push(maker.make(0, 4, route)).unwrap());
            drop(maker);
            ring.publish();
        };
        let mut run = |now| {
            time.store(now, Ordering::Relaxed);
            let work = worker.duty_cycle(&Cycle { now, busy: true, is_urgent: false });
            (work, worker.blocking(), block.get(Counter::processed(Class::Batch)), held.load(Ordering::Relaxed))
        };
        assert_eq!(run(1), (0, Blocking::Allowed, 0, 0));
        send(4);
        assert_eq!(run(10), (4, Blocking::Until(1010), 3, 1), "the fourth event opens a new window");
        send(1);
        assert_eq!(run(500), (1, Blocking::Until(1010), 3, 2));
        assert_eq!(run(1009), (0, Blocking::Until(1010), 3, 2));
        assert_eq!(run(1010), (2, Blocking::Allowed, 5, 0));
        worker.housekeeping(2000);
        assert_eq!(source.reclaim(), 2, "the source frames were released when they were copied");
    }
}
