//! Backpressure on datagram sources, which lets a burst wait in the socket buffer or rx ring instead of being
//! dead-lettered.
//!
//! - **Thread**: the dispatcher thread.
//! - **Output**: each source's [`Backpressure`] signals.
//! - **Overload**: while a link is at least half full, the source stops reading the input sockets that feed it. An
//!   event that does not fit is *parked* here, and the dispatcher stops reading from its source until the event has
//!   been dispatched. Events are not parked if the worker is stalled or the source is overloaded.
//! - **Invariant**: a parked event still counts as being in the ingest queue, and later events from the same source to
//!   the same link never overtake it. At most one batch of events is parked per source.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::dispatcher::{Dispatcher, Router};
use super::link::{Link, TICK_MAX_NS};
use super::routes::{Destinations, RUN};
use super::shedding::Shedding;
use super::topic_table::TopicTable;
use crate::frame::FLAG_SUMMARY;
use crate::memory::Event;
use crate::metrics::Counter;
use crate::queue::spsc::Peek;
use crate::queue::{Backlog, Backpressure, ClassSet, Lane};
use crate::runtime::State;
use crate::runtime::clock::Nanos;

/// How long a source must be free of backpressure for its burst to be considered over. This allows for pauses while the
/// source refills the link, and for the delay in reading the kernel's drop counters.
const BURST_END_NS: Nanos = 100_000_000;
/// How long a source must go without dead-lettered events for its overload to be considered over.
const OVERLOAD_END_NS: Nanos = 1_000_000_000;

/// Time limits for backpressure on datagram sources.
#[derive(Clone, Copy, Debug, Default)]
pub struct BurstLimits {
    /// Maximum time for which parked events may block events of other classes or priorities.
    pub blocking_ns: Nanos,
    /// Delay from the start of a graceful shutdown until backpressure is disabled. Without this limit, datagrams still
    /// in the kernel when the shutdown times out would be lost without being counted.
    pub drain_ns: Nanos,
}

/// The dispatcher's view of one datagram source.
struct Source {
    /// The indexes of the source's frame pools. Both are the same unless the source has a jumbo pool.
    pools: [u8; 2],
    signals: Arc<Backpressure>,
    parked: VecDeque<Event>,
    congested: ClassSet,
    kernel_drops: u64,
    burst_until: Nanos,
    is_overloaded: bool,
    /// Time of the most recent event or datagram drop caused by the overload.
    overloaded_at: Nanos,
    /// Accumulated blocking time. Increases while events are parked, and decreases at the same rate otherwise.
    blocked_ns: Nanos,
    /// Bitmask of the classes seen from this source while `blocked_ns` was nonzero. The next field tracks priorities in
    /// the same way.
    classes: u8,
    priorities: u8,
}

impl Source {
    fn is_waiting(&self) -> bool {
        !self.parked.is_empty() || !self.congested.is_empty()
    }

    /// Updates and returns the source's backlog state.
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

/// Backpressure state for all of a dispatcher's datagram sources.
#[derive(Default)]
pub(super) struct Bursts {
    sources: Box<[Source]>,
    limits: BurstLimits,
    /// Total number of parked events across all sources.
    pub parked_count: usize,
    parked_gauge: Arc<AtomicU64>,
    /// Whether any source has a nonzero `blocked_ns`.
    was_blocked: bool,
    evaluated_at: Nanos,
    draining_since: Option<Nanos>,
    /// Time until which the sources are reported as stalled. This is slightly later than the end of the stall, so that
    /// the control thread does not mistake the last losses from the stall for overload.
    stalled_until: Nanos,
}

impl Bursts {
    fn source(&mut self, pool: u8) -> Option<&mut Source> {
        self.sources.iter_mut().find(|source| source.pools.contains(&pool))
    }

    pub fn is_waiting(&self) -> bool {
        self.sources.iter().any(Source::is_waiting)
    }

    /// Returns whether the event's source has parked events, which must be dispatched first.
    #[inline]
    pub fn blocks(&self, event: &Event) -> bool {
        self.parked_count > 0
            && self.sources.iter().any(|source| source.pools.contains(&event.pool()) && !source.parked.is_empty())
    }

    /// Parks an event for which [`blocks`](Self::blocks) or [`may_wait`](Self::may_wait) returned `true`.
    #[cold]
    pub fn park(&mut self, event: Event) {
        if let Some(source) = self.source(event.pool()) {
            source.parked.push_back(event);
            self.parked_count += 1;
        }
    }

    /// Returns whether an event may be parked until `link` has capacity.
    pub fn may_wait(&mut self, event: &Event, link: &Link, now: Nanos) -> bool {
        let Some(source) = self.source(event.pool()).filter(|_| link.is_draining()) else { return false };
        source.overloaded_at = now;
        !source.is_overloaded || event.shape().has(FLAG_SUMMARY)
    }

    /// Records that an event was shed, which keeps its source marked as overloaded. This is needed because shed events
    /// never reach the links, where overload is normally detected.
    pub fn note_shed(&mut self, event: &Event, now: Nanos) {
        if let Some(source) = self.source(event.pool()) {
            source.overloaded_at = now;
        }
    }

    /// Records the classes and priorities of the events from a recently blocked source.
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
        // Release: pairs with the ledger's Acquire load, as for the counters.
        self.parked_gauge.store(self.parked_count as u64, Ordering::Release);
    }
}

impl Dispatcher {
    /// Enables backpressure for datagram sources, each identified by its frame pool index.
    pub fn with_backpressure(mut self, sources: Vec<(u8, Arc<Backpressure>)>, limits: BurstLimits) -> Self {
        let source = |(pool, signals)| Source {
            pools: [pool; 2],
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

    /// Adds a second frame pool to the source of `pool`, so that the events of both stay in order.
    pub(crate) fn add_jumbo_pool(&mut self, pool: u8, jumbo: u8) {
        if let Some(source) = self.router.bursts.source(pool) {
            source.pools[1] = jumbo;
        }
    }

    /// Returns the gauge of parked events, which the ledger counts as queued at ingest.
    pub fn parked_gauge(&self) -> Arc<AtomicU64> {
        self.router.bursts.parked_gauge.clone()
    }
}

impl Router {
    /// Retries each source's parked events in order, stopping at the first that still does not fit. Returns the number
    /// of events unparked.
    #[cold]
    pub(super) fn retry_parked(&mut self, table: &TopicTable, shedding: Option<Shedding>, now: Nanos) -> usize {
        let before = self.bursts.parked_count;
        for index in 0..self.bursts.sources.len() {
            // Detach the queue, so that the first event is not blocked by the events after it.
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

    /// Signals to each source which classes it should stop reading.
    #[inline]
    pub(super) fn publish_congestion(&mut self) {
        let Self { bursts, links, spill, replicated, counters, .. } = self;
        for source in &mut bursts.sources {
            let mut congested = ClassSet::default();
            // Ignore links that hold no events from this source, or other sources could starve it.
            let holds_events = |link: &Link| source.pools.iter().any(|pool| link.pins(*pool) > 0);
            for (index, link) in links.iter().enumerate().filter(|(_, link)| holds_events(link)) {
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
