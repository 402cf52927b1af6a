//! Window processing in a worker. Events are collected into windows, which are handled when they close and retried as a
//! unit.

use std::sync::atomic::Ordering;

use eventstream_core::dedup::ClaimToken;
use eventstream_core::fault::{self, Stage};
use eventstream_core::memory::Event;
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{Counter, DeadLetterReason};

use super::{BURSTS, FROM_INPUT, Worker};
use crate::backlog::BacklogSlot;
use crate::burst::{BURST, Verdict};
use crate::handler::Handler;
use crate::key_index::NONE;
use crate::pace::CYCLE_NS;
use crate::window_view::{Progress, WindowEventOutcome};
use crate::windows::{Cause, Windows};

impl<H: Handler> Worker<H> {
    /// Adds an event to its topic's window, and handles any window that becomes full.
    pub(super) fn gather(&mut self, event: Event, mut token: Option<ClaimToken>, now: Nanos) {
        if self.spec.retries.as_ref().is_some_and(|retries| retries.holds_back_topic(event.topic())) {
            // This retry started before the topic was configured to use windows.
            return self.hold(event, token, now);
        }
        if let Some(outgrown) =
            self.spec.windows.as_ref().and_then(|windows| windows.outgrown_by(&event, &self.spec.frames))
        {
            self.close_window(outgrown, Cause::Bytes, now);
        }
        while let Some(windows) = self.spec.windows.as_mut().filter(|windows| windows.can_hold(&event)) {
            match windows.append(&event, token, now, &self.spec.frames) {
                Ok(full) => {
                    self.counters.add(Counter::COPIED_OUT, 1);
                    self.releaser.release(event);
                    return full.into_iter().for_each(|(window, cause)| self.close_window(window, cause, now));
                }
                Err(back) => token = back,
            }
            let Some(next) = windows.next_open() else { break };
            self.close_window(next, Cause::Memory, now);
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
            && let Some(windows) = self.spec.windows.as_mut().filter(|windows| !windows.has_interrupted())
        {
            let events = &self.spec.rings[ring];
            let fitting = windows.fits(events.peek(0..count));
            let (window, cause) = match events.peek(0..1).next().filter(|_| fitting == 0) {
                None => return fitting,
                Some(event) if windows.can_hold(event) => (windows.next_open(), Cause::Memory),
                Some(event) => (windows.outgrown_by(event, &self.spec.frames), Cause::Bytes),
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
        let Some(windows) = &mut self.spec.windows else { return self.end(event, token, Verdict::Done, now) };
        if windows.is_blocked(event.topic()) {
            return self.dead_letter(event, token, DeadLetterReason::RetryOverflow, now);
        }
        let start = self.outbox.get_mut().begin(now);
        let (progress, handler) = (Progress::new(&self.outbox), &mut self.spec.handler);
        let view = windows.single_view(event, &self.spec.frames, self.spec.class, &progress);
        let answer = self.status.call(|| handler.handle_window(&view));
        let answer = answer.map_or(WindowEventOutcome::Panicked, WindowEventOutcome::from);
        let Some((event, its_own)) = windows.take_single(answer) else { return };
        let outcome = if answer == WindowEventOutcome::Panicked { answer } else { its_own };
        let verdict = match outcome {
            WindowEventOutcome::Retry if windows.policy().max_attempts <= 1 => {
                Verdict::Dead(DeadLetterReason::RetriesExhausted)
            }
            WindowEventOutcome::Retry => Verdict::Dead(DeadLetterReason::RetryOverflow),
            WindowEventOutcome::Rejected(text) => self.rejected(text),
            WindowEventOutcome::Panicked => Verdict::Dead(DeadLetterReason::HandlerPanic),
            WindowEventOutcome::Discarded => Verdict::Discarded,
            _ => Verdict::Done,
        };
        self.counters.add(Counter::HANDLER_RETRIES, u64::from(outcome == WindowEventOutcome::Retry));
        self.counters.add(Counter::HANDLER_PANICS, u64::from(outcome == WindowEventOutcome::Panicked));
        self.emit_since(start, FROM_INPUT, now, |_, _| verdict.is_success());
        self.end(event, token, verdict, now);
    }

    /// Handles the windows that are due or, while draining, all windows.
    pub(super) fn run_windows(&mut self, now: Nanos) -> usize {
        let draining = self.spec.state.get() == State::Draining;
        let skips_backoff = draining && self.skips_backoff(now);
        let closes_all = self.retry_times.closes_windows.load(Ordering::Relaxed);
        let (mut work, began) = (0, self.spec.clock.now());
        // Use the same time budget as for bursts, so that other agents are not starved.
        while work < BURST * BURSTS && self.spec.clock.now().saturating_sub(began) <= CYCLE_NS {
            let Some(windows) = &mut self.spec.windows else { break };
            if let Some((place, window)) = windows.take_waiting(now, skips_backoff) {
                work += windows.count(window).max(1) as usize;
                self.handle_window(window, Some(place), now);
                if !self.can_end() {
                    break;
                }
                continue;
            }
            let (open, cause) = match draining || closes_all {
                true => (windows.next_open(), Cause::Drain),
                false => (windows.next_due_open(now), Cause::Time),
            };
            let Some(window) = open else { break };
            work += windows.count(window).max(1) as usize;
            self.close_window(window, cause, now);
        }
        if closes_all && self.spec.windows.iter().all(|all| all.next_open().is_none() && !all.has_interrupted()) {
            self.report_backlogs();
            self.retry_times.closes_windows.store(false, Ordering::Release);
        }
        work
    }

    fn close_window(&mut self, window: u32, cause: Cause, now: Nanos) {
        let Some(windows) = &mut self.spec.windows else { return };
        self.counters.add(
            match cause {
                Cause::Count => Counter::WINDOWS_CLOSED_BY_COUNT,
                Cause::Bytes => Counter::WINDOWS_CLOSED_BY_BYTES,
                Cause::Time => Counter::WINDOWS_CLOSED_BY_TIME,
                Cause::Memory => Counter::WINDOWS_CLOSED_BY_MEMORY,
                Cause::Drain => Counter::WINDOWS_CLOSED_BY_DRAIN,
            },
            1,
        );
        if windows.close(window) {
            self.handle_window(window, None, now);
        } else {
            self.counters.add(Counter::EVENTS_HELD_BACK, windows.count(window).into());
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
        let is_next = place.is_some() || !self.spec.windows.as_ref().is_some_and(Windows::has_interrupted);
        while is_next && self.can_end() {
            let Some(windows) = &mut self.spec.windows else { return };
            let Some((event, token, outcome)) = windows.take_ended(window, &mut kept) else {
                return windows.end(window, place, now);
            };
            let verdict = match outcome {
                WindowEventOutcome::Rejected(text) => self.rejected(text),
                WindowEventOutcome::Exhausted => Verdict::Dead(DeadLetterReason::RetriesExhausted),
                WindowEventOutcome::Panicked => Verdict::Dead(DeadLetterReason::HandlerPanic),
                WindowEventOutcome::Discarded => Verdict::Discarded,
                WindowEventOutcome::Done | WindowEventOutcome::Retry | WindowEventOutcome::Pending => Verdict::Done,
            };
            if let Verdict::Done = verdict {
                self.counters
                    .add(Counter::processed(self.spec.class), u64::from(fault::doubles(Stage::of(self.spec.class))));
            }
            self.end(event, token, verdict, now);
        }
        // A window can have more events than the log feed or the dead letter link has room for, so complete the rest later.
        if let Some(windows) = &mut self.spec.windows {
            windows.interrupt(window, place);
        }
    }

    /// Calls the handler until every event in the window has an outcome. A panic while handling a single event only
    /// fails that event.
    fn call_with_window(&mut self, window: u32, now: Nanos) {
        let start = self.outbox.get_mut().begin(now);
        while let Some(windows) = self.spec.windows.as_mut().filter(|windows| !windows.is_ending(window)) {
            let (progress, handler) = (Progress::new(&self.outbox), &mut self.spec.handler);
            let view = windows.view(window, &self.spec.frames, self.spec.class, &progress);
            let answer = match self.status.call(|| handler.handle_window(&view)) {
                Some(answer) => Some(WindowEventOutcome::from(answer)),
                None => {
                    self.counters.add(Counter::HANDLER_PANICS, 1);
                    (!windows.mark_panicked(window, &progress)).then_some(WindowEventOutcome::Done)
                }
            };
            if let Some(answer) = answer {
                self.counters.add(Counter::HANDLER_RETRIES, windows.apply_outcome(window, answer, &progress));
            }
            self.emit_since(start, FROM_INPUT, now, |spec, entry| spec.windows.iter().any(|all| all.is_done(entry)));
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
        let (block, held) = (worker.counters().block(), worker.held_gauge());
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
