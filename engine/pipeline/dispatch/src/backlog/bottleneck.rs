//! Decides which events to shed at one bottleneck, from the level of its queues.
//!
//! Everything is admitted up to a limit, so the bottleneck always has work, and shedding stops as soon as the level
//! falls. The limit is three quarters of the available memory, or 100 ms of work while the queue is
//! [standing](super::trend). Lower priorities do not count toward an event's level. Above the limit, only senders
//! within their [fair share](FairShare) are sure to be admitted.
//!
//! If several dispatchers wait for the bottleneck, each decides from the level and the traffic of all.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_core::frame::Priority;
use eventstream_core::overload::{FairShare, Origin, SenderSlot, ShedNote, WINDOW_S};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;

use super::shared::BottleneckTotals;
use super::trend::Trend;

/// The work that a standing queue keeps, in seconds.
const STANDING_S: f64 = 0.1;
/// The part of the capacity that is divided into shares. The rest lets the level fall back to its limit.
const SHARED_FRACTION: f64 = 0.9;
/// In a stall, the shares are small enough for the free memory to last this many seconds. They shrink as it fills, so
/// the quietest senders are admitted longest.
const RESERVE_S: f64 = 4.0;
/// A queue leaves this fraction of its size free, for higher priorities and for other bottlenecks.
const SPARED_DIVISOR: u64 = 32;
/// Time for which a bottleneck is still watched after its queues have emptied. A slow disk empties them at each sync.
const WATCH_NS: Nanos = 2_000_000_000;
/// Time after a worker's progress in which the events that enter the rings count as its result.
const PROGRESS_NS: Nanos = 100_000_000;

/// Waiting bytes, indexed by priority.
pub(super) type Levels = [u64; Priority::ALL.len()];

#[derive(Default)]
pub(super) struct Bottleneck {
    pub levels: Levels,
    totals: Arc<BottleneckTotals>,
    /// This dispatcher's part of the total levels, and the other dispatchers' part, as of the last tick.
    published_levels: Levels,
    other_levels: Levels,
    /// The bytes that were offered and served here since the last tick.
    offered_bytes: u64,
    served_bytes: u64,
    /// The total of the served bytes at the last tick.
    all_served_bytes: u64,
    /// Whether events must be [offered](Self::admit). Otherwise, nothing waits and nothing is shed.
    pub is_watched: bool,
    /// The last time at which an event was waiting.
    waited_ns: Nanos,
    shares: FairShare,
    trend: Trend,
    burst_ns: Nanos,
    /// Number of bytes that may be admitted above the limit before the shares are divided again.
    division_bytes: u64,
    /// The part of its share that a heavy sender gets. It is below 1 if the shares include free memory.
    served_fraction: f64,
}

impl Bottleneck {
    pub fn new(burst_ns: Nanos, totals: Arc<BottleneckTotals>) -> Self {
        Self { totals, burst_ns, ..Self::default() }
    }

    /// Records that an event is waiting.
    #[inline]
    pub fn watch(&mut self, now: Nanos) {
        self.waited_ns = now;
        if !std::mem::replace(&mut self.is_watched, true) {
            self.all_served_bytes = self.totals.served_bytes.get();
            self.trend = Trend::new(self.burst_ns, now, self.totals.offered_bytes.get(), self.all_served_bytes);
        }
    }

    /// Returns whether the bottleneck needs [ticks](Self::tick), because events wait for it here or elsewhere.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_watched || self.totals.levels.iter().any(|level| level.get() > 0)
    }

    pub fn has_stopped(&self, now: Nanos) -> bool {
        self.trend.has_stopped(now)
    }

    #[inline]
    pub fn is_standing(&self) -> bool {
        self.trend.is_standing
    }

    /// Records an event. Returns its sender, and whether to keep it given the backlog's `free_bytes`.
    #[inline]
    pub fn admit(&mut self, origin: Origin, bytes: u64, free_bytes: u64) -> (SenderSlot, bool) {
        self.offer_unshed(bytes);
        let sender = self.shares.offer(origin, bytes);
        let level = self.level_from(origin.priority);
        let standing_bytes = (self.trend.capacity * STANDING_S) as u64;
        let is_full = level > 3 * free_bytes;
        if !(is_full || self.trend.is_standing && level > standing_bytes) {
            return (sender, true);
        }
        if self.spared_bytes(origin.priority) >= free_bytes {
            return (sender, false);
        }
        if self.division_bytes == 0 {
            self.divide(free_bytes);
        }
        let fraction = match is_full {
            true if level >= 4 * free_bytes => 0.0,
            false if level > 2 * standing_bytes => 0.5,
            _ => 1.0,
        };
        let is_kept = self.shares.admits(sender, fraction * self.served_fraction);
        self.division_bytes = self.division_bytes.saturating_sub(if is_kept { bytes } else { 0 });
        (sender, is_kept)
    }

    /// Returns the sender of a waiting event that should be shed. Admission alone would keep all that the queue has
    /// gathered before it was standing, which can be minutes of work.
    pub fn excess(&self, origin: Origin) -> Option<SenderSlot> {
        // Admission keeps the level below twice the limit, so a standing queue is trimmed only once.
        let is_long = self.level_from(origin.priority) as f64 > 2.0 * self.trend.capacity * STANDING_S;
        self.shares.find_excessive(origin).filter(|_| self.trend.is_standing && is_long)
    }

    /// Records an event that is never shed.
    #[inline]
    pub fn offer_unshed(&mut self, bytes: u64) {
        self.offered_bytes += bytes;
    }

    #[inline]
    fn level_from(&self, priority: Priority) -> u64 {
        self.levels.iter().zip(&self.other_levels).skip(priority as usize).map(|(own, other)| own + other).sum()
    }

    /// Returns the memory that must stay free. Only this dispatcher's queues count, so that it can use its reserve.
    #[inline]
    fn spared_bytes(&self, priority: Priority) -> u64 {
        self.levels[priority as usize..].iter().sum::<u64>() / SPARED_DIVISOR
    }

    #[cold]
    fn divide(&mut self, free_bytes: u64) {
        let (served, reserve) = if self.trend.is_standing && self.level_from(Priority::Batch) < 3 * free_bytes {
            (self.trend.capacity * WINDOW_S, 0.0)
        } else {
            let spared_bytes = self.spared_bytes(Priority::Batch);
            (self.shares.served_bytes(), free_bytes.saturating_sub(spared_bytes) as f64 * WINDOW_S / RESERVE_S)
        };
        let allowance = (served * SHARED_FRACTION).max(reserve).max(1.0);
        self.shares.divide(allowance);
        self.served_fraction = served * SHARED_FRACTION / allowance;
        // A flood that starts now must not use up the memory before the next tick.
        self.division_bytes = (free_bytes / 16).max(1);
    }

    pub fn count_shed(&mut self, sender: SenderSlot, count: u64, now: Nanos) {
        self.watch(now);
        self.shares.count_shed(sender, count);
        self.trend.has_shed = true;
    }

    /// Records an event that a worker's ring has accepted.
    #[inline]
    pub fn serve(&mut self, bytes: u64) {
        self.served_bytes += bytes;
    }

    /// Records that a worker that is behind has taken events from its ring.
    pub fn note_progress(&self, now: Nanos) {
        self.totals.progress_ns.fetch_max(now, Ordering::Relaxed);
    }

    /// Events of moved topics can wait for a stall while others pass, so they alone do not show an overload.
    pub fn tick(&mut self, now: Nanos, has_only_moved: bool, free_bytes: u64, notes: &mut spsc::Producer<ShedNote>) {
        for (priority, total) in self.totals.levels.iter().enumerate() {
            let own = if has_only_moved { 0 } else { self.levels[priority] };
            self.other_levels[priority] = total.replace(&mut self.published_levels[priority], own);
        }
        if self.level_from(Priority::Batch) > 0 {
            self.watch(now);
        }
        self.is_watched &= now < self.waited_ns + WATCH_NS;
        self.trend.offered_bytes = self.totals.offered_bytes.add(std::mem::take(&mut self.offered_bytes));
        let served_bytes = self.totals.served_bytes.add(std::mem::take(&mut self.served_bytes));
        self.shares.serve(served_bytes - std::mem::replace(&mut self.all_served_bytes, served_bytes));
        let is_empty = [self.published_levels, self.other_levels] == [Levels::default(); 2];
        // In a stall, the ring of a quiet shard or class still accepts events. That trickle is not the capacity.
        if is_empty || now < self.totals.progress_ns.load(Ordering::Relaxed) + PROGRESS_NS {
            self.trend.served_bytes = served_bytes;
        }
        self.trend.tick(is_empty, now);
        if self.shares.tick(now, notes) {
            self.shares.exchange(&self.totals.demand);
            self.divide(free_bytes);
            // The next event above the limit divides again, because the queue may be standing or full by then.
            self.division_bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 30 s of a log that serves the shards in turn, at 10 events per ms. Each shard's load is a priority, a
    /// number of senders, and their events per ms together. Returns each shard's loss in percent, and the events served.
    fn overload(loads: &[(Priority, u64, u64)]) -> (Vec<u64>, u64) {
        const EVENT_BYTES: u64 = 100;
        let (totals, mut notes) = (Arc::<BottleneckTotals>::default(), spsc::ring(8).0);
        let mut shards = Vec::from_iter(loads.iter().map(|_| Bottleneck::new(1_000_000_000, totals.clone())));
        let (mut shed, mut served, mut turns) = (vec![0_u64; loads.len()], 0, (0..loads.len()).cycle());
        for ms in 1..=30_000 {
            for (index, (shard, &(priority, senders, rate))) in shards.iter_mut().zip(loads).enumerate() {
                for number in ms * rate..(ms + 1) * rate {
                    // The shards after the first get their events from one address.
                    let address = [(number % senders) as u8 + u8::from(index == 0); 16];
                    let origin = Origin { address, input: 0, priority };
                    match shard.admit(origin, EVENT_BYTES, 1 << 30) {
                        (_, true) => shard.levels[priority as usize] += EVENT_BYTES,
                        (sender, false) => {
                            shard.count_shed(sender, 1, ms * 1_000_000);
                            shed[index] += 1;
                        }
                    }
                }
            }
            for _ in 0..10 {
                let waiting = turns.by_ref().take(loads.len()).find(|index| shards[*index].levels != Levels::default());
                let Some(index) = waiting else { break };
                shards[index].levels[loads[index].0 as usize] -= EVENT_BYTES;
                shards[index].serve(EVENT_BYTES);
                shards[index].note_progress(ms * 1_000_000);
                served += 1;
            }
            shards.iter_mut().for_each(|shard| shard.tick(ms * 1_000_000, false, 1 << 30, &mut notes));
        }
        (shed.iter().zip(loads).map(|(shed, load)| shed.div_ceil(300 * load.2)).collect(), served)
    }

    #[test]
    fn priorities_and_quiet_senders_are_protected_from_other_shards() {
        use Priority::{Low, Medium};
        // The first shard needs more of the log than its turns give it.
        for (case, loads) in [
            ("quiet senders", &[(Medium, 100, 7), (Medium, 1, 20)][..]),
            ("a flood from many ports", &[(Medium, 1, 4), (Medium, 1, 9), (Medium, 1, 9), (Medium, 1, 9)]),
            ("a higher priority", &[(Medium, 1, 7), (Low, 1, 20)]),
            ("low priorities that never wait", &[(Medium, 1, 7), (Low, 1, 2), (Low, 1, 2), (Low, 1, 2)]),
        ] {
            let (lost, served) = overload(loads);
            assert!(lost[0] == 0 && lost[1..].iter().all(|percent| *percent > 40), "{case}: {lost:?}");
            assert_eq!(served, 300_000, "{case}: the log always has work");
        }
    }

    #[test]
    fn neither_a_move_nor_a_stall_with_a_trickle_is_an_overload() {
        for (has_only_moved, is_stalled) in [(false, false), (true, false), (false, true)] {
            let (mut bottleneck, mut notes) = (Bottleneck::new(5_000_000_000, Arc::default()), spsc::ring(8).0);
            bottleneck.watch(0);
            for step in 1..1000 {
                bottleneck.offer_unshed(200);
                bottleneck.serve(100);
                bottleneck.note_progress(if is_stalled { 0 } else { step * 10_000_000 });
                bottleneck.levels[Priority::Medium as usize] += 100;
                bottleneck.tick(step * 10_000_000, has_only_moved, u32::MAX.into(), &mut notes);
            }
            assert_eq!(bottleneck.is_standing(), !has_only_moved && !is_stalled);
            assert_eq!(bottleneck.has_stopped(10_000_000_000), is_stalled);
        }
    }
}
