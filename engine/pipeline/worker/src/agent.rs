//! A worker handles bursts of events in place, and then releases their frames.
//!
//! - **Thread**: its runner's.
//! - **Input**: one ring from each dispatcher.
//! - **Output**: outcomes, acknowledgements and dead letters, and successful and emitted events in its [`Output`].
//! - **Overload**: the worker's rings fill up, which the dispatcher detects. Retries are copied to a bounded queue, and
//!   windows use bounded memory.
//! - **Invariant**: every dequeued event is processed, discarded, dropped as a duplicate, dead-lettered or lost, or is
//!   waiting for a retry or in a window. Its frame is released before its ring position.

mod calling;
mod claiming;
mod completion;
#[cfg(test)]
mod fixture;
mod overdue;
mod replicated;
mod retrying;
mod setup;
mod ticking;
mod windowed;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use eventstream_core::dead_letter::DeadLetterSender;
use eventstream_core::frame::FLAG_TIME;
use eventstream_core::memory::{Event, Frames, Releaser};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle, Idling, Wakeups};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_core::runtime::{State, StateCell};
use eventstream_dispatch::trace::{HandledEvent, Outcome, Probe};
use eventstream_metrics::{Counter, DeadLetterReason};

use self::calling::{Caller, Padded, RunHandler};
use self::overdue::Passing;
pub use self::setup::{Application, QueueGauge, WorkerGauges, WorkerSpec};
pub(crate) use self::ticking::next_tick_ns;
use super::burst::{Burst, Verdict};
use super::outcomes::Outcomes;
use super::output::{Log, Output, OutputKind};
use super::pace::Pace;
use super::retry::{RetryQueue, RetryTimes};
use super::status::HandlerStatus;
use super::waits::Waits;
use super::windows::Windows;

/// Maximum number of bursts per ring in one duty cycle. This lets a worker process as many events as a dispatcher
/// pushes in one cycle.
const BURSTS: usize = 8;

/// The agent that runs a handler on the events of one class.
pub struct Worker {
    name: String,
    handler: Box<Padded<dyn RunHandler>>,
    rings: Vec<spsc::Consumer<Event>>,
    frames: Frames,
    clock: Clock,
    state: StateCell,

    // The steps of a burst.
    pace: Pace,
    burst: Box<Burst>,
    caller: Caller,
    output: Output,
    outcomes: Outcomes,
    releaser: Releaser,

    // The places for events that do not complete at once.
    retries: Option<RetryQueue>,
    windows: Option<Windows>,
    dead_letters: DeadLetterSender,
    passing: Option<Box<Passing>>,

    /// `None` for the built-in handler.
    application: Option<Box<Application>>,
    /// Time of the handler's next tick.
    tick_ns: Nanos,
    /// The interval that the handler returned last.
    tick_interval: Option<Duration>,
    /// Whether the drain's last tick has run. No tick would report an event that is handled after it.
    is_finished: bool,

    // The state that other threads observe.
    status: Arc<HandlerStatus>,
    retry_times: Arc<RetryTimes>,
    gauges: WorkerGauges,
    waits: Waits,
    probe: Option<Box<Probe>>,
}

impl Worker {
    /// Handles up to one burst from a ring, unless the duty cycle's time budget is used up. Returns its size.
    #[inline]
    fn run_burst(&mut self, ring: usize, now: Nanos) -> usize {
        let count = self.burst_size(ring, now);
        if count == 0 {
            return 0;
        }
        let started = self.clock.now();
        if !self.pace.begins(started) {
            return 0;
        }
        self.begin_burst(ring, count, started);
        self.claim(ring, count, now);
        if self.windows.is_some() || self.retries.as_ref().is_some_and(RetryQueue::holds_back) {
            self.defer(ring, count);
        }
        if self.application.is_some() && self.output.is_replicated() {
            self.skip_emitted(ring, count);
        }
        self.handle(ring, count);
        self.trace(ring, started);
        self.complete_burst(ring, count, started, now);
        count
    }

    /// Returns how many of the ring's events can be completed now, whatever their verdicts.
    #[inline]
    fn burst_size(&mut self, ring: usize, now: Nanos) -> usize {
        let mut count = self.rings[ring].available(self.pace.burst());
        if count == 0 {
            return 0;
        }
        if self.windows.is_some() && self.output.as_log().is_some() && self.application.is_some() {
            count = self.make_window_room(ring, count, now);
        }
        if !self.can_emit() || self.windows.as_ref().is_some_and(Windows::has_interrupted) {
            // Further events would only fill the worker's memory, so they wait in the ring.
            self.output.as_log_mut().into_iter().for_each(Log::report_if_full);
            return 0;
        }
        if let Some(log) = self.output.as_log_mut() {
            count = log.fits(self.rings[ring].peek(0..count));
        }
        if let Some(probe) = &mut self.probe {
            count = probe.limit(ring, self.rings[ring].sequence(), count);
        }
        self.dead_letters.fits(count, now)
    }

    #[inline]
    fn begin_burst(&mut self, ring: usize, count: usize, started: Nanos) {
        let event_count = self.count_taken(ring, count, started);
        self.burst.begin(event_count > count as u64);
        self.caller.outbox.get_mut().begin(started);
        if let Some(first) = self.rings[ring].peek(0..1).next() {
            self.gauges.lag_ns.store(started.saturating_sub(self.frames.arrival_ns(first)), Ordering::Relaxed);
            if first.shape().has(FLAG_TIME) {
                self.waits.sent(self.rings[ring].peek(0..count), &self.frames, started);
            }
        }
    }

    /// Counts the events in the next `count` descriptors, each of which then needs an outcome. Returns their number.
    #[inline(always)]
    fn count_taken(&mut self, ring: usize, count: usize, started: Nanos) -> u64 {
        let extra = self.rings[ring].take_extra(count, Event::extra_count);
        if extra > 0 {
            self.waits.ended_in_sets(self.rings[ring].peek(0..count), &self.frames, started);
        }
        self.outcomes.counters.add(Counter::taken(self.outcomes.class), count as u64 + extra);
        count as u64 + extra
    }

    /// Marks the events that must be deferred, because their topic is waiting for a retry or uses windows.
    #[inline(never)]
    fn defer(&mut self, ring: usize, count: usize) {
        for (index, event) in self.rings[ring].peek(0..count).enumerate() {
            let Verdict::Done = self.burst.verdicts()[index] else { continue };
            if self.retries.as_ref().is_some_and(|retries| retries.holds_back_topic(event.topic())) {
                self.burst.set(index, Verdict::Held);
            } else if self.windows.as_ref().is_some_and(|windows| windows.gathers(event.topic())) {
                self.burst.set(index, Verdict::Gathered);
            }
        }
    }

    /// Records the burst's first event if a dispatcher has marked it for tracing.
    #[inline]
    fn trace(&mut self, ring: usize, started: Nanos) {
        let Some(probe) = &mut self.probe else { return };
        let Some(mark) = probe.take_mark(ring, self.rings[ring].sequence()) else { return };
        let Some(event) = self.rings[ring].peek(0..1).next() else { return };
        let emitted_count = self.caller.emitted().since(0).count();
        let (outcome, before_in_log) = match self.burst.verdicts()[0] {
            Verdict::Done => (Outcome::Processed, self.output.as_log().map(|log| log.len() + emitted_count)),
            Verdict::Discarded | Verdict::Emitted => (Outcome::Processed, None),
            Verdict::Duplicate(_) => (Outcome::Duplicate, None),
            Verdict::Rejected(_) => (Outcome::DeadLettered(DeadLetterReason::Rejected.name()), None),
            Verdict::Dead(reason) => (Outcome::DeadLettered(reason.name()), None),
            Verdict::Retry | Verdict::Held | Verdict::Gathered => (Outcome::Waiting, None),
        };
        let left_out = probe.note(mark, event, &self.frames, HandledEvent { started, outcome, before_in_log });
        self.outcomes.counters.add(Counter::TRACES_LOST, left_out);
    }

    fn held(&self) -> u64 {
        let retries = self.retries.as_ref().map_or(0, RetryQueue::len);
        let windows = self.windows.as_ref().map_or(0, Windows::held);
        (retries + windows + self.output.as_log().map_or(0, Log::held)) as u64
    }
}

impl Wakeups for Worker {
    fn idling(&self, _now: Nanos) -> Idling {
        let has_waiting_clients = self.output.as_log().is_some_and(Log::has_waiting_clients);
        if has_waiting_clients { Idling::YieldThenBlock } else { Idling::SpinThenBlock }
    }
}

impl Agent for Worker {
    fn name(&self) -> &str {
        &self.name
    }

    fn start(&mut self) {
        let own_address = self.application.as_ref().and_then(|application| application.address);
        own_address.into_iter().for_each(eventstream_client::mark_engine_thread);
        self.outcomes.duplicates.iter_mut().for_each(|senders| senders.start());
        let now = self.clock.now();
        self.schedule_tick(now, now);
    }

    fn close(&mut self) {
        self.outcomes.duplicates.iter_mut().for_each(|senders| senders.flush(Nanos::MAX));
        // The runner drops the handler next, and then exits.
        self.status.is_called.store(true, Ordering::Relaxed);
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        let mut work =
            self.output.as_log_mut().map_or(0, |log| log.settle(&mut self.outcomes, self.probe.as_deref_mut()));
        if self.output.is_replicated() {
            work += self.follow_leadership(cycle.now);
        }
        if cycle.now >= self.tick_ns {
            work += self.tick(cycle.now);
        }
        if self.retries.as_ref().is_some_and(|retries| !retries.is_empty()) {
            work += self.run_retries(cycle.now);
        }
        if self.windows.is_some() {
            work += self.run_windows(cycle.now);
        }
        work += self.outcomes.acks.poll(self.outcomes.claimer.as_ref().map(|claimer| &*claimer.table), cycle.now);
        let mut taken = 0;
        let is_overdue = self.state.is_overdue();
        for ring in 0..self.rings.len() {
            for _ in 0..BURSTS {
                let skipped = if is_overdue { self.skip_handler(ring, cycle.now) } else { None };
                let count = skipped.unwrap_or_else(|| self.run_burst(ring, cycle.now));
                taken += count;
                if count < self.pace.burst() {
                    break;
                }
            }
        }
        self.gauges.add_busy(self.pace.end(taken, || self.clock.now()));
        work += taken;
        // Also without work: a batch that was held back must not wait for the next event or for housekeeping. The client
        // of a duplicate waits for its original, which may have asked for no ack.
        self.output.publish(cycle.now, || self.state.get() == State::Draining || self.outcomes.acks.due_ns().is_some());
        if work > 0 {
            // Flush counters before releasing ring positions, so that the ledger includes these events even if the next
            // handler call hangs. Release frames first too, because a released position implies that its frame is
            // unpinned.
            self.outcomes.counters.flush();
            self.releaser.flush();
            self.dead_letters.publish();
            self.outcomes.acks.publish();
            self.gauges.held.store(self.held(), Ordering::Release);
            self.rings.iter_mut().for_each(spsc::Consumer::release);
        } else {
            self.gauges.lag_ns.store(0, Ordering::Relaxed);
        }
        work
    }

    fn housekeeping(&mut self, now: Nanos) {
        if let Some(retries) = &mut self.retries {
            retries.housekeeping();
        }
        if let Some(windows) = &mut self.windows {
            windows.housekeeping();
        }
        self.report_backlogs();
        self.schedule_last_tick(now);
        let last_due_ns = self.retry_schedules().map(|schedule| schedule.last_due_ns).max();
        self.retry_times.last_due_ns.store(last_due_ns.unwrap_or(0), Ordering::Relaxed);
        self.outcomes.duplicates.iter_mut().for_each(|senders| senders.flush(now));
        if let OutputKind::Live { outlet, unstored } = &mut self.output.kind {
            outlet.iter_mut().for_each(|outlet| outlet.housekeep(&self.clock));
            unstored.iter_mut().for_each(|unstored| unstored.report(&self.status, now));
        }
        if let Some(broadcaster) = &mut self.output.broadcaster {
            broadcaster.housekeep(&mut self.rings, &self.frames, &self.clock, now);
        }
        self.waits.compare_clocks(&self.clock);
        self.outcomes.counters.flush();
    }

    fn wakeups(&mut self) -> Option<&mut dyn Wakeups> {
        Some(self)
    }

    fn blocking(&self) -> Blocking {
        let retries = self.retries.as_ref().map(|retries| retries.waiting.next_due_ns());
        let windows = self.windows.as_ref().map(Windows::next_due_ns);
        let dead_letters = self.dead_letters.due_ns();
        let log = self.output.as_log().and_then(Log::due_ns);
        match [retries, windows, self.outcomes.acks.due_ns(), dead_letters, log]
            .into_iter()
            .flatten()
            .fold(self.tick_ns, Nanos::min)
        {
            Nanos::MAX => Blocking::Allowed,
            due => Blocking::Until(due),
        }
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::Class;
    use eventstream_core::memory::{Peer, Route};
    use eventstream_storage::TopicFilter;
    use eventstream_subscribe::{Interest, live_link};

    use super::*;

    #[test]
    fn events_taken_off_the_ring_are_in_the_published_counters() {
        let mut pool = fixture::pool(0, 1);
        let (mut worker, mut ring, _kept) = fixture::worker(Frames::new(&[&pool]), None, Arc::default());
        let block = worker.counters().block();
        let slot = pool.acquire().unwrap();
        let mut maker = pool.seal(slot, 3, 0, Peer::NONE);
        (0..3).for_each(|_| ring.push(maker.make(0, 4, Route::default())).unwrap());
        drop(maker);
        ring.publish();
        let depth = ring.depth();
        worker.duty_cycle(&Cycle { now: 1, busy: true, is_urgent: false });
        // Counters must be published without housekeeping, because the next handler call might hang.
        let counters = [Counter::taken(Class::Batch), Counter::processed(Class::Batch)];
        assert_eq!((counters.map(|counter| block.get(counter)), depth.len()), ([3, 3], 0));
        assert_eq!(pool.reclaim(), 1);
    }

    #[test]
    fn an_idle_cycle_publishes_the_batch_that_was_held_back() {
        let interest = Arc::new(Interest::new(0));
        interest.add(&TopicFilter::parse("#").unwrap(), [Class::Batch]);
        let (outlet, mut delivery) = live_link(Class::Batch, interest, 64, None, None);
        let (mut worker, _ring, _kept) = fixture::worker(Frames::new(&[&fixture::pool(0, 1)]), None, Arc::default());
        worker.output = Output::live(Some(outlet));
        let mut deliver = || {
            let count = std::iter::from_fn(|| delivery.full.take()).count();
            delivery.release();
            count
        };
        for _ in 0..6 {
            let OutputKind::Live { outlet: Some(outlet), .. } = &mut worker.output.kind else { unreachable!() };
            outlet.offer_frame(b"t", b"\0\0\x01t", || 0);
            outlet.publish();
        }
        assert_eq!(deliver(), 5, "the sixth batch is held back");
        assert_eq!(worker.duty_cycle(&Cycle { now: 1, busy: false, is_urgent: false }), 0);
        assert_eq!(deliver(), 1);
    }
}
