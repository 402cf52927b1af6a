//! The ids of the producers that share one lock.
//!
//! An id is in one of three places: its producer's runs, the runs that the producer has for its topic if another topic
//! has used the same number, or a single entry if it fits no run.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use super::boots::Reboot;
use super::claims::UnusualId;
use super::gaps::Gaps;
use super::growing::GrowingMap;
use super::key::{IdKey, mix};
use super::progress::Progress;
use super::runs::{Placement, Runs, Tags, Times};
use super::upkeep::Usage;

/// Numbers below this are taken for counters at once, which includes one that starts at the time in microseconds. One
/// random number in 4,096 is that small.
pub(super) const COUNTER_END: u64 = 1 << 52;
/// Numbers from this one on are never in runs. They include those of all UUIDs.
pub(super) const RUN_END: u64 = 1 << 63;
const CANDIDATE_COUNT: usize = 14;

/// The numbers that a producer counts, for all of its topics or for one. The fields that every id needs come first.
#[derive(Clone, Default, Serialize, Deserialize)]
#[repr(C)]
pub(super) struct Counter {
    /// One more than the highest number that is a single entry.
    misfit_end: u64,
    /// Only a producer's counter for all topics has this.
    pub reboot: Option<Box<Reboot>>,
    pub has_topic_counters: bool,
    /// Whether the counter has had runs, which have expired.
    pub is_idle: bool,
    /// A snapshot has these as parts of their own.
    #[serde(skip)]
    pub runs: Runs,
    pub progress: Option<Progress>,
    /// The last time at which an id was added that is found through this counter, but is not in its runs.
    pub referred_ns: Option<u64>,
}

/// The fields that a counted id needs share two cache lines with the lock, and those of a single id follow.
#[derive(Default, Serialize, Deserialize)]
#[repr(C)]
pub(super) struct Stripe {
    /// A snapshot has these as parts of their own.
    #[serde(skip)]
    pub counters: GrowingMap<Box<Counter>>,
    /// The last time at which a client's id without a user was added.
    pub userless_ns: Option<u64>,
    /// The time of the latest claim.
    #[serde(skip)]
    pub claimed_ns: u64,
    /// Number of ids as of the last sweep, and of those that were added since.
    #[serde(skip)]
    pub id_count: u64,
    /// Whether `unusual` has had entries since the last sweep.
    pub has_unusual: bool,
    #[serde(skip)]
    pub singles_max: u64,
    pub singles: GrowingMap<Single>,
    /// Hashes of recent large numbers. A neighbor of one shows that its producer counts.
    #[serde(skip)]
    pub candidates: [u32; CANDIDATE_COUNT],
    pub tags: Box<Tags>,
    pub unusual: Box<GrowingMap<UnusualId>>,
    pub gaps: Box<Gaps>,
    /// The ids that were removed since a checkpoint began.
    #[serde(skip)]
    pub withdrawn: Option<Vec<IdKey>>,
    #[serde(skip)]
    pub usage: Box<Usage>,
}

/// The time at which a single id was added. It is never 0, so that a free place in its map needs no flag.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Single(NonZeroU64);

impl Single {
    #[inline]
    pub const fn at(time_ns: u64) -> Self {
        Self(NonZeroU64::MIN.saturating_add(time_ns))
    }

    #[inline]
    pub const fn time_ns(self) -> u64 {
        self.0.get() - 1
    }

    #[inline]
    fn unless_expired(self, times: Times) -> Option<u64> {
        Some(self.time_ns()).filter(|time_ns| *time_ns >= times.since_ns)
    }
}

impl Counter {
    /// Returns whether the number can only be in the runs of this counter, which is its producer's.
    #[inline]
    pub const fn has_only_runs_for(&self, number: u64) -> bool {
        number < COUNTER_END && !self.has_topic_counters && number >= self.misfit_end
    }

    fn find(&self, key: &IdKey, times: Times, singles: &GrowingMap<Single>, tags: &Tags) -> Option<u64> {
        // A large number may also be from before its producer was known to count.
        let may_be_single = key.number < self.misfit_end || key.number >= COUNTER_END;
        let single = || singles.get(&key.single())?.unless_expired(times);
        self.runs.find(key.number, key.topic, times, tags).or_else(|| may_be_single.then(single)?)
    }
}

impl Stripe {
    /// Returns whether the producer has a counter for the key's topic alone, or `None` if it has no counter.
    #[inline]
    fn has_own_counter(&self, key: &IdKey) -> Option<bool> {
        Some(self.counters.get(&key.of_producer())?.has_topic_counters && self.counters.get(&key.of_topic()).is_some())
    }

    /// Returns the latest time at which the id can have been added, if it is known.
    pub fn find(&self, key: &IdKey, times: Times) -> Option<u64> {
        let Some(shared) = self.counters.get(&key.of_producer()).filter(|_| key.number < RUN_END) else {
            return self.singles.get(&key.single())?.unless_expired(times);
        };
        let own = shared.has_topic_counters.then(|| self.counters.get(&key.of_topic())).flatten();
        own.into_iter().chain([shared]).find_map(|counter| counter.find(key, times, &self.singles, &self.tags))
    }

    /// Returns the same id without its user, if the stripe may have such ids. They match any user.
    #[inline]
    pub fn userless(&self, key: &IdKey, times: Times) -> Option<IdKey> {
        let is_recent = |time_ns: u64| time_ns.saturating_add(times.slice_ns) >= times.since_ns;
        (key.user != 0 && self.userless_ns.is_some_and(is_recent)).then(|| key.without_user())
    }

    #[inline]
    pub fn note_user(&mut self, key: &IdKey, now_ns: u64) {
        if key.user == 0 && key.topic != 0 {
            self.userless_ns = Some(now_ns);
        }
    }

    /// Adds an id. If it is known, changes nothing, and returns the latest time at which it can have been added.
    #[inline]
    pub fn add(&mut self, key: &IdKey, times: Times) -> Option<u64> {
        self.note_user(key, times.now_ns);
        let known = if key.number < COUNTER_END
            && let Some(counter) = self.counters.get_mut(&key.of_producer())
            && counter.has_only_runs_for(key.number)
        {
            match counter.runs.add(key.number, key.topic, times, &mut self.tags) {
                Placement::Added => None,
                Placement::Known(time_ns) => Some(time_ns),
                Placement::OtherTopic | Placement::Misfit => self.add_to_counter(key, times),
            }
        } else if self.counts(key) {
            self.add_to_counter(key, times)
        } else {
            self.add_single(key, times)
        };
        self.id_count += u64::from(known.is_none());
        known
    }

    /// Returns whether the id belongs to a counter, which may not exist yet.
    #[inline]
    fn counts(&mut self, key: &IdKey) -> bool {
        if key.number >= RUN_END {
            return false;
        }
        if key.number < COUNTER_END || self.counters.get(&key.of_producer()).is_some() {
            return true;
        }
        let hash = mix(key.producer ^ mix(key.number >> 8));
        let candidate = &mut self.candidates[(hash >> 32) as usize % CANDIDATE_COUNT];
        std::mem::replace(candidate, hash as u32) == hash as u32
    }

    #[inline(never)]
    fn add_to_counter(&mut self, key: &IdKey, times: Times) -> Option<u64> {
        if let Some(time_ns) = self.find(key, times) {
            return Some(time_ns);
        }
        let has_own = self.has_own_counter(key) == Some(true);
        let shared = self.counters.entry(key.of_producer());
        let mut placement =
            if has_own { Placement::OtherTopic } else { shared.runs.add(key.number, key.topic, times, &mut self.tags) };
        if placement == Placement::Added {
            return None;
        }
        shared.referred_ns = Some(times.now_ns);
        let counter = if placement == Placement::OtherTopic {
            shared.has_topic_counters = true;
            let own = self.counters.entry(key.of_topic());
            placement = own.runs.add(key.number, key.topic, times, &mut self.tags);
            own
        } else {
            shared
        };
        if placement == Placement::Added {
            return None;
        }
        counter.misfit_end = counter.misfit_end.max(key.number + 1);
        counter.referred_ns = Some(times.now_ns);
        self.add_single(key, times)
    }

    #[inline]
    fn add_single(&mut self, key: &IdKey, times: Times) -> Option<u64> {
        // Many ids can share a stripe, and arrive faster than the upkeep evicts.
        if self.singles.len() as u64 >= self.singles_max && self.singles.get(&key.single()).is_none() {
            self.usage.unremembered_count += 1;
            return None;
        }
        let mut is_new = false;
        let entry = self.singles.get_or_insert_with(key.single(), || {
            is_new = true;
            Single::at(times.now_ns)
        });
        let known = entry.unless_expired(times).filter(|_| !is_new);
        if known.is_none() {
            *entry = Single::at(times.now_ns);
        }
        known
    }

    /// Removes an id from wherever it is.
    pub fn remove(&mut self, key: &IdKey) {
        self.singles.remove(&key.single());
        for counter_key in [key.of_producer(), key.of_topic()] {
            let Some(counter) = self.counters.get_mut(&counter_key) else { continue };
            counter.runs.remove(key.number, key.topic, &mut self.tags);
        }
        self.id_count = self.id_count.saturating_sub(1);
    }
}
