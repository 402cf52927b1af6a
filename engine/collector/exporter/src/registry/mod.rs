//! The series of all inputs, by name and labels.
//!
//! A series is shared with the snapshots that have it, and copied when it changes. A scrape therefore holds up the
//! flushes only while it collects pointers.

mod page;
mod series;
mod value;

use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::{IDLE_FLUSHES, SeriesUpdate};
use eventstream_record::quota::{Candidate, Quota};
use eventstream_record::value::Address;
use foldhash::{HashMap, HashSet};
use serde::{Deserialize, Serialize};

pub(crate) use self::page::SCOPE_LABEL;
pub use self::page::Snapshot;
use self::series::{Series, key};
use self::value::{Kind, Value};
use crate::mapping::Rule;
use crate::{Options, Outcome};

/// Average size of a series for which an input has capacity.
const SERIES_BYTES: usize = 4096;
/// Capacity of an input with a low limit on series, which can all be large.
const INPUT_BYTES_MIN: usize = 16 << 20;
/// Additional time before a series that has been updated more than once is idle.
const RECURRING_GRACE: Duration = Duration::from_secs(600);
/// The names of the additional samples of histograms and summaries.
const SUFFIXES: [&str; 3] = ["_sum", "_count", "_bucket"];

/// Returns the maximum size of an input's series.
pub(crate) fn bytes_max(options: &Options) -> usize {
    INPUT_BYTES_MIN.max(options.max_series * SERIES_BYTES).min(options.max_bytes.unwrap_or(usize::MAX))
}

/// The values of one flush for one Prometheus series.
pub(crate) struct Change<'a> {
    pub(crate) name: &'a str,
    /// The labels as they appear on the page, sorted by name.
    pub(crate) labels: &'a str,
    pub(crate) update: SeriesUpdate<'a>,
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

/// A series that continues after a restart.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SavedSeries(Arc<Series>);

/// The series of one scope and name. It is never empty.
struct Family {
    kind: Kind,
    generation: u64,
    series: HashMap<Arc<str>, Arc<Series>>,
}

/// The number and size of each input's series.
#[derive(Default)]
struct Usage(HashMap<usize, Quota>);

impl Usage {
    fn of(&mut self, owner: usize) -> &mut Quota {
        self.0.entry(owner).or_default()
    }

    fn add(&mut self, series: &Series) {
        self.of(series.owner).add(series.sender(), series.bytes());
    }

    fn remove(&mut self, series: &Series) {
        self.of(series.owner).remove(series.sender(), series.bytes());
    }
}

/// The series that the page shows.
#[derive(Default)]
pub struct Registry {
    families: HashMap<Arc<str>, Family>,
    usage: Usage,
    /// Number of restarts and new settings. After each, updates may replace the types that names have.
    generation: u64,
}

impl Registry {
    /// Returns the number of series that an input has created.
    pub fn series_count(&self, owner: usize) -> usize {
        self.usage.0.get(&owner).map_or(0, Quota::count)
    }

    /// Returns the sender that has the most of an input's series.
    pub fn largest_sender(&self, owner: usize) -> Option<Address> {
        self.usage.0.get(&owner)?.largest_sender()
    }

    /// Applies an input's new settings, and keeps only its series for which `is_produced` returns true.
    pub(crate) fn adopt(&mut self, owner: usize, options: &Options, mut is_produced: impl FnMut(&Series) -> bool) {
        self.generation += u64::from(self.series_count(owner) > 0);
        self.usage.of(owner).set_limit(options.max_series, bytes_max(options));
        self.extract(|series| series.owner == owner && !is_produced(series));
        for series in self.extract(|series| series.owner == owner && series.scope != options.scope) {
            // Without a scope, it may include the values of other inputs.
            let is_own = series.scope.is_some() || options.scope.as_ref().is_none_or(|scope| series.is_within(scope));
            let series = Series { scope: options.scope.clone(), ..Arc::unwrap_or_clone(series) };
            if is_own && self.claim(&series.family_key(), series.value.kind()) {
                self.usage.add(&series);
                self.insert(series);
            }
        }
    }

    pub(crate) fn apply(&mut self, change: &Change<'_>) -> Outcome {
        let Change { name, labels, update, rule, owner, options, now_ns } = *change;
        let (kind, generation, expires_ns) = (Kind::of(change), self.generation, change.expires_ns(now_ns));
        let family_key = &*key(options.scope.as_deref(), name);
        if !self.claim(family_key, kind) {
            return Outcome::Conflict;
        }
        let idle_ns = now_ns + nanoseconds(options.flush * IDLE_FLUSHES);
        let known = self.families.get_mut(family_key).and_then(|family| {
            family.generation = generation;
            family.series.get_mut(labels)
        });
        if let Some(series) = known.map(Arc::make_mut) {
            let (quota, before) = (self.usage.of(series.owner), (series.sender(), series.bytes()));
            if series.expires_ns <= now_ns || (series.generation != generation && !series.value.follows(rule)) {
                series.value = Value::new(change);
            }
            (series.expires_ns, series.generation, series.help) = (expires_ns, generation, rule.help.clone());
            series.idle_ns = idle_ns + nanoseconds(RECURRING_GRACE);
            series.add_origin(update);
            if series.sender.is_none()
                || before.0 != update.sender && quota.count_of(update.sender) < quota.count_of(before.0) / 2
            {
                series.sender = Some(update.sender.ip());
            }
            series.add_topic(update.topic);
            series.value.add(change);
            if before != (series.sender(), series.bytes()) {
                quota.remove(before.0, before.1);
                self.usage.add(series);
            }
            return Outcome::Exported;
        }
        let mut series = Series {
            name: name.into(),
            labels: labels.into(),
            help: rule.help.clone(),
            topics: vec![update.topic.into()],
            value: Value::new(change),
            expires_ns,
            idle_ns,
            origins: Vec::new(),
            scope: options.scope.clone(),
            sender: Some(update.sender.ip()),
            owner,
            generation,
        };
        series.add_origin(update);
        series.value.add(change);
        if !self.usage.of(owner).admit(series.sender(), series.bytes()) {
            return Outcome::Limit;
        }
        self.insert(series);
        Outcome::Exported
    }

    pub(crate) fn evict(&mut self, owner: usize, now_ns: i64) -> u64 {
        let own = self.families.values().flat_map(|family| family.series.values()).filter(|it| it.owner == owner);
        let candidates = own.map(|it| Candidate {
            key: Arc::as_ptr(it),
            sender: it.sender(),
            size: it.bytes(),
            used_ns: it.idle_ns,
        });
        let evicted = HashSet::from_iter(self.usage.of(owner).evictions(candidates, now_ns));
        if evicted.is_empty() {
            return 0;
        }
        let removed = self.extract(|series| evicted.contains(&std::ptr::from_ref(series)));
        removed.iter().filter(|series| series.idle_ns > now_ns).count() as u64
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

    /// Adds a series that `usage` already includes.
    fn insert(&mut self, series: Series) {
        let new = Family { kind: series.value.kind(), generation: series.generation, series: HashMap::default() };
        let family = self.families.entry(series.family_key()).or_insert(new);
        family.series.insert(series.labels.clone(), Arc::new(series)).inspect(|old| self.usage.remove(old));
    }

    /// Removes the series that have been idle for too long, and those of the inputs that no longer exist.
    pub fn expire(&mut self, now_ns: i64, exists: impl Fn(usize) -> bool) {
        self.extract(|series| series.expires_ns <= now_ns || !exists(series.owner));
    }

    fn extract(&mut self, mut matches: impl FnMut(&Series) -> bool) -> Vec<Arc<Series>> {
        let mut removed = Vec::new();
        self.families.retain(|_, family| {
            removed.extend(family.series.extract_if(|_, series| matches(series)).map(|(_, series)| series));
            family.series.shrink_to(2 * family.series.len());
            !family.series.is_empty()
        });
        removed.iter().for_each(|series| self.usage.remove(series));
        removed
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Series>> {
        self.families.values().flat_map(|family| family.series.values())
    }

    /// Returns the series that have not expired at `now_ns`.
    pub fn snapshot(&self, now_ns: i64) -> Snapshot {
        Snapshot { series: self.all().filter(|series| series.expires_ns > now_ns).cloned().collect(), now_ns }
    }

    /// Returns the series of an input, for the next run.
    pub fn save(&self, owner: usize) -> Vec<SavedSeries> {
        self.all().filter(|series| series.owner == owner).cloned().map(SavedSeries).collect()
    }

    /// Continues the series of the previous run. Its mapping may have been different.
    pub fn restore(&mut self, owner: usize, saved: Vec<SavedSeries>) {
        self.generation += 1;
        for SavedSeries(series) in saved {
            if self.claim(&series.family_key(), series.value.kind()) {
                let mut series = Series { owner, generation: 0, ..Arc::unwrap_or_clone(series) };
                series.value.compact();
                self.usage.add(&series);
                self.insert(series);
            }
        }
    }
}

fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}
