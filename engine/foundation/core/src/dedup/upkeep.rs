//! Forgets expired ids, enforces the limits, and resizes the maps, one stripe at a time.
//!
//! Each [`Kind`] of entry has its own limit, so that a flood of one kind never evicts another.

use std::sync::Mutex;

use strum::{EnumCount, VariantArray};

use super::claims::{DedupTable, Settled, UnusualId};
use super::flat::FlatMap;
use super::growing::GrowingMap;
use super::runs::Run;
use super::stripe::{COUNTER_END, Counter, Stripe};
use super::table::{DedupConfig, IdTable};
use crate::lock::lock;

/// Time after which a silent producer's highest number is forgotten. Every client process is a new producer.
const SILENCE_MAX_NS: u64 = 30 * 86_400 * 1_000_000_000;
/// Minimum time for which an outcome is kept for a duplicate, whose worker polls every millisecond.
const WATCHED_MIN_NS: u64 = 1_000_000_000;
/// The part of its limit to which a kind is cut back, so that it is not evicted again at once.
const KEPT_SHARE: f64 = 0.8;

#[derive(Clone, Copy, PartialEq, Eq, EnumCount, VariantArray)]
enum Kind {
    /// Ids that fit no run, and dead letters.
    Singles,
    /// Runs of one topic, and their counters.
    Runs,
    /// Runs with a tag for each number.
    Tags,
    /// The highest numbers of gap tracking.
    Progress,
}

/// Number of runs, or of tags, that count as one entry. A counter counts as one too.
const PER_ENTRY: u64 = 16;
/// The bytes that an entry of each kind takes at most, including its part of a half-empty map.
const ENTRY_BYTES: [u64; Kind::COUNT] = [64, 1024, 64, 256];
/// The parts into which the memory is divided to get each kind's limit.
const MEMORY_PARTS: [u64; Kind::COUNT] = [4, 8, 8, 16];

impl DedupConfig {
    /// Returns the maximum number of entries of a kind.
    fn limit(&self, kind: Kind) -> u64 {
        let configured = if kind == Kind::Progress { self.producers } else { self.capacity };
        configured.min(self.memory_bytes / MEMORY_PARTS[kind as usize] / ENTRY_BYTES[kind as usize]).max(1)
    }
}

/// A stripe's contents as of its last sweep, and some counts since then.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub followed_count: u64,
    pub unremembered_count: u64,
    run_count: u64,
    tag_count: u64,
    /// Number of counters that have only a highest number.
    idle_count: u64,
    swept_ns: Option<u64>,
    /// For each kind, a time that no entry precedes.
    oldest_ns: [u64; Kind::COUNT],
}

/// A table's gauges and counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DedupStats {
    /// Maximum number of ids that fit no run.
    pub capacity: u64,
    pub occupied: u64,
    /// The approximate size of a snapshot.
    pub snapshot_bytes: u64,
    /// Number of ids that were forgotten before the window had passed.
    pub evicted_early: u64,
    /// Number of ids that were not added, because the table was full and had yet to evict.
    pub unremembered: u64,
    /// Number of producers whose gaps are no longer tracked, because there were too many.
    pub evicted_producers: u64,
    /// How far back all ids are known. This is less than the window for a while after an eviction.
    pub effective_window_ns: u64,
}

/// The state of the passes over a table's stripes.
pub(super) struct Upkeep {
    pass: Mutex<Pass>,
    stats: Mutex<DedupStats>,
}

#[derive(Default)]
struct Pass {
    next_stripe: usize,
    /// For each kind, the time before which its entries are evicted.
    horizon_ns: [u64; Kind::COUNT],
    /// The sums and the oldest times of the stripes that this pass has visited.
    entries: [u64; Kind::COUNT],
    oldest_ns: [Option<u64>; Kind::COUNT],
    totals: DedupStats,
}

impl Upkeep {
    pub fn new(config: &DedupConfig) -> Self {
        let stats = DedupStats {
            capacity: config.limit(Kind::Singles),
            effective_window_ns: config.window_ns,
            ..DedupStats::default()
        };
        Self { pass: Mutex::new(Pass { totals: stats, ..Pass::default() }), stats: Mutex::new(stats) }
    }
}

/// The work of one sweep.
struct Sweep<'a> {
    config: &'a DedupConfig,
    now_ns: u64,
    /// For each kind, the time before which its entries are dropped.
    kept_ns: [u64; Kind::COUNT],
    usage: Usage,
    id_count: u64,
    totals: &'a mut DedupStats,
}

impl Sweep<'_> {
    /// Returns whether an entry stays. It has `id_count` ids, from `time_ns` up to `slice_ns` later.
    fn keeps(&mut self, kind: Kind, time_ns: u64, slice_ns: u64, id_count: u64) -> bool {
        if time_ns >= self.kept_ns[kind as usize] {
            self.id_count += id_count;
            self.usage.oldest_ns[kind as usize] = self.usage.oldest_ns[kind as usize].min(time_ns);
            return true;
        }
        if time_ns.saturating_add(slice_ns) >= self.now_ns.saturating_sub(self.config.window_ns) {
            self.totals.evicted_early += id_count;
        }
        false
    }

    fn keeps_counter(&mut self, counter: &mut Counter, spare: &mut Vec<Vec<u32>>) -> bool {
        let slice_ns = self.config.slice_ns();
        let kind = |run: &Run| if run.tag_count() > 0 { Kind::Tags } else { Kind::Runs };
        let had_runs = !counter.runs.list().is_empty();
        let dropped =
            counter.runs.list().extract_if(.., |run| !self.keeps(kind(run), run.opened_ns, slice_ns, run.id_count()));
        spare.extend(dropped.filter_map(Run::into_buffer));
        counter.is_idle = counter.runs.list().is_empty() && (counter.is_idle || had_runs);
        self.usage.run_count += counter.runs.list().len() as u64;
        self.usage.tag_count += counter.runs.list().iter().map(Run::tag_count).sum::<u64>();
        counter.referred_ns.take_if(|time_ns| !self.keeps(Kind::Runs, *time_ns, 0, 0));
        let has_ids = !counter.runs.list().is_empty() || counter.referred_ns.is_some();
        if let Some(progress) = counter.progress {
            let is_counter = progress.is_proven || progress.highest < COUNTER_END;
            let silence_max_ns = if is_counter { SILENCE_MAX_NS } else { self.config.window_ns };
            let has_expired = self.now_ns.saturating_sub(progress.advanced_ns) > silence_max_ns;
            if has_expired || !self.keeps(Kind::Progress, progress.advanced_ns, 0, 0) {
                self.totals.evicted_producers += u64::from(is_counter && !has_expired);
                counter.progress = None;
            }
        }
        self.usage.followed_count += u64::from(counter.progress.is_some());
        if !has_ids && counter.progress.is_some() {
            self.usage.idle_count += 1;
            counter.runs = Default::default();
        }
        has_ids || counter.progress.is_some()
    }
}

impl Stripe {
    pub fn limited_by(config: &DedupConfig) -> Self {
        Self { singles_max: config.limit(Kind::Singles), ..Self::default() }
    }

    /// Returns the number of entries of each kind, and the approximate size of the stripe in a snapshot.
    fn entries(&self) -> ([u64; Kind::COUNT], u64) {
        let run_count = self.usage.run_count + self.tags.added_run_count;
        let tag_count = self.usage.tag_count + self.tags.added_tag_count;
        // An unusual id takes the space of three single ones.
        let singles = (self.singles.len() + 3 * self.unusual.len()) as u64;
        let [counters, topics] = [self.counters.len(), self.tags.by_topic.len()].map(|count| count as u64);
        let runs = (counters - self.usage.idle_count).max(run_count / PER_ENTRY);
        let bytes = 24 * (singles + run_count + topics) + 64 * counters + 2 * tag_count;
        ([singles, runs, tag_count / PER_ENTRY + topics, self.usage.followed_count], bytes)
    }

    /// Drops the entries that have expired or are before their horizon. Returns the buffers that have stayed unused.
    fn sweep(&mut self, mut sweep: Sweep<'_>, is_in_flight: &dyn Fn(&UnusualId) -> bool) -> Vec<Vec<u32>> {
        let Sweep { now_ns, kept_ns, .. } = sweep;
        let unused = std::mem::take(&mut self.tags.spare);
        self.counters.retain(|_, counter| sweep.keeps_counter(counter, &mut self.tags.spare));
        self.tags.expire(kept_ns[Kind::Tags as usize]);
        self.tags.added_run_count = 0;
        self.tags.added_tag_count = 0;
        self.singles.retain(|_, entry| sweep.keeps(Kind::Singles, entry.time_ns(), 0, 1));
        self.unusual.retain(|_, unusual| {
            let is_in_flight = is_in_flight(unusual);
            if is_in_flight {
                unusual.time_ns = now_ns;
            }
            let id_count = u64::from(unusual.outcome == Settled::DeadLettered);
            let is_awaited = unusual.is_watched && now_ns.saturating_sub(unusual.time_ns) < WATCHED_MIN_NS;
            is_in_flight || is_awaited || sweep.keeps(Kind::Singles, unusual.time_ns, 0, id_count)
        });
        *self.usage = sweep.usage;
        self.id_count = sweep.id_count;
        self.has_unusual = self.unusual.len() > 0;
        unused
    }
}

impl IdTable {
    /// Returns the figures of the last complete pass.
    pub fn stats(&self) -> DedupStats {
        *lock(&self.upkeep.stats)
    }

    /// Does the upkeep of the next `count` stripes.
    pub fn maintain(&self, now_ns: u64, count: usize) {
        self.maintain_with(now_ns, count, &|_| false);
    }

    /// Returns whether a map is being resized.
    fn maintain_with(&self, now_ns: u64, count: usize, is_in_flight: &dyn Fn(&UnusualId) -> bool) -> bool {
        let pass = &mut *lock(&self.upkeep.pass);
        let mut is_resizing = false;
        for _ in 0..count.min(self.stripes.len()) {
            let index = pass.next_stripe;
            self.visit(index, pass, now_ns, is_in_flight);
            is_resizing |= self.resize(index, |stripe| &mut stripe.counters)
                | self.resize(index, |stripe| &mut stripe.singles)
                | self.resize(index, |stripe| &mut stripe.unusual)
                | self.resize(index, |stripe| &mut stripe.tags.by_topic);
            pass.next_stripe = (index + 1) % self.stripes.len();
            if pass.next_stripe == 0 {
                self.conclude(pass, now_ns);
            }
        }
        is_resizing
    }

    /// Sweeps a stripe after each eviction, and once in every slice in which ids expire, and adds its usage to the pass.
    fn visit(&self, index: usize, pass: &mut Pass, now_ns: u64, is_in_flight: &dyn Fn(&UnusualId) -> bool) {
        let config = &self.config;
        let since_ns = now_ns.saturating_sub(config.kept_ns());
        let opened_ns = since_ns.saturating_sub(config.slice_ns());
        let expiry_ns = [since_ns, opened_ns, opened_ns, 0];
        let kept_ns = std::array::from_fn(|kind| pass.horizon_ns[kind].max(expiry_ns[kind]));
        // Each stripe has its own phase, so that the sweeps spread over the slice.
        let phase_ns = config.slice_ns() / self.stripes.len() as u64 * index as u64;
        let slice_of = |time_ns: u64| time_ns.saturating_add(phase_ns) / config.slice_ns().max(1);
        let mut stripe = self.stripe(index);
        let old = *stripe.usage;
        let is_evicted =
            old.oldest_ns.iter().zip(pass.horizon_ns).any(|(oldest_ns, horizon_ns)| *oldest_ns < horizon_ns);
        let has_expired = old.oldest_ns.iter().zip(expiry_ns).any(|(oldest_ns, expiry_ns)| *oldest_ns < expiry_ns);
        let has_work = has_expired || stripe.has_unusual;
        let is_due =
            is_evicted || old.swept_ns.is_none_or(|swept_ns| has_work && slice_of(swept_ns) != slice_of(now_ns));
        let unused = is_due.then(|| {
            let Usage { unremembered_count, .. } = old;
            let oldest_ns = [now_ns; Kind::COUNT];
            let usage = Usage { unremembered_count, swept_ns: Some(now_ns), oldest_ns, ..Usage::default() };
            stripe.sweep(Sweep { config, now_ns, kept_ns, usage, id_count: 0, totals: &mut pass.totals }, is_in_flight)
        });
        let (entries, bytes) = stripe.entries();
        for (kind, entries) in entries.into_iter().enumerate().filter(|(_, entries)| *entries > 0) {
            let oldest_ns = stripe.usage.oldest_ns[kind];
            pass.entries[kind] += entries;
            pass.oldest_ns[kind] = Some(pass.oldest_ns[kind].map_or(oldest_ns, |time_ns| time_ns.min(oldest_ns)));
        }
        pass.totals.snapshot_bytes += bytes;
        pass.totals.occupied += stripe.id_count;
        pass.totals.unremembered += std::mem::take(&mut stripe.usage.unremembered_count);
        drop(stripe);
        drop(unused);
    }

    /// Starts or continues the resizing of a stripe's map. Returns whether it is unfinished.
    fn resize<V>(&self, index: usize, map: fn(&mut Stripe) -> &mut GrowingMap<V>) -> bool {
        let mut stripe = self.stripe(index);
        if let Some((home_count, seed)) = map(&mut stripe).wanted_size() {
            drop(stripe);
            let new = FlatMap::new(home_count, seed);
            stripe = self.stripe(index);
            map(&mut stripe).resize(new);
        }
        let emptied = map(&mut stripe).step();
        let is_resizing = map(&mut stripe).is_resizing();
        drop(stripe);
        drop(emptied);
        is_resizing
    }

    /// Moves the horizon of each kind that has reached its limit, and publishes the figures.
    fn conclude(&self, pass: &mut Pass, now_ns: u64) {
        for &kind in Kind::VARIANTS {
            let entries = std::mem::take(&mut pass.entries[kind as usize]);
            let limit = self.config.limit(kind);
            let is_full = entries > limit || kind == Kind::Singles && entries == limit;
            if let Some(oldest_ns) = pass.oldest_ns[kind as usize].take().filter(|_| is_full) {
                let kept_ns = now_ns.saturating_sub(oldest_ns) as f64 * KEPT_SHARE * limit as f64 / entries as f64;
                pass.horizon_ns[kind as usize] = (now_ns - kept_ns as u64).max(oldest_ns + 1);
            }
        }
        // An evicted run can have ids from up to a slice after its horizon.
        let [singles_ns, runs_ns, tags_ns, _] = pass.horizon_ns;
        let slice_ns = self.config.slice_ns();
        let horizons = [(singles_ns, 0), (runs_ns, slice_ns), (tags_ns, slice_ns)].into_iter().filter(|it| it.0 > 0);
        let known_ns =
            horizons.map(|(horizon_ns, slice_ns)| now_ns.saturating_sub(horizon_ns.saturating_add(slice_ns)));
        pass.totals.effective_window_ns = known_ns.fold(self.config.window_ns, u64::min);
        *lock(&self.upkeep.stats) = pass.totals;
        pass.totals.occupied = 0;
        pass.totals.snapshot_bytes = 0;
    }
}

impl DedupTable {
    /// Does the upkeep of all stripes. Call this about ten times per second, and again at once if it returns `true`.
    pub fn maintain(&self, now_ns: u64) -> bool {
        self.ids.maintain_with(now_ns, usize::MAX, &|unusual| unusual.is_in_flight(&self.slots))
    }
}
