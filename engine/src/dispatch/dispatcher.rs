//! The dispatcher: takes events off the ingest queue, decides class and worker, and moves them to the worker's ring.
//!
//! - **Thread**: its runner's. **In**: one MPSC queue. **Out**: one ring for each worker, the dead letter link.
//! - **Overload**: it never blocks. Events that would pin more than the worker's share of a pool's slots are copied to the spill pool
//!   of their class. When that pool or the worker's ring is full, datagram events [wait](super::bursts), or are dead-lettered with
//!   `link_full` if they cannot. TCP agents learn which classes hold their share of slots or credits, and read no more events of
//!   those; events already on their way stay in their slots. For a stalled worker TCP agents do not wait: its
//!   events are dead-lettered, too.
//! - **Invariant**: every event taken is dispatched, dead-lettered or lost, and counted as exactly one of them.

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

/// Events a duty cycle takes: at least what a source brings in one of its own (64 datagrams of 23 events), so that on a
/// shared core the queue in front does not grow from cycle to cycle.
const BURST: usize = 2048;
/// Polling interval while a source waits: a worker on another thread does not wake the dispatcher when it frees capacity.
const WAIT_POLL_NS: Nanos = 1_000_000;

/// What a dispatcher is made of.
pub struct DispatcherSpec {
    pub name: String,
    pub queue: mpsc::Consumer<Event>,
    /// Grouped by class, in the order of the workers.
    pub links: Vec<Link>,
    /// One for each class.
    pub spill: [SpillPool; 3],
    pub frames: Frames,
    pub topics: Arc<TopicTableCell>,
    pub state: StateCell,
    pub dead_letters: DeadLetterSender,
    pub acks: AckSender,
    /// Classes that ask for deduplication of topics without entry; an entry says so itself.
    pub dedup: [bool; 3],
    pub gaps: Option<GapTable>,
    pub accounts: Vec<SourceAccount>,
    pub clock: Clock,
}

/// The agent.
pub struct Dispatcher {
    name: String,
    queue: mpsc::Consumer<Event>,
    /// Beside the router: the loop over events then knows that routing does not change it.
    table: Arc<TopicTable>,
    pub(super) router: Router,
    /// Of the events of one run.
    destinations: Destinations,
    sampler: Option<Sampler>,
    stalled_links: Arc<AtomicU64>,
    /// Time of the last housekeeping.
    now: Nanos,
}

/// The dispatcher without its queue, which hands it the events one by one.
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
    /// By class and pool, how many slots one worker may pin. Each worker of a class has a fixed part of what the class may pin, so
    /// that a stalled worker takes nothing from the others.
    pub(super) pin_limits: [Box<[u32]>; 3],
    /// Per pool: events that have returned their credit.
    pub(super) settled: Box<[u64]>,
    /// Where events of replicated topics go.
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

    /// Shows the events to a sampler.
    pub fn with_sampler(self, sampler: Sampler) -> Self {
        Self { sampler: Some(sampler), ..self }
    }

    pub fn counters(&self) -> &Counters {
        &self.router.counters
    }

    /// How long events had waited when they were visible to the workers.
    pub fn spans(&self) -> Spans {
        self.router.waits.spans()
    }

    /// The number of links whose worker has stalled.
    pub fn stalled_links_gauge(&self) -> Arc<AtomicU64> {
        self.stalled_links.clone()
    }

    pub fn spill_pools(&self) -> impl Iterator<Item = &crate::memory::FramePool> {
        self.router.spill.iter().map(SpillPool::pool)
    }
}

impl Router {
    /// The route while a table change is under way: an event whose route differs follows the old one until everything
    /// queued there under the old table has ended.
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

    /// Takes a newer table, unless an earlier change is still under way.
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
            // The control plane holds the last reference of the old table: nothing is freed here.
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

    /// Moves a run of events to their workers, one worker after the other: the loop over a worker's events keeps the ring's state in registers.
    /// Each event is read in place in the queue, and copied once.
    fn dispatch(&mut self, mut events: Picks<'_, Event>, destinations: &Destinations, now: Nanos) {
        while let Some(first) = events.first_index() {
            let at = destinations.get(first).link;
            let (link, mut own) = (&mut self.links[at as usize], events.split_off(destinations.indices_of(at)));
            link.push_picks(&mut own, &destinations.words, &self.frames, &self.pin_limits[link.class() as usize]);
            own.for_each(|(index, event)| self.route_or_park(event, destinations.get(index), None, now));
        }
    }

    /// Moves one event, for a dispatcher that does more than route: it watches for gaps, sheds, replicates, or changes its table.
    #[inline(never)]
    fn dispatch_watched(&mut self, event: Event, to: Destination, shedding: Option<Shedding>, now: Nanos) {
        if fault::drops(Stage::Dispatcher) {
            return self.releaser.release(event);
        }
        if fault::doubles(Stage::Dispatcher) {
            self.counters.add(Counter::DISPATCHED_REALTIME, 1);
        }
        if let Some(gaps) = &mut self.gaps
            // Ids made of payloads have no order.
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

    /// Sheds or forwards one event. Returns it if it has to wait.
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
            // Events of a source that waits for credit are never shed.
            Some(shedding) if shedding.hits(&event) && !self.frames.slot(&event).is_reliable() => {
                self.bursts.note_shed(&event, now);
                self.dead_letter(event, self.links[to.link as usize].class(), shedding.reason, now);
                None
            }
            _ => self.forward(event, to, now),
        }
    }

    /// The slow path, for an event for which the link may lack room, or whose slot it may not pin. Returns the event if it has to wait.
    #[inline]
    fn forward(&mut self, event: Event, to: Destination, now: Nanos) -> Option<Event> {
        let (link, word) = (to.link as usize, to.word);
        let class = self.links[link].class();
        // A copy takes the room that its original may take.
        let priority = AdmissionPriority::of(&self.frames.slot(&event), &event);
        let event = match self.admit(event, class, link, now) {
            Ok(event) => event,
            Err(event) => return self.find_no_room(event, class, link, now),
        };
        let pushed = self.links[link].push(priority, || event, word);
        debug_assert!(pushed, "the link has room, or the event would not have been admitted");
        if let Some(transition) = &mut self.transition {
            transition.queued(link, &self.links[link]);
        }
        None
    }

    /// Checks that the link has room for the event and may pin its slot. Returns the event to push: the same, or a copy. Without
    /// room, the event is returned as the error.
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
        // A quarter more than other events may pin: critical events are rare, and a part of the slots belongs to no class.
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

    /// Replaces an event by a copy in the spill pool, because the worker pins its share of slots. Returns the event itself when it
    /// stays in its slot, and as the error when there is no room.
    #[cold]
    fn copy_out(&mut self, event: Event, class: Class, at: usize) -> Result<Event, Event> {
        let link = &self.links[at];
        let waits = self.frames.slot(&event).is_reliable() && !link.is_stalled();
        if waits && !link.has_room(AdmissionPriority::Lossy) {
            // A copy holds no credit: on the part of the ring that credits are given for it would take another's place.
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

    /// Loads the topic table once: a thread's first load allocates.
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
        let watches = shedding.is_some()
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
            if watches {
                events
                    .for_each(|(at, event)| router.dispatch_watched(event, destinations.get(at), shedding, cycle.now));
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
        // Release: as with the counters, a reader of this value sees everything stored before it.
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
