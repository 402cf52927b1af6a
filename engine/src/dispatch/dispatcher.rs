//! The dispatcher reads events from the ingest queue, selects a class and worker for each, and pushes them to the
//! worker's ring.
//!
//! - **Thread**: its runner's.
//! - **Input**: one MPSC queue.
//! - **Output**: one ring per worker, and the dead letter link.
//! - **Overload**: the dispatcher never blocks. Events that would exceed the worker's quota of pinned slots are copied
//!   to their class's spill pool. If that pool or the worker's ring is full, datagram events are
//!   [parked](super::bursts) if possible, and otherwise dead-lettered with `link_full`. TCP agents stop reading classes
//!   that have used up their quota of slots or credits, and events already in flight stay in their slots. If a worker
//!   is stalled, its TCP events are dead-lettered too.
//! - **Invariant**: every dequeued event is counted exactly once, as dispatched, dead-lettered or lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::account::SourceAccount;
use super::bursts::Bursts;
use super::link::{AdmissionPriority, Link};
use super::replicated::Replicated;
use super::routes::{Destination, Destinations, RUN, Routes};
use super::sampler::Sampler;
use super::shedding::Shedding;
use super::spill::SpillPool;
use super::topic_table::{TopicTable, TopicTableCell};
use super::transition::Transition;
use super::waits::Waits;
use crate::acks::{AckSender, AckStatus};
use crate::dedup::{EventId, GapTable};
use crate::fault::{self, Stage};
use crate::frame::{Class, FLAG_DEDUP};
use crate::memory::{Event, Frames, Releaser};
use crate::metrics::{Counter, Counters, DeadLetterReason, Spans};
use crate::queue::mpsc;
use crate::queue::picks::Picks;
use crate::runtime::StateCell;
use crate::runtime::agent::{Agent, Blocking, Cycle};
use crate::runtime::clock::{Clock, Nanos};
use crate::storage::{DeadLetterSender, Sent};

/// Maximum number of events per duty cycle.
///
/// A source produces up to 64 datagrams of 23 events per cycle. The limit is higher than that, so the ingest queue does
/// not keep growing when the source and the dispatcher share a core.
const BURST: usize = 2048;
/// Polling interval while a source is under backpressure. Workers on other threads do not wake the dispatcher when
/// capacity becomes available.
const WAIT_POLL_NS: Nanos = 1_000_000;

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
    pub gaps: Option<GapTable>,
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
    /// Time of the last housekeeping.
    now: Nanos,
}

/// The dispatcher's routing state, separated from the queue so that both can be borrowed at once.
pub(super) struct Router {
    pub(super) links: Vec<Link>,
    pub(super) spill: [SpillPool; 3],
    frames: Frames,
    topics: Arc<TopicTableCell>,
    pub(super) dead_letters: DeadLetterSender,
    acks: AckSender,
    gaps: Option<GapTable>,
    accounts: Vec<SourceAccount>,
    state: StateCell,
    pub(super) routes: Routes,
    table_version: u64,
    transition: Option<Transition>,
    pub(super) barriers: Option<Box<[u64]>>,
    /// Maximum number of slots that one worker may pin, indexed by class and pool. Each worker gets a fixed share of
    /// its class's quota, so a stalled worker cannot starve the others.
    pub(super) pin_limits: [Box<[u32]>; 3],
    /// Number of events whose credit has been returned, indexed by pool.
    pub(super) settled: Box<[u64]>,
    /// The route for events on replicated topics.
    pub(super) replicated: Option<Replicated>,
    pub(super) bursts: Bursts,
    pub(super) counters: Counters,
    releaser: Releaser,
    waits: Waits,
}

impl Dispatcher {
    pub fn new(spec: DispatcherSpec) -> Self {
        let DispatcherSpec {
            name,
            queue,
            links,
            spill,
            frames,
            topics,
            state,
            dead_letters,
            acks,
            dedup,
            gaps,
            accounts,
            clock,
        } = spec;
        let routes = Routes::new(&links, frames.clone(), dedup, topics.unnamed_window());
        let pin_limits = Class::ALL.map(|class| {
            let parts = (Class::ALL.len() + 1) * routes.workers[class as usize].1.max(1);
            (0..frames.pool_count()).map(|pool| (frames.slots(pool as u8) / parts).max(1) as u32).collect()
        });
        let (table_version, table) = topics.load();
        let router = Router {
            routes,
            table_version,
            transition: None,
            barriers: Some(vec![0; links.len()].into()),
            pin_limits,
            settled: vec![0; frames.pool_count()].into(),
            replicated: None,
            bursts: Bursts::default(),
            counters: Counters::default(),
            releaser: Releaser::new(frames.clone()),
            links,
            spill,
            frames,
            topics,
            dead_letters,
            acks,
            gaps,
            accounts,
            state,
            waits: Waits::new(clock),
        };
        let destinations = Destinations::new();
        Self { name, queue, table, router, destinations, sampler: None, stalled_links: Arc::default(), now: 0 }
    }

    /// Attaches a traffic sampler.
    pub fn with_sampler(self, sampler: Sampler) -> Self {
        Self { sampler: Some(sampler), ..self }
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

    pub fn spill_pools(&self) -> impl Iterator<Item = &crate::memory::FramePool> {
        self.router.spill.iter().map(SpillPool::pool)
    }
}

impl Router {
    /// Routes an event while the topic table is being replaced.
    ///
    /// If the new table routes the event to a different link, the old link is used until all events queued on it under
    /// the old table have completed.
    #[cold]
    fn route_in_transition(&mut self, event: &Event, new: Destination) -> Destination {
        let Some(transition) = &self.transition else { return new };
        let old = self.routes.of(&transition.previous, event);
        let follows_old =
            old.link != new.link && !transition.has_ended(old.link as usize, &self.links[old.link as usize]);
        if let Some(transition) = &mut self.transition {
            transition.follows_old = follows_old;
        }
        if follows_old { old } else { new }
    }

    /// Switches to the latest topic table, unless an earlier change is still in progress.
    #[cold]
    fn change_table(&mut self, current: &mut Arc<TopicTable>) {
        let Some(mut barriers) = self.barriers.take() else { return };
        for (barrier, link) in barriers.iter_mut().zip(&self.links) {
            *barrier = link.sequence();
        }
        let (version, table) = self.topics.load();
        self.table_version = version;
        let previous = std::mem::replace(current, table);
        self.transition = Some(Transition { previous, barriers, follows_old: false });
    }

    #[cold]
    fn end_transition(&mut self) {
        let done = |transition: &Transition| {
            self.links.iter().enumerate().all(|(index, link)| transition.has_ended(index, link))
        };
        if self.transition.as_ref().is_some_and(done)
            && let Some(transition) = self.transition.take()
        {
            // The control plane still holds a reference to the old table, so this does not deallocate.
            self.barriers = Some(transition.barriers);
        }
    }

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
        for account in &self.accounts {
            account.feedback.tell(self.progress(account));
        }
        self.publish_congestion();
    }

    /// Pushes a batch of events to their workers, one worker at a time so that the ring's state stays in registers.
    /// Each event is read in place and copied once.
    fn dispatch(&mut self, mut events: Picks<'_, Event>, destinations: &Destinations, now: Nanos) {
        while let Some(first) = events.first_index() {
            let at = destinations.get(first).link;
            let (link, mut own) = (&mut self.links[at as usize], events.split_off(destinations.indices_of(at)));
            link.push_picks(&mut own, &destinations.words, &self.frames, &self.pin_limits[link.class() as usize]);
            own.for_each(|(index, event)| self.route_or_park(event, destinations.get(index), None, now));
        }
    }

    /// Dispatches a single event on the slow path, which is used for gap tracking, load shedding, replication and table
    /// changes.
    #[inline(never)]
    fn dispatch_slow(&mut self, event: Event, to: Destination, shedding: Option<Shedding>, now: Nanos) {
        if fault::drops(Stage::Dispatcher) {
            return self.releaser.release(event);
        }
        if fault::doubles(Stage::Dispatcher) {
            self.counters.add(Counter::DISPATCHED_REALTIME, 1);
        }
        if let Some(gaps) = &mut self.gaps
            // Ids derived from payloads are not sequential.
            && !event.shape().has(FLAG_DEDUP)
            && let Some(id) = self.frames.view(&event).id()
        {
            gaps.observe(EventId(id));
        }
        self.route_or_park(event, to, shedding, now);
    }

    #[inline(never)]
    fn route_or_park(&mut self, event: Event, to: Destination, shedding: Option<Shedding>, now: Nanos) {
        let waiting = if self.bursts.blocks(&event) { Some(event) } else { self.route(event, to, shedding, now) };
        if let Some(event) = waiting {
            self.bursts.park(event);
        }
    }

    /// Sheds or forwards one event. Returns the event if it must be parked.
    #[inline]
    pub(super) fn route(
        &mut self,
        event: Event,
        to: Destination,
        shedding: Option<Shedding>,
        now: Nanos,
    ) -> Option<Event> {
        let to = match &self.replicated {
            Some(lane) if lane.topics.have(self.frames.view(&event).topic_bytes()) => {
                Destination { link: lane.link as u32, word: 0 }
            }
            _ if self.transition.is_some() => self.route_in_transition(&event, to),
            _ => to,
        };
        match shedding {
            // Events from sources with credit-based flow control are never shed.
            Some(shedding) if shedding.hits(&event) && !self.frames.slot(&event).is_reliable() => {
                self.bursts.note_shed(&event, now);
                self.dead_letter(event, self.links[to.link as usize].class(), shedding.reason, now);
                None
            }
            _ => self.forward(event, to, now),
        }
    }

    /// Forwards an event after checking the link's capacity and pin limit. Returns the event if it must be parked.
    #[inline]
    fn forward(&mut self, event: Event, to: Destination, now: Nanos) -> Option<Event> {
        let (link, word) = (to.link as usize, to.word);
        let class = self.links[link].class();
        // A copy keeps the admission priority of its original.
        let priority = AdmissionPriority::of(&self.frames.slot(&event), &event);
        let event = match self.admit(event, class, link, now) {
            Ok(event) => event,
            Err(event) => return self.handle_full_link(event, class, link, now),
        };
        let pushed = self.links[link].push(priority, || event, word);
        debug_assert!(pushed, "an admitted event must fit in the link");
        if let Some(transition) = &mut self.transition {
            transition.queued(link, &self.links[link]);
        }
        None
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
        if self.links[link].pins(slot.pool()) < limit {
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
        self.counters.add(Counter::COPIED_OUT, 1);
        self.settled[usize::from(event.pool())] += 1;
        self.releaser.release(event);
        Ok(copy)
    }

    #[cold]
    pub(super) fn dead_letter(&mut self, event: Event, class: Class, reason: DeadLetterReason, now: Nanos) {
        self.settled[usize::from(event.pool())] += 1;
        let request = self.acks.request(&event, &self.frames);
        let Self { dead_letters, counters, releaser, .. } = self;
        // The dispatcher claims no ids, so there is no claim to settle.
        let (counter, status) = match dead_letters.send(event, (class, reason, None), now, counters, releaser) {
            Sent::Later => (Counter::DISPATCHER_DEAD_LETTERED, None),
            Sent::Kept(_) => (Counter::DISPATCHER_DEAD_LETTERED, Some(AckStatus::dead_lettered(reason))),
            Sent::Lost(lost, _) => (Counter::DISPATCHER_LOST, Some(AckStatus::lost(lost))),
        };
        self.counters.add(counter, 1);
        if let (Some(request), Some(status)) = (request, status) {
            self.acks.acknowledge(request, status);
        }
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
        let Self { queue, table, router, destinations, sampler, .. } = self;
        router.refresh(cycle.now);
        if router.transition.is_some() {
            router.end_transition();
        } else if router.topics.newer_than(router.table_version) {
            router.change_table(table);
        }
        let table = &**table;
        let shedding = Shedding::of(router.state.get());
        let needs_slow_path = shedding.is_some()
            || router.gaps.is_some()
            || router.transition.is_some()
            || router.replicated.is_some()
            || fault::is_armed(Stage::Dispatcher);
        let was_parked = router.bursts.parked_count;
        let resumed = if was_parked > 0 { router.retry_parked(table, shedding, cycle.now) } else { 0 };
        let count = queue.take_turns(BURST, |lane, available| {
            let count = lane.peek(0..available.min(RUN)).contiguous().len();
            let run = lane.peek(0..count);
            if run.ahead(0).is_some_and(|first| router.bursts.blocks(first)) {
                return;
            }
            if let Some(first) = run.ahead(0).filter(|_| !router.waits.has_begun()) {
                router.waits.begin(router.frames.arrival_ns(first));
            }
            if let Some(sampler) = sampler {
                sampler.look(&run);
            }
            router.routes.of_run(table, &lane.peek(0..available), destinations);
            router.bursts.observe(&run, destinations, &router.links);
            let events = lane.take_picks(count);
            if needs_slow_path {
                events.for_each(|(at, event)| router.dispatch_slow(event, destinations.get(at), shedding, cycle.now));
            } else {
                router.dispatch(events, destinations, cycle.now);
            }
        });
        if count + resumed > 0 {
            router.counters.add(Counter::DISPATCHER_TAKEN, (count + was_parked - router.bursts.parked_count) as u64);
            queue.release();
        }
        router.publish();
        router.waits.publish();
        count + resumed
    }

    fn blocking(&self) -> Blocking {
        if self.router.bursts.is_waiting() { Blocking::Until(self.now + WAIT_POLL_NS) } else { Blocking::Allowed }
    }

    fn housekeeping(&mut self, now: Nanos) {
        if let Some(sampler) = &mut self.sampler {
            sampler.housekeeping(now);
        }
        self.now = now;
        let router = &mut self.router;
        router.bursts.housekeeping(router.state.get(), &router.links, now);
        router.bursts.publish_gauge();
        router.spill.iter_mut().for_each(SpillPool::housekeeping);
        router.replicated.iter_mut().for_each(|lane| lane.spill.housekeeping());
        let stalled = router.links.iter().filter(|link| link.is_stalled()).count();
        // Release: as for the counters, a reader that sees this value also sees all earlier stores.
        self.stalled_links.store(stalled as u64, Ordering::Release);
        if let Some(gaps) = &router.gaps {
            let totals = gaps.totals();
            router.counters.set(Counter::GAP_MISSING, totals.missing);
            router.counters.set(Counter::GAP_LATE, totals.late);
            router.counters.set(Counter::GAP_REPEATED, totals.repeated);
        }
        router.counters.flush();
    }
}
