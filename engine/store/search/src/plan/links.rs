//! Turns an aggregate into the statistics of each link, for the web page. The series of all links would be too large.
//!
//! The first four keys are a router, and the index, name and speed of an interface. A link is its router and name, or
//! its index while it has no name. The statistics follow the rules of the page's `rates.js`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap};
use std::ops::Range;

use eventstream_client::{Search, SearchError};
use eventstream_core::runtime::clock::unix_now;
use eventstream_record::{Ranking, Window};
use serde_json::{Value, json};

use super::{Output, Plan, invalid, signed};

/// Estimated size of a key and its link, apart from the highest rates.
const KEY_BYTES: usize = 1024;

/// The highest rates of a link, per second.
#[derive(Default)]
struct Highest {
    peak: f32,
    /// The top 5 % of the whole intervals, as bits, which are ordered like the positive floats themselves.
    rates: BinaryHeap<Reverse<u32>>,
}

impl Highest {
    /// Returns the rate that `above_count` intervals exceed, and the peak.
    fn finish(self, above_count: usize) -> [f32; 2] {
        [self.rates.into_sorted_vec().get(above_count).map_or(0.0, |rate| f32::from_bits(rate.0)), self.peak]
    }
}

#[derive(Default)]
struct Link {
    /// The position in [`Links::keys`] of its latest key. A key without a name does not replace one that has one.
    key: usize,
    indexes: BTreeSet<u64>,
    /// The amount in the settled intervals, and the number of those that have any.
    amount: f64,
    busy_count: usize,
    /// The speed at which `utilization` was last calculated.
    speed: Option<f64>,
    rate: Highest,
    /// The rates divided by the speed that the link had then.
    utilization: Highest,
    peak_ms: i64,
}

impl Link {
    /// Applies the link's first speed to its earlier rates too.
    fn set_speed(&mut self, speed: f64) {
        if self.speed.replace(speed).is_none() {
            let scaled = |rate: &Reverse<u32>| Reverse((f32::from_bits(rate.0) / speed as f32).to_bits());
            let rates = self.rate.rates.iter().map(scaled).collect();
            self.utilization = Highest { peak: self.rate.peak / speed as f32, rates };
        }
    }
}

struct Key {
    values: Vec<Value>,
    link: usize,
}

impl Key {
    fn has_name(&self) -> bool {
        !self.values[2].is_null() && self.values[2] != ""
    }
}

#[derive(Default)]
pub(crate) struct Links {
    by: Vec<String>,
    range: Range<i64>,
    every_ns: i64,
    now_ns: i64,
    /// The longest time from the start of any traffic until it was stored.
    pub delay_ns: i64,
    keys_max: usize,
    /// The position in `keys` of each encoded key. `None` if it has no interface.
    positions: HashMap<Vec<u64>, Option<usize>>,
    keys: Vec<Key>,
    /// Positions in `links`, by router and name, and by router and index.
    named: HashMap<(Value, Value), usize>,
    indexed: HashMap<(Value, u64), usize>,
    links: Vec<Link>,
}

impl Plan {
    pub(super) fn new_links(&self, search: &Search) -> Result<Links, SearchError> {
        let (Some(since_ns), Some(until_ns), Output::Rows { every: Some(every), .. }, 4..) =
            (self.since_ns, self.until_ns.filter(|ns| signed(*ns) < i64::MAX / 2), self.output, search.by.len())
        else {
            return Err(invalid(
                "links",
                "needs `since`, `until` before the year 2116, `every`, and four fields in `by`",
            ));
        };
        let (range, every_ns) = (signed(since_ns)..signed(until_ns), every.as_nanos() as i64);
        let links = Links { by: search.by.clone(), range, every_ns, now_ns: signed(unix_now()), ..Links::default() };
        let link_bytes = KEY_BYTES + 2 * size_of::<u32>() * links.above_count(links.range.end);
        Ok(Links { keys_max: self.limits.memory_bytes / link_bytes, ..links })
    }
}

impl Links {
    /// Returns the number of whole intervals before `end_ns` that are above the 95th percentile, by nearest rank.
    fn above_count(&self, end_ns: i64) -> usize {
        (end_ns / self.every_ns - (self.range.start + self.every_ns - 1) / self.every_ns).max(0) as usize / 20
    }

    /// Returns the end of the intervals whose traffic has all been reported, or of the range if they are less than half.
    fn settled_ns(&self) -> i64 {
        let reported_ns = self.now_ns - self.delay_ns + self.every_ns / 10;
        let end_ns = reported_ns - reported_ns % self.every_ns;
        let is_most = reported_ns < self.range.end && end_ns >= self.range.start.midpoint(self.range.end);
        if is_most { end_ns } else { self.range.end }
    }

    /// Assigns a new key to a link, and returns its position. Index 0 is the router itself, or unknown.
    fn add_key(&mut self, mut row: Value) -> Option<usize> {
        let mut key = Key { values: self.by.iter().map(|name| row[name].take()).collect(), link: self.links.len() };
        let (router, index) = (key.values[0].clone(), key.values[1].as_u64().filter(|index| *index > 0)?);
        // Names can be missing for a while, such as before the first SNMP poll.
        let is_same = |link: &&usize| !key.has_name() || !self.keys[self.links[**link].key].has_name();
        key.link = *self.indexed.get(&(router.clone(), index)).filter(is_same).unwrap_or(&key.link);
        if key.has_name() {
            key.link = *self.named.entry((router.clone(), key.values[2].clone())).or_insert(key.link);
        }
        self.indexed.insert((router, index), key.link);
        if key.link == self.links.len() {
            self.links.push(Link { key: self.keys.len(), ..Link::default() });
        }
        self.links[key.link].indexes.insert(index);
        self.keys.push(key);
        Some(self.keys.len() - 1)
    }

    /// Adds the rows of an interval. Returns `false` if some links did not fit into the memory.
    pub(crate) fn add(&mut self, window: Window, ranking: &Ranking) -> bool {
        let (mut amounts, mut has_all) =
            (BTreeMap::<usize, f64>::new(), ranking.amounts().len() == ranking.row_count());
        // Rendering a row is slow, so it is done only as far as the last new key.
        let mut rows = ranking.rows(window).enumerate();
        for (rank, (encoded, amount)) in ranking.amounts().enumerate() {
            let mut known = self.positions.get(encoded).copied();
            if known.is_none() && self.positions.len() < self.keys_max {
                let row =
                    rows.find(|(at, _)| *at == rank).and_then(|(_, row)| serde_json::from_slice(&row.payload).ok());
                known = Some(row.and_then(|row| self.add_key(row)));
                self.positions.insert(encoded.to_vec(), known.flatten());
            }
            has_all &= known.is_some();
            let Some(position) = known.flatten() else { continue };
            let key = &self.keys[position];
            let link = &mut self.links[key.link];
            if key.has_name() || !self.keys[link.key].has_name() {
                link.key = position;
            }
            key.values[3].as_f64().into_iter().filter(|speed| *speed > 0.0).for_each(|speed| link.set_speed(speed));
            *amounts.entry(key.link).or_default() += amount.max(0.0);
        }
        self.add_amounts(window.start_ns.max(self.range.start)..window.end_ns.min(self.range.end), amounts);
        has_all
    }

    fn add_amounts(&mut self, times_ns: Range<i64>, amounts: BTreeMap<usize, f64>) {
        // The newest intervals come after all events have been read, and so the delay is known by then.
        let (length_ns, is_settled) = (times_ns.end - times_ns.start, times_ns.end <= self.settled_ns());
        // The amount in a sliver of an interval would give a wild rate.
        let seconds = length_ns.max(self.every_ns.min(self.range.end - self.range.start) / 2) as f64 / 1e9;
        let kept_count = self.above_count(self.range.end) + 1;
        for (link, amount) in amounts {
            let (link, rate) = (&mut self.links[link], amount / seconds);
            if rate as f32 > link.rate.peak {
                link.peak_ms = times_ns.start / 1_000_000;
            }
            if is_settled {
                (link.amount, link.busy_count) = (link.amount + amount, link.busy_count + 1);
            }
            let utilization = link.speed.map(|speed| (&mut link.utilization, rate / speed));
            for (highest, rate) in utilization.into_iter().chain([(&mut link.rate, rate)]) {
                highest.peak = highest.peak.max(rate as f32);
                if is_settled && length_ns == self.every_ns {
                    highest.rates.push(Reverse((rate as f32).to_bits()));
                }
                if highest.rates.len() > kept_count {
                    highest.rates.pop();
                }
            }
        }
    }

    /// `counted` is the condition that has left out the copies.
    pub(crate) fn into_json(self, counted: &str) -> Value {
        let end_ns = self.settled_ns();
        let (above_count, seconds) = (self.above_count(end_ns), (end_ns - self.range.start) as f64 / 1e9);
        let interval_count = (end_ns + self.every_ns - 1) / self.every_ns - self.range.start / self.every_ns;
        let links = self.links.into_iter().map(|link| {
            json!({
                "key": self.keys[link.key].values,
                "indexes": link.indexes,
                "speed": link.speed,
                "average": link.amount / seconds,
                "rates": link.rate.finish(above_count),
                "utilizations": link.utilization.finish(above_count),
                "peak_ms": link.peak_ms,
                "idle": 1.0 - link.busy_count as f64 / interval_count as f64,
            })
        });
        json!({"links": {"all": Vec::from_iter(links), "delay_ms": self.delay_ns / 1_000_000, "counted": counted}})
    }
}
