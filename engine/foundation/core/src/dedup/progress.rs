//! Follows the numbers of a producer as they arrive, to find its reboots and the numbers that it skips.
//!
//! - **Invariant**: a number is skipped only if a higher one of the same counter has arrived before it.

use std::net::IpAddr;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::boots::FirstNumbers;
use super::gaps::{Gap, Gaps};
use super::key::{IdKey, MapKey};
use super::runs::Times;
use super::stripe::{RUN_END, Stripe};
use crate::memory::off_data_path;

/// Distance within which two numbers may belong to one counter whose events have overtaken each other.
const NEAR: u64 = 64;
/// Maximum length of a gap. A longer jump in either direction starts a new sequence.
const GAP_MAX: u64 = 1 << 24;
/// Length from which a gap before a lone number is put down to a corrupt id, once the numbers before it continue.
const STRAY_GAP_MIN: u64 = 1024;

/// An event as gap tracking sees it.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    pub key: IdKey,
    pub topic: &'a [u8],
    /// `None` if it is no longer at hand.
    pub payload: Option<&'a [u8]>,
    /// Whether the event can show a reboot. A client's retry cannot, because it may rebuild its payload.
    pub may_be_reboot: bool,
    /// The sender's address, or zeros if it is unknown.
    pub sender: [u8; 16],
    /// Whether the event is on its way to a cluster, which then decides what is missing.
    pub is_replicated: bool,
}

/// The position of a counter.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Progress {
    pub highest: u64,
    /// The highest number before the last restart, to which the producer returns if it has only repeated old events.
    previous: u64,
    pub advanced_ns: u64,
    first: FirstNumbers,
    /// The topic of the highest number.
    topic: u32,
    /// The number of the producer's reboots before this position. A reboot on one topic ends those of all.
    boot_count: u32,
    pub has_several_topics: bool,
    /// Whether two consecutive numbers have arrived.
    pub is_proven: bool,
    /// Whether the counter has numbered an event that is not replicated. A cluster then sees only some of its numbers.
    pub has_unreplicated: bool,
    has_gaps: bool,
    /// Whether a run that has crashed may have received higher numbers without storing them.
    pub may_be_behind: bool,
    /// Whether a first number has arrived for the first time since the highest. It may be the start of the next boot.
    has_earlier_start: bool,
}

/// The effect of a number on its counter.
enum Step {
    Followed,
    Repeated,
    Rebooted,
    /// The number belongs to a counter for its own topic.
    OtherCounter,
}

impl Progress {
    fn new(Arrival { key, payload, is_replicated, .. }: &Arrival<'_>, now_ns: u64, boot_count: u32) -> Self {
        let mut first = FirstNumbers::at(key.number);
        first.note(key, *payload);
        Self {
            highest: key.number,
            previous: 0,
            advanced_ns: now_ns,
            first,
            topic: key.topic as u32,
            boot_count,
            has_several_topics: false,
            is_proven: false,
            has_unreplicated: !is_replicated,
            has_gaps: false,
            may_be_behind: false,
            has_earlier_start: false,
        }
    }

    #[inline]
    fn advance(&mut self, Arrival { key, payload, is_replicated, .. }: &Arrival<'_>, now_ns: u64) -> Step {
        if self.first.has(key.number) {
            self.first.note(key, *payload);
        }
        self.has_unreplicated |= !is_replicated;
        self.move_to(key, now_ns);
        Step::Followed
    }

    #[inline]
    fn move_to(&mut self, key: &IdKey, now_ns: u64) {
        self.is_proven |= key.number == self.highest + 1;
        self.has_several_topics |= key.topic as u32 != self.topic;
        self.may_be_behind = false;
        self.has_earlier_start = false;
        self.highest = key.number;
        self.topic = key.topic as u32;
        self.advanced_ns = now_ns;
    }

    /// Starts a new sequence, although nothing shows that the producer has rebooted.
    fn restart(&mut self, counter: MapKey, arrival: &Arrival<'_>, now_ns: u64, gaps: &mut Gaps) -> Step {
        gaps.count_restart();
        gaps.close(counter);
        self.previous = self.highest;
        self.first = FirstNumbers::at(arrival.key.number);
        self.has_gaps = false;
        self.advance(arrival, now_ns)
    }

    /// Opens a gap that an event has revealed.
    fn skip(&mut self, counter: MapKey, numbers: Range<u64>, arrival: &Arrival<'_>, now_ns: u64, gaps: &mut Gaps) {
        self.has_gaps = true;
        let sender = IpAddr::from(arrival.sender).to_canonical();
        let topic = off_data_path(|| String::from_utf8_lossy(arrival.topic).into());
        let is_replicated = arrival.is_replicated && !self.has_unreplicated;
        gaps.open(counter, Gap { numbers, opened_ns: now_ns, topic, sender, is_replicated });
    }

    /// Follows a number above the highest.
    fn look_ahead(&mut self, counter: MapKey, arrival: &Arrival<'_>, now_ns: u64, gaps: &mut Gaps) -> Step {
        let key = &arrival.key;
        let is_new_topic = key.topic as u32 != self.topic && !self.has_several_topics;
        let resumes = self.previous > self.highest && (1..=NEAR).contains(&key.number.wrapping_sub(self.previous));
        let start = if resumes { self.previous + 1 } else { self.highest + 1 };
        match key.number - start {
            0 => {}
            length if length > NEAR && is_new_topic && !self.is_proven => return Step::OtherCounter,
            length if length > GAP_MAX => return self.restart(counter, arrival, now_ns, gaps),
            _ if self.may_be_behind => {}
            _ => self.skip(counter, start..key.number, arrival, now_ns, gaps),
        }
        self.advance(arrival, now_ns)
    }

    /// Follows a number up to the highest.
    fn look_back(&mut self, counter: MapKey, arrival: &Arrival<'_>, times: Times, gaps: &mut Gaps) -> Step {
        let key @ &IdKey { number, .. } = &arrival.key;
        let is_other_topic = key.topic as u32 != self.topic;
        if self.has_gaps && self.highest - number >= STRAY_GAP_MIN && gaps.withdraw(counter, number..self.highest) {
            return self.advance(arrival, times.now_ns);
        }
        let is_just_before_first = (1..=NEAR).contains(&self.first.start.saturating_sub(number));
        // After the window, a copy would no longer be recognized either.
        let is_stale = self.advanced_ns < times.since_ns;
        let is_lost_start = arrival.may_be_reboot && is_stale && self.first.has(number);
        let is_late = self.has_gaps && !is_lost_start && gaps.fill(counter, number);
        let is_taken = if self.has_several_topics { number == self.highest } else { !is_just_before_first };
        if is_other_topic && is_taken && !is_late {
            return Step::OtherCounter;
        }
        let is_before_first = number < self.first.start && (is_stale || !is_just_before_first);
        if arrival.may_be_reboot && !is_late && (is_before_first || self.first.differs(key, arrival.payload)) {
            return Step::Rebooted;
        }
        if !is_late && (is_stale || self.highest - number > GAP_MAX) {
            return self.restart(counter, arrival, times.now_ns, gaps);
        }
        if self.first.reaches(number) && number + 1 < self.first.start {
            self.skip(counter, number + 1..self.first.start, arrival, times.now_ns, gaps);
        }
        self.first.note(key, arrival.payload);
        self.has_earlier_start |= is_just_before_first || is_late && number == self.first.start;
        self.has_several_topics |= is_other_topic;
        if is_late || is_just_before_first { Step::Followed } else { Step::Repeated }
    }
}

impl Stripe {
    /// Returns the key of the counter that follows the numbers on an id's topic.
    pub fn followed_counter(&self, key: &IdKey) -> MapKey {
        let shared = self.counters.get(&key.of_producer()).filter(|shared| shared.has_topic_counters);
        let own = shared.and_then(|_| self.counters.get(&key.of_topic())?.progress);
        let has_own = shared.zip(own).is_some_and(|(shared, own)| own.boot_count == shared.boot_count());
        if has_own { key.of_topic() } else { key.of_producer() }
    }

    /// Follows the leading ids of one producer for as long as each only has the next number, which is the usual case.
    /// Returns their count.
    #[inline]
    pub fn follow_next(&mut self, keys: &[IdKey], now_ns: u64) -> usize {
        let counter = self.counters.get_mut(&keys[0].of_producer()).filter(|counter| !counter.has_topic_counters);
        let progress = counter.and_then(|counter| counter.progress.as_mut());
        let Some(progress) = progress.filter(|it| it.has_unreplicated && !it.first.has(it.highest + 1)) else {
            return 0;
        };
        let mut count = 0;
        while let Some(key) = keys.get(count).filter(|key| key.number == progress.highest + 1 && key.number < RUN_END) {
            progress.move_to(key, now_ns);
            count += 1;
        }
        count
    }

    /// Follows an event's number. Returns whether that has arrived before.
    pub fn follow(&mut self, arrival: &Arrival<'_>, times: Times) -> bool {
        let key = &arrival.key;
        let boot_count = (key.number < RUN_END).then(|| self.counters.entry(key.of_producer()).boot_count());
        boot_count.is_some_and(|boot_count| self.follow_in(self.followed_counter(key), boot_count, arrival, times))
    }

    fn follow_in(&mut self, counter: MapKey, boot_count: u32, arrival: &Arrival<'_>, times: Times) -> bool {
        let key = &arrival.key;
        let entry = self.counters.entry(counter);
        let Some(progress) = entry.progress.as_mut().filter(|progress| progress.boot_count == boot_count) else {
            match entry.progress.replace(Progress::new(arrival, times.now_ns, boot_count)) {
                Some(_) => self.gaps.close(counter),
                None => self.usage.followed_count += 1,
            }
            return false;
        };
        let step = match key.number > progress.highest {
            true => progress.look_ahead(counter, arrival, times.now_ns, &mut self.gaps),
            false => progress.look_back(counter, arrival, times, &mut self.gaps),
        };
        match step {
            Step::Followed => false,
            Step::Repeated => true,
            Step::Rebooted => {
                let old = *progress;
                self.reboot(counter, &old, arrival, times);
                false
            }
            Step::OtherCounter => {
                entry.has_topic_counters = true;
                counter != key.of_topic() && self.follow_in(key.of_topic(), boot_count, arrival, times)
            }
        }
    }

    /// Starts all of a producer's counters over. The next events show again whether its topics share one.
    fn reboot(&mut self, counter: MapKey, old: &Progress, arrival: &Arrival<'_>, times: Times) {
        let key = &arrival.key;
        self.gaps.count_restart();
        [counter, key.of_producer()].into_iter().for_each(|counter| self.gaps.close(counter));
        let shared = self.counters.entry(key.of_producer());
        shared.note_reboot(old.highest, times);
        let Progress { is_proven, has_unreplicated, .. } = *old;
        let mut new =
            Progress { is_proven, has_unreplicated, ..Progress::new(arrival, times.now_ns, shared.boot_count()) };
        // The earlier boot has shown with which number the device starts.
        if old.first.start < key.number && !old.has_earlier_start {
            new.first = FirstNumbers::at(old.first.start);
            new.first.note(key, arrival.payload);
            new.skip(key.of_producer(), old.first.start..key.number, arrival, times.now_ns, &mut self.gaps);
        }
        shared.progress = Some(new);
    }
}
