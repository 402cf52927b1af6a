//! One agent's statsd series for one flush. It never allocates after it is created.
//!
//! Timer values and set members are appended to a log, which causes no cache misses. Once the log is full they are
//! counted in a hash map, timer values by logarithmic bucket, so memory no longer depends on the rate.
//!
//! A series is identified by a randomly seeded 96-bit hash of its key, so that a lookup never reads its name. That
//! leaves two cache misses, at the bucket and at the series. Values are therefore queued, and their memory is
//! prefetched while the following values are parsed.
//!
//! Tags are sorted only when a lookup fails. A series is found directly under the first spelling that it has received,
//! and through an alias under the others.
//!
//! **Overload**: beyond the limits, the values of the senders that hold the most are dropped and counted.

use std::hash::BuildHasher;
use std::sync::Arc;

use eventstream_record::canonical::with_sorted_tags;
use eventstream_record::prefetch::{PREFETCH_DISTANCE, prefetch};
use eventstream_record::quota::{Quota, UNLIMITED, with_reserve};
use eventstream_record::value::{Address, finite};
use foldhash::HashMap;
use foldhash::fast::RandomState;
use foldhash::quality::FixedState;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::tags::with_sorted_name;
use super::{Metric, MetricType, SERIES_BYTES_MAX, SeriesPlan};
use crate::counts::Dropped;

/// One in this many values of a large log is attributed to its sender. A prime does not follow the senders' batches.
const SAMPLING_INTERVAL: usize = 61;
/// Bits of a cell that hold the bucket or the member's hash. The series index is above them.
const CELL_BITS: u32 = 40;
/// Keeping 6 of a float's 52 mantissa bits puts a bucket's middle within 0.8 % of all its values. A seventh bit tells
/// whether the value is above the bucket's lower bound, so that round numbers such as 100 and 250 stay exact.
const BUCKET_SHIFT: u32 = 45;
const QUEUE_VALUES: usize = 64;
const QUEUE_TEXT_BYTES: usize = 4 * SERIES_BYTES_MAX;
pub(super) const NEVER: i64 = i64::MIN;

/// Returns the bits of the value that stands for all timer values in the same bucket.
pub(super) fn bucket(bits: u64) -> u64 {
    (bits >> BUCKET_SHIFT | u64::from(bits.trailing_zeros() < BUCKET_SHIFT)) << BUCKET_SHIFT
}

/// The hash of a series' key.
type Id = [u32; 3];

/// The aggregated values of a series.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measures {
    /// The sum, or the value of a gauge.
    pub(super) sum: f64,
    pub(super) count: f64,
    pub(super) min: f64,
    pub(super) max: f64,
    /// The time at which a gauge was last set, or [`NEVER`] if `sum` is only a relative change.
    pub(super) set_ns: i64,
    pub(super) updated_ns: i64,
}

impl Measures {
    pub(super) const EMPTY: Self =
        Self { sum: 0.0, count: 0.0, min: f64::MAX, max: f64::MIN, set_ns: NEVER, updated_ns: 0 };
}

/// Identifies a series. Its name and tags are in the text of the table or of the queue.
#[derive(Clone, Copy)]
pub(super) struct Key {
    /// The first sender. It tells series apart only if the topic does.
    pub(super) sender: Address,
    pub(super) metric_type: MetricType,
    pub(super) is_milliseconds: bool,
    start: u32,
    name_bytes: u16,
    tags_bytes: u16,
}

impl Key {
    /// Returns the name, directly followed by the tags.
    #[inline(always)]
    fn text<'a>(&self, text: &'a [u8]) -> &'a [u8] {
        &text[self.start as usize..][..usize::from(self.name_bytes + self.tags_bytes)]
    }
}

/// The part of a series that each value needs. It fills one cache line.
#[repr(align(64))]
pub(super) struct Series {
    id: Id,
    /// The next series in the bucket, counting from 1.
    next: u32,
    pub(super) measures: Measures,
}

const _: () = assert!(size_of::<Series>() == 64);

/// A timer value or a set member in a table.
#[derive(Clone, Copy)]
pub(super) struct StoredValue {
    /// The bits of the value, or the hash of the member.
    pub(super) bits: u64,
    /// Its weight under the rules of the dialect.
    pub(super) count: f64,
    /// Its weight, corrected by the sample rate.
    pub(super) weight: f64,
}

/// A value that has not been added to its series yet.
#[derive(Clone, Copy)]
struct QueuedValue {
    key: Key,
    id: Id,
    /// The bits of the scaled value, or the hash of a set's member.
    bits: u64,
    weight: f64,
    is_relative: bool,
    arrival_ns: i64,
}

pub(crate) struct SeriesTable {
    pub(crate) plan: Arc<SeriesPlan>,
    hasher: RandomState,
    /// The first series of each bucket, counting from 1.
    buckets: Vec<u32>,
    pub(super) series: Vec<Series>,
    /// The key of each series.
    pub(super) keys: Vec<Key>,
    text: Vec<u8>,
    /// The series of the spellings that are not in `buckets`.
    aliases: HashMap<Id, u32>,
    sorted_text: Vec<u8>,
    series_quota: Quota,
    /// The senders' shares of the log, which cover its first `attributed_count` values.
    log_quota: Quota,
    attributed_count: usize,
    /// Whether each series has been refused a place in the log.
    is_bucketed: Vec<bool>,
    /// A series index, a weight, and the bits of a value or the hash of a member.
    log: Vec<(u32, f32, u64)>,
    cells: HashMap<u64, f64>,
    queue: Vec<QueuedValue>,
    queued_text: Vec<u8>,
    /// The time of the last gauge value. Each gets a later one, so that those of one datagram have an order.
    gauge_ns: i64,
}

impl SeriesTable {
    pub(crate) fn new(plan: Arc<SeriesPlan>) -> Self {
        let series_count = with_reserve(plan.max_series);
        Self {
            hasher: RandomState::default(),
            buckets: vec![0; plan.max_series.next_power_of_two()],
            series: Vec::with_capacity(series_count),
            keys: Vec::with_capacity(series_count),
            text: Vec::with_capacity(with_reserve(plan.max_text_bytes)),
            aliases: HashMap::with_capacity_and_hasher(2 * plan.max_series + 1, RandomState::default()),
            sorted_text: Vec::with_capacity(SERIES_BYTES_MAX),
            series_quota: Quota::new(plan.max_series, plan.max_text_bytes).preallocated(),
            log_quota: Quota::new(UNLIMITED, plan.max_values).preallocated(),
            attributed_count: 0,
            is_bucketed: Vec::with_capacity(series_count),
            log: Vec::with_capacity(with_reserve(plan.max_values)),
            cells: HashMap::with_capacity_and_hasher(plan.max_values, RandomState::default()),
            queue: Vec::with_capacity(QUEUE_VALUES),
            queued_text: Vec::with_capacity(QUEUE_TEXT_BYTES),
            gauge_ns: NEVER,
            plan,
        }
    }

    #[inline]
    pub(crate) fn add(&mut self, metric: &Metric<'_>, arrival_ns: i64) -> Result<(), Dropped> {
        let Metric { name, tags, metric_type, is_milliseconds, weight, .. } = *metric;
        let (start, name_bytes, tags_bytes) = (self.queued_text.len() as u32, name.len() as u16, tags.len() as u16);
        self.queued_text.extend_from_slice(name);
        self.queued_text.extend_from_slice(tags);
        // Without tags, hash the datagram's bytes. Reading the copy would wait for the stores above.
        let text = if tags.is_empty() { name } else { &self.queued_text[start as usize..] };
        let key = Key { sender: metric.source, metric_type, is_milliseconds, start, name_bytes, tags_bytes };
        let id = self.id(&key, text);
        prefetch(&self.buckets[self.bucket(id)]);
        if let Some(earlier) = self.queue.len().checked_sub(PREFETCH_DISTANCE) {
            self.prefetch_series(&self.queue[earlier]);
        }
        self.queue.push(QueuedValue {
            key,
            id,
            bits: match metric_type {
                MetricType::Set => FixedState::default().hash_one(metric.text) >> (64 - CELL_BITS),
                _ => metric.scaled().to_bits(),
            },
            weight,
            is_relative: matches!(metric.text, [b'+' | b'-', ..]) && !self.plan.is_dogstatsd,
            arrival_ns,
        });
        let is_full = self.queue.len() == QUEUE_VALUES || self.queued_text.len() + SERIES_BYTES_MAX > QUEUE_TEXT_BYTES;
        // The caller counts the outcome now, so a value stays in the queue only if it cannot be dropped.
        let is_near_limit = self.series.len() + self.queue.len() > self.plan.max_series
            || self.text.len() + self.queued_text.len() > self.plan.max_text_bytes
            || self.log.len() + self.cells.len() + self.queue.len() > 2 * self.plan.max_values;
        if is_full || is_near_limit { self.apply_queue() } else { Ok(()) }
    }

    #[inline(always)]
    fn id(&self, key: &Key, text: &[u8]) -> Id {
        let source = if self.plan.is_per_source { key.sender } else { Address::default() };
        let code = key.metric_type as u8 | u8::from(key.is_milliseconds) << 2;
        let hash = xxh3_128_with_seed(text, self.hasher.hash_one((source, code, key.name_bytes)));
        [0, 32, 64].map(|shift| (hash >> shift) as u32)
    }

    /// Prefetches the first series in the bucket of a queued value.
    #[inline(always)]
    fn prefetch_series(&self, value: &QueuedValue) {
        let link = self.buckets[self.bucket(value.id)] as usize;
        self.series.get(link.saturating_sub(1)).into_iter().for_each(prefetch);
    }

    /// Adds the queued values to their series. Returns the outcome of the last one.
    #[inline(never)]
    pub(super) fn apply_queue(&mut self) -> Result<(), Dropped> {
        self.queue.iter().rev().take(PREFETCH_DISTANCE).for_each(|value| self.prefetch_series(value));
        let mut outcome = Ok(());
        for index in 0..self.queue.len() {
            outcome = self.apply(self.queue[index]);
        }
        self.queue.clear();
        self.queued_text.clear();
        outcome
    }

    #[inline(always)]
    fn apply(&mut self, queued: QueuedValue) -> Result<(), Dropped> {
        let QueuedValue { key, id, bits, weight, is_relative, mut arrival_ns } = queued;
        let index = self.find(id).map_or_else(|| self.find_alias_or_insert(id, key), Ok)?;
        let timer_weight = if self.plan.is_dogstatsd { weight } else { 1.0 };
        match key.metric_type {
            MetricType::Timer => self.store(index, key.sender, bits, weight, BUCKET_SHIFT)?,
            MetricType::Set => self.store(index, key.sender, bits, 1.0, 0)?,
            MetricType::Gauge => {
                arrival_ns = arrival_ns.max(self.gauge_ns.saturating_add(1));
                self.gauge_ns = arrival_ns;
            }
            MetricType::Counter => {}
        }
        let (measures, value) = (&mut self.series[index].measures, f64::from_bits(bits));
        match key.metric_type {
            MetricType::Gauge if !is_relative => (measures.sum, measures.set_ns) = (value, arrival_ns),
            MetricType::Counter | MetricType::Gauge => measures.sum += value,
            MetricType::Timer => {
                measures.sum += finite(value * timer_weight);
                (measures.min, measures.max) = (measures.min.min(value), measures.max.max(value));
            }
            MetricType::Set => {}
        }
        measures.count += weight;
        measures.updated_ns = arrival_ns;
        Ok(())
    }

    pub(super) fn name_and_tags(&self, key: &Key) -> (&[u8], &[u8]) {
        key.text(&self.text).split_at(key.name_bytes.into())
    }

    #[inline(always)]
    fn bucket(&self, id: Id) -> usize {
        id[0] as usize & (self.buckets.len() - 1)
    }

    #[inline(always)]
    fn find(&self, id: Id) -> Option<usize> {
        let mut link = self.buckets[self.bucket(id)];
        loop {
            let index = link.checked_sub(1)? as usize;
            if self.series[index].id == id {
                return Some(index);
            }
            link = self.series[index].next;
        }
    }

    #[inline(never)]
    fn find_alias_or_insert(&mut self, id: Id, queued: Key) -> Result<usize, Dropped> {
        if let Some(&index) = self.aliases.get(&id) {
            return Ok(index as usize);
        }
        let (sent, sorted) = (queued.text(&self.queued_text), &mut self.sorted_text);
        let (name, tags) = sent.split_at(queued.name_bytes.into());
        sorted.clear();
        with_sorted_name(name, |name| sorted.extend_from_slice(name));
        let name_bytes = sorted.len() as u16;
        with_sorted_tags(tags, |tags| sorted.extend_from_slice(tags));
        let key =
            Key { start: self.text.len() as u32, name_bytes, tags_bytes: sorted.len() as u16 - name_bytes, ..queued };
        let sorted_id = (sorted != sent).then(|| self.id(&key, &self.sorted_text));
        if let Some(index) = sorted_id.and_then(|id| self.find(id).or(self.aliases.get(&id).map(|at| *at as usize))) {
            // The remaining capacity is for the sorted spelling of each series.
            if self.aliases.len() < self.series.len() + self.plan.max_series / 2 {
                self.aliases.insert(id, index as u32);
            }
            return Ok(index);
        }
        if !self.series_quota.admit(key.sender, self.sorted_text.len()) {
            return Err(Dropped::SeriesLimit);
        }
        sorted_id.into_iter().for_each(|id| _ = self.aliases.insert(id, self.series.len() as u32));
        let bucket = self.bucket(id);
        self.series.push(Series { id, next: self.buckets[bucket], measures: Measures::EMPTY });
        self.keys.push(key);
        self.buckets[bucket] = self.series.len() as u32;
        self.text.extend_from_slice(&self.sorted_text);
        self.is_bucketed.push(false);
        Ok(self.series.len() - 1)
    }

    #[inline(always)]
    fn store(
        &mut self,
        index: usize,
        sender: Address,
        bits: u64,
        weight: f64,
        bucket_shift: u32,
    ) -> Result<(), Dropped> {
        let entry = (index as u32, weight as f32, bits);
        if self.log.len() < self.attributed_count || !self.is_bucketed[index] && self.extend_log(index, sender) {
            self.log.push(entry);
            return Ok(());
        }
        let cell = (index as u64) << CELL_BITS | bits >> bucket_shift | u64::from(bits.trailing_zeros() < bucket_shift);
        let weight = if self.plan.is_dogstatsd { weight } else { 1.0 };
        if let Some(count) = self.cells.get_mut(&cell) {
            *count += weight;
        } else if self.cells.len() < self.plan.max_values {
            self.cells.insert(cell, weight);
        } else if self.extend_log(index, sender) {
            self.log.push(entry);
        } else {
            return Err(Dropped::ValueLimit);
        }
        Ok(())
    }

    /// Attributes the next values of the log to `sender`. Returns `false` if it may not have any more.
    #[inline(never)]
    fn extend_log(&mut self, index: usize, sender: Address) -> bool {
        let count =
            if self.log.len() + SAMPLING_INTERVAL.pow(2) < self.plan.max_values { SAMPLING_INTERVAL } else { 1 };
        let is_admitted = self.log_quota.admit(sender, count);
        self.attributed_count += if is_admitted { count } else { 0 };
        self.is_bucketed[index] |= !is_admitted;
        is_admitted
    }

    pub(crate) fn largest_sender(&self, reason: Dropped) -> Option<Address> {
        if reason == Dropped::ValueLimit { &self.log_quota } else { &self.series_quota }.largest_sender()
    }

    /// Returns each stored value with its series index, and whether it stands for a bucket. The weight of a bucket is
    /// just its count, because the table does not keep its sample rates.
    pub(super) fn values(&self) -> impl Iterator<Item = (usize, StoredValue, bool)> {
        let cells = self.cells.iter().map(|(cell, &count)| {
            let (index, bits) = ((cell >> CELL_BITS) as usize, cell & ((1 << CELL_BITS) - 1));
            let bits = if self.keys[index].metric_type == MetricType::Timer { bits << BUCKET_SHIFT } else { bits };
            (index, StoredValue { bits, count, weight: count }, true)
        });
        let logged = self.log.iter().map(|&(index, weight, bits)| {
            let count = if self.plan.is_dogstatsd { weight.into() } else { 1.0 };
            (index as usize, StoredValue { bits, count, weight: weight.into() }, false)
        });
        logged.chain(cells)
    }

    pub(super) fn clear(&mut self) {
        self.buckets.fill(0);
        self.series.clear();
        self.keys.clear();
        self.text.clear();
        self.aliases.clear();
        self.series_quota.clear();
        self.log_quota.clear();
        self.attributed_count = 0;
        self.is_bucketed.clear();
        self.log.clear();
        self.cells.clear();
        self.gauge_ns = NEVER;
    }
}
