//! The numbers that one producer has used, as sorted runs.
//!
//! A run takes numbers for one *slice* of the window, and is then forgotten as a whole. It has either consecutive numbers
//! of one topic, in constant space, or a tag for each number that names its topic.

use serde::{Deserialize, Serialize};

use super::growing::GrowingMap;
use crate::memory::{off_data_path, prefetch_lines};

/// The tag of a number that has not arrived, or went to a class without deduplication.
const ABSENT: u32 = 0;
/// Maximum number of absent tags that one insertion adds. A new run would take about as much space.
const PADDING_MAX: u64 = 32;
/// Maximum length of a plain run that changes to tags. A longer one has paid for its space.
const PLAIN_SHORT_MAX: u64 = 8;
/// Maximum number of tags in a run, which bounds the cost of growing it.
const TAGS_MAX: u64 = 1 << 14;
/// Maximum number of runs that an insertion moves. Ids in no order would otherwise take quadratic time.
const SHIFT_MAX: usize = 256;

/// The times that decide whether a run is open and whether it has expired.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub now_ns: u64,
    /// Ids from before this time are forgotten.
    pub since_ns: u64,
    pub slice_ns: u64,
}

#[derive(Clone, Serialize, Deserialize)]
enum Topics {
    One { topic: u64, length: u64 },
    Many { tags: Vec<u32>, present_count: u32 },
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Run {
    start: u64,
    pub opened_ns: u64,
    topics: Topics,
}

/// The result of adding a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    Added,
    /// The number is already there with this topic, since no later than the given time.
    Known(u64),
    /// The number is there with another topic.
    OtherTopic,
    /// The number is new, but no run can take it.
    Misfit,
}

/// A topic's tag, and the time of its last use.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Tag {
    number: u32,
    pub used_ns: u64,
}

/// The tags of a stripe's topics, and its spare buffers for them.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Tags {
    pub by_topic: GrowingMap<Tag>,
    /// The latest tag. A tag is forgotten long before its number comes around again.
    latest: u32,
    /// The topic and the tag of the last use.
    #[serde(skip)]
    recent: (u64, Tag),
    /// The buffers of expired runs.
    #[serde(skip)]
    pub spare: Vec<Vec<u32>>,
    /// Number of runs that were added since the last sweep.
    #[serde(skip)]
    pub added_run_count: u64,
    /// The same for tags.
    #[serde(skip)]
    pub added_tag_count: u64,
}

impl Tags {
    /// Forgets the tags that were last used before `kept_ns`.
    pub fn expire(&mut self, kept_ns: u64) {
        self.by_topic.retain(|_, tag| tag.used_ns >= kept_ns);
        self.recent = Default::default();
    }

    #[inline]
    fn find(&self, topic: u64) -> Option<u32> {
        self.by_topic.get(&[topic, 0]).map(|tag| tag.number)
    }

    #[inline(always)]
    fn assign(&mut self, topic: u64, now_ns: u64) -> u32 {
        match self.recent {
            (recent, Tag { number, used_ns }) if (recent, used_ns) == (topic, now_ns) && number != ABSENT => number,
            _ => self.look_up(topic, now_ns),
        }
    }

    fn look_up(&mut self, topic: u64, now_ns: u64) -> u32 {
        let tag = self.by_topic.entry([topic, 0]);
        if tag.number == ABSENT {
            self.latest = self.latest.wrapping_add(1).max(1);
            tag.number = self.latest;
        }
        tag.used_ns = tag.used_ns.max(now_ns);
        self.recent = (topic, *tag);
        tag.number
    }
}

impl Run {
    #[inline]
    pub fn start(&self) -> u64 {
        self.start
    }

    #[inline]
    pub fn end(&self) -> u64 {
        match &self.topics {
            Topics::One { length, .. } => self.start + length,
            Topics::Many { tags, .. } => self.start + tags.len() as u64,
        }
    }

    pub fn id_count(&self) -> u64 {
        match self.topics {
            Topics::One { length, .. } => length,
            Topics::Many { present_count, .. } => present_count.into(),
        }
    }

    /// Returns the number of tags, which is 0 for a plain run.
    pub fn tag_count(&self) -> u64 {
        if matches!(self.topics, Topics::Many { .. }) { self.end() - self.start } else { 0 }
    }

    /// Returns the buffer of a run that is no longer needed.
    pub fn into_buffer(self) -> Option<Vec<u32>> {
        if let Topics::Many { tags, .. } = self.topics { Some(tags) } else { None }
    }

    /// Returns the latest time at which a number can have been added.
    #[inline]
    fn closes_ns(&self, slice_ns: u64) -> u64 {
        self.opened_ns.saturating_add(slice_ns)
    }

    /// Returns whether a number that the run covers has this topic, or `None` if the number is absent.
    #[inline]
    fn has_topic(&self, number: u64, wanted: u64, all: &Tags) -> Option<bool> {
        match &self.topics {
            Topics::One { topic, .. } => Some(*topic == wanted),
            Topics::Many { tags, .. } => {
                let tag = tags[(number - self.start) as usize];
                (tag != ABSENT).then(|| Some(tag) == all.find(wanted))
            }
        }
    }

    /// Adds a number from `start` on that the run does not have, if the run is open and that takes little space.
    #[inline(always)]
    fn take(&mut self, number: u64, wanted: u64, times: Times, all: &mut Tags) -> bool {
        let index = number - self.start;
        let is_beyond = number >= self.end();
        let padding = number.saturating_sub(self.end());
        let age_ns = times.now_ns.saturating_sub(self.opened_ns);
        if age_ns > times.slice_ns || padding > PADDING_MAX {
            return false;
        }
        if let Topics::One { topic, length } = &mut self.topics
            && padding == 0
            && *topic == wanted
        {
            *length += 1;
            return true;
        }
        // The last quarter of the slice is left for the numbers that other workers have yet to add.
        if is_beyond && (index >= TAGS_MAX || age_ns > times.slice_ns - times.slice_ns / 4) {
            return false;
        }
        let now_ns = times.now_ns.max(self.opened_ns);
        if let Topics::One { topic, length: length @ ..=PLAIN_SHORT_MAX } = self.topics {
            let mut tags = all.spare.pop().unwrap_or_default();
            tags.clear();
            off_data_path(|| tags.resize(length as usize, all.assign(topic, now_ns)));
            all.added_tag_count += length;
            self.topics = Topics::Many { present_count: length as u32, tags };
        }
        let Topics::Many { tags, present_count } = &mut self.topics else { return false };
        if is_beyond {
            off_data_path(|| tags.resize(index as usize + 1, ABSENT));
            all.added_tag_count += padding + 1;
        }
        tags[index as usize] = all.assign(wanted, now_ns);
        *present_count += 1;
        true
    }
}

/// The end of the last run, which can grow without a visit to the memory of the runs.
#[derive(Clone, Copy, Default)]
struct Tail {
    end: u64,
    topic: u64,
    /// The run's closing time, or 0 if the run itself is up to date.
    closes_ns: u64,
}

/// Runs that do not overlap, in the order of their numbers.
#[derive(Clone, Default)]
#[repr(C)]
pub(super) struct Runs {
    tail: Tail,
    list: Vec<Run>,
}

impl Runs {
    /// Returns the runs, after bringing the last one up to date.
    #[inline]
    pub fn list(&mut self) -> &mut Vec<Run> {
        if std::mem::take(&mut self.tail.closes_ns) > 0
            && let Some(Run { start, topics: Topics::One { length, .. }, .. }) = self.list.last_mut()
        {
            *length = self.tail.end - *start;
        }
        &mut self.list
    }

    /// Prefetches the tags of these topics, if the last run has tags.
    #[inline]
    pub fn prefetch_tags(&self, topics: impl Iterator<Item = u64>, all: &Tags) {
        if self.tail.closes_ns == 0 && self.list.last().is_some_and(|last| last.tag_count() > 0) {
            topics.for_each(|topic| prefetch_lines(all.by_topic.address_of(&[topic, 0]), 1));
        }
    }

    /// Returns the index of the first run that starts after `number`.
    #[inline]
    pub fn index_after(&self, number: u64) -> usize {
        match self.list.last() {
            Some(last) if last.start > number => self.list.partition_point(|run| run.start <= number),
            _ => self.list.len(),
        }
    }

    #[inline]
    fn covering(&self, number: u64) -> Option<usize> {
        self.index_after(number).checked_sub(1).filter(|at| number < self.list[*at].end())
    }

    /// Returns the latest time at which `number` can have been added with this topic, unless that has expired.
    pub fn find(&self, number: u64, topic: u64, times: Times, all: &Tags) -> Option<u64> {
        let Tail { end, closes_ns, .. } = self.tail;
        if closes_ns > 0 && number < end && self.list.last().is_some_and(|last| number >= last.start) {
            return (closes_ns >= times.since_ns && topic == self.tail.topic).then_some(closes_ns);
        }
        let run = &self.list[self.covering(number)?];
        let closes_ns = run.closes_ns(times.slice_ns);
        (closes_ns >= times.since_ns && run.has_topic(number, topic, all)?).then_some(closes_ns)
    }

    /// Adds a number, which must be below 2^63.
    #[inline(always)]
    pub fn add(&mut self, number: u64, topic: u64, times: Times, all: &mut Tags) -> Placement {
        if number == self.tail.end && topic == self.tail.topic && times.now_ns < self.tail.closes_ns {
            self.tail.end += 1;
            return Placement::Added;
        }
        self.list();
        let placement = self.place(number, topic, times, all);
        if let Some(last @ &Run { topics: Topics::One { topic, .. }, .. }) = self.list.last() {
            self.tail = Tail { end: last.end(), topic, closes_ns: last.closes_ns(times.slice_ns) };
        }
        placement
    }

    #[inline]
    fn place(&mut self, number: u64, topic: u64, times: Times, all: &mut Tags) -> Placement {
        let next = self.index_after(number);
        let Some(run) = next.checked_sub(1).map(|at| &mut self.list[at]) else {
            return self.open(0, number, topic, times, all);
        };
        if number < run.end() {
            let closes_ns = run.closes_ns(times.slice_ns);
            if closes_ns < times.since_ns {
                off_data_path(|| drop(self.list.remove(next - 1)));
                return self.open(next - 1, number, topic, times, all);
            }
            return match run.has_topic(number, topic, all) {
                Some(true) => Placement::Known(closes_ns),
                Some(false) => Placement::OtherTopic,
                None if run.take(number, topic, times, all) => Placement::Added,
                None => Placement::Misfit,
            };
        }
        if !run.take(number, topic, times, all) {
            return self.open(next, number, topic, times, all);
        }
        if next < self.list.len() {
            self.join(next, times);
        }
        Placement::Added
    }

    /// Starts a run at index `at`.
    #[inline(never)]
    fn open(&mut self, at: usize, number: u64, topic: u64, times: Times, all: &mut Tags) -> Placement {
        if self.list.len() - at > SHIFT_MAX {
            return Placement::Misfit;
        }
        off_data_path(|| {
            // Most producers of a large fleet are slow, and the default of four runs would double their size.
            if self.list.capacity() == 0 {
                self.list.reserve_exact(2);
            }
            self.list
                .insert(at, Run { start: number, opened_ns: times.now_ns, topics: Topics::One { topic, length: 1 } });
        });
        all.added_run_count += 1;
        self.join(at + 1, times);
        Placement::Added
    }

    /// Joins the run at index `at` to the one before, if a late number has closed the gap between them.
    #[cold]
    fn join(&mut self, at: usize, times: Times) {
        let is_near_end = self.list.len() - at <= SHIFT_MAX;
        if let Some([first, second]) = self.list.get_mut(at - 1..=at).filter(|_| is_near_end)
            && first.end() == second.start
            && let opened_ns = first.opened_ns.min(second.opened_ns)
            && times.now_ns.saturating_sub(opened_ns) <= times.slice_ns
            && let (Topics::One { topic, length }, Topics::One { topic: other, length: more }) =
                (&mut first.topics, &second.topics)
            && topic == other
        {
            *length += more;
            first.opened_ns = opened_ns;
            self.list.remove(at);
        }
    }

    /// Removes a number, if it has this topic.
    pub fn remove(&mut self, number: u64, wanted: u64, all: &mut Tags) {
        self.list();
        let Some(at) = self.covering(number).filter(|at| self.list[*at].has_topic(number, wanted, all) == Some(true))
        else {
            return;
        };
        let run = &mut self.list[at];
        let before_count = number - run.start;
        let after_count = run.end() - number - 1;
        match &mut run.topics {
            Topics::Many { tags, present_count } => {
                tags[before_count as usize] = ABSENT;
                *present_count -= 1;
            }
            Topics::One { length: 1, .. } => drop(self.list.remove(at)),
            Topics::One { length, .. } if before_count == 0 => {
                *length -= 1;
                run.start += 1;
            }
            Topics::One { length, .. } => {
                *length = before_count;
                if after_count > 0 {
                    let topics = Topics::One { topic: wanted, length: after_count };
                    let rest = Run { start: number + 1, opened_ns: run.opened_ns, topics };
                    off_data_path(|| self.list.insert(at + 1, rest));
                    all.added_run_count += 1;
                }
            }
        }
    }
}
