//! One agent's statsd series for one flush. It never allocates after it is created.
//!
//! Timer values and set members are appended to a log, which causes no cache misses. Once the log is full they are
//! counted in a hash map, timer values by logarithmic bucket, so memory no longer depends on the rate.
//!
//! **Overload**: values beyond the limits are dropped and counted.

use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use foldhash::HashMap;
use foldhash::fast::RandomState;
use foldhash::quality::FixedState;

use super::{Metric, MetricType, SERIES_BYTES_MAX, SeriesPlan};
use crate::counts::Dropped;
use crate::value::Address;

/// Average size of a name and its tags for which there is capacity.
const KEY_BYTES: usize = 160;
/// Bits of a cell that hold the bucket or the member's hash. The series index is above them.
const CELL_BITS: u32 = 40;
/// Keeping 6 of a float's 52 mantissa bits puts a bucket's middle within 0.8 % of all its values.
const BUCKET_SHIFT: u32 = 46;

/// The aggregated values of a series.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measures {
    /// The sum, or the value of a gauge.
    pub(super) sum: f64,
    pub(super) count: f64,
    pub(super) min: f64,
    pub(super) max: f64,
    /// The time at which a gauge was last set. `None` if `sum` is only a relative change.
    pub(super) set_ns: Option<i64>,
    pub(super) updated_ns: i64,
}

pub(super) struct Series {
    pub(super) source: Address,
    pub(super) metric_type: MetricType,
    /// Positions of the name and the tags in the table's text.
    start: u32,
    name_bytes: u16,
    tags_bytes: u16,
    /// The next series in the bucket, counting from 1.
    next: u32,
    pub(super) measures: Measures,
}

pub(crate) struct SeriesTable {
    pub(crate) plan: Arc<SeriesPlan>,
    hasher: RandomState,
    /// The first series of each bucket, counting from 1.
    buckets: Vec<u32>,
    pub(super) series: Vec<Series>,
    text: Vec<u8>,
    /// A series index, and the bits of a value or the hash of a member.
    log: Vec<(u32, u64)>,
    cells: HashMap<u64, u64>,
}

impl SeriesTable {
    pub(crate) fn new(plan: Arc<SeriesPlan>) -> Self {
        Self {
            hasher: RandomState::default(),
            buckets: vec![0; plan.max_series.next_power_of_two()],
            series: Vec::with_capacity(plan.max_series),
            text: Vec::with_capacity(plan.max_series * KEY_BYTES + SERIES_BYTES_MAX),
            log: Vec::with_capacity(plan.max_values),
            cells: HashMap::with_capacity_and_hasher(plan.max_values, RandomState::default()),
            plan,
        }
    }

    #[inline]
    pub(crate) fn add(&mut self, metric: &Metric<'_>, now_ns: i64) -> Result<(), Dropped> {
        let source = if self.plan.is_per_source { metric.source } else { Address::default() };
        let mut hasher = self.hasher.build_hasher();
        hasher.write(metric.name);
        hasher.write(metric.tags);
        hasher.write_u128(source.0);
        let bucket = hasher.finish() as usize & (self.buckets.len() - 1);
        let index = self.find(bucket, source, metric).map_or_else(|| self.insert(bucket, source, metric), Ok)?;
        match metric.metric_type {
            MetricType::Timer => self.store(index, metric.value.to_bits(), BUCKET_SHIFT)?,
            MetricType::Set => self.store(index, FixedState::default().hash_one(metric.text) >> (64 - CELL_BITS), 0)?,
            MetricType::Counter | MetricType::Gauge => {}
        }
        let measures = &mut self.series[index].measures;
        match metric.metric_type {
            MetricType::Counter => measures.sum += metric.value * metric.weight,
            MetricType::Gauge if !matches!(metric.text, [b'+' | b'-', ..]) => {
                (measures.sum, measures.set_ns) = (metric.value, Some(now_ns));
            }
            _ => measures.sum += metric.value,
        }
        measures.count += metric.weight;
        measures.min = measures.min.min(metric.value);
        measures.max = measures.max.max(metric.value);
        measures.updated_ns = now_ns;
        Ok(())
    }

    #[inline(always)]
    pub(super) fn name_and_tags(&self, series: &Series) -> (&[u8], &[u8]) {
        let (name, rest) = self.text[series.start as usize..].split_at(series.name_bytes.into());
        (name, &rest[..series.tags_bytes.into()])
    }

    #[inline(always)]
    fn find(&self, bucket: usize, source: Address, metric: &Metric<'_>) -> Option<usize> {
        let mut link = self.buckets[bucket];
        loop {
            let index = link.checked_sub(1)? as usize;
            let series = &self.series[index];
            let is_same_kind = series.metric_type == metric.metric_type && series.source == source;
            if is_same_kind && self.name_and_tags(series) == (metric.name, metric.tags) {
                return Some(index);
            }
            link = series.next;
        }
    }

    #[inline(never)]
    fn insert(&mut self, bucket: usize, source: Address, metric: &Metric<'_>) -> Result<usize, Dropped> {
        let Metric { name, tags, metric_type, .. } = *metric;
        if self.series.len() == self.plan.max_series || self.text.len() + name.len() + tags.len() > self.text.capacity()
        {
            return Err(Dropped::SeriesLimit);
        }
        let measures = Measures { sum: 0.0, count: 0.0, min: f64::MAX, max: f64::MIN, set_ns: None, updated_ns: 0 };
        let (start, name_bytes, tags_bytes) = (self.text.len() as u32, name.len() as u16, tags.len() as u16);
        self.series.push(Series {
            source,
            metric_type,
            start,
            name_bytes,
            tags_bytes,
            next: self.buckets[bucket],
            measures,
        });
        self.buckets[bucket] = self.series.len() as u32;
        self.text.extend_from_slice(name);
        self.text.extend_from_slice(tags);
        Ok(self.series.len() - 1)
    }

    #[inline(always)]
    fn store(&mut self, index: usize, bits: u64, bucket_shift: u32) -> Result<(), Dropped> {
        let cell = (index as u64) << CELL_BITS | bits >> bucket_shift;
        if self.log.len() < self.plan.max_values {
            self.log.push((index as u32, bits));
        } else if let Some(count) = self.cells.get_mut(&cell) {
            *count += 1;
        } else if self.cells.len() < self.plan.max_values {
            self.cells.insert(cell, 1);
        } else {
            return Err(Dropped::ValueLimit);
        }
        Ok(())
    }

    /// Returns each stored value: its series index, its bits or hash, and how often it occurred.
    pub(super) fn values(&self) -> impl Iterator<Item = (usize, u64, u64)> {
        let cells = self.cells.iter().map(|(cell, &count)| {
            let (index, bits) = ((cell >> CELL_BITS) as usize, cell & ((1 << CELL_BITS) - 1));
            let middle = if bits == 0 { 0 } else { bits << BUCKET_SHIFT | 1 << (BUCKET_SHIFT - 1) };
            (index, if self.series[index].metric_type == MetricType::Timer { middle } else { bits }, count)
        });
        self.log.iter().map(|&(index, bits)| (index as usize, bits, 1)).chain(cells)
    }

    pub(super) fn clear(&mut self) {
        self.buckets.fill(0);
        self.series.clear();
        self.text.clear();
        self.log.clear();
        self.cells.clear();
    }
}
