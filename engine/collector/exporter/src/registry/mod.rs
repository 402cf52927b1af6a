//! The series of all inputs, by name and labels.
//!
//! A series is shared with the snapshots that have it, and copied when it changes. A scrape therefore holds up the
//! flushes only while it collects pointers.

mod page;
mod value;

use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::{Measurement, RelativeChange};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};

pub use self::page::Snapshot;
use self::value::{Kind, Value};
use crate::mapping::Rule;
use crate::{Options, Outcome};

/// Average size of a series for which an input has capacity.
const SERIES_BYTES: usize = 1024;
/// Capacity of an input with a low limit on series, which can all be large.
const INPUT_BYTES_MIN: usize = 16 << 20;
/// Approximate size of a series without its texts and buckets, including its table entries.
const OVERHEAD_BYTES: usize = 320;
/// The names of the additional samples of histograms and summaries.
const SUFFIXES: [&str; 3] = ["_sum", "_count", "_bucket"];

/// The values of one flush for one Prometheus series.
pub(crate) struct Change<'a> {
    pub(crate) name: &'a str,
    /// The labels as they appear on the page, sorted by name.
    pub(crate) labels: &'a str,
    pub(crate) topic: &'a str,
    pub(crate) measurement: Measurement<'a>,
    pub(crate) relative: Option<RelativeChange>,
    pub(crate) rule: &'a Rule,
    pub(crate) owner: usize,
    pub(crate) options: &'a Options,
    pub(crate) now_ns: i64,
}

impl Change<'_> {
    /// Returns the time at which the series expires if its last update is at `updated_ns`.
    fn expires_ns(&self, updated_ns: i64) -> i64 {
        let ttl = self.rule.ttl.unwrap_or(self.options.ttl);
        if ttl.is_zero() { i64::MAX } else { updated_ns.saturating_add(nanoseconds(ttl)) }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Series {
    name: Arc<str>,
    labels: Arc<str>,
    help: Arc<str>,
    /// The topics of all rows that it includes, one entry for each number of levels. `+` stands for a level that varies.
    topics: Vec<String>,
    value: Value,
    expires_ns: i64,
    /// The input that created it, and whose limit it counts towards.
    #[serde(skip)]
    owner: usize,
    /// The registry's generation at its last update.
    #[serde(skip)]
    generation: u64,
}

impl Series {
    fn bytes(&self) -> usize {
        let topics = self.topics.iter().map(String::len).sum::<usize>();
        OVERHEAD_BYTES + self.name.len() + self.labels.len() + topics + self.value.bytes()
    }

    fn add_topic(&mut self, topic: &str) {
        if self.topics.iter().any(|known| known == topic) {
            return;
        }
        match self.topics.iter_mut().find(|known| known.split('/').count() == topic.split('/').count()) {
            Some(known) => {
                let levels =
                    known.split('/').zip(topic.split('/')).map(|(old, new)| if old == new { old } else { "+" });
                *known = Vec::from_iter(levels).join("/");
            }
            None => self.topics.push(topic.to_owned()),
        }
    }
}

/// A series that continues after a restart.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SavedSeries(Arc<Series>);

/// The series of one name. It is never empty.
struct Family {
    kind: Kind,
    generation: u64,
    series: HashMap<Arc<str>, Arc<Series>>,
}

/// The number and size of each input's series.
#[derive(Default)]
struct Usage(HashMap<usize, (usize, usize)>);

impl Usage {
    fn of(&self, owner: usize) -> (usize, usize) {
        self.0.get(&owner).copied().unwrap_or_default()
    }

    fn add(&mut self, series: &Series) {
        let (count, bytes) = self.0.entry(series.owner).or_default();
        (*count, *bytes) = (*count + 1, *bytes + series.bytes());
    }

    fn remove(&mut self, series: &Series) {
        let (count, bytes) = self.0.entry(series.owner).or_default();
        (*count, *bytes) = (*count - 1, *bytes - series.bytes());
    }
}

/// The series that the page shows.
#[derive(Default)]
pub struct Registry {
    families: HashMap<Arc<str>, Family>,
    usage: Usage,
    /// Number of times that a mapping has changed.
    generation: u64,
    /// A further limit on the size of each input's series.
    input_bytes_max: Option<usize>,
}

impl Registry {
    /// Limits the memory of each input's series, whatever their number.
    pub fn limit_memory(&mut self, input_bytes_max: usize) {
        self.input_bytes_max = Some(input_bytes_max);
    }

    /// Lets the following updates replace the types and buckets that an earlier mapping has chosen.
    pub fn note_new_mapping(&mut self) {
        self.generation += 1;
    }

    /// Returns the number of series that an input has created.
    pub fn series_count(&self, owner: usize) -> usize {
        self.usage.of(owner).0
    }

    pub(crate) fn apply(&mut self, change: &Change<'_>) -> Outcome {
        let Change { name, labels, rule, owner, options, now_ns, .. } = *change;
        let (kind, generation) = (Kind::of(change), self.generation);
        if !self.claim(name, kind) {
            return Outcome::Conflict;
        }
        let (count, bytes) = self.usage.of(owner);
        let bytes_max = INPUT_BYTES_MIN.max(options.max_series * SERIES_BYTES);
        let is_full = bytes >= bytes_max.min(self.input_bytes_max.unwrap_or(usize::MAX));
        let expires_ns = change.expires_ns(now_ns);
        let known = self.families.get_mut(name).and_then(|family| {
            family.generation = generation;
            family.series.get_mut(labels)
        });
        if let Some(series) = known.map(Arc::make_mut) {
            self.usage.remove(series);
            if series.expires_ns <= now_ns || (series.generation != generation && !series.value.follows(rule)) {
                series.value = Value::new(change);
            }
            (series.expires_ns, series.generation, series.help) = (expires_ns, generation, rule.help.clone());
            series.add_topic(change.topic);
            series.value.add(change, is_full);
            self.usage.add(series);
        } else if is_full || count >= options.max_series {
            return Outcome::Limit;
        } else {
            let (name, labels, help, topics) =
                (name.into(), labels.into(), rule.help.clone(), vec![change.topic.into()]);
            let mut value = Value::new(change);
            value.add(change, is_full);
            self.insert(Series { name, labels, help, topics, value, expires_ns, owner, generation });
        }
        Outcome::Exported
    }

    /// Returns whether `name` can have series of this kind. Removes the families of older mappings that are in the way.
    fn claim(&mut self, name: &str, kind: Kind) -> bool {
        let kind_of = |name: &str| self.families.get(name).map(|family| family.kind);
        if kind_of(name) == Some(kind) {
            return true;
        }
        let has_suffixes = |kind| matches!(kind, Kind::Histogram | Kind::Summary);
        let base = SUFFIXES.iter().filter_map(|suffix| name.strip_suffix(suffix));
        let mut rivals = Vec::from_iter(base.filter(|base| kind_of(base).is_some_and(has_suffixes)).map(str::to_owned));
        rivals.extend(SUFFIXES.iter().filter(|_| has_suffixes(kind)).map(|suffix| format!("{name}{suffix}")));
        rivals.extend(kind_of(name).map(|_| name.to_owned()));
        if rivals.iter().filter_map(|rival| self.families.get(&**rival)).any(|old| old.generation == self.generation) {
            return false;
        }
        for family in rivals.iter().filter_map(|rival| self.families.remove(&**rival)) {
            family.series.values().for_each(|series| self.usage.remove(series));
        }
        true
    }

    fn insert(&mut self, series: Series) {
        self.usage.add(&series);
        let new = Family { kind: series.value.kind(), generation: series.generation, series: HashMap::default() };
        let family = self.families.entry(series.name.clone()).or_insert(new);
        family.series.insert(series.labels.clone(), Arc::new(series)).inspect(|old| self.usage.remove(old));
    }

    /// Removes the series that have been idle for too long, and those of the inputs that no longer exist.
    pub fn expire(&mut self, now_ns: i64, exists: impl Fn(usize) -> bool) {
        self.families.retain(|_, family| {
            let expired = family.series.extract_if(|_, series| series.expires_ns <= now_ns || !exists(series.owner));
            expired.for_each(|(_, series)| self.usage.remove(&series));
            family.series.shrink_to(2 * family.series.len());
            !family.series.is_empty()
        });
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Series>> {
        self.families.values().flat_map(|family| family.series.values())
    }

    /// Returns the series that have not expired at `now_ns`.
    pub fn snapshot(&self, now_ns: i64) -> Snapshot {
        Snapshot::new(self.all().filter(|series| series.expires_ns > now_ns).cloned().collect(), now_ns)
    }

    /// Returns the series of an input, for the next run.
    pub fn save(&self, owner: usize) -> Vec<SavedSeries> {
        self.all().filter(|series| series.owner == owner).cloned().map(SavedSeries).collect()
    }

    /// Continues the series of the previous run. Its mapping may have been different.
    pub fn restore(&mut self, owner: usize, saved: Vec<SavedSeries>) {
        self.note_new_mapping();
        for SavedSeries(series) in saved {
            if self.claim(&series.name, series.value.kind()) {
                self.insert(Series { owner, generation: 0, ..Arc::unwrap_or_clone(series) });
            }
        }
    }
}

fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
