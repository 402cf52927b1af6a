//! A worker handles bursts of events in place, and then releases their frames.
//!
//! - **Thread**: its runner's.
//! - **Input**: one ring from each dispatcher.
//! - **Output**: outcomes, acknowledgements, emitted events, broadcasts and dead letters.
//! - **Overload**: the worker's rings fill up, which the dispatcher detects. Retries are copied to a bounded queue, and
//!   windows use bounded memory.
//! - **Invariant**: every dequeued event is processed, discarded, dropped as a duplicate, dead-lettered or lost, or is
//!   waiting for a retry or in a window. Its frame is released before its ring position.

mod broadcasting;
mod calling;
mod claiming;
mod completion;
mod discarding;
mod emitting;
#[cfg(test)]
mod fixture;
mod logged;
mod overdue;
mod replicated;
mod retrying;
mod setup;
mod ticking;
mod traced;
mod unstored;
mod windowed;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use eventstream_core::acks::{AckSender, AckStatus};
use eventstream_core::dead_letter::DeadLetterSender;
use eventstream_core::dedup::Claimer;
use eventstream_core::fault::{self, Stage};
use eventstream_core::frame::{Class, FLAG_TIME};
use eventstream_core::memory::{Event, Frames, Releaser};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::State;
use eventstream_core::runtime::StateCell;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle, Idling, Wakeups};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_dispatch::trace::Probe;
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::LogProducer;
use eventstream_storage::format::rows::FramePrinter;
use eventstream_subscribe::LiveProducer;

use self::broadcasting::Broadcaster;
use self::logged::{FROM_INPUT, Logged};
use self::overdue::Passing;
use self::replicated::Replicated;
pub use self::setup::{Application, QueueGauge};
pub(crate) use self::ticking::next_tick_ns;
pub use self::unstored::LoggedTopics;
use self::unstored::UnstoredEmits;
use super::acks::Acks;
use super::burst::{Burst, Verdict};
use super::context::Outbox;
use super::handler::Handler;
use super::pace::Pace;
use super::retry::{RetryQueue, RetryTimes};
use super::status::HandlerStatus;
use super::waits::Waits;
use super::windows::Windows;

/// Maximum number of bursts per ring in one duty cycle. This lets a worker process as many events as a dispatcher
/// pushes in one cycle.
const BURSTS: usize = 8;

/// The inputs for constructing a [`Worker`].
pub struct WorkerSpec<H> {
    pub name: String,
    pub class: Class,
    pub handler: H,
    /// Input rings, one per dispatcher.
    pub rings: Vec<spsc::Consumer<Event>>,
    pub frames: Frames,
    pub dead_letters: DeadLetterSender,
    pub acks: AckSender,
    /// The handle for claiming ids in the deduplication table. `None` if none of this worker's events can be
    /// deduplicated.
    pub claimer: Option<Claimer>,
    /// The retry queue. `None` for the realtime class, which does not retry.
    pub retries: Option<RetryQueue>,
    /// Window storage. `None` if no topic uses windows.
    pub windows: Option<Windows>,
    /// The producer for the event log. If `None`, an event completes when its handler returns.
    pub log: Option<LogProducer>,
    /// The ack status of a successful event, which is used to acknowledge its duplicates.
    pub done: AckStatus,
    pub clock: Clock,
    pub state: StateCell,
}

/// The agent that runs a handler on the events of one class.
pub struct Worker<H> {
    spec: WorkerSpec<H>,
    counters: Counters,
    waits: Waits,
    releaser: Releaser,
    burst: Burst,
    pace: Pace,
    acks: Acks,
    logged: Option<Logged>,
    /// Sends successfully handled events to live subscribers, if the events are not written to the event log.
    outlet: Option<LiveProducer>,
    /// Present if the engine has broadcast buffers.
    broadcaster: Option<Box<Broadcaster>>,
    /// Records traced events.
    probe: Option<Box<Probe>>,
    /// Present if this worker writes to the cluster's replicated log.
    replicated: Option<Replicated>,
    passing: Option<Box<Passing>>,
    /// In a cell, because the events of a window share it.
    outbox: RefCell<Outbox>,
    /// Time of the handler's next tick.
    tick_ns: Nanos,
    /// The interval that the handler returned last.
    tick_interval: Option<Duration>,
    /// Whether the drain's last tick has run. No tick would report an event that is handled after it.
    is_finished: bool,
    status: Arc<HandlerStatus>,
    /// Prints typed rows for an application's handler.
    printer: Option<FramePrinter>,
    /// Present for an application's realtime handler, if the engine has a log.
    unstored: Option<Box<UnstoredEmits>>,
    retry_times: Arc<RetryTimes>,
    /// The address at which this engine accepts publishers.
    own_address: Option<SocketAddr>,
    /// Whether the engine has completed its startup. Until then, it may still pause, or stop without a drain.
    is_serving: Arc<AtomicBool>,
    held: Arc<AtomicU64>,
    /// Queueing delay of the most recent burst, in nanoseconds. Zero when idle.
    lag_ns: Arc<AtomicU64>,
    /// Total time spent processing events, in nanoseconds.
    busy_ns: Arc<AtomicU64>,
}

impl<H: Handler> Worker<H> {
    fn held(&self) -> usize {
        let retries = self.spec.retries.as_ref().map_or(0, RetryQueue::len);
        let windows = self.spec.windows.as_ref().map_or(0, Windows::held);
        retries + windows + self.logged.as_ref().map_or(0, |logged| logged.len() + logged.discards.len())
    }

    fn add_busy(&self, spent: Nanos) {
        // A load and a store are sufficient, because only this thread writes the value.
        self.busy_ns.store(self.busy_ns.load(Ordering::Relaxed) + spent, Ordering::Relaxed);
    }

    /// Acknowledges the burst's duplicates. If `all_succeeded` is set, the other events are acknowledged too; otherwise
    /// they are acknowledged individually as they complete.
    #[cold]
    fn acknowledge_burst(&mut self, ring: usize, count: usize, all_succeeded: bool) {
        let WorkerSpec { rings, frames, claimer, .. } = &self.spec;
        let Burst { verdicts, originals, .. } = &mut self.burst;
        originals.sort_unstable_by_key(|(index, _)| *index);
        let mut originals = originals.drain(..).peekable();
        for (index, (event, verdict)) in rings[ring].peek(0..count).zip(verdicts).enumerate() {
            let first = originals.next_if(|(of, _)| *of as usize == index).map(|(_, first)| first);
            let Some(request) = self.acks.request(event, frames) else { continue };
            match (verdict, first, claimer) {
                (Verdict::Done, ..) if all_succeeded => self.acks.acknowledge(request, AckStatus::PROCESSED),
                (Verdict::Duplicate, Some(first), Some(claimer)) => {
                    self.acks.duplicate(request, first, frames.view(event).topic_bytes(), claimer.table());
                }
                _ => {}
            }
        }
    }

    /// Completes a burst in the common case, where every event succeeded or was a duplicate.
    #[inline]
    fn finish(&mut self, ring: usize, count: usize, started: Nanos) {
        if let Some(claimer) = &self.spec.claimer {
            claimer.table().finish_all(self.burst.tokens.drain(..).map(|(_, token)| token));
        }
        if self.burst.may_request_ack {
            self.acknowledge_burst(ring, count, true);
        }
        self.emit_since(0, FROM_INPUT, started, |_, _| true);
        if let Some(broadcaster) = &mut self.broadcaster {
            broadcaster.write_burst(&self.spec.rings[ring], &self.burst, &self.spec.frames, &mut self.counters);
        }
        if self.outlet.as_ref().is_some_and(LiveProducer::is_wanted) {
            self.offer_all(ring, count);
        }
        release(&mut self.spec.rings[ring], count, &self.spec.frames, &self.waits, started);
        self.counters.add(Counter::processed(self.spec.class), self.burst.event_count - self.burst.duplicates);
        self.counters.add(Counter::DUPLICATE, self.burst.duplicates);
    }

    /// Dequeues the burst and completes each event according to its verdict.
    #[cold]
    fn finish_one_by_one(&mut self, ring: usize, count: usize, started: Nanos, now: Nanos) {
        let class = self.spec.class;
        for event in self.spec.rings[ring].peek(0..count) {
            self.waits.ended(self.spec.frames.run_of_one(event), started);
        }
        if self.burst.may_request_ack {
            self.acknowledge_burst(ring, count, false);
        }
        let mut tokens = std::mem::take(&mut self.burst.tokens);
        tokens.sort_unstable_by_key(|(index, _)| *index);
        let mut rejections = std::mem::take(&mut self.burst.rejections);
        {
            let mut next_token = tokens.drain(..).peekable();
            let mut next_rejection = rejections.drain(..).peekable();
            for index in 0..count {
                let Some(event) = self.spec.rings[ring].take() else { break };
                let token = next_token.next_if(|(of, _)| *of as usize == index).map(|(_, token)| token);
                if let Some((_, text)) = next_rejection.next_if(|(of, _)| *of as usize == index) {
                    self.spec.dead_letters.explain(text);
                }
                if !self.outbox.get_mut().frames.is_empty() {
                    self.emit_for(index, self.burst.verdicts[index].is_success(), now);
                }
                if fault::drops(Stage::of(class)) {
                    self.releaser.release(event);
                    continue;
                }
                match self.burst.verdicts[index] {
                    Verdict::Done => {
                        self.counters.add(Counter::processed(class), u64::from(fault::doubles(Stage::of(class))));
                        self.succeed(event, token);
                    }
                    Verdict::Discarded => self.discard(event, token),
                    Verdict::Duplicate => {
                        self.counters.add(Counter::DUPLICATE, 1);
                        self.releaser.release(event);
                    }
                    Verdict::Dead(reason) => self.dead_letter(event, token, reason, now),
                    Verdict::Retry => self.retry(event, token, now),
                    Verdict::Held => self.hold(event, token, now),
                    Verdict::Gathered => self.gather(event, token, now),
                }
            }
        }
        self.outbox.get_mut().frames.truncate(0);
        self.burst.tokens = tokens;
        self.burst.rejections = rejections;
    }

    /// Handles up to one burst from a ring, unless the duty cycle's time budget is used up.
    #[inline]
    fn burst(&mut self, ring: usize, now: Nanos) -> usize {
        let mut count = self.spec.rings[ring].available(self.pace.burst());
        if count == 0 {
            return 0;
        }
        if self.spec.windows.is_some() && self.logged.is_some() && self.outbox.get_mut().frames.is_allocated() {
            count = self.make_window_room(ring, count, now);
        }
        if !self.can_emit() || self.spec.windows.as_ref().is_some_and(Windows::has_interrupted) {
            // Further events would only fill the worker's memory, so they wait in the ring.
            self.logged.iter_mut().for_each(Logged::report_if_full);
            return 0;
        }
        if let Some(logged) = &mut self.logged {
            count = logged.fits(self.spec.rings[ring].peek(0..count));
        }
        if let Some(probe) = &mut self.probe {
            count = probe.limit(ring, self.spec.rings[ring].sequence(), count);
        }
        count = self.spec.dead_letters.fits(count, now);
        if count > 0 {
            let started = self.spec.clock.now();
            if !self.pace.begins(started) {
                return 0;
            }
            self.burst.begin(count, self.acks.are_wanted());
            self.count_taken(ring, count, started);
            if let Some(first) = self.spec.rings[ring].peek(0..1).next() {
                let arrived = self.spec.frames.arrival_ns(first);
                self.lag_ns.store(started.saturating_sub(arrived), Ordering::Relaxed);
                if first.shape().has(FLAG_TIME) {
                    self.waits.sent(self.spec.rings[ring].peek(0..count), &self.spec.frames, started);
                }
            }
            self.claim(ring, count, now);
            if self.spec.windows.is_some() || self.spec.retries.as_ref().is_some_and(RetryQueue::holds_back) {
                self.set_aside(ring, count);
            }
            self.outbox.get_mut().begin(started);
            self.handle(ring, count);
            if self.probe.is_some() {
                self.trace(ring, started);
            }
            if self.burst.has_failures || fault::is_armed(Stage::of(self.spec.class)) {
                self.finish_one_by_one(ring, count, started, now);
            } else if self.logged.is_some() {
                self.finish_logged(ring, count, started);
            } else {
                self.finish(ring, count, started);
            }
        }
        count
    }
}

/// Dequeues a burst and releases its frames. This is a separate function so that the compiler can assume that its
/// arguments do not alias.
#[inline(never)]
fn release(ring: &mut spsc::Consumer<Event>, count: usize, frames: &Frames, waits: &Waits, started: Nanos) {
    let mut left = count;
    // A burst may wrap around the end of the ring.
    for _ in 0..2 {
        let events = ring.take_contiguous(left);
        left -= events.len();
        frames.release_all(events, |batch| waits.ended(batch, started));
        if left == 0 {
            break;
        }
    }
}

impl<H: Handler> Wakeups for Worker<H> {
    fn idling(&self, _now: Nanos) -> Idling {
        let has_waiting_clients = self.logged.as_ref().is_some_and(Logged::has_waiting_clients);
        if has_waiting_clients { Idling::YieldThenBlock } else { Idling::SpinThenBlock }
    }
}

impl<H: Handler> Agent for Worker<H> {
    fn name(&self) -> &str {
        &self.spec.name
    }

    fn start(&mut self) {
        self.own_address.into_iter().for_each(eventstream_client::mark_engine_thread);
        let now = self.spec.clock.now();
        self.schedule_tick(now, now);
    }

    fn close(&mut self) {
        // The runner drops the handler next, and then exits.
        self.status.is_called.store(true, Ordering::Relaxed);
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        let mut work = self.settle_logged();
        if self.replicated.is_some() {
            work += self.follow_leadership(cycle.now);
        }
        if cycle.now >= self.tick_ns {
            work += self.tick(cycle.now);
        }
        if self.spec.retries.as_ref().is_some_and(|retries| !retries.is_empty()) {
            work += self.run_retries(cycle.now);
        }
        if self.spec.windows.is_some() {
            work += self.run_windows(cycle.now);
        }
        work += self.acks.poll(self.spec.claimer.as_ref().map(|claimer| &**claimer.table()), cycle.now);
        let mut taken = 0;
        let is_overdue = self.spec.state.is_overdue();
        for ring in 0..self.spec.rings.len() {
            for _ in 0..BURSTS {
                let skipped = if is_overdue { self.skip_handler(ring, cycle.now) } else { None };
                let count = skipped.unwrap_or_else(|| self.burst(ring, cycle.now));
                taken += count;
                if count < self.pace.burst() {
                    break;
                }
            }
        }
        let spent = self.pace.end(taken, || self.spec.clock.now());
        self.add_busy(spent);
        work += taken;
        if let Some(logged) = &mut self.logged {
            // The client of a duplicate waits for its original, which may have asked for no ack.
            logged.publish(cycle.now, self.spec.state.get() == State::Draining || self.acks.due_ns().is_some());
        }
        // Also without work: a batch that was held back must not wait for the next event or for housekeeping.
        self.outlet.iter_mut().for_each(LiveProducer::publish);
        if work > 0 {
            // Flush counters before releasing ring positions, so that the ledger includes these events even if the next
            // handler call hangs. Release frames first too, because a released position implies that its frame is
            // unpinned.
            self.counters.flush();
            self.releaser.flush();
            self.spec.dead_letters.publish();
            self.acks.publish();
            self.held.store(self.held() as u64, Ordering::Release);
            self.spec.rings.iter_mut().for_each(spsc::Consumer::release);
        } else {
            self.lag_ns.store(0, Ordering::Relaxed);
        }
        work
    }

    fn housekeeping(&mut self, now: Nanos) {
        if let Some(retries) = &mut self.spec.retries {
            retries.housekeeping();
        }
        if let Some(windows) = &mut self.spec.windows {
            windows.housekeeping();
        }
        self.report_backlogs();
        self.schedule_last_tick(now);
        self.unstored.iter_mut().for_each(|unstored| unstored.report(&self.status, now));
        let last_due_ns = self.retry_schedules().map(|schedule| schedule.last_due_ns).max();
        self.retry_times.last_due_ns.store(last_due_ns.unwrap_or(0), Ordering::Relaxed);
        if let Some(claimer) = &mut self.spec.claimer {
            claimer.housekeep(now);
        }
        self.outlet.iter_mut().for_each(|outlet| outlet.housekeep(&self.spec.clock));
        if let Some(broadcaster) = &mut self.broadcaster {
            broadcaster.housekeep(&mut self.spec.rings, &self.spec.frames, &self.spec.clock, now);
        }
        self.waits.compare_clocks(&self.spec.clock);
        self.counters.flush();
    }

    fn wakeups(&mut self) -> Option<&mut dyn Wakeups> {
        Some(self)
    }

    fn blocking(&self) -> Blocking {
        let retries = self.spec.retries.as_ref().map(RetryQueue::next_due_ns);
        let windows = self.spec.windows.as_ref().map(Windows::next_due_ns);
        let dead_letters = self.spec.dead_letters.due_ns();
        let log = self.logged.as_ref().and_then(Logged::due_ns);
        match [retries, windows, self.acks.due_ns(), dead_letters, log]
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
        let (worker, _ring, _kept) = fixture::worker(Frames::new(&[&fixture::pool(0, 1)]), None, Arc::default());
        let mut worker = worker.with_outlet(Some(outlet));
        let mut deliver = || {
            let count = std::iter::from_fn(|| delivery.full.take()).count();
            delivery.release();
            count
        };
        for _ in 0..6 {
            let outlet = worker.outlet.as_mut().unwrap();
            outlet.offer_frame(b"t", b"\0\0\x01t", || 0);
            outlet.publish();
        }
        assert_eq!(deliver(), 5, "the sixth batch is held back");
        assert_eq!(worker.duty_cycle(&Cycle { now: 1, busy: false, is_urgent: false }), 0);
        assert_eq!(deliver(), 1);
    }
}
