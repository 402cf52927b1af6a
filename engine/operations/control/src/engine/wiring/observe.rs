//! The counters, gauges and probes through which the control thread monitors the agents. They are collected while the
//! agents are built.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream_cluster::CommittedIds;
use eventstream_core::dead_letter::DeadLetterGauges;
use eventstream_core::dedup::{DedupStats, DedupTable, IdTable};
use eventstream_core::frame::Class;
use eventstream_core::memory::{FramePool, Placement, Policy, PoolGauges};
use eventstream_core::overload::BacklogGauges;
use eventstream_core::queue::spsc::Depth;
use eventstream_core::runtime::DrainStatus;
use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::pktgen;
use eventstream_metrics::{
    BacklogReport, Counter, CounterBlock, DeadLetterReason, DedupLevels, FrameLevels, Histogram, IngestReport,
    Latencies, Ledger, LostReason, MemoryReport, PoolLevels, Processed, Spans, Totals, WorkerReport,
};
use eventstream_storage::DiskTroubles;

use crate::engine::plane::states::controller::Inputs;

const LOG_TARGET: &str = "eventstream::engine::observe";

/// Maximum number of leaked slots to log individually. A bug that leaks one slot usually leaks many.
const LOGGED_SLOTS_MAX: usize = 16;

/// The ledger stage that a queue belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edge {
    Ingest,
    Worker(Class),
    DeadLetter,
}

/// Lets the control thread read the depth of a queue.
pub(crate) struct DepthProbe {
    pub edge: Edge,
    pub name: String,
    pub capacity: u64,
    pub read: Box<dyn Fn() -> (u64, u64) + Send + Sync>,
    /// Set while the queue's consumer is blocked on the event log.
    pub waits: Option<Arc<AtomicBool>>,
}

impl DepthProbe {
    /// Returns the queue's fill level in percent, or `None` if its consumer is blocked on the event log.
    ///
    /// A backlog caused by the log does not count as overload. TCP publishers simply wait. If other events overflow the
    /// queue, the controller detects that through the loss rate.
    fn load_percent(&self) -> Option<u32> {
        (!self.waits()).then(|| percent((self.read)().0, self.capacity))
    }

    fn waits(&self) -> bool {
        self.waits.as_ref().is_some_and(|waits| waits.load(Ordering::Relaxed))
    }
}

fn percent(part: u64, whole: u64) -> u32 {
    (part * 100 / whole.max(1)).min(100) as u32
}

/// A snapshot of the cumulative counters, taken at each control interval.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub now: Nanos,
    pub accepted: u64,
    pub overflowed: u64,
    pub shed: u64,
    /// Total busy time of each data thread.
    pub busy_ns: Vec<Nanos>,
}

/// Upper limit on the reported demand. Higher values carry no useful information.
const DEMAND_PERCENT_MAX: u64 = 10_000;

impl Progress {
    /// Estimates how busy the busiest thread would have been if no events had been shed, in percent.
    ///
    /// The estimate is the thread's utilization since `before`, multiplied by `accepted / (accepted - shed)`. If
    /// hardly any event was kept, the utilization is the cost of shedding, and is not extrapolated.
    fn demand_percent(&self, before: &Self) -> u32 {
        let elapsed = self.now.saturating_sub(before.now).max(1);
        let busy = self.busy_ns.iter().zip(&before.busy_ns).map(|(now, before)| now.saturating_sub(*before)).max();
        let accepted = self.accepted - before.accepted;
        let kept = accepted.saturating_sub(self.shed.saturating_sub(before.shed)).max(1);
        let kept = if kept < accepted / 20 || kept == 1 { accepted.max(1) } else { kept };
        let needed = u128::from(busy.unwrap_or(0)) * u128::from(accepted.max(kept)) / u128::from(kept);
        (needed * 100 / u128::from(elapsed)).min(u128::from(DEMAND_PERCENT_MAX)) as u32
    }
}

/// Returns the number of events that a worker has taken, and the number of those that it still holds.
type WorkerCounts = Box<dyn Fn() -> (u64, u64) + Send + Sync>;

/// The counters and gauges that the agents publish.
#[derive(Default)]
pub(crate) struct Observers {
    pub blocks: Vec<Arc<CounterBlock>>,
    /// The counters of the ingest agents, with their names.
    pub ingest: Vec<(String, Arc<CounterBlock>)>,
    pub depths: Vec<DepthProbe>,
    pub pools: Vec<(String, Arc<PoolGauges>)>,
    pub memory: Vec<MemoryReport>,
    /// The granted size of the UDP receive buffers.
    pub udp_buffer_bytes: u64,
    pub pending: Vec<Arc<AtomicU64>>,
    pub held: Vec<Arc<AtomicU64>>,
    /// Number of events forwarded by cluster nodes that have not yet reached a worker.
    pub from_nodes: Option<Arc<AtomicU64>>,
    pub acks: Vec<Arc<AtomicU64>>,
    /// Number of frames waiting to be written to subscribers' sockets.
    pub waiting: Vec<Arc<AtomicU64>>,
    pub lags: Vec<Arc<AtomicU64>>,
    /// The name and total busy time of each worker.
    pub workers: Vec<(String, Arc<AtomicU64>)>,
    pub worker_counts: Vec<WorkerCounts>,
    pub spans: Spans,
    /// The workers' histograms of `socket_to_handler`.
    pub socket_spans: Vec<Histogram>,
    pub drains: Vec<(String, DrainStatus)>,
    pub dead_letters: Option<Arc<DeadLetterGauges>>,
    pub omitted_payloads: eventstream_storage::letters::OmittedPayloads,
    /// Number of links to stalled workers, per dispatcher.
    pub stalled_links: Vec<Arc<AtomicU64>>,
    /// The backlog of each dispatcher, and the capacity that they share.
    pub backlogs: Vec<Arc<BacklogGauges>>,
    pub backlog_bytes: u64,
    /// The pools that fill up by design during a stall, and so do not count as frame pools in reports and thresholds.
    overflow_pools: Vec<Arc<PoolGauges>>,
    pub handlers: super::handlers::HandlerGauges,
    /// The name of the worker for replicated topics.
    pub replicated_worker: Option<&'static str>,
    /// The events that wait for an application's handler on the cluster's leader.
    pub forwarding: Option<eventstream_worker::QueueGauge>,
    pub disk: DiskTroubles,
    pub spools: super::spools::Spools,
    pub retention: eventstream_storage::RetentionUpdates,
    pub maintenance: Option<Arc<eventstream_storage::MaintenanceStatus>>,
    pub dedup: Option<Arc<DedupTable>>,
    pub committed_ids: Option<Arc<CommittedIds>>,
    pktgen: Mutex<pktgen::Runs>,
}

fn sum(gauges: &[Arc<AtomicU64>]) -> u64 {
    // Acquire: paired with the agents' Release stores.
    gauges.iter().map(|gauge| gauge.load(Ordering::Acquire)).sum()
}

impl Observers {
    pub fn pool(&mut self, owner: impl Into<String>, pool: &FramePool) {
        let owner = owner.into();
        pool.name(&owner);
        self.pools.push((owner, pool.gauges()));
    }

    /// Registers a queue. `depth` returns the number of its descriptors, and of their events, which is higher with flow
    /// sets. With a capacity of `u64::MAX`, its depth never counts as load.
    pub fn queue(
        &mut self,
        edge: Edge,
        name: String,
        capacity: u64,
        depth: impl Fn() -> (u64, u64) + Send + Sync + 'static,
    ) -> &mut DepthProbe {
        self.depths.push_mut(DepthProbe { edge, name, capacity, read: Box::new(depth), waits: None })
    }

    /// Like [`queue`](Self::queue), for a single ring.
    pub fn ring<T: Send + 'static>(
        &mut self,
        edge: Edge,
        name: String,
        capacity: u64,
        depth: Depth<T>,
    ) -> &mut DepthProbe {
        self.queue(edge, name, capacity, move || (depth.len(), depth.item_count()))
    }

    pub fn overflow_pool(&mut self, owner: &str, pool: &FramePool) {
        pool.name(owner);
        self.overflow_pools.push(pool.gauges());
    }

    fn all_pools(&self) -> impl Iterator<Item = &Arc<PoolGauges>> {
        self.pools.iter().map(|(_, gauges)| gauges).chain(&self.overflow_pools)
    }

    /// See [`PoolGauges::defer_leak_check`].
    pub fn defer_leak_check(&self) {
        self.all_pools().for_each(|gauges| gauges.defer_leak_check());
    }

    /// Logs the slots that were not returned to their pool, and returns the number of leaked slots. Only debug builds
    /// track slots.
    ///
    /// Returns zero if the drain did not finish, because the remaining events may still be using those slots.
    pub fn log_lost_slots(&self, is_drained: bool) -> usize {
        let lost: Vec<_> = self.all_pools().flat_map(|gauges| gauges.lost()).collect();
        for slot in lost.iter().take(LOGGED_SLOTS_MAX) {
            if is_drained {
                tracing::error!(target: LOG_TARGET, %slot, "a frame slot leaked. This is a bug, please report it");
            } else {
                tracing::warn!(target: LOG_TARGET, %slot, "a frame slot is still in use");
            }
        }
        if lost.len() > LOGGED_SLOTS_MAX {
            tracing::warn!(
                target: LOG_TARGET, slots = lost.len() - LOGGED_SLOTS_MAX,
                "additional frame slots are still in use"
            );
        }
        if is_drained { lost.len() } else { 0 }
    }

    /// Records which NUMA nodes hold a frame pool's memory.
    pub fn memory(&mut self, owner: &str, bytes: u64, huge_pages: bool, placement: Placement) {
        if !placement.is_as_wanted() {
            tracing::warn!(
                target: LOG_TARGET, %owner, %placement,
                "a frame pool's memory is not on the intended NUMA node, so access is slower"
            );
        }
        let policy = match placement.policy {
            Policy::Bound => "bound".to_owned(),
            Policy::Preferred => "preferred".to_owned(),
            Policy::Anywhere(reason) => reason,
        };
        let (owner, node, pages) = (owner.to_owned(), placement.node, placement.pages);
        self.memory.push(MemoryReport { owner, bytes, huge_pages, node, policy, pages });
    }

    fn depth_of(&self, edge: Edge) -> u64 {
        self.depths.iter().filter(|probe| probe.edge == edge).map(|probe| (probe.read)().1).sum()
    }

    /// Returns the ledger, excluding the XDP program's counters. The counters are read in reverse pipeline order,
    /// starting with the event outcomes.
    pub fn ledger(&self) -> Ledger {
        let mut ledger = Ledger::read(&Totals(&self.blocks));
        let stages = &mut ledger.stages;
        stages.waiting_for_retry = sum(&self.held);
        stages.waiting_from_nodes = sum(self.from_nodes.as_slice());
        stages.worker_queues = Processed {
            realtime: self.depth_of(Edge::Worker(Class::Realtime)),
            transactional: self.depth_of(Edge::Worker(Class::Transactional)),
            batch: self.depth_of(Edge::Worker(Class::Batch)),
        };
        stages.backlog = self.backlog().events;
        stages.ingest_queue = self.depth_of(Edge::Ingest);
        stages.waiting_at_ingest = sum(&self.pending);
        stages.dead_letter_queues = self.depth_of(Edge::DeadLetter);
        // Only the end of a stop shows whether the disk can keep the spooled events.
        if let count @ 1.. = self.spools.unsaved_count().min(ledger.events.handed_over) {
            ledger.events.handed_over -= count;
            *ledger.events.lost.entry(LostReason::LogDisk.name()).or_default() += count;
        }
        ledger.acks.outstanding = sum(&self.acks);
        ledger.subscriptions.waiting = sum(&self.waiting);
        if let Some(held) = &self.dead_letters {
            ledger.dlq.held_at_start = held.held_at_start.load(Ordering::Acquire);
            ledger.dlq.held = held.held_failed.load(Ordering::Acquire) + held.held_shed.load(Ordering::Acquire);
        }
        ledger
    }

    /// Returns whether any worker is blocked on the event log.
    pub fn is_log_awaited(&self) -> bool {
        self.depths.iter().any(DepthProbe::waits)
    }

    /// Returns the level of all backlogs together.
    pub fn backlog(&self) -> BacklogReport {
        let mut report = BacklogReport { capacity_bytes: self.backlog_bytes, ..BacklogReport::default() };
        for gauges in &self.backlogs {
            // Acquire: pairs with the dispatcher's Release store.
            report.events += gauges.events.load(Ordering::Acquire);
            report.bytes += gauges.bytes.load(Ordering::Relaxed);
            report.age_ns = report.age_ns.max(gauges.age_ns.load(Ordering::Relaxed));
        }
        report
    }

    /// Returns the longest time for which an event has been waiting, in a backlog or in a worker's ring.
    pub fn longest_wait_ns(&self) -> u64 {
        let waits = self.backlogs.iter().flat_map(|gauges| [&gauges.age_ns, &gauges.idle_ns]);
        waits.map(|wait_ns| wait_ns.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// Returns whether a worker is stalled or has just been, even if the event log is the cause.
    pub fn has_stall(&self) -> bool {
        self.backlogs.iter().any(|gauges| gauges.is_stalled.load(Ordering::Relaxed))
    }

    pub fn pktgen(&self) -> MutexGuard<'_, pktgen::Runs> {
        self.pktgen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn stalled_links(&self) -> u64 {
        sum(&self.stalled_links)
    }

    /// Returns the figures of the workers' table and the cluster's together.
    pub fn dedup(&self) -> Option<DedupLevels> {
        let tables = || self.dedup.iter().map(|it| it.ids()).chain(self.committed_ids.iter().map(|it| &it.table));
        let all: Vec<_> = tables().map(IdTable::stats).collect();
        let sum = |figure: fn(&DedupStats) -> u64| all.iter().map(figure).sum();
        Some(DedupLevels {
            window_ns: tables().next()?.config().window_ns,
            effective_window_ns: all.iter().map(|stats| stats.effective_window_ns).min()?,
            capacity: all.first()?.capacity,
            occupied: sum(|stats| stats.occupied),
            evicted_early: sum(|stats| stats.evicted_early),
            unremembered: sum(|stats| stats.unremembered),
            evicted_producers: sum(|stats| stats.evicted_producers),
        })
    }

    pub fn depths(&self) -> BTreeMap<String, u64> {
        self.depths.iter().map(|probe| (probe.name.clone(), (probe.read)().0)).collect()
    }

    pub fn capacities(&self) -> BTreeMap<String, u64> {
        self.depths.iter().map(|probe| (probe.name.clone(), probe.capacity)).collect()
    }

    pub fn workers(&self) -> Vec<WorkerReport> {
        let status = |agent: &str| self.handlers.statuses.get(agent);
        let report = |(agent, busy): &(String, Arc<AtomicU64>)| WorkerReport {
            agent: agent.clone(),
            busy_ns: busy.load(Ordering::Relaxed),
            is_tick_failing: status(agent).is_some_and(|status| status.is_tick_failing.load(Ordering::Relaxed)),
            unstored_topic: status(agent).and_then(|status| status.unstored_topic.lock().ok()?.clone()),
        };
        self.workers.iter().map(report).collect()
    }

    pub fn ingest(&self) -> Vec<IngestReport> {
        let report = |(agent, block): &(String, Arc<CounterBlock>)| {
            let sum = |counters: &[Counter]| counters.iter().map(|counter| block.get(*counter)).sum();
            IngestReport {
                agent: agent.clone(),
                datagrams: sum(&[Counter::DATAGRAMS_CONSUMED, Counter::DATAGRAMS_SOCKET_RECEIVED]),
                events: sum(&[Counter::EVENTS_ACCEPTED]),
                bytes: sum(&[Counter::BYTES_RECEIVED]),
                dropped: sum(&[
                    Counter::KERNEL_RX_DROPPED,
                    Counter::KERNEL_RX_RING_FULL,
                    Counter::DATAGRAMS_SOCKET_DROPPED,
                ]),
            }
        };
        self.ingest.iter().map(report).collect()
    }

    /// Returns all nonzero counters that have no reason label, keyed by name.
    pub fn counters(&self) -> BTreeMap<String, u64> {
        let totals = Totals(&self.blocks);
        Counter::all()
            .filter(|(_, _, reason)| reason.is_none())
            .map(|(counter, name, _)| (name.to_owned(), totals.sum(counter)))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    pub fn sum(&self, counter: Counter) -> u64 {
        Totals(&self.blocks).sum(counter)
    }

    pub fn latencies(&self) -> Latencies {
        let socket_to_handler = Some(Histogram::summarize(&self.socket_spans)).filter(|span| span.count > 0);
        Latencies { socket_to_handler, ..Latencies::read(&self.spans) }
    }

    pub fn frames(&self) -> FrameLevels {
        let mut levels = FrameLevels { copied_out: self.sum(Counter::COPIED_OUT), ..FrameLevels::default() };
        for (owner, gauges) in &self.pools {
            let read = |gauge: &AtomicU64| gauge.load(Ordering::Relaxed);
            let pool = PoolLevels {
                owner: owner.clone(),
                slots: read(&gauges.slots),
                free: read(&gauges.free),
                kernel: read(&gauges.kernel),
                in_flight: read(&gauges.in_flight),
            };
            levels.slots += pool.slots;
            levels.free += pool.free;
            levels.kernel += pool.kernel;
            levels.in_flight += pool.in_flight;
            levels.pools.push(pool);
        }
        levels
    }

    /// Takes a snapshot of the counters, which the controller compares with the previous one.
    pub fn progress(&self, now: Nanos, busy_ns: Vec<Nanos>) -> Progress {
        let reasons = LostReason::ALL.iter().copied().filter(|reason| *reason != LostReason::ShedOverBudget);
        let lost = reasons.map(|reason| self.sum(Counter::lost(reason))).sum::<u64>();
        let full = self.sum(Counter::dead_lettered(DeadLetterReason::LinkFull));
        let accepted = self.sum(Counter::EVENTS_ACCEPTED);
        Progress { now, accepted, overflowed: lost + full, shed: self.shed(), busy_ns }
    }

    /// Returns the number of events shed under overload, whether or not they reached the dead letter queue.
    pub fn shed(&self) -> u64 {
        let dead = [DeadLetterReason::ShedDropping, DeadLetterReason::ShedEmergency].map(Counter::dead_lettered);
        dead.into_iter().chain([Counter::lost(LostReason::ShedOverBudget)]).map(|counter| self.sum(counter)).sum()
    }

    /// Computes the overload controller's inputs from two consecutive snapshots.
    pub fn inputs(&self, before: &Progress, now: &Progress) -> Inputs {
        let queue = self.depths.iter().filter_map(DepthProbe::load_percent).max();
        let pool = self
            .pools
            .iter()
            .map(|(_, gauges)| percent(gauges.in_flight.load(Ordering::Relaxed), gauges.slots.load(Ordering::Relaxed)));
        let lag = self.lags.iter().map(|lag| lag.load(Ordering::Relaxed)).max().unwrap_or(0);
        let accepted = now.accepted - before.accepted;
        let lost = now.overflowed.saturating_sub(before.overflowed);
        Inputs {
            queue_depth_percent: queue.unwrap_or(0),
            pool_used_percent: pool.max().unwrap_or(0),
            worker_latency_ms: (lag / 1_000_000).min(u64::from(u32::MAX)) as u32,
            loss_per_million: (lost * 1_000_000 / accepted.max(1)).min(1_000_000) as u32,
            demand_percent: now.demand_percent(before),
        }
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::memory::{PoolSpec, Region};

    use super::*;

    #[test]
    fn shedding_every_event_does_not_count_as_demand() {
        let before = Progress { busy_ns: vec![0], ..Progress::default() };
        let now = Progress { now: 1000, accepted: 5000, shed: 5000, busy_ns: vec![100], ..Progress::default() };
        assert_eq!(Observers::default().inputs(&before, &now).demand_percent, 10);
    }

    #[test]
    fn a_queue_blocked_on_the_log_does_not_count_as_load() {
        let mut observers = Observers::default();
        let mut probe = |full: u64, waits: Option<bool>| {
            let waits = waits.map(|waits| Arc::new(AtomicBool::new(waits)));
            observers.queue(Edge::Worker(Class::Batch), String::new(), 200, move || (full, full)).waits = waits.clone();
            waits
        };
        let logged = [probe(100, None), probe(60, Some(false)), probe(200, Some(true))].into_iter().flatten().last();
        let seen =
            |observers: &Observers| observers.inputs(&Progress::default(), &Progress::default()).queue_depth_percent;
        assert_eq!(seen(&observers), 50);
        logged.unwrap().store(false, Ordering::Relaxed);
        assert_eq!(seen(&observers), 100);
    }

    #[cfg(debug_assertions)]
    #[test]
    fn an_unreturned_slot_counts_as_leaked_after_a_full_drain() {
        let mut pool = FramePool::new(0, Region::map(64).unwrap(), &PoolSpec { slot_bytes: 64, reliable: false });
        let mut observers = Observers::default();
        observers.pool("udp-0", &pool);
        observers.defer_leak_check();
        let kept = pool.acquire().unwrap();
        drop(pool);
        assert_eq!((observers.log_lost_slots(false), observers.log_lost_slots(true)), (0, 1));
        let named = observers.pools[0].1.lost()[0].to_string();
        assert!(named.starts_with("pool udp-0, slot 0, acquired at"), "{named}");
        drop(kept);
    }
}
