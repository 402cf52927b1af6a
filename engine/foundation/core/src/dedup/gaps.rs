//! The numbers that a stripe's producers have skipped. They are missing unless they arrive before a review.
//!
//! - **Overload**: gaps beyond a limit are counted, but not described, and their late numbers are not recognized.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::key::MapKey;
use super::stripe::Stripe;
use crate::memory::off_data_path;

/// Maximum number of a stripe's gaps that await a review, and of those whose late numbers are still recognized.
const OPEN_MAX: usize = 1 << 14;
const REPORTED_MAX: usize = 1 << 10;
const IGNORED_MAX: usize = 1 << 14;
/// Number of skipped numbers among its stored events from which a counter is taken to number other events too.
const SPARSE_MIN: u64 = 8;
/// Maximum length of a gap that counts although its producer has sent no consecutive numbers, as one with sparse ids.
const UNPROVEN_GAP_MAX: u64 = 8;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Gap {
    pub numbers: Range<u64>,
    pub opened_ns: u64,
    /// The topic and the sender of the event that has revealed the gap.
    pub topic: Box<str>,
    pub sender: IpAddr,
    pub is_replicated: bool,
}

/// Numbers of one producer that have not arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedNumbers {
    pub producer: u64,
    pub numbers: Range<u64>,
    /// The topic and the sender of the next event that did arrive. The sender may be unspecified.
    pub topic: Box<str>,
    pub sender: IpAddr,
    /// Whether other nodes may have received them.
    pub is_replicated: bool,
}

/// The findings of gap tracking since the last review.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GapReview {
    pub gaps: Vec<SkippedNumbers>,
    /// Number of skipped numbers that have arrived.
    pub late_count: u64,
    /// The part of those that an earlier review has reported as missing.
    pub found_count: u64,
    pub restart_count: u64,
    /// Number of gaps that exceeded the limit.
    pub untracked_count: u64,
    /// The producers whose gaps are ignored from now on.
    pub ignored_producers: Vec<u64>,
}

impl GapReview {
    pub fn append(&mut self, mut other: Self) {
        self.gaps.append(&mut other.gaps);
        self.ignored_producers.append(&mut other.ignored_producers);
        self.late_count += other.late_count;
        self.found_count += other.found_count;
        self.restart_count += other.restart_count;
        self.untracked_count += other.untracked_count;
    }
}

/// Gaps by their counter and the number after their last.
type GapMap = BTreeMap<(MapKey, u64), Gap>;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Gaps {
    open: GapMap,
    reported: GapMap,
    /// The open gaps of counters that have restarted, which no later number can fill.
    closed: Vec<(MapKey, Gap)>,
    ignored: BTreeSet<u64>,
    #[serde(skip)]
    next: GapReview,
}

/// Removes `number` from a gap, and returns whether that gap is replicated.
fn fill(gaps: &mut GapMap, counter: MapKey, number: u64) -> Option<bool> {
    let after = gaps.range((counter, number + 1)..=(counter, u64::MAX)).next();
    let (&key, _) = after.filter(|(_, gap)| gap.numbers.start <= number)?;
    off_data_path(|| {
        let gap = gaps.remove(&key)?;
        for numbers in [gap.numbers.start..number, number + 1..gap.numbers.end].into_iter().filter(|it| !it.is_empty())
        {
            gaps.insert((counter, numbers.end), Gap { numbers, ..gap.clone() });
        }
        Some(gap.is_replicated)
    })
}

impl Gaps {
    pub fn open(&mut self, counter: MapKey, gap: Gap) {
        if self.open.len() + self.closed.len() >= OPEN_MAX {
            self.next.untracked_count += 1;
            return off_data_path(|| drop(gap));
        }
        off_data_path(|| drop(self.open.insert((counter, gap.numbers.end), gap)));
    }

    /// Returns whether the number was skipped.
    pub fn fill(&mut self, counter: MapKey, number: u64) -> bool {
        let reported = fill(&mut self.reported, counter, number);
        let is_late = reported.is_some() || fill(&mut self.open, counter, number).is_some();
        self.next.found_count += u64::from(reported == Some(false));
        self.next.late_count += u64::from(is_late);
        is_late
    }

    /// Removes the gap with exactly these numbers. Returns whether there was one.
    pub fn withdraw(&mut self, counter: MapKey, numbers: Range<u64>) -> bool {
        let key = (counter, numbers.end);
        let withdraw = |gaps: &mut GapMap| {
            off_data_path(|| {
                gaps.extract_if(key..=key, |_, gap| gap.numbers == numbers).next().map(|it| it.1.is_replicated)
            })
        };
        let reported = withdraw(&mut self.reported);
        self.next.found_count += if reported == Some(false) { numbers.end - numbers.start } else { 0 };
        reported.is_some() || withdraw(&mut self.open).is_some()
    }

    pub const fn count_restart(&mut self) {
        self.next.restart_count += 1;
    }

    /// Ends a counter's gaps, because its numbers are about to be used again.
    pub fn close(&mut self, counter: MapKey) {
        let own = || (counter, 0)..=(counter, u64::MAX);
        off_data_path(|| {
            self.closed.extend(self.open.extract_if(own(), |_, _| true).map(|(_, gap)| (counter, gap)));
            self.reported.extract_if(own(), |_, _| true).for_each(drop);
        });
    }

    /// Makes the gaps due that another table has reported.
    pub fn expedite(&mut self, SkippedNumbers { producer, numbers, topic, .. }: &SkippedNumbers) {
        let open = self.open.range_mut(([*producer, 0], 0)..=([*producer, u64::MAX], u64::MAX)).map(|(_, gap)| gap);
        let closed = self.closed.iter_mut().filter(|(counter, _)| counter[0] == *producer).map(|(_, gap)| gap);
        let overlaps = |gap: &Gap| gap.numbers.start < numbers.end && numbers.start < gap.numbers.end;
        open.chain(closed).filter(|gap| gap.topic == *topic && overlaps(gap)).for_each(|gap| gap.opened_ns = 0);
    }

    /// Keeps only the gaps after `reported_ns` of the counters that skip few numbers. Returns the other counters.
    pub fn drop_stored(&mut self, reported_ns: u64) -> BTreeSet<MapKey> {
        let mut totals = BTreeMap::<MapKey, u64>::new();
        for ((counter, _), gap) in &self.open {
            *totals.entry(*counter).or_default() += gap.numbers.end - gap.numbers.start;
        }
        let sparse = BTreeSet::from_iter(totals.into_iter().filter(|(_, total)| *total >= SPARSE_MIN).map(|it| it.0));
        self.open.retain(|(counter, _), gap| gap.opened_ns > reported_ns && !sparse.contains(counter));
        self.closed.clear();
        self.next = GapReview::default();
        sparse
    }

    pub fn ignore(&mut self, producer: u64) {
        // Each client process is a new producer. Those that still send are listed again.
        if self.ignored.len() >= IGNORED_MAX {
            self.ignored.clear();
        }
        self.next.ignored_producers.extend(self.ignored.insert(producer).then_some(producer));
    }

    pub fn shift_times(&mut self, shift: impl Fn(u64) -> u64) {
        let closed = self.closed.iter_mut().map(|(_, gap)| gap);
        for gap in self.open.values_mut().chain(self.reported.values_mut()).chain(closed) {
            gap.opened_ns = shift(gap.opened_ns);
        }
    }
}

impl Stripe {
    /// Reports the gaps that were opened until `due_ns`.
    pub fn review_gaps(&mut self, due_ns: u64) -> GapReview {
        let Gaps { open, reported, closed, ignored, next } = &mut *self.gaps;
        let mut review = std::mem::take(next);
        let fillable =
            open.extract_if(.., |_, gap| gap.opened_ns <= due_ns).map(|((counter, _), gap)| (counter, gap, true));
        let ended =
            closed.extract_if(.., |(_, gap)| gap.opened_ns <= due_ns).map(|(counter, gap)| (counter, gap, false));
        for (counter, gap, can_be_filled) in fillable.chain(ended) {
            let is_proven = self.counters.get(&counter).and_then(|it| it.progress).is_some_and(|it| it.is_proven);
            if ignored.contains(&counter[0]) || !is_proven && gap.numbers.end - gap.numbers.start > UNPROVEN_GAP_MAX {
                continue;
            }
            let Gap { numbers, topic, sender, is_replicated, .. } = gap.clone();
            review.gaps.push(SkippedNumbers { producer: counter[0], numbers, topic, sender, is_replicated });
            if can_be_filled {
                reported.insert((counter, gap.numbers.end), gap);
            }
        }
        if reported.len() > REPORTED_MAX {
            let mut times = Vec::from_iter(reported.values().map(|gap| gap.opened_ns));
            let (_, &mut kept_after_ns, _) = times.select_nth_unstable(reported.len() - REPORTED_MAX / 2);
            reported.retain(|_, gap| gap.opened_ns > kept_after_ns);
        }
        review
    }
}
