//! Backpressure on datagram sources: a burst waits in the socket buffer or the RX ring instead of being dead-lettered.
//!
//! - **Thread**: the dispatcher's. **Out**: each source's [`Backpressure`] signals.
//! - **Overload**: while a link is half full, the source stops reading the input sockets that feed it. An event that finds no capacity
//!   is *parked* here, and the dispatcher takes nothing more from its source until the event has moved on. Events do not wait for
//!   a worker that makes no progress, nor while their source is overloaded.
//! - **Invariant**: a parked event counts as not yet taken from the ingest queue, and later events of its source and link stay
//!   behind it. At most one run is parked per source.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::dispatcher::{Dispatcher, Router};
use super::link::{Link, TICK_MAX_NS};
use super::routes::{Destinations, RUN};
use super::shedding::Shedding;
use super::topic_table::TopicTable;
use crate::memory::Event;
use crate::metrics::Counter;
use crate::queue::spsc::Peek;
use crate::queue::{Backlog, Backpressure, ClassSet, Lane};
use crate::runtime::State;
use crate::runtime::clock::Nanos;

/// A burst is over once its source has not waited for this long. It bridges the pauses in which the source refills the link, and
/// the delay with which kernel drops are read.
const BURST_END_NS: Nanos = 100_000_000;
/// An overload is over once none of its source's events has been dead-lettered for this long.
const OVERLOAD_END_NS: Nanos = 1_000_000_000;

/// Time limits of backpressure.
#[derive(Clone, Copy, Debug, Default)]
pub struct BurstLimits {
    /// Maximum time for which parked events may block events of other classes or priorities.
    pub blocking_ns: Nanos,
    /// Time after the start of a graceful shutdown from which nothing waits. Datagrams that are still in the kernel when the
    /// shutdown times out would be lost uncounted.
    pub drain_ns: Nanos,
}

/// The dispatcher's view of one datagram source.
struct Source {
    pool: u8,
    signals: Arc<Backpressure>,
    parked: VecDeque<Event>,
    congested: ClassSet,
    kernel_drops: u64,
    burst_until: Nanos,
    is_overloaded: bool,
    /// When overload last cost an event or a datagram.
    overloaded_at: Nanos,
    /// Grows while events are parked, and shrinks at the same rate while none are.
    blocked_ns: Nanos,
    /// One bit for each class and each priority that the source has delivered while `blocked_ns` was above zero.
    classes: u8,
    priorities: u8,
}

impl Source {
    fn is_waiting(&self) -> bool {
        !self.parked.is_empty() || !self.congested.is_empty()
    }

    /// Decides whether the source has a burst or an overload.
    fn evaluate(&mut self, blocking_max_ns: Nanos, is_drain_due: bool, elapsed_ns: Nanos, now: Nanos) -> Backlog {
        if self.is_waiting() {
            self.burst_until = now + BURST_END_NS;
        }
        self.blocked_ns = if self.parked.is_empty() {
            self.blocked_ns.saturating_sub(elapsed_ns)
        } else {
            (self.blocked_ns + elapsed_ns).min(blocking_max_ns)
        };
        if self.blocked_ns == 0 {
            (self.classes, self.priorities) = (0, 0);
        }
        let is_mixed = self.classes.count_ones() > 1 || self.priorities.count_ones() > 1;
        let blocks_others = is_mixed && self.blocked_ns == blocking_max_ns;
        let drops = self.signals.kernel_drops();
        let has_dropped = std::mem::replace(&mut self.kernel_drops, drops) != drops;
        let is_burst = now < self.burst_until;
        if (has_dropped && is_burst) || blocks_others || is_drain_due {
            (self.is_overloaded, self.overloaded_at, self.blocked_ns) = (true, now, 0);
        } else if now.saturating_sub(self.overloaded_at) >= OVERLOAD_END_NS {
            self.is_overloaded = false;
        }
        match (self.is_overloaded, is_burst) {
            (true, _) => Backlog::Overloaded,
            (false, true) => Backlog::Waiting,
            (false, false) => Backlog::Absorbed,
        }
    }
}

/// The datagram sources of one dispatcher that are under backpressure.
#[derive(Default)]
pub(super) struct Bursts {
    sources: Box<[Source]>,
    limits: BurstLimits,
    /// Number of parked events of all sources.
    pub parked_count: usize,
    parked_gauge: Arc<AtomicU64>,
    /// Whether any source has `blocked_ns` above zero.
    was_blocked: bool,
    evaluated_at: Nanos,
    draining_since: Option<Nanos>,
    /// A stall is reported a little longer than it lasts, so that the control thread does not take its last losses for overload.
    stalled_until: Nanos,
}

impl Bursts {
    fn source(&mut self, pool: u8) -> Option<&mut Source> {
        self.sources.iter_mut().find(|source| source.pool == pool)
    }

    pub fn is_waiting(&self) -> bool {
        self.sources.iter().any(Source::is_waiting)
    }

    /// Returns whether the source of this event has parked events, which must move first.
    #[inline]
    pub fn blocks(&self, event: &Event) -> bool {
        self.parked_count > 0
            && self.sources.iter().any(|source| source.pool == event.pool() && !source.parked.is_empty())
    }

    /// Parks an event of a source that [`blocks`](Self::blocks) it, or that [`may_wait`](Self::may_wait).
    #[cold]
    pub fn park(&mut self, event: Event) {
        if let Some(source) = self.source(event.pool()) {
            source.parked.push_back(event);
            self.parked_count += 1;
        }
    }

    /// Returns whether an event for which `link` has no capacity may wait for it.
    pub fn may_wait(&mut self, event: &Event, link: &Link, now: Nanos) -> bool {
        let Some(source) = self.source(event.pool()).filter(|_| link.is_draining()) else { return false };
        source.overloaded_at = now;
        !source.is_overloaded
    }

    /// Prolongs the overload of a shed event's source: while events are shed, the links show no sign of it.
    pub fn note_shed(&mut self, event: &Event, now: Nanos) {
        if let Some(source) = self.source(event.pool()) {
            source.overloaded_at = now;
        }
    }

    /// Records which kinds of events a recently blocked source delivers.
    #[inline]
    pub fn observe(&mut self, run: &Peek<'_, Event>, destinations: &Destinations, links: &[Link]) {
        if !self.was_blocked {
            return;
        }
        std::hint::cold_path();
        let Some(source) = run.ahead(0).and_then(|first| self.source(first.pool())) else { return };
        for (index, event) in run.contiguous().enumerate() {
            source.classes |= 1 << links[destinations.get(index).link as usize].class() as u8;
            source.priorities |= 1 << event.shape().priority() as u8;
        }
    }

    pub fn housekeeping(&mut self, state: State, links: &[Link], now: Nanos) {
        if links.iter().any(Link::is_stuck) {
            self.stalled_until = now + OVERLOAD_END_NS;
        }
        let least = if now < self.stalled_until { Backlog::Stalled } else { Backlog::Absorbed };
        let elapsed_ns = now.saturating_sub(std::mem::replace(&mut self.evaluated_at, now)).min(TICK_MAX_NS);
        let is_drain_due =
            state == State::Draining && now >= *self.draining_since.get_or_insert(now) + self.limits.drain_ns;
        for source in &mut self.sources {
            let backlog = source.evaluate(self.limits.blocking_ns, is_drain_due, elapsed_ns, now);
            source.signals.set_backlog(backlog.max(least));
        }
        self.was_blocked = self.sources.iter().any(|source| source.blocked_ns > 0);
    }

    pub fn publish_gauge(&self) {
        // Release: paired with the Acquire of the ledger's reader, as with the counters.
        self.parked_gauge.store(self.parked_count as u64, Ordering::Release);
    }
}

impl Dispatcher {
    /// Applies backpressure to datagram sources, each given by its frame pool.
    pub fn with_backpressure(mut self, sources: Vec<(u8, Arc<Backpressure>)>, limits: BurstLimits) -> Self {
        let source = |(pool, signals)| Source {
            pool,
            signals,
            parked: VecDeque::with_capacity(RUN),
            congested: ClassSet::default(),
            kernel_drops: 0,
            burst_until: 0,
            is_overloaded: false,
            overloaded_at: 0,
            blocked_ns: 0,
            classes: 0,
            priorities: 0,
        };
        self.router.bursts.sources = sources.into_iter().map(source).collect();
        self.router.bursts.limits = limits;
        self
    }

    /// Returns the number of parked events, which the ledger counts as waiting at ingest.
    pub fn parked_gauge(&self) -> Arc<AtomicU64> {
        self.router.bursts.parked_gauge.clone()
    }
}

impl Router {
    /// Routes parked events again, in order, until one still finds no capacity. Returns the number that moved on.
    #[cold]
    pub(super) fn retry_parked(&mut self, table: &TopicTable, shedding: Option<Shedding>, now: Nanos) -> usize {
        let before = self.bursts.parked_count;
        for index in 0..self.bursts.sources.len() {
            // Taken out, so that the first event is not blocked by those behind it.
            let mut rest = std::mem::take(&mut self.bursts.sources[index].parked);
            while let Some(event) = rest.pop_front() {
                let to = self.routes.of(table, &event);
                if let Some(event) = self.route(event, to, shedding, now) {
                    rest.push_front(event);
                    break;
                }
                self.bursts.parked_count -= 1;
            }
            self.bursts.sources[index].parked = rest;
        }
        before - self.bursts.parked_count
    }

    /// Tells each source which classes it should stop reading.
    #[inline]
    pub(super) fn publish_congestion(&mut self) {
        let Self { bursts, links, spill, replicated, counters, .. } = self;
        for source in &mut bursts.sources {
            let mut congested = ClassSet::default();
            // A link that is filled by other sources alone does not count, or these could starve this one.
            for (index, link) in links.iter().enumerate().filter(|(_, link)| link.pins(source.pool) > 0) {
                let (lane, spill) = match replicated {
                    Some(route) if route.link == index => (Lane::Replicated, &route.spill),
                    _ => (Lane::Class(link.class()), &spill[link.class() as usize]),
                };
                if (link.is_half_full() || spill.is_half_full()) && link.is_draining() && !source.is_overloaded {
                    congested.insert_lane(lane);
                }
            }
            if congested != source.congested {
                counters.add(Counter::DATAGRAM_WAITS, u64::from(source.congested.is_empty()));
                source.congested = congested;
                source.signals.set_congested(congested);
            }
        }
    }
}
