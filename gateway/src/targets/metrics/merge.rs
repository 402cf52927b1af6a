//! Merges all values for one path and second, because Graphite would keep only the last one.
//!
//! - **Threads**: the writers of a bridge share one [`Merger`].
//! - **Overload**: the seconds that were used longest ago are forgotten. A complete statsd flush is forgotten as soon as
//!   it has settled.
//! - **Invariant**: an event counts once, however often it is delivered. If a point may be wrong, it has a [`Doubt`].

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use eventstream_cgroup::{GATEWAY_SHARE, memory_limit_bytes};
use foldhash::{HashMap, HashSet};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::heap;
use crate::item::Item;
use crate::positions::{LogPosition, PositionSet};

/// Number of points that are remembered besides those of the current second, and in that second. Under a memory limit,
/// the first get a quarter of the bridge's share. The second cannot be forgotten without doubts, and get the gateway's.
const POINTS_MAX: usize = 400_000;
const POINTS_PER_SECOND_MAX: usize = 3_500_000;
const POINT_BYTES: usize = 80;
/// The memory of an empty second, in points.
const SECOND_WEIGHT: usize = 100;
const FORGOTTEN_MAX: usize = 100_000;
/// Time for which a window that closed early waits for its remaining rows, which `spread` delays.
const CUT_LIFETIME_NS: u64 = 3_600_000_000_000;

/// The reason why a point may be wrong.
pub type Doubt = &'static str;
const UNMERGEABLE: Doubt = "several events have values for it that cannot be added; give them different paths or tags, \
                            or aggregate them with a summary";
const UNORDERED: Doubt = "its rows use several connections, so their total may not arrive last; set `lanes: 1`, and send \
                          each series to one node";
const UNSEEN: Doubt = "this gateway has not seen the first part of its window, or no longer remembers it";
const SKIPPED: Doubt = "it lacks a late row, which would replace a total that this gateway has not seen, or no longer \
                        remembers";
const UNALIGNED: Doubt = "its statsd row is partial and has no `interval`, so it may replace the previous flush; keep \
                          that field in the bridge's `shape`";

/// The way in which two values of a point combine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Sum,
    /// The sum, divided by the seconds that the rows cover.
    Rate,
    Mean,
    Min,
    Max,
    /// The size of a set. The larger one is only a lower bound.
    Distinct,
    /// A value that a later row of the same series replaces.
    Gauge,
    /// A value that all rows should share.
    Constant,
    /// A value that cannot be merged, such as a percentile. That of the heavier row wins, or else the last one.
    Single,
}

/// The properties of an event that decide how its values merge.
#[derive(Clone, Copy, Default)]
pub struct Row {
    pub time_s: i64,
    pub connection: u32,
    /// The hash of a statsd row's series before any renaming, or else 0.
    pub series: u64,
    /// The start and end of the window, which are both 0 for a plain record.
    pub window_ns: [i64; 2],
    /// The shortest time that a rate covers.
    pub interval_ns: i64,
    pub is_partial: bool,
    /// Whether the window closed early, so that further rows may follow.
    pub is_cut: bool,
    /// Whether it continues a summary's window, whose first part may have gone to an earlier process.
    pub needs_first_part: bool,
    /// Whether it has only late flows, of a window that may already have had rows.
    pub is_late: bool,
    /// Whether it is a part of a statsd flush whose end is unknown.
    pub is_unaligned: bool,
    /// Whether its values include those of the earlier rows of its series.
    pub is_cumulative: bool,
    /// The number of a timer's values.
    pub weight: Amount,
}

#[derive(Clone, Copy, Default)]
pub struct Amount {
    pub value: f64,
    /// The same statistic without the earlier rows that a cumulative row includes.
    pub own: Option<f64>,
}

#[derive(Clone, Copy)]
struct Point {
    value: f64,
    weight: f64,
    /// The only series that has contributed, or 0.
    series: u64,
    window_ns: [i64; 2],
    connection: u32,
    rule: Rule,
    is_partial: bool,
}

#[derive(Default)]
struct Second {
    points: HashMap<u64, Point>,
    /// The events that are included, by log and stream.
    events: HashMap<[Arc<str>; 2], PositionSet>,
    /// The hashes of the topics that have rows, each with whether earlier rows are missing.
    topics: HashMap<u64, bool>,
    cut_series: HashSet<u64>,
    /// The arrival time up to which further rows are likely.
    needed_ns: u64,
    /// Whether it has events other than statsd rows, which can come at any time.
    has_records: bool,
}

#[derive(Default)]
pub struct Merger {
    seconds: BTreeMap<i64, Second>,
    point_count: usize,
    /// The times and topics of the rows that are no longer in `seconds`.
    forgotten: BTreeSet<(i64, u64)>,
    connection_count: u32,
    /// The arrival time of the last event.
    newest_ns: u64,
    pub memory_bytes: Option<usize>,
}

/// Adds the values of one event.
pub struct Merge<'a> {
    row: Row,
    points: &'a mut HashMap<u64, Point>,
    point_count: &'a mut usize,
    points_max: usize,
    is_repeated: bool,
    /// Whether the earlier rows that the event includes are already in the points.
    has_earlier_rows: bool,
    lacks_rows: bool,
    /// The first path that may be wrong.
    pub doubt: Option<(String, Doubt)>,
}

impl Merger {
    /// Gives the next writers the numbers of those that they replace, so that they continue the same series.
    pub fn reset_connections(&mut self) {
        self.connection_count = 0;
    }

    /// Returns the number for a new writer's rows.
    pub fn add_connection(&mut self) -> u32 {
        self.connection_count += 1;
        self.connection_count
    }

    pub fn start(&mut self, item: &Item<'_>, row: Row) -> Merge<'_> {
        self.forget_beyond_limit(row.time_s);
        self.newest_ns = item.event.received_time_ns;
        let points_max = fitting(POINTS_PER_SECOND_MAX, memory_limit_bytes().map(|it| (it / GATEWAY_SHARE) as usize));
        // A flush is about as large as the one before, and a growing table leaves as much again to the allocator.
        let last = self.seconds.last_key_value().filter(|(time_s, last)| **time_s < row.time_s && !last.has_records);
        let expected_count = last.filter(|_| row.series != 0).map_or(0, |(_, last)| last.points.len());
        let (second, topic) = (self.seconds.entry(row.time_s).or_default(), xxh3_64(item.event.topic.as_bytes()));
        second.points.reserve(expected_count);
        let lifetime_ns = if row.is_cut { CUT_LIFETIME_NS } else { 0 };
        second.needed_ns = second.needed_ns.max(item.event.received_time_ns.saturating_add(lifetime_ns));
        second.has_records |= row.series == 0;
        // statsd series can have the same path although their topics differ.
        let [first, last] = if row.series == 0 { [topic; 2] } else { [0, u64::MAX] }.map(|topic| (row.time_s, topic));
        let lacks_rows = || row.needs_first_part || self.forgotten.range(first..=last).next().is_some();
        let has_earlier_rows = row.is_cumulative && second.cut_series.contains(&row.series);
        second.cut_series.extend(row.is_cut.then_some(row.series));
        Merge {
            row,
            is_repeated: !second
                .events
                .entry([item.log.clone(), item.stream.clone()])
                .or_default()
                .insert(item.position()),
            has_earlier_rows,
            lacks_rows: row.window_ns != [0; 2] && *second.topics.entry(topic).or_insert_with(lacks_rows),
            points: &mut second.points,
            point_count: &mut self.point_count,
            points_max,
            doubt: None,
        }
    }

    fn forget_beyond_limit(&mut self, current_s: i64) {
        let current_count = self.seconds.get(&current_s).map_or(0, |second| second.points.len());
        while self.point_count - current_count + self.seconds.len() * SECOND_WEIGHT
            > fitting(POINTS_MAX, self.memory_bytes.map(|bytes| bytes / 4))
        {
            let others = self.seconds.iter().filter(|(time_s, _)| **time_s != current_s);
            let Some((&time_s, _)) = others.min_by_key(|(_, second)| second.needed_ns) else { break };
            self.forget(time_s);
        }
    }

    /// Forgets the statsd flushes that are over, and whose rows have settled up to `last`. With several connections,
    /// another one may still bring rows.
    pub fn forget_settled(&mut self, last: Option<LogPosition>) {
        let is_over = |(_, second): &(&i64, &Second)| {
            let has_settled = second.events.values().all(|events| events.last() <= last);
            self.connection_count == 1 && !second.has_records && second.needed_ns < self.newest_ns && has_settled
        };
        let newest_s = self.seconds.keys().next_back().copied().unwrap_or_default();
        let over = Vec::from_iter(self.seconds.range(..newest_s).filter(is_over).map(|(time_s, _)| *time_s));
        over.iter().for_each(|time_s| self.forget(*time_s));
        if !over.is_empty() {
            heap::trim();
        }
    }

    fn forget(&mut self, time_s: i64) {
        let Second { points, topics, .. } = self.seconds.remove(&time_s).unwrap_or_default();
        self.point_count -= points.len();
        self.forgotten.extend(topics.into_keys().map(|topic| (time_s, topic)));
        while self.forgotten.len() > FORGOTTEN_MAX {
            self.forgotten.pop_first();
        }
    }
}

/// Returns `count`, or the number of points that fit in `bytes` if that is less.
fn fitting(count: usize, bytes: Option<usize>) -> usize {
    bytes.map_or(count, |bytes| count.min(bytes / POINT_BYTES))
}

/// Hashes a path as carbon stores it: without empty levels, and with its tags in any order.
fn hash_of(path: &str) -> u64 {
    let mut parts = path.split(';');
    let levels = parts.next().unwrap_or_default().split('.').filter(|level| !level.is_empty());
    let name = levels.fold(1, |hash, level| xxh3_64_with_seed(level.as_bytes(), hash));
    parts.fold(name, |hash, tag| hash.wrapping_add(xxh3_64(tag.as_bytes())))
}

impl Merge<'_> {
    /// Adds a value, and returns the one to send, unless that could replace a larger one.
    pub fn add(&mut self, path: &str, rule: Rule, amount: Amount) -> Option<f64> {
        let Row { series, window_ns, connection, is_partial, weight, .. } = self.row;
        let new = Point { value: amount.value, weight: weight.value, series, window_ns, connection, rule, is_partial };
        let is_full = self.points.len() >= self.points_max;
        let (point, doubt) = match self.points.entry(hash_of(path)) {
            Entry::Vacant(_) if self.row.is_late && self.lacks_rows => {
                self.note_doubt(path, Some(SKIPPED));
                return None;
            }
            Entry::Vacant(_) if is_full => (new, Some(UNSEEN)),
            Entry::Vacant(entry) => {
                *self.point_count += 1;
                (*entry.insert(new), None)
            }
            Entry::Occupied(entry) if self.is_repeated => (*entry.get(), None),
            Entry::Occupied(entry) => {
                let point = entry.into_mut();
                let follows = series != 0 && point.series == series && point.window_ns[0] < window_ns[0];
                let was_idle_set = rule == Rule::Distinct && point.value == 0.0;
                let replaces = follows && (self.row.is_cumulative || rule == Rule::Gauge || was_idle_set);
                let is_exact = if replaces {
                    (point.value, point.weight) = (new.value, new.weight);
                    true
                } else if self.has_earlier_rows {
                    amount
                        .own
                        .is_none_or(|value| point.merge(Point { value, weight: weight.own.unwrap_or(0.0), ..new }))
                } else {
                    point.merge(new)
                };
                // Series can look alike, for example if a shape has dropped their tags.
                point.series = if replaces { series } else { 0 };
                point.window_ns = [point.window_ns[0].min(window_ns[0]), point.window_ns[1].max(window_ns[1])];
                point.is_partial |= is_partial || point.window_ns != window_ns;
                (
                    *point,
                    if is_exact { (point.connection != connection).then_some(UNORDERED) } else { Some(UNMERGEABLE) },
                )
            }
        };
        let doubt = doubt.or(self.lacks_rows.then_some(UNSEEN)).or(self.row.is_unaligned.then_some(UNALIGNED));
        self.note_doubt(path, doubt);
        let seconds = point.window_ns[1].saturating_sub(point.window_ns[0]).max(self.row.interval_ns) as f64 / 1e9;
        Some(if point.rule == Rule::Rate { (point.value / seconds).clamp(f64::MIN, f64::MAX) } else { point.value })
    }

    fn note_doubt(&mut self, path: &str, doubt: Option<Doubt>) {
        if let Some(doubt) = doubt.filter(|_| !self.is_repeated) {
            self.doubt.get_or_insert_with(|| (path.to_owned(), doubt));
        }
    }
}

impl Point {
    /// Includes another value. Returns whether the result is right for both.
    fn merge(&mut self, new: Self) -> bool {
        // Windows of 10 and 60 seconds end together once a minute.
        let is_longer_or_shorter = self.window_ns[1] == new.window_ns[1] && self.window_ns[0] != new.window_ns[0];
        if self.rule != new.rule || is_longer_or_shorter && !self.is_partial && !new.is_partial {
            *self = new;
            return false;
        }
        let (old, weight) = (self.value, self.weight + new.weight);
        let (value, is_exact) = match self.rule {
            Rule::Sum | Rule::Rate => (old + new.value, true),
            Rule::Mean if weight > 0.0 => (old * (self.weight / weight) + new.value * (new.weight / weight), true),
            Rule::Min => (old.min(new.value), true),
            Rule::Max => (old.max(new.value), true),
            Rule::Distinct => (old.max(new.value), old.min(new.value) == 0.0),
            Rule::Constant => (new.value, old == new.value),
            Rule::Mean | Rule::Gauge | Rule::Single => (if self.weight > new.weight { old } else { new.value }, false),
        };
        self.weight = if self.rule == Rule::Mean { weight } else { self.weight.max(new.weight) };
        self.value = value.clamp(f64::MIN, f64::MAX);
        is_exact
    }
}
