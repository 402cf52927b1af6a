//! The backlog holds the datagram events that their workers cannot accept yet, so that a stall loses nothing and holds
//! up neither the NIC's frames nor other workers.
//!
//! - **Thread**: the dispatcher thread.
//! - **In**: events whose link is full, or that arrive in a pause. **Out**: the same events, as the link drains.
//! - **Overload**: links that compete for the event log or for a thread form one [`Bottleneck`], which selects the
//!   events to shed. The memory limit, the log and the cluster are [shared](SharedBacklog) with other dispatchers.
//! - **Invariant**: a link's datagram events stay in order, except that a critical or high event overtakes less urgent
//!   ones of other topics and senders. Events from TCP never wait in it for a worker.

mod bottleneck;
mod inheriting;
mod pages;
mod queue;
mod routing;
mod shared;
mod shedding;
mod trend;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_core::frame::Priority;
use eventstream_core::memory::{Event, FramePool, Frames, Peer};
use eventstream_core::overload::{BacklogGauges, ShedNote};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;

use self::bottleneck::{Bottleneck, Levels};
pub use self::inheriting::InheritedEvents;
use self::pages::Pages;
use self::queue::{Queue, Target, record_bytes};
pub use self::shared::SharedBacklog;
use super::link::Link;
use super::routes::Destination;
use super::topic_word;

/// Interval of the periodic work. It is also the polling interval while events wait, because workers on other threads
/// do not wake the dispatcher.
const TICK_NS: Nanos = 1_000_000;
/// Time for which the log counts as the bottleneck after a worker has waited for it.
const LOG_WAIT_NS: Nanos = 2_000_000_000;
/// Time for which a stall is still reported, so that the thresholds ignore the backlog that it leaves.
const STALL_AFTERMATH_NS: Nanos = 1_000_000_000;
/// Number of queues of each link: for critical events, for high ones, and for the rest.
const LANES: usize = 3;

/// Returns a hash that is equal for events whose order must be kept: those on one link with the same topic, input and
/// sender, or only the same topic if it is strictly ordered. A collision makes an urgent event wait, so each input has
/// its own range of keys, and the native port has the upper half.
#[inline]
fn order_key(event: &Event, to: Destination, origin: (Peer, u8)) -> u16 {
    let (Peer { address, port }, input) = if to.word & topic_word::STRICT == 0 { origin } else { (Peer::NONE, 0) };
    let address = u128::from_le_bytes(address);
    let route = u64::from(to.link) << 48 | u64::from(port) << 32 | u64::from(event.topic());
    let hash = ((address >> 64) as u64 ^ address as u64 ^ route).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    match input {
        0 | u8::MAX => 1 << 15 | (hash >> 49) as u16,
        _ => u16::from(input - 1) << 8 | (hash >> 56) as u16,
    }
}

/// The inputs for adding a backlog to a dispatcher.
pub struct BacklogSpec {
    /// The backlog's memory. A slot must have space for the largest datagram event.
    pub pool: FramePool,
    /// Time for which a queue may grow before its excess is shed. If zero, only summary rows wait.
    pub burst_ns: Nanos,
    /// The thread of each link's worker, as a number that is only compared.
    pub threads: Vec<usize>,
    pub gauges: Arc<BacklogGauges>,
    pub notes: spsc::Producer<ShedNote>,
}

/// The backlog's view of one link.
#[derive(Default)]
struct LinkBacklog {
    /// Index of the link's current bottleneck.
    bottleneck: usize,
    /// Index of the bottleneck that stands for the worker's thread.
    thread: usize,
    /// False for the link to the cluster.
    is_local: bool,
    levels: Levels,
    /// The ring's sequence number after the last datagram event that was routed with the previous topic table.
    barrier: u64,
    /// Number of waiting events whose topics have moved away from this link.
    moved_count: u64,
    /// The ring's consumer index at the last tick.
    consumed: u64,
}

pub(super) struct Backlog {
    spec: BacklogSpec,
    /// The [`LANES`] of each link, most urgent first. The last queue has the events of topics that a reload
    /// has moved to another link, until their earlier events have completed.
    queues: Box<[Queue]>,
    /// Shed events that wait for the dead letter writer. A target's key is the reason.
    letters: Queue,
    /// Number of events in each lane after the first, by order key.
    key_counts: Box<[[u32; LANES - 1]]>,
    links: Box<[LinkBacklog]>,
    /// One for each link, of which only the first of each thread is used, and a last one for the event log.
    bottlenecks: Box<[Bottleneck]>,
    /// Number of waiting events, including `letters`.
    len: u64,
    pages: Pages,
    /// Maximum number of slots that the events in one worker's ring may hold.
    pin_limit: u32,
    ticked_ns: Nanos,
    stalled_until: Nanos,
}

impl Backlog {
    /// `replicated` is the index of the link to the cluster, which has a log of its own.
    fn new(spec: BacklogSpec, shared: Arc<SharedBacklog>, links: &[Link], replicated: Option<usize>) -> Self {
        spec.pool.keep_peer_per_event();
        let of_link = |index: usize| {
            let own = spec.threads.get(index);
            let thread = spec.threads.iter().position(|thread| Some(thread) == own).unwrap_or(index);
            let is_local = replicated != Some(index);
            LinkBacklog { bottleneck: thread, thread, is_local, ..LinkBacklog::default() }
        };
        let totals = |index| match index {
            _ if index == links.len() => shared.log.clone(),
            _ if Some(index) == replicated => shared.cluster.clone(),
            _ => Arc::default(),
        };
        Self {
            queues: (0..=LANES * links.len()).map(|_| Queue::new(&spec.pool)).collect(),
            key_counts: vec![[0; LANES - 1]; 1 << u16::BITS].into(),
            links: (0..links.len()).map(of_link).collect(),
            bottlenecks: (0..=links.len()).map(|index| Bottleneck::new(spec.burst_ns, totals(index))).collect(),
            len: 0,
            pages: Pages::new(&spec.pool, shared),
            pin_limit: (spec.pool.slots() / 4 / links.len()).clamp(2, 32) as u32,
            ticked_ns: 0,
            stalled_until: 0,
            letters: Queue::new(&spec.pool),
            spec,
        }
    }

    #[inline]
    fn queue_of(&self, event: &Event, target: Target) -> usize {
        let lane = match (event.shape().priority(), self.key_counts[usize::from(target.key)]) {
            (Priority::Critical, [0, 0]) => 0,
            (Priority::Critical | Priority::High, [_, 0]) => 1,
            _ => 2,
        };
        if target.has_moved() { self.moved_queue() } else { LANES * target.to.link as usize + lane }
    }

    #[inline]
    fn key_count(&mut self, queue: usize, target: Target) -> Option<&mut u32> {
        Some(&mut self.key_counts[usize::from(target.key)][(queue % LANES).checked_sub(1)?])
    }

    fn moved_queue(&self) -> usize {
        self.queues.len() - 1
    }

    /// Returns whether a more urgent lane of the same link has events that must go before those of `queue`.
    #[inline]
    fn yields_to_urgent(&self, queue: usize) -> bool {
        self.queues[queue - queue % LANES..queue].iter().any(|queue| queue.len > 0)
    }

    #[inline]
    fn bottleneck(&mut self, link: u32) -> &mut Bottleneck {
        &mut self.bottlenecks[self.links[link as usize].bottleneck]
    }

    /// Returns whether a link's datagram events must be offered to its bottleneck, even if the link has room.
    #[inline]
    pub fn watches(&self, link: u32) -> bool {
        self.bottlenecks[self.links[link as usize].bottleneck].is_watched
    }

    fn waits_for_log(&self, link: u32) -> bool {
        self.links[link as usize].bottleneck == self.links.len()
    }

    #[inline]
    fn free_bytes(&self) -> u64 {
        (self.pages.free_slots(&self.spec.pool) * self.spec.pool.slot_bytes()) as u64
    }

    /// Returns whether a new event may skip its queue. While the queue is standing, it extends into the worker's ring.
    /// Otherwise, the spill pool would absorb the excess for a while, and the overload would seem to have ended.
    #[inline]
    fn may_bypass(&mut self, queue: usize, link_index: u32, link: &Link) -> bool {
        self.queues[queue].len == 0
            && !self.yields_to_urgent(queue)
            && !(self.bottleneck(link_index).is_standing() && link.pins(self.spec.pool.index()) > 0)
    }

    /// Copies an event to a queue. Returns `false` if the backlog is full.
    #[inline]
    fn push(&mut self, queue: usize, frames: &Frames, event: &Event, target: Target, now: Nanos) -> bool {
        if !self.queues[queue].push(&mut self.spec.pool, &mut self.pages, frames, event, target) {
            return false;
        }
        let (priority, bytes) = (event.shape().priority() as usize, record_bytes(event));
        self.len += event.count();
        self.key_count(queue, target).into_iter().for_each(|count| *count += 1);
        self.links[target.previous_link as usize].moved_count += u64::from(target.has_moved()) * event.count();
        self.links[target.previous_link as usize].levels[priority] += bytes;
        let bottleneck = self.bottleneck(target.previous_link);
        bottleneck.levels[priority] += bytes;
        bottleneck.watch(now);
        true
    }

    /// Removes the oldest event of a queue, which has this `target`.
    #[inline(always)]
    fn pop(&mut self, queue: usize, target: Target) -> Option<Event> {
        let event = self.queues[queue].pop(&mut self.spec.pool)?;
        let (priority, bytes) = (event.shape().priority() as usize, record_bytes(&event));
        self.len -= event.count();
        self.key_count(queue, target).into_iter().for_each(|count| *count -= 1);
        self.links[target.previous_link as usize].moved_count -= u64::from(target.has_moved()) * event.count();
        self.links[target.previous_link as usize].levels[priority] -= bytes;
        self.bottleneck(target.previous_link).levels[priority] -= bytes;
        Some(event)
    }

    /// Records that the waiting events were routed with a topic table that is now being replaced.
    pub fn mark_outdated(&mut self, links: &[Link]) {
        self.queues.iter_mut().for_each(|queue| queue.outdated = queue.len);
        self.links.iter_mut().zip(links).for_each(|(own, link)| own.barrier = link.sequence());
    }

    /// Returns whether a link has yet to complete datagram events that were routed with the previous topic table.
    fn has_outdated(&self, index: usize, link: &Link) -> bool {
        link.completed() < self.links[index].barrier
            || self.queues[LANES * index..][..LANES].iter().any(|queue| queue.outdated > 0)
    }

    /// Returns whether the events of topics that have moved away from a link must wait.
    pub fn holds_moved(&self, index: usize, link: &Link) -> bool {
        self.has_outdated(index, link) || self.links[index].moved_count > 0
    }

    /// Returns the time by which the dispatcher must run again.
    pub fn due_ns(&self) -> Option<Nanos> {
        (self.len > 0 || self.pages.is_due()).then_some(self.ticked_ns + TICK_NS)
    }

    #[cold]
    fn tick(&mut self, links: &[Link], is_paused: bool, now: Nanos) {
        self.ticked_ns = now;
        if is_paused || links.iter().any(Link::is_stuck) {
            self.stalled_until = now + STALL_AFTERMATH_NS;
        }
        let log_awaited_until = &self.pages.shared.log_awaited_until;
        if links.iter().zip(&self.links).any(|(link, own)| own.is_local && link.waits()) {
            log_awaited_until.fetch_max(now + LOG_WAIT_NS, Ordering::Relaxed);
        }
        let log = (now < log_awaited_until.load(Ordering::Relaxed)).then_some(self.links.len());
        for (link, is_logged) in self.links.iter_mut().zip(links.iter().map(Link::is_logged)) {
            let new = log.filter(|_| link.is_local && is_logged).unwrap_or(link.thread);
            let old = std::mem::replace(&mut link.bottleneck, new);
            for (priority, bytes) in link.levels.iter().enumerate().filter(|(_, bytes)| old != new && **bytes > 0) {
                self.bottlenecks[old].levels[priority] -= bytes;
                self.bottlenecks[new].levels[priority] += bytes;
                self.bottlenecks[new].watch(now);
            }
        }
        for (own, link) in self.links.iter_mut().zip(links) {
            let has_advanced = std::mem::replace(&mut own.consumed, link.consumed()) != link.consumed();
            if has_advanced && own.levels != Levels::default() {
                self.bottlenecks[own.bottleneck].note_progress(now);
            }
        }
        let has_only_moved = self.links.iter().map(|link| link.moved_count).sum::<u64>() == self.len;
        let free_bytes = self.free_bytes();
        for bottleneck in self.bottlenecks.iter_mut().filter(|bottleneck| bottleneck.is_active()) {
            bottleneck.tick(now, has_only_moved, free_bytes, &mut self.spec.notes);
        }
        self.spec.pool.reclaim();
        self.pages.tick(&mut self.spec.pool, now);
    }

    pub fn publish_gauges(&mut self, links: &[Link], now: Nanos) {
        let BacklogSpec { pool, gauges, .. } = &mut self.spec;
        pool.reclaim();
        pool.publish_gauges();
        let oldest_ns = self.queues.iter_mut().filter_map(|queue| Some(queue.header(pool)?.arrival_ns)).min();
        gauges.bytes.store(self.links.iter().flat_map(|link| link.levels).sum(), Ordering::Relaxed);
        gauges.age_ns.store(oldest_ns.map_or(0, |oldest| now.saturating_sub(oldest)), Ordering::Relaxed);
        gauges.idle_ns.store(links.iter().map(Link::idle_ns).max().unwrap_or(0), Ordering::Relaxed);
        gauges.is_stalled.store(now < self.stalled_until, Ordering::Relaxed);
        let behind = links.iter().zip(&self.links).filter(|(_, own)| own.is_local && own.levels != Levels::default());
        let classes = behind.fold(0, |classes, (link, _)| classes | 1 << link.class() as u8);
        let is_low = self.pages.free_slots(pool) < pool.slots() / 5;
        gauges.defers_rows.store(if is_low { classes } else { 0 }, Ordering::Relaxed);
        // Release: pairs with the ledger's Acquire load, as for the counters.
        gauges.events.store(self.len, Ordering::Release);
    }
}
