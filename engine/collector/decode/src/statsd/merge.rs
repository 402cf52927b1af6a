//! Merges the agents' statsd series and computes their statistics, off the data path.

use std::net::IpAddr;
use std::sync::Arc;

use eventstream_record::canonical::{with_sorted_tags, with_utf8};
use eventstream_record::quota::{Candidate, Quota};
use eventstream_record::rows::{Row, RowWriter, Window};
use eventstream_record::value::{Address, Record, Value, finite};
use foldhash::{HashMap, HashSet};
use serde::{Deserialize, Serialize};

use super::cut::{EXACT_VALUES_MAX, EarlierPart};
use super::table::{Measures, NEVER, StoredValue};
use super::tags::with_sorted_name;
use super::{IDLE_FLUSHES, Metric, MetricType, Observations, SeriesPlan, SeriesTable, timer};

/// Number of gauges that can be remembered although `max_series` is lower.
const IDLE_GAUGES_MAX: usize = 100_000;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    name: Vec<u8>,
    /// Sorted, because the order in which a client sends tags has no meaning.
    tags: Vec<u8>,
    pub(super) metric_type: MetricType,
    source: Address,
}

/// The last value of a statsd gauge, which relative updates continue after a reload or a restart. It can
/// also stand for a series of another type that repeats while idle, or whose flush was cut short.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Gauge {
    name: Vec<u8>,
    #[serde(default)]
    tags: Vec<u8>,
    #[serde(default)]
    metric_type: MetricType,
    source: IpAddr,
    /// Older versions do not save the sender.
    sender: Option<IpAddr>,
    /// The bits of the value, because JSON has no infinity.
    value_bits: u64,
    updated_ns: i64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<EarlierPart>,
}

/// The state of a series between flushes.
#[derive(Clone, Copy, Default)]
struct Remembered {
    value: f64,
    updated_ns: i64,
    sender: Address,
}

/// The values that a statsd series has received in one flush.
#[derive(Clone, Copy)]
pub struct SeriesUpdate<'a> {
    /// The first of its senders.
    pub sender: Address,
    /// The name, with any tags inside it sorted.
    pub name: &'a str,
    /// The sorted DogStatsD tags.
    pub tags: &'a str,
    /// The topic of the series' row.
    pub topic: &'a str,
    /// The result of the flush.
    pub measurement: Measurement<'a>,
    /// Present if the series is a gauge that has received only relative values.
    pub relative: Option<RelativeChange>,
}

/// The relative values, such as `+3`, that a gauge has received in one flush.
#[derive(Clone, Copy)]
pub struct RelativeChange {
    /// Their sum.
    pub sum: f64,
    /// The gauge's previous value, and the time of its last update before this flush.
    pub previous: (f64, i64),
}

/// The result of one flush for a series.
#[derive(Clone, Copy)]
pub enum Measurement<'a> {
    /// The sum of the increments.
    Counter(f64),
    /// The current value.
    Gauge(f64),
    /// The individual values.
    Timer(Observations<'a>),
    /// The number of distinct members.
    Set(f64),
}

impl Measurement<'_> {
    /// Returns the type of the series.
    pub fn metric_type(self) -> MetricType {
        match self {
            Self::Counter(_) => MetricType::Counter,
            Self::Gauge(_) => MetricType::Gauge,
            Self::Timer(_) => MetricType::Timer,
            Self::Set(_) => MetricType::Set,
        }
    }
}

/// One table's share of a series.
#[derive(Clone)]
pub(super) struct Share {
    pub(super) key: Key,
    pub(super) sender: Address,
    pub(super) measures: Measures,
    pub(super) values: Vec<StoredValue>,
    pub(super) is_milliseconds: bool,
    /// Whether some of `values` are approximate, because the table's log was full.
    pub(super) is_bucketed: bool,
}

pub(crate) struct SeriesMerger {
    pub(crate) plan: Arc<SeriesPlan>,
    shares: Vec<Share>,
    /// The gauges, and the other series that repeat while idle.
    gauges: HashMap<Key, Remembered>,
    earlier: HashMap<Key, Vec<EarlierPart>>,
    /// The senders' shares of `gauges` after the last flush.
    pub(crate) quota: Quota,
    /// Number of gauges that have been evicted, until the caller takes it.
    pub(crate) forgotten_count: u64,
}

impl SeriesMerger {
    pub(crate) fn new(plan: Arc<SeriesPlan>) -> Self {
        // A gauge that has no row while it is idle takes a fifth of the memory of an active series.
        let idle_count = if plan.repeat_idle.is_empty() { IDLE_GAUGES_MAX.min(5 * plan.max_series) } else { 0 };
        let quota = Quota::new(plan.max_series.max(idle_count), 2 * plan.max_text_bytes);
        let (shares, gauges, earlier) = Default::default();
        Self { plan, shares, gauges, earlier, quota, forgotten_count: 0 }
    }

    pub(crate) fn into_gauges(mut self) -> Vec<Gauge> {
        self.earlier.keys().for_each(|key| _ = self.gauges.entry(key.clone()).or_default());
        let gauge = |(key, Remembered { value, updated_ns, sender }): (Key, Remembered)| Gauge {
            earlier: self.earlier.remove(&key).unwrap_or_default(),
            name: key.name,
            tags: key.tags,
            metric_type: key.metric_type,
            source: key.source.ip(),
            sender: Some(sender.ip()),
            value_bits: value.to_bits(),
            updated_ns,
        };
        self.gauges.into_iter().map(gauge).collect()
    }

    pub(crate) fn inherit(&mut self, mut gauges: Vec<Gauge>) {
        // If the topic no longer separates the senders, the latest update wins.
        gauges.sort_by_key(|gauge| gauge.updated_ns);
        let Some(now_ns) = gauges.last().map(|gauge| gauge.updated_ns) else { return };
        for Gauge { name, tags, metric_type, source, sender, value_bits, updated_ns, earlier } in gauges {
            let (name, sender) = (with_sorted_name(&name, <[u8]>::to_vec), sender.unwrap_or(source).into());
            let source = if self.plan.is_per_source { source.into() } else { Address::default() };
            let key = Key { name, tags, metric_type, source };
            if !earlier.is_empty() {
                self.earlier.entry(key.clone()).or_default().extend(earlier);
            }
            if metric_type == MetricType::Gauge || self.plan.repeat_idle.contains(&metric_type) {
                self.gauges.insert(key, Remembered { value: f64::from_bits(value_bits), updated_ns, sender });
            }
        }
        self.forget_excess(now_ns);
    }

    /// Reduces the remembered series to their limit.
    fn forget_excess(&mut self, now_ns: i64) {
        let entries = self.gauges.iter().map(|(key, &Remembered { sender, updated_ns, .. })| Candidate {
            key,
            sender,
            size: key.name.len() + key.tags.len(),
            used_ns: updated_ns,
        });
        let quota = &mut self.quota;
        quota.clear();
        entries.clone().for_each(|entry| quota.add(entry.sender, entry.size));
        let evicted = quota.evictions(entries, now_ns - (self.plan.flush * IDLE_FLUSHES).as_nanos() as i64);
        self.forgotten_count += evicted.iter().filter(|key| key.metric_type == MetricType::Gauge).count() as u64;
        Vec::from_iter(evicted.into_iter().cloned()).iter().for_each(|key| _ = self.gauges.remove(key));
    }

    pub(crate) fn absorb(&mut self, table: &mut SeriesTable) {
        let outcome = table.apply_queue();
        debug_assert!(outcome.is_ok(), "only values that cannot be dropped stay in the queue");
        let (first, mut counts) = (self.shares.len(), vec![0; table.series.len()]);
        table.values().for_each(|(index, ..)| counts[index] += 1);
        self.shares.extend(table.series.iter().zip(&table.keys).zip(counts).map(|((series, key), count)| {
            let (name, tags) = table.name_and_tags(key);
            let (name, tags) =
                (with_utf8(name, <[u8]>::to_vec), with_utf8(tags, |tags| with_sorted_tags(tags, <[u8]>::to_vec)));
            let (sender, is_milliseconds, values) = (key.sender, key.is_milliseconds, Vec::with_capacity(count));
            let source = if self.plan.is_per_source { sender } else { Address::default() };
            let key = Key { name, tags, metric_type: key.metric_type, source };
            Share { key, sender, measures: series.measures, values, is_milliseconds, is_bucketed: false }
        }));
        for (index, value, is_bucketed) in table.values() {
            let share = &mut self.shares[first + index];
            share.values.push(value);
            share.is_bucketed |= is_bucketed;
        }
        for Share { measures, values, .. } in self.shares[first..].iter_mut().filter(|share| share.is_bucketed) {
            // Buckets have no sample rates, so all values get the mean weight.
            let factor = measures.count / values.iter().map(|value| value.count).sum::<f64>();
            values.iter_mut().for_each(|value| value.weight = value.count * factor);
        }
        table.clear();
    }

    /// Passes the rows to `publish` one by one, because together they take ten times the memory of their series.
    pub(crate) fn finish(
        &mut self,
        window: Window,
        is_last: bool,
        observe: &mut dyn FnMut(SeriesUpdate<'_>),
        publish: &mut dyn FnMut(Row),
    ) {
        let (plan, mut shares) = (self.plan.clone(), std::mem::take(&mut self.shares));
        shares.retain(|share| share.measures.count > 0.0);
        self.add_idle_shares(&mut shares);
        shares.sort_by(|a, b| a.key.cmp(&b.key));
        let due_ns = Window::at(window.end_ns - 1, plan.flush).end_ns;
        let mut earlier = std::mem::take(&mut self.earlier);
        earlier.retain(|_, parts| parts.iter().all(|part| part.due_ns == due_ns));
        let is_large = shares.iter().map(|share| share.values.len()).sum::<usize>() > EXACT_VALUES_MAX;
        let mut writer = RowWriter::new(&plan.topic, &plan.columns, window);
        let mut gauges = Vec::new();
        for shares in shares.chunk_by(|a, b| a.key == b.key) {
            let Key { ref name, ref tags, metric_type, source } = shares[0].key;
            let (schema, text, value, weight) = (&plan.schema, &[][..], 0.0, 1.0);
            let metric =
                Metric { schema, source, name, tags, metric_type, is_milliseconds: false, text, value, weight };
            let previous = self.gauges.get(&shares[0].key).map_or((0.0, 0), |old| (old.value, old.updated_ns));
            let sender = shares[0].sender;
            let (mut measurement, mut values) = self.measure(shares);
            (usize::from(!plan.is_per_source)..4).for_each(|field| values[field] = metric.get(field));
            if plan.has_all_statistics {
                values[plan.columns.len() - 1] = Value::number(plan.flush.as_secs_f64());
            }
            if metric_type != MetricType::Gauge && plan.repeat_idle.contains(&metric_type) {
                let updated_ns = shares.iter().map(|share| share.measures.updated_ns).fold(0, i64::max);
                self.gauges.insert(shares[0].key.clone(), Remembered { value: 0.0, updated_ns, sender });
            }
            let (mut row, key) = (writer.row(&values, &metric, false), &shares[0].key);
            let mut append = |member: String| {
                row.payload.pop();
                row.payload.extend(format!(",{member}}}").bytes());
            };
            if plan.names_sender && sender != Address::default() {
                append(format!(r#""sender":"{}""#, sender.ip()));
            }
            // The gateway needs the interval to find the flush that a partial row belongs to.
            if window.is_partial && !plan.has_all_statistics {
                append(format!(r#""interval":{}"#, plan.flush.as_secs_f64()));
            }
            let parts = earlier.get(key).map_or(&[][..], Vec::as_slice);
            let joined = |parts: Vec<&EarlierPart>| {
                let parts = parts.into_iter().map(|part| part.clone().into_share(key.clone()));
                Vec::from_iter(parts.chain(shares.iter().cloned()))
            };
            let continued = Vec::from_iter(parts.iter().filter(|part| part.is_continued_on(&row.topic)));
            if !continued.is_empty() {
                writer.add_whole(&mut row, &self.measure(&joined(continued)).1);
            }
            // The observer adds up the parts of the other types.
            if metric_type == MetricType::Set && !parts.is_empty() {
                measurement = Measurement::Set(member_count(&joined(parts.iter().collect())) as f64);
            }
            let has_values = shares.iter().any(|share| share.measures.count > 0.0);
            if is_last && has_values && metric_type != MetricType::Gauge {
                earlier.entry(key.clone()).or_default().push(EarlierPart::new(shares, &row.topic, due_ns, is_large));
            }
            if let (Ok(name), Ok(tags), true) = (str::from_utf8(name), str::from_utf8(tags), has_values) {
                let latest = |get: fn(&Measures) -> i64| shares.iter().map(|share| get(&share.measures)).max();
                let set_ns = latest(|it| it.set_ns).filter(|set_ns| *set_ns != NEVER);
                let mut update = SeriesUpdate { sender, name, tags, topic: "", measurement, relative: None };
                if metric_type == MetricType::Gauge {
                    let sum = total(shares.iter().map(|share| share.measures.sum));
                    update.relative = set_ns.is_none().then_some(RelativeChange { sum, previous });
                    gauges.push((set_ns.or(latest(|it| it.updated_ns)), row.topic.clone(), update));
                } else {
                    observe(SeriesUpdate { topic: &row.topic, ..update });
                }
            }
            publish(row);
        }
        // The observer may merge several gauges, and then needs them in the order of their arrival.
        gauges.sort_by_key(|(time_ns, ..)| *time_ns);
        gauges.into_iter().for_each(|(_, topic, update)| observe(SeriesUpdate { topic: &topic, ..update }));
        if is_last {
            self.earlier = earlier;
        }
        self.forget_excess(window.end_ns);
    }

    /// Returns the result of one series, and the values of its row apart from the key and the interval.
    fn measure<'a>(&mut self, shares: &'a [Share]) -> (Measurement<'a>, Vec<Value<'a>>) {
        let measurement = match shares[0].key.metric_type {
            MetricType::Counter => Measurement::Counter(total(shares.iter().map(|share| share.measures.sum))),
            MetricType::Gauge => Measurement::Gauge(self.gauge(shares)),
            MetricType::Set => Measurement::Set(member_count(shares) as f64),
            MetricType::Timer => Measurement::Timer(Observations { shares, is_dogstatsd: self.plan.is_dogstatsd }),
        };
        let mut values = vec![Value::Absent; self.plan.columns.len()];
        if let Measurement::Counter(value) | Measurement::Gauge(value) | Measurement::Set(value) = measurement {
            values[4] = Value::number(value);
        } else {
            values[5..].iter_mut().zip(timer::statistics(shares, &self.plan)).for_each(|(to, value)| *to = value);
        }
        (measurement, values)
    }

    /// Adds an empty share for each known series that has none, if it has a row even without values.
    fn add_idle_shares(&self, shares: &mut Vec<Share>) {
        let SeriesPlan { repeat_idle, is_per_source, .. } = &*self.plan;
        if repeat_idle.is_empty() {
            return;
        }
        let active = HashSet::from_iter(shares.iter().map(|share| &share.key));
        let has_row =
            |key: &Key| repeat_idle.contains(&key.metric_type) && !(*is_per_source && key.source == Address::default());
        let idle = self.gauges.iter().filter(|(key, _)| has_row(key) && !active.contains(key));
        let idle = Vec::from_iter(idle.map(|(key, &Remembered { updated_ns, sender, .. })| Share {
            sender,
            key: key.clone(),
            measures: Measures { updated_ns, ..Measures::EMPTY },
            values: Vec::new(),
            is_milliseconds: false,
            is_bucketed: false,
        }));
        shares.extend(idle);
    }

    /// Applies the latest absolute value, and each table's relative changes unless they all preceded that value.
    fn gauge(&mut self, shares: &[Share]) -> f64 {
        let measures = shares.iter().map(|share| &share.measures);
        let key = &shares[0].key;
        // If the topic has begun to separate the senders, the first of them continues the common value.
        let is_new = self.plan.is_per_source && !self.gauges.contains_key(key);
        let common = is_new.then(|| self.gauges.remove(&Key { source: Address::default(), ..key.clone() })).flatten();
        let Remembered { value, updated_ns, sender } =
            self.gauges.entry(key.clone()).or_insert(common.unwrap_or_default());
        // A gauge of several senders counts towards a small one, so that a flood does not evict it.
        if *sender == Address::default() || self.quota.count_of(shares[0].sender) < self.quota.count_of(*sender) / 2 {
            *sender = shares[0].sender;
        }
        let latest =
            measures.clone().filter(|measures| measures.set_ns != NEVER).max_by_key(|measures| measures.set_ns);
        let set_ns = latest.map_or(NEVER, |latest| latest.set_ns);
        let changes = measures.clone().filter(|measures| measures.set_ns == NEVER && measures.updated_ns >= set_ns);
        *value = total(changes.map(|measures| measures.sum).chain([latest.map_or(*value, |latest| latest.sum)]));
        *updated_ns = measures.map(|measures| measures.updated_ns).fold(0, i64::max);
        *value
    }
}

/// Adds the sums of several agents. Each is clamped first, because opposite infinities would add up to NaN.
pub(super) fn total(numbers: impl Iterator<Item = f64>) -> f64 {
    finite(numbers.map(finite).sum())
}

fn member_count(shares: &[Share]) -> u64 {
    let mut members: Vec<u64> = shares.iter().flat_map(|share| &share.values).map(|value| value.bits).collect();
    members.sort_unstable();
    members.dedup();
    members.len() as u64
}
