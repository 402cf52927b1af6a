//! The dispatcher reads events from the ingest queue, selects a class and worker for each, and pushes them to the
//! worker's ring.
//!
//! - **Thread**: its runner's.
//! - **Input**: one MPSC queue.
//! - **Output**: one ring per worker, and the dead letter link.
//! - **Overload**: the dispatcher never blocks. Events that would exceed the worker's quota of pinned slots are copied
//!   to their class's spill pool. If that pool or the worker's ring is full, datagram events wait in the
//!   [backlog](super::backlog). TCP agents stop reading classes that have used up their quota of slots or credits, and
//!   events already in flight stay in their slots. If a worker is stalled, its TCP events are dead-lettered.
//! - **Invariant**: every dequeued event is in the backlog, or is counted exactly once, as dispatched, dead-lettered or
//!   lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::acks::AckSender;
use eventstream_core::dead_letter::DeadLetterSender;
use eventstream_core::dedup::{Claimer, KeyBatch};
use eventstream_core::fault::{self, Stage};
use eventstream_core::frame::Class;
use eventstream_core::memory::{Event, Frames, Releaser};
use eventstream_core::queue::picks::Picks;
use eventstream_core::queue::{ClassSet, mpsc, spsc};
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_core::runtime::{State, StateCell};
use eventstream_metrics::{Counter, Counters, Spans};

use super::account::SourceAccount;
use super::backlog::{Backlog, InheritedEvents};
use super::link::{AdmissionPriority, Link};
use super::replicated::Replicated;
use super::routes::{Destination, Destinations, RUN, Routes};
use super::sampler::Sampler;
use super::senders::DroppedEvents;
use super::shedding::Shedding;
use super::spill::SpillPool;
use super::topic_table::{TopicTable, TopicTableCell};
use super::waits::Waits;

/// Maximum number of events per duty cycle.
///
/// A source produces up to 64 datagrams of 23 events per cycle. The limit is higher than that, so the ingest queue does
/// not keep growing when the source and the dispatcher share a core.
const BURST: usize = 2048;
/// Factor by which the pin limits of a UMEM are lower. Its source keeps an eighth of the frames from the kernel, to
/// write lines and decoded records to, and would block if the rings could pin all of those.
const UMEM_PIN_DIVISOR: u32 = 12;
/// The part of a UMEM, in 128ths, that the rings may pin together: slightly less than that eighth.
const UMEM_PINNED_SHARE: u32 = 15;

/// The inputs for constructing a [`Dispatcher`].
pub struct DispatcherSpec {
    pub name: String,
    pub queue: mpsc::Consumer<Event>,
    /// Links to the workers, grouped by class and in worker order.
    pub links: Vec<Link>,
    /// Spill pools, indexed by class.
    pub spill: [SpillPool; 3],
    pub frames: Frames,
    pub topics: Arc<TopicTableCell>,
    pub state: StateCell,
    pub dead_letters: DeadLetterSender,
    pub acks: AckSender,
    /// Whether unconfigured topics are deduplicated, indexed by class. Configured topics have their own setting.
    pub dedup: [bool; 3],
    /// The table that follows the numbers of frames, if gaps are tracked.
    pub gaps: Option<Claimer>,
    pub accounts: Vec<SourceAccount>,
    pub clock: Clock,
}

/// The agent that routes events from the ingest queue to workers.
pub struct Dispatcher {
    name: String,
    queue: mpsc::Consumer<Event>,
    /// The current topic table. It is stored outside the router so that the compiler can tell that routing does not
    /// modify it.
    table: Arc<TopicTable>,
    pub(super) router: Router,
    /// Destinations of the events in the current batch.
    destinations: Destinations,
    sampler: Option<Sampler>,
    stalled_links: Arc<AtomicU64>,
    /// Number of events that the last duty cycle received.
    arrived: usize,
}

/// The dispatcher's routing state, separated from the queue so that both can be borrowed at once.
pub(super) struct Router {
    pub(super) links: Vec<Link>,
    pub(super) spill: [SpillPool; 3],
    pub(super) frames: Frames,
    pub(super) topics: Arc<TopicTableCell>,
    pub(super) dead_letters: DeadLetterSender,
    pub(super) acks: AckSender,
    pub(super) gaps: Option<Claimer>,
    /// The keys of the events whose numbers are being followed.
    pub(super) numbered: KeyBatch,
    pub(super) accounts: Vec<SourceAccount>,
    pub(super) state: StateCell,
    pub(super) routes: Routes,
    pub(super) table_version: u64,
    /// Present during a [transition](super::transition) to a new topic table.
    pub(super) previous_table: Option<Arc<TopicTable>>,
    /// For each link, the sequence number up to which events were queued under the previous table.
    pub(super) barriers: Vec<u64>,
    /// Maximum number of slots that one worker may pin, indexed by class and pool. Each worker gets a fixed share of
    /// its class's quota, so a stalled worker cannot starve the others.
    pub(super) pin_limits: [Box<[u32]>; 3],
    /// Number of slots that all workers together may pin, indexed by pool. Zero if they cannot exceed their limits.
    pin_budgets: Box<[u32]>,
    /// Number of events whose credit has been returned, indexed by pool.
    pub(super) settled: Box<[u64]>,
    /// The route for events on replicated topics.
    pub(super) replicated: Option<Replicated>,
    pub(super) backlog: Option<Box<Backlog>>,
    pub(super) inherited: Option<Box<InheritedEvents>>,
    /// The lanes whose TCP senders wait for inherited events.
    pub(super) held_lanes: ClassSet,
    /// The pool for dead letters that wait for the disk.
    pub(super) letter_pool: Option<SpillPool>,
    pub(super) shed_senders: Option<Box<DroppedEvents>>,
    pub(super) counters: Counters,
    pub(super) releaser: Releaser,
    waits: Waits,
}

impl Dispatcher {
    pub fn new(spec: DispatcherSpec) -> Self {
        let DispatcherSpec { name, queue, links, frames, topics, .. } = spec;
        let mut routes = Routes::new(&links, frames.clone(), spec.dedup, &topics);
        let pin_limits = Class::ALL.map(|class| {
            let parts = (Class::ALL.len() + 1) * routes.workers[class as usize].1.max(1);
            (0..frames.pool_count()).map(|pool| (frames.slots(pool as u8) / parts).max(1) as u32).collect()
        });
        let (table_version, table) = topics.load();
        routes.matched.reset(&table);
        let router = Router {
            routes,
            table_version,
            previous_table: None,
            barriers: vec![0; links.len()],
            pin_limits,
            pin_budgets: vec![0; frames.pool_count()].into(),
            settled: vec![0; frames.pool_count()].into(),
            replicated: None,
            backlog: None,
            inherited: None,
            held_lanes: ClassSet::default(),
            letter_pool: None,
            shed_senders: None,
            counters: Counters::default(),
            releaser: Releaser::new(frames.clone()),
            links,
            spill: spec.spill,
            frames,
            topics,
            dead_letters: spec.dead_letters,
            acks: spec.acks,
            gaps: spec.gaps,
            numbered: KeyBatch::with_capacity(RUN),
            accounts: spec.accounts,
            state: spec.state,
            waits: Waits::new(spec.clock),
        };
        let destinations = Destinations::new();
        Self { name, queue, table, router, destinations, sampler: None, stalled_links: Arc::default(), arrived: 0 }
    }

    /// Attaches a traffic sampler.
    pub fn with_sampler(self, sampler: Sampler) -> Self {
        Self { sampler: Some(sampler), ..self }
    }

    /// Declares the first `count` pools to consist of UMEMs of `frames` frames, most of which are in the kernel. All
    /// pinned slots may be in one UMEM.
    pub fn with_umems(mut self, count: usize, frames: u32) -> Self {
        for (pool, limit) in self.router.pin_limits.iter_mut().flat_map(|limits| (0..).zip(&mut limits[..count])) {
            let umem_count = self.router.frames.slots(pool) as u32 / frames;
            *limit = (*limit / umem_count / UMEM_PIN_DIVISOR).max(1);
        }
        self.router.pin_budgets[..count].fill(frames / 128 * UMEM_PINNED_SHARE);
        self
    }

    pub fn counters(&self) -> &Counters {
        &self.router.counters
    }

    /// Returns the latency histograms from event arrival until publication to a worker.
    pub fn spans(&self) -> Spans {
        self.router.waits.spans()
    }

    /// Returns the gauge that counts links with a stalled worker.
    pub fn stalled_links_gauge(&self) -> Arc<AtomicU64> {
        self.stalled_links.clone()
    }
}

impl Router {
    fn refresh(&mut self, now: Nanos) {
        for link in &mut self.links {
            link.refresh(now, |pool, count| self.settled[usize::from(pool)] += count);
        }
    }

    fn publish(&mut self) {
        for link in &mut self.links {
            self.counters.add(Counter::dispatched(link.class()), link.publish());
        }
        self.dead_letters.publish();
        self.acks.publish();
        self.releaser.flush();
    }

    /// Moves the leading ones of a lane's next `count` events to their worker without routing each, as long as their
    /// priority selects that worker. Returns their number.
    #[inline]
    fn dispatch_run(&mut self, table: &TopicTable, lane: &mut spsc::Consumer<Event>, count: usize) -> usize {
        let route = lane.peek(0..count).next().and_then(|first| self.routes.of_priority(table, first));
        let Some((at, flags)) = route.filter(|(at, _)| self.backlog.as_ref().is_none_or(|all| !all.watches(*at)))
        else {
            return 0;
        };
        let link = &mut self.links[at as usize];
        link.push_run(lane, count, flags, &self.frames, &self.pin_limits[link.class() as usize])
    }

    /// Pushes a batch of events to their workers, one worker at a time so that the ring's state stays in registers.
    /// Each event is read in place and copied once.
    fn dispatch(&mut self, mut events: Picks<'_, Event>, destinations: &Destinations, now: Nanos) {
        while let Some(first) = events.first_index() {
            let at = destinations.get(first).link;
            let (link, mut own) = (&mut self.links[at as usize], events.split_off(destinations.indices_of(at)));
            if self.backlog.as_ref().is_none_or(|backlog| !backlog.watches(at)) {
                link.push_picks(&mut own, &destinations.words, &self.frames, &self.pin_limits[link.class() as usize]);
            }
            own.for_each(|(index, event)| self.deliver(event, destinations.get(index), now));
        }
    }

    /// Dispatches a single event on the slow path, which is used for load shedding, table changes and flow sets.
    #[inline(never)]
    fn dispatch_slow(&mut self, event: Event, to: Destination, shedding: Option<Shedding>, now: Nanos) {
        if fault::drops(Stage::Dispatcher) {
            return self.releaser.release(event);
        }
        if fault::doubles(Stage::Dispatcher) {
            self.counters.add(Counter::DISPATCHED_REALTIME, 1);
        }
        match shedding {
            // Events from sources with credit-based flow control are never shed.
            Some(shedding) if shedding.hits(&event) && !self.frames.slot(&event).is_reliable() => {
                self.shed(event, to.link, shedding.reason, now);
            }
            _ if self.previous_table.is_some() => self.route_in_transition(event, to, now),
            _ => self.deliver(event, to, now),
        }
    }

    /// Passes an event to its worker, or else to the backlog or the dead letter queue.
    #[inline(never)]
    pub(super) fn deliver(&mut self, event: Event, to: Destination, now: Nanos) {
        let backlog = self.backlog.as_ref().filter(|_| !self.frames.slot(&event).is_reliable());
        let is_watched = backlog.map(|backlog| backlog.watches(to.link) || self.state.get() == State::Paused);
        let forwarded = if is_watched == Some(true) { Err(event) } else { self.forward(event, to, now) };
        match forwarded {
            Ok(()) => {}
            Err(event) if is_watched.is_some() => self.admit_or_shed(event, to, to.link, now),
            Err(event) => self.overflow(event, to.link, now),
        }
    }

    /// Pushes an event to its link. Returns the event if the link's capacity or pin limit does not allow that.
    #[inline]
    pub(super) fn forward(&mut self, event: Event, to: Destination, now: Nanos) -> Result<(), Event> {
        let link = to.link as usize;
        // A copy keeps the admission priority of its original.
        let priority = AdmissionPriority::of(&self.frames.slot(&event), &event);
        let event = self.admit(event, self.links[link].class(), link, now)?;
        let pushed = self.links[link].push(priority, || event, to.word);
        debug_assert!(pushed, "an admitted event must fit in the link");
        Ok(())
    }

    /// Checks the link's capacity and pin limit. Returns the event to push, which may be a copy in the spill pool. If
    /// there is no capacity, returns `Err` with the original event.
    #[inline]
    fn admit(&mut self, event: Event, class: Class, link: usize, now: Nanos) -> Result<Event, Event> {
        let slot = self.frames.slot(&event);
        let priority = AdmissionPriority::of(&slot, &event);
        if !self.links[link].has_room(priority) {
            self.refresh(now);
            if !self.links[link].has_room(priority) {
                return Err(event);
            }
        }
        if !self.links[link].is_new_slot(&slot) {
            return Ok(event);
        }
        let limit = self.pin_limits[class as usize][usize::from(slot.pool())];
        // Critical events may exceed the limit by a quarter. They are rare, and some slots are not assigned to any
        // class.
        let limit = if priority == AdmissionPriority::Critical { limit + limit / 4 } else { limit };
        if self.links[link].pins(slot.pool()) < limit || self.may_borrow_pin(link, slot.pool()) {
            self.links[link].pin_slot(&slot);
            return Ok(event);
        }
        let event = self.copy_out(event, class, link)?;
        let slot = self.frames.slot(&event);
        if self.links[link].is_new_slot(&slot) {
            self.links[link].pin_slot(&slot);
        }
        Ok(event)
    }

    /// Returns whether a worker may exceed its pin limit, so that a burst stays in its frames. It can use the part of the
    /// pool's budget that no other worker holds or has a right to.
    fn may_borrow_pin(&self, link: usize, pool: u8) -> bool {
        let claimed = |link: &Link| {
            let limit = self.pin_limits[link.class() as usize][usize::from(pool)];
            link.pins(pool).max(limit + limit / 4)
        };
        let budget = self.pin_budgets[usize::from(pool)];
        budget > 0 && !self.links[link].waits() && self.links.iter().map(claimed).sum::<u32>() < budget
    }

    /// Copies an event to the spill pool when its worker may not pin any more slots.
    ///
    /// Returns the copy if one was made. Otherwise, returns the original event as `Ok` if it may stay in its slot, or
    /// as `Err` if it may not.
    #[cold]
    fn copy_out(&mut self, event: Event, class: Class, at: usize) -> Result<Event, Event> {
        let link = &self.links[at];
        let waits = self.frames.slot(&event).is_reliable() && !link.is_stalled();
        if waits && !link.has_room(AdmissionPriority::Lossy) {
            // A copy holds no credit, so it must not use ring capacity that is reserved for events with credits.
            return Ok(event);
        }
        let spill = match &mut self.replicated {
            Some(lane) if lane.link == at => &mut lane.spill,
            _ => &mut self.spill[class as usize],
        };
        let Some(copy) = spill.copy(&event, &self.frames) else {
            return if waits { Ok(event) } else { Err(event) };
        };
        self.counters.add(Counter::COPIED_OUT, event.count());
        self.settled[usize::from(event.pool())] += 1;
        self.releaser.release(event);
        Ok(copy)
    }
}

impl Agent for Dispatcher {
    fn name(&self) -> &str {
        &self.name
    }

    /// Loads the topic table before the first duty cycle, because the first load on each thread allocates memory.
    fn start(&mut self) {
        drop(self.router.topics.load());
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        let Self { queue, table, router, destinations, sampler, arrived, .. } = self;
        if !cycle.is_urgent {
            router.refresh(cycle.now);
        }
        if router.previous_table.is_some() {
            router.end_transition();
        } else if router.topics.newer_than(router.table_version) {
            router.change_table(table);
        }
        let table = &**table;
        if !router.held_lanes.is_empty() {
            router.follow_inherited(table, cycle.now);
        }
        let state = router.state.get();
        if state == State::Draining || router.state.is_overdue() {
            router.dead_letters.lift_budget();
        }
        let shedding = Shedding::of(state);
        let needs_slow_path = shedding.is_some()
            || state == State::Paused
            || router.previous_table.is_some()
            || fault::is_armed(Stage::Dispatcher);
        let resumed = router.drain_backlog(*arrived, cycle.now);
        let count = queue.take_turns(BURST, |lane, available| {
            let count = lane.peek(0..available.min(RUN)).contiguous().len();
            let run = lane.peek(0..count);
            if let Some(first) = run.ahead(0).filter(|_| !router.waits.has_begun()) {
                router.waits.begin(router.frames.arrival_ns(first));
            }
            if let Some(sampler) = sampler {
                sampler.look(&run);
            }
            router.follow_numbers(table, lane, count, cycle.now);
            let extra = lane.take_extra(count, Event::extra_count);
            let is_slow = needs_slow_path || extra > 0;
            let moved = if is_slow { 0 } else { router.dispatch_run(table, lane, count) };
            if moved == count {
                return;
            }
            router.routes.of_run(table, &lane.peek(0..available - moved), destinations);
            let events = lane.take_picks(count - moved);
            if is_slow {
                router.counters.add(Counter::DISPATCHER_TAKEN, extra);
                events.for_each(|(at, event)| router.dispatch_slow(event, destinations.get(at), shedding, cycle.now));
            } else {
                router.dispatch(events, destinations, cycle.now);
            }
        });
        *arrived = count;
        if count > 0 {
            router.counters.add(Counter::DISPATCHER_TAKEN, count as u64);
            queue.release();
        }
        router.publish();
        router.waits.publish();
        if !cycle.is_urgent {
            router.accounts.iter().for_each(|account| account.feedback.tell(router.progress(account)));
        }
        count + resumed
    }

    fn blocking(&self) -> Blocking {
        self.router.backlog.as_ref().and_then(|backlog| backlog.due_ns()).map_or(Blocking::Allowed, Blocking::Until)
    }

    fn housekeeping(&mut self, now: Nanos) {
        if let Some(sampler) = &mut self.sampler {
            sampler.housekeeping(now);
        }
        let router = &mut self.router;
        router.backlog.iter_mut().for_each(|backlog| backlog.publish_gauges(&router.links, now));
        router.spill.iter_mut().chain(&mut router.letter_pool).for_each(SpillPool::housekeeping);
        router.replicated.iter_mut().for_each(|lane| lane.spill.housekeeping());
        let is_stopping = router.state.get() == State::Draining;
        router.shed_senders.iter_mut().for_each(|senders| senders.flush(if is_stopping { Nanos::MAX } else { now }));
        let stalled = router.links.iter().filter(|link| link.is_stalled()).count();
        // Release: as for the counters, a reader that sees this value also sees all earlier stores.
        self.stalled_links.store(stalled as u64, Ordering::Release);
        router.counters.flush();
    }
}
